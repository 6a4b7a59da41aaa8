"""The founder's choice in `swarmp2p open --validators` of a chain that the partners run together."""

from collections.abc import Callable

from swarmp2p.common.file_names import DRAFT_MANIFEST_FILE, PEER_HOME_DIR
from swarmp2p.common.home import Home
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.validator.program import MIN_VALIDATORS, VALIDATOR_DIR, require_program
from swarmp2p.core.errors import ConfigError
from swarmp2p.peer.hosting.local_chain import begin_validator_chain
from swarmp2p.peer.hosting.node_settings import (
    NODE_SETTINGS_FILE,
    NodeSettings,
)
from swarmp2p.sandbox.dry_run import (
    TrainingScriptRunner,
)


def choose_validators(
    runner: TrainingScriptRunner, home: Home, settings: NodeSettings, draft: Manifest, report: Callable[[str], None]
) -> NodeSettings:
    """Begin the chain that the members run together, unless an earlier call has, and say what it will survive."""
    if settings.rpc or draft.rpc:
        raise ConfigError(
            "--validators starts a new blockchain, but the URL of an existing one is set.",
            f"Omit --rpc, and remove `rpc` from {DRAFT_MANIFEST_FILE} and {home.path / NODE_SETTINGS_FILE}.",
        )
    if runner.home != (runner.folder / PEER_HOME_DIR).resolve():
        raise ConfigError(f"--validators needs the project's own home directory, {PEER_HOME_DIR}/.", "Omit --home.")
    require_program()
    if (sites := len(draft.founders)) < MIN_VALIDATORS:
        report(
            f"With {sites} sites, only this one validates, and the others verify and keep every block. This protects the "
            f"history, but the swarm stops without this site. From {MIN_VALIDATORS} sites on, it survives the loss of any. "
            f"Back up {PEER_HOME_DIR}/{VALIDATOR_DIR}/*/config/, without which the blockchain cannot continue."
        )
    elif max(draft.q, draft.min_updates) >= sites:
        report(f"All {sites} sites will validate, but {DRAFT_MANIFEST_FILE} requires all of them for every round.")
    else:
        report(
            f"All {sites} sites will validate. For the swarm to survive the loss of this site, at least one partner must "
            f"accept connections from the others, for example with `swarmp2p accept --listen 0.0.0.0:4001`."
        )
    return begin_validator_chain(home, settings)
