"""The `swarmp2p observe` command, and the temporary peer that delivers per-case predictions."""

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import trio

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.cli.run import exit_for_restart_on_error, run_peer_for_home
from swarmp2p.common.home import key_of
from swarmp2p.common.interrupts import run_with_safe_interrupts
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.errors import HomeLocked
from swarmp2p.core.types import Address
from swarmp2p.programs.project_dir import ProjectDir

if TYPE_CHECKING:
    from swarmp2p.peer.extension import Extension
    from swarmp2p.peer.hosting.home_description import HomeDescription


@click.command("observe")
@options.manifest_argument
@options.peer_home_option
@click.option(
    "--invitation",
    type=options.INPUT_FILE_TYPE,
    help="Invitation file with which to join the swarm, if you are not a member yet.",
)
@options.network_options
@exit_for_restart_on_error()
def observe_command(manifest: Path, home: Path, **overrides: Any) -> None:
    """Follow a swarm without training, until you press Ctrl-C.

    This command is for observers, such as a statistician or a regulator, who are invited with --max-weight 0. Any
    member can also use it after the swarm has stopped. While it runs, it exchanges per-site results, prediction
    requests and their responses with other members.
    """
    from swarmp2p.peer import SwarmPeer
    from swarmp2p.peer.hosting.home_description import describe_home

    key_of(home)
    description = describe_home(home, manifest)
    extensions = _serve_partners(description)

    async def observe(peer_options: Mapping[str, Any]) -> None:
        async with (
            SwarmPeer.open(
                manifest, learner=None, home=home, on_message=echo, extensions=extensions, **peer_options
            ) as peer,
            trio.open_nursery() as nursery,
        ):
            echo(f"Observing the swarm as {peer.address}.")
            nursery.start_soon(_print_result_sharing_events, peer.events())
            async for round_ in peer.rounds():
                echo(str(round_))
            echo(
                "The swarm has stopped. This peer is still exchanging per-site results, prediction requests and responses. "
                "Press Ctrl-C to exit."
            )

    given = {name: value for name, value in overrides.items() if value}
    with unwrapped():
        run_peer_for_home(description, observe, given, echo)


def _serve_partners(home: "HomeDescription") -> list["Extension"]:
    """Return the extension that answers a project's tickets and passes on changes of its script, as in `swarmp2p run`."""
    from swarmp2p.control.terms.manifest_file import load_manifest
    from swarmp2p.peer.hosting.stored_role import Role

    if home.role is Role.PARTNER and (folder := ProjectDir.detect(home.manifest.parent)):
        from swarmp2p.project.member_background_tasks import MemberNodeServices
        from swarmp2p.sandbox.dry_run import TrainingScriptRunner

        runner = TrainingScriptRunner(folder, home.path.resolve())
        return [MemberNodeServices(runner, load_manifest(home.manifest), echo, None)]
    return []


async def _print_result_sharing_events(events: trio.MemoryReceiveChannel[Any]) -> None:
    async for event in events:
        if event.kind == "statement" and (text := event.data["words"]):
            echo(text)


def deliver_prediction_response(manifest: Path, home: Path, answer_cid: str, readers: set[Address]) -> None:
    """Run a temporary peer until all members in `readers` have downloaded the predictions file `answer_cid`.

    If a peer is already running in the directory `home`, it delivers the file instead.
    """
    from swarmp2p.peer.evaluation.statement_sync import EVALUATION_SYNC_POLL_INTERVAL, EvaluationResultsExchange
    from swarmp2p.peer.extension import Swarm
    from swarmp2p.peer.hosting.hosted_member import MemberSetup, open_member
    from swarmp2p.peer.options import PeerOptions

    async def deliver() -> None:
        setup = MemberSetup(PeerOptions(learner=None, home=home), manifest, is_errand=True)
        async with open_member(setup) as member, trio.open_nursery() as nursery:
            swarm = Swarm(member.context)
            echo("Encrypted your predictions. Waiting until all recipients have downloaded them.")
            statement_sync = EvaluationResultsExchange(swarm, discloses=False)
            nursery.start_soon(member.follow_chain)
            has_answer = partial(swarm.documents.has_delivered, statement_sync, answer_cid)
            while readers:
                await trio.sleep(EVALUATION_SYNC_POLL_INTERVAL)
                readers.difference_update([*filter(has_answer, readers)])
            nursery.cancel_scope.cancel()

    try:
        with unwrapped():
            run_with_safe_interrupts(deliver)
    except HomeLocked:
        echo("Encrypted your predictions. Your running peer will deliver them to the request's recipients.")
    else:
        echo("All recipients have received your predictions.")
