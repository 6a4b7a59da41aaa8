"""The `swarmp2p status` command."""

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.cli.history_source import ContractReader, HistorySource
from swarmp2p.cli.signing import print_result
from swarmp2p.cli.status_conditions import WaitCondition
from swarmp2p.cli.swarm_selection import require_existing_home_if_given
from swarmp2p.core.errors import ChainUnreachable
from swarmp2p.core.types import Phase, Status
from swarmp2p.programs.job_status import read_job_status

if TYPE_CHECKING:
    from swarmp2p.core.chain_view import Member, View
    from swarmp2p.core.merge_tally import MergeTally


@click.command("status")
@options.manifest_argument
@options.peer_home_option
@click.option(
    "--wait-merged",
    type=options.make_round_count_click_type(),
    help="Wait until this many rounds have been aggregated in total under this contract. Use +N to wait for N more rounds.",
)
@click.option(
    "--wait-members", type=options.IntegerRange(0), help="Wait until the swarm has exactly this many active members."
)
@click.option("--wait-stopped", is_flag=True, help="Wait until the swarm has stopped.")
@click.option(
    "--timeout",
    type=options.NumberRange(0.0),
    default=600.0,
    help="Maximum number of seconds to wait for the --wait-* conditions.",
)
@options.json_output_option
def status_command(manifest: Path, home: Path, as_json: bool, **wait_options: Any) -> int:
    """Show a swarm's current round, latest model and members.

    The status is read from the swarm's smart contract, so you need only the manifest or a home, and no key. If the
    blockchain does not answer, the command reads the local record in your home directory, and says so. The second line
    says what the round is waiting for. While members must still join, it names the unused tickets.

    For each member, the output gives the merges that included it, its share of their weight and of the data, and the
    reason if it does not train. It names a best model only if enough members validate. An expelled member stays in the
    list as barred, and has no index from the next round on.

    If a peer is running with your home directory and cannot reach any other member, the output begins with the reason
    and a hint. If that peer trains with differential privacy, the output also shows how much of its privacy budget is
    spent. If its training script runs as a cluster job, the output says whether that job is queued or running. If it is
    connected to members that run another version of swarmp2p, the output names them. If it runs a validator, the output
    says which validators vote. Each member to which it is connected is marked as direct or relayed. One line gives the
    time that it spent training, transferring and waiting in its last round, and another names the member that sets the
    pace. The exit code is 1 if the peer waits in vain for the blockchain or for a block.

    With the home of a founder or a gateway, the output says how many light devices were heard and when, and names the
    first of those that were clipped or are silent.

    The --wait-* options, which are meant for scripts, first wait for a condition. The exit code is 1 if it is not met.
    """
    from swarmp2p.cli.status_report import StatusReport

    condition = WaitCondition(**wait_options)
    source = HistorySource(manifest, require_existing_home_if_given(home), is_patient=condition.is_set)
    try:
        view, tally, expelled = source.use_contract(partial(_read_swarm, condition, source, home))
    except ChainUnreachable:  # A node starts its chain only after its first job has left the queue.
        if job := read_job_status(home):
            echo(job, err=True)
        raise
    is_training = view.phase is not Phase.STOPPED
    if is_training and source.uses_record and source.outage is not None:
        echo(f"Warning: {source.outage}", err=True)
    report = StatusReport(home, manifest, source.manifest, view, tally, expelled)
    print_result(
        as_json, report.to_json() | {"source": "record" if source.uses_record else "chain"}, *report.to_lines()
    )
    lacks_blocks = report.health is not None and report.health.stalled
    lacks_chain = source.uses_record and report.is_peer_running
    return int(is_training and (lacks_blocks or lacks_chain))


async def _read_swarm(
    condition: WaitCondition, source: HistorySource, home: Path, contract: ContractReader
) -> "tuple[View, MergeTally | None, list[Member]]":
    from swarmp2p.cli.recorded_contract import RecordedContract
    from swarmp2p.control.audit.record_tally import RecordTally
    from swarmp2p.peer.files.roster_file import read_earlier_training

    earlier = read_earlier_training(home, source.manifest)
    view = await condition.wait(source, contract, earlier.merges)
    rpc = None if isinstance(contract, RecordedContract) else contract.rpc
    tally = await RecordTally(home, source.manifest).read(view, rpc, is_exact=earlier.depends_on_events(view))
    return view, tally, [] if tally is None else await _find_earlier_expulsions(contract, view, tally)


async def _find_earlier_expulsions(contract: ContractReader, view: "View", tally: "MergeTally") -> "list[Member]":
    """Return the expelled members that `view` lacks, because the contract frees an index when the next round opens."""
    listed = {member.owner.hex() for member in view.members}
    departed = [owner for owner, counts in tally.members.items() if counts.has_left and owner not in listed]
    members = [await contract.member(bytes.fromhex(owner)) for owner in departed]
    return [member for member in members if member.status is Status.BARRED]
