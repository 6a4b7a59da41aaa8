"""The `swarmp2p status` command."""

import time
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.cli.history_source import ContractReader, HistorySource
from swarmp2p.cli.signing import print_result
from swarmp2p.cli.swarm_selection import require_existing_home_if_given
from swarmp2p.common.files import expand_user
from swarmp2p.common.job_status import read_job_status
from swarmp2p.core.errors import ChainUnreachable, SwarmWaiting
from swarmp2p.core.types import Phase, Status
from swarmp2p.dataplane.content.unixfs import cid

if TYPE_CHECKING:
    from swarmp2p.control.terms.manifest import Manifest
    from swarmp2p.core.chain_view import Member, View
    from swarmp2p.core.config import Config
    from swarmp2p.core.merge_tally import MergeTally

STATE_REFRESH_INTERVAL = 30.0
"""Seconds after which a waiting `status` command rereads the contract's state even if no change was seen."""


@click.command("status")
@options.manifest_argument
@options.peer_home_option
@click.option(
    "--wait-merged",
    type=options.make_round_count_click_type(),
    help="Wait until this many rounds have been aggregated in total. Use +N to wait for N more rounds.",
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
    blockchain does not answer, the command reads the local record in your home directory, and says so. While the first
    round waits for members, the output names the unused tickets.

    For each member, the output gives the merges that included it, its share of their weight and of the data, and the
    reason if it does not train. It names a best model only if enough members validate. An expelled member stays in the
    list as barred, and has no index from the next round on.

    If a peer is running with your home directory and cannot reach any other member, the output begins with the reason
    and a hint. If that peer trains with differential privacy, the output also shows how much of its privacy budget is
    spent. If its training script runs as a cluster job, the output says whether that job is queued or running. If it is
    connected to members that run another version of swarmp2p, the output names them. If it runs a validator, the output
    says which validators vote. Each member to which it is connected is marked as direct or relayed. One line gives the
    time that it spent training, transferring and waiting in its last round, and another names the member that sets the
    pace. The exit code is 1 if the peer
    waits in vain for the blockchain or for a block.

    The --wait-* options, which are meant for scripts, first wait for a condition. The exit code is 1 if it is not met.
    """
    from swarmp2p.common.member_names import names_file, read_names
    from swarmp2p.control.terms.signed_document import format_timestamp
    from swarmp2p.control.terms.summary import describe_privacy_budget, describe_update_visibility
    from swarmp2p.control.validator.health import read_chain_health
    from swarmp2p.core.contributions import describe_shortfall
    from swarmp2p.core.model_judgment import explain_missing_judgment, is_best_judged
    from swarmp2p.peer.files.role_file import KnownRoles
    from swarmp2p.peer.files.roster_file import read_roster_names
    from swarmp2p.peer.status.member_versions import describe_version_differences
    from swarmp2p.peer.status.status_file import read_connection_paths, wait_for_fresh_status
    from swarmp2p.peer.status.status_text import describe_pace_setter, describe_round_seconds
    from swarmp2p.reporting.missing_members import MissingMembers, find_required_sites

    condition = _WaitCondition(**wait_options)
    source = HistorySource(manifest, require_existing_home_if_given(home), is_patient=condition.is_set)
    terms = source.manifest
    try:
        view, config, tally, expelled = source.use_contract(partial(_read_swarm, condition, source, home))
    except ChainUnreachable:  # A node starts its chain only after its first job has left the queue.
        if job := read_job_status(home):
            echo(job, err=True)
        raise
    is_chain_missed = source.uses_record and view.phase is not Phase.STOPPED
    if is_chain_missed and source.outage is not None:
        echo(f"Warning: {source.outage}", err=True)
    missing = MissingMembers.read(home, manifest, view, config)
    status = _contract_status(terms, view)
    status["members"] += [_member_status(member, view, holds_index=False) for member in expelled]
    status["source"] = "record" if source.uses_record else "chain"
    names = read_roster_names(home, terms) | read_names(names_file(manifest))
    contributions = KnownRoles.read(home, terms.contract).list_contributions(tally, terms, names)
    status["contributions"] = [asdict(each) for each in contributions]
    status["is_best_judged"] = is_best_judged(view, terms.contracts, tally)
    required = find_required_sites(home, terms.contract, view, config)
    status["required_sites"] = sites = [names.get(owner, f"0x{owner.hex()}") for owner in required]
    status["awaited_members"] = missing.count
    status["unused_tickets"] = missing.tickets
    status["job"] = job = read_job_status(home)
    peer_status = wait_for_fresh_status(home, terms.contract) or {}
    status["privacy"] = privacy = peer_status.get("privacy")
    status["unreached"] = unreached = peer_status.get("unreached", []) if peer_status.get("running") else []
    status["versions"] = versions = peer_status.get("versions", {}) if peer_status.get("running") else {}
    status["round_seconds"] = round_seconds = peer_status.get("round_seconds") if peer_status.get("running") else None
    status["lack_of_mergers"] = peer_status.get("lack_of_mergers") if peer_status.get("running") else None
    status["pace_setter"] = pace_setter = peer_status.get("pace_setter")
    work = peer_status.get("work", {}) if peer_status.get("running") else {}
    status["relays"] = peer_status.get("relays", []) if peer_status.get("running") else []
    paths = read_connection_paths(peer_status)
    for member in status["members"]:
        member["path"] = paths.get(member["address"])
        member["work"] = work.get(member["address"])
    health = read_chain_health(expand_user(home))
    if health is not None:
        status["validator"] = asdict(health)
    best_note = explain_missing_judgment(view, terms.contracts, tally)
    lines = [
        *unreached,
        *(health.describe() if health else ()),
        *filter(None, [job, status["lack_of_mergers"]]),
        f"{status['name']}: round {status['round']}, {status['phase']}; {status['merged_rounds']} rounds merged",
        *([f"The first round is waiting for {missing.phrase}."] if missing.count else []),
        *([f"Training waits for {', '.join(sites)}, because secure aggregation needs every site."] if sites else []),
        f"latest model {status['head']}",
        *([f"best model   {status['best']}"] if status["is_best_judged"] else []),
        *([best_note] if best_note and view.merged_rounds else []),
        *([describe_round_seconds(round_seconds)] if round_seconds else []),
        *([describe_pace_setter(pace_setter)] if pace_setter else []),
        describe_update_visibility(terms),
        *filter(None, [describe_privacy_budget(terms)]),
    ]
    for member in status["members"]:
        mark = "submitted" if member["submitted"] else "update pending" if member["waited_for"] else ""
        if member["work"] not in (None, "ready") or mark == "update pending":
            mark = member["work"] or mark
        mark = f"expired at {format_timestamp(member['expires'])}" if member["expires"] < time.time() else mark
        owner = "" if member["owner"] == member["address"] else f"  owner {member['owner']}"
        mark = ", ".join(filter(None, [mark, member["path"] and f"{member['path']} connection"]))
        index = "-" if member["index"] is None else member["index"]
        lines.append(f"  {index:>3} {member['address']} {member['status']:7} weight {member['weight']:8} {mark}{owner}")
    for relay in status["relays"]:
        state = f"unavailable ({relay['problem']})" if relay["problem"] else "connected"
        lines.append(f"relay {relay['address']}: {state}")
    if tally is None:
        lines.append("The contributions are unknown. To see them, pass --home with a home whose record is up to date.")
    elif tally.merges:
        lines.append("Contributions to the latest model:")
        lines += [f"  {each}" for each in contributions]
        lines += [f"Warning: {text}" for text in map(describe_shortfall, contributions) if text]
    if note := describe_version_differences(versions, peer_status.get("address")):
        lines.append(note)
    if privacy is not None:
        data_suffix = "" if privacy["data"] is None else f" on {privacy['data']}"
        lines.append(f"privacy: epsilon {privacy['epsilon']:.2f} of {privacy['budget']:g} spent{data_suffix}")
    for address, name in names.items():
        lines = [line.replace(f"0x{address.hex()}", f"0x{address.hex()} ({name})") for line in lines]
    print_result(as_json, status, *lines)
    is_stalled = (health is not None and health.stalled) or (is_chain_missed and bool(peer_status.get("running")))
    return int(is_stalled and view.phase is not Phase.STOPPED)


async def _read_swarm(
    condition: "_WaitCondition", source: HistorySource, home: Path, contract: ContractReader
) -> "tuple[View, Config, MergeTally | None, list[Member]]":
    from swarmp2p.cli.recorded_contract import RecordedContract
    from swarmp2p.control.audit.record_tally import RecordTally

    view, config = await condition.wait(source, contract)
    rpc = None if isinstance(contract, RecordedContract) else contract.rpc
    tally = await RecordTally(home, source.manifest).read(view, rpc)
    return view, config, tally, [] if tally is None else await _find_earlier_expulsions(contract, view, tally)


async def _find_earlier_expulsions(contract: ContractReader, view: "View", tally: "MergeTally") -> "list[Member]":
    """Return the expelled members that `view` lacks, because the contract frees an index when the next round opens."""
    listed = {member.owner.hex() for member in view.members}
    departed = [owner for owner, counts in tally.members.items() if counts.has_left and owner not in listed]
    members = [await contract.member(bytes.fromhex(owner)) for owner in departed]
    return [member for member in members if member.status is Status.BARRED]


class _WaitCondition:
    """The `--wait-*` options. Their deadline and their number of rounds still hold after a change of source."""

    def __init__(
        self, wait_merged: tuple[int, bool] | None, wait_members: int | None, wait_stopped: bool, timeout: float
    ) -> None:
        self.is_set = wait_merged is not None or wait_members is not None or wait_stopped
        self._rounds, self._is_relative = wait_merged or (0, False)
        self._members = wait_members
        self._stopped = wait_stopped
        self._timeout = timeout
        self._deadline: float | None = None

    async def wait(self, source: HistorySource, contract: ContractReader) -> "tuple[View, Config]":
        """Wait until the contract's state meets the conditions, and return that state and the configuration.

        Raises:
            SwarmWaiting: If the timeout expires, or the swarm stops before enough rounds are merged.
            ChainUnreachable: If the record cannot decide, and the blockchain does not answer.
        """
        from swarmp2p.cli.recorded_contract import RecordedContract

        view = await contract.state()
        if self._deadline is None:
            self._deadline = time.monotonic() + self._timeout
            self._rounds += view.merged_rounds if self._is_relative else 0
        if isinstance(contract, RecordedContract):
            # A record of a running swarm may be outdated.
            if self.is_set and not (view.phase is Phase.STOPPED and self._is_met(view)):
                raise source.outage or ChainUnreachable(
                    "The --wait-* options need the blockchain, but swarm.toml names no node.",
                    "Set `rpc` under [chain].",
                )
            return view, await contract.config()
        while not self._is_met(view):
            remaining = self._deadline - time.monotonic()
            if remaining <= 0:
                raise SwarmWaiting(
                    f"Timed out after {self._timeout:g} s waiting for the swarm to meet the --wait-* conditions: "
                    f"{_describe_progress(view)}.",
                    "Check the peers' logs, or increase --timeout.",
                )
            view = await contract.wait_for_change(view, min(remaining, STATE_REFRESH_INTERVAL))
        return view, await contract.config()

    def _is_met(self, view: "View") -> bool:
        """Return whether the conditions hold, or raise `SwarmWaiting` if the swarm has stopped too early."""
        is_stopped = view.phase is Phase.STOPPED
        missing_rounds = self._rounds - view.merged_rounds
        if is_stopped and missing_rounds > 0:
            raise SwarmWaiting(
                "The swarm stopped before it completed the number of rounds requested with --wait-merged: "
                f"{_describe_progress(view)}.",
                f"Wait for fewer rounds, or have most members run `swarmp2p vote reopen +{missing_rounds}` "
                "and restart their peers.",
            )
        has_members = self._members in (None, view.active.bit_count())
        return missing_rounds <= 0 and has_members and (is_stopped or not self._stopped)


def _describe_progress(view: "View") -> str:
    return (
        f"{view.merged_rounds} rounds merged, {view.active.bit_count()} active members, phase {view.phase.name.lower()}"
    )


def _contract_status(manifest: "Manifest", view: "View") -> dict[str, Any]:
    """Return the contract's state as a JSON-serializable dictionary."""
    from swarmp2p.core.round_rules import best_model

    return {
        "name": manifest.name,
        "masked": manifest.masked,
        "epsilon": manifest.epsilon,
        "round": view.round,
        "phase": view.phase.name.lower(),
        "stop_reason": view.stop_reason.name.lower(),
        "merged_rounds": view.merged_rounds,
        "head": str(cid(view.head, manifest.size)),
        "best": str(cid(best_model(view, manifest.contracts), manifest.size)),
        "threshold": view.threshold,
        "count": view.count,
        "k": view.k,
        "members": [_member_status(member, view, holds_index=True) for member in view.members],
    }


def _member_status(member: "Member", view: "View", *, holds_index: bool) -> dict[str, Any]:
    return {
        "index": member.index if holds_index else None,
        "address": f"0x{member.address.hex()}",
        "owner": f"0x{member.owner.hex()}",
        "status": member.status.name.lower(),
        "weight": member.weight,
        "expires": member.expires,
        "last_round": member.last_round,
        "submitted": holds_index and bool(view.submitted >> member.index & 1),
        "waited_for": holds_index and bool(view.wait_for >> member.index & 1),
    }
