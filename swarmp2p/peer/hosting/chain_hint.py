"""The hint that names the program which has to run when a home's blockchain is unreachable."""

from contextlib import suppress
from pathlib import Path

from swarmp2p.common.file_names import CONTINUATION_PROPOSAL_FILE
from swarmp2p.common.state_files import read_saved_command_state
from swarmp2p.core.errors import ChainUnreachable, SwarmError

_WRONG_URL_HINT_TEXT = "its URL is correct"


def add_home_hint(error: ChainUnreachable, home: Path, manifest: Path) -> ChainUnreachable:
    """Replace the advice to check a URL that the user never chose by what has to run, and return the error."""
    with suppress(SwarmError, OSError):  # A damaged home must not hide the error.
        if _WRONG_URL_HINT_TEXT in error.hint and (hint := _describe_chain_host(home, manifest)):
            error.hint = hint
    return error


def _describe_chain_host(home: Path, manifest: Path) -> str | None:
    # Commands import this module at startup, and these imports are slow.
    from swarmp2p.control.terms.manifest_file import load_manifest
    from swarmp2p.peer.hosting.home_description import describe_home
    from swarmp2p.peer.hosting.stored_role import Role

    description = describe_home(home, manifest)
    terms = load_manifest(manifest)
    if read_saved_command_state(home / CONTINUATION_PROPOSAL_FILE).get("contract") == terms.contract.hex():
        return (
            "The founder proposes to continue in another contract, and training pauses until all founders have approved. "
            "Keep `swarmp2p run` running, and run `swarmp2p accept` unless this site has approved already."
        )
    nodes = terms.rpc
    own_node = f"http://{description.settings.local_chain_address}"
    if description.role is Role.MANUAL or not all(node == own_node or node.startswith("/") for node in nodes):
        return None
    if description.hosts_chain:
        return f"Start your program or `swarmp2p run`, which runs the blockchain that is stored in {home}."
    if description.settings.genesis:
        return (
            "The members' peers run this blockchain together, so start your program or `swarmp2p run`, and ask the "
            "others to do the same."
        )
    return (
        "Ask the founder to start its program or `swarmp2p observe`, because the blockchain is available only while "
        "the founder's peer runs."
    )
