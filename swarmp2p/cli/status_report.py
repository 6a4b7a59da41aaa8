"""The output of `swarmp2p status`: the contract's state, and what a home's files and its running peer add to it."""

import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from swarmp2p.common.files import expand_user
from swarmp2p.common.member_names import names_file, read_names
from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.signed_document import format_timestamp
from swarmp2p.control.terms.summary import describe_privacy_budget, describe_update_visibility
from swarmp2p.control.validator.health import read_chain_health
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.contributions import describe_shortfall
from swarmp2p.core.merge_tally import MergeTally
from swarmp2p.core.training_summary import ModelSummary, TrainingSummary, describe_uncounted_merges
from swarmp2p.core.types import Address, Phase
from swarmp2p.dataplane.content.unixfs import cid
from swarmp2p.ml.boosting.model import Stage
from swarmp2p.peer.devices.activity import ignore_record_errors
from swarmp2p.peer.devices.overview import describe_devices, list_devices, summarize_devices
from swarmp2p.peer.files.home_summary import read_training_summary
from swarmp2p.peer.files.role_file import KnownRoles
from swarmp2p.peer.files.roster_file import RosterFile, read_roster_names
from swarmp2p.peer.hosting.invitees import read_invitees
from swarmp2p.peer.hosting.outdated_founder import read_missing_merge
from swarmp2p.peer.status.member_versions import describe_version_differences
from swarmp2p.peer.status.status_file import read_connection_paths, wait_for_fresh_status
from swarmp2p.peer.status.status_text import describe_pace_setter, describe_round_seconds
from swarmp2p.programs.job_status import read_job_status
from swarmp2p.programs.program_kinds import kind_in
from swarmp2p.project.fits.progress import FitProgress
from swarmp2p.reporting.fit_stage import STAGE_NAMES
from swarmp2p.reporting.round_wait import RoundWait


class StatusReport:
    """A swarm's status as one home knows it. Creating it reads the home's files, and asks its peer if that is running.

    Args:
        home: The home directory, which need not exist.
        manifest_file: The path of `swarm.toml`.
        terms: The contents of that file.
        view: The contract's state.
        tally: The contract's merges that lead to the latest model, or None if they are unknown.
        expelled: The expelled members that `view` no longer lists.
    """

    def __init__(
        self,
        home: Path,
        manifest_file: Path,
        terms: Manifest,
        view: View,
        tally: MergeTally | None,
        expelled: Sequence[Member],
    ) -> None:
        self._terms = terms
        self._view = view
        self._summary = read_training_summary(home, terms, view, tally)
        self._tally = self._summary.count_contributions(self._summary.latest)
        self._expelled = expelled
        self._names = read_roster_names(home, terms) | read_names(names_file(manifest_file))
        roles = KnownRoles.read(home, terms.contract)
        self._contributions = roles.list_contributions(
            self._summary, self._tally, terms, self._names, read_invitees(home, terms)
        )
        self._job = read_job_status(home)
        self._last_peer_status = wait_for_fresh_status(home, terms.contract) or {}
        """The peer's last status. Its spent privacy budget and the last round's pace still hold once it has ended."""
        self.is_peer_running = bool(self._last_peer_status.get("running"))
        self._peer = self._last_peer_status if self.is_peer_running else {}
        self._wait = RoundWait.read(home, manifest_file, terms, view, self._names, self._peer)
        self._fit = FitProgress.read(manifest_file.parent, expand_user(home), terms, view, self._names)
        self._has_best_model = kind_in(manifest_file.parent).has_best_model
        self._is_outdated = read_missing_merge(expand_user(home), terms.contract) is not None
        self._devices = _read_devices(expand_user(home), terms, self._names)
        self.health = read_chain_health(expand_user(home))

    def to_json(self) -> dict[str, Any]:
        wait = self._wait
        status = _training_status(self._terms, self._summary, self._list_members()) | {
            "contributions": [asdict(each) for each in self._contributions],
            "is_best_judged": self._summary.is_best_judged,
            "wait_reason": None if wait.report is None else wait.report.text,
            "required_sites": wait.required_sites,
            "awaited_members": wait.missing_members,
            "unused_tickets": wait.tickets,
            "fit_stage": None if self._fit.stage is None else STAGE_NAMES[self._fit.stage],
            "fit_problem": " ".join(self._fit.problem) or None,
            "job": self._job,
            "privacy": self._last_peer_status.get("privacy"),
            "pace_setter": self._last_peer_status.get("pace_setter"),
            "unreached": self._peer.get("unreached", []),
            "versions": self._peer.get("versions", {}),
            "round_seconds": self._peer.get("round_seconds"),
            "lack_of_mergers": self._peer.get("lack_of_mergers"),
            "relays": self._peer.get("relays", []),
            "devices": self._devices,
        }
        if self.health is not None:
            status["validator"] = asdict(self.health)
        return status

    def _list_members(self) -> list[dict[str, Any]]:
        members = [_member_status(member, self._view, holds_index=True) for member in self._view.members]
        members += [_member_status(member, self._view, holds_index=False) for member in self._expelled]
        paths = read_connection_paths(self._peer)
        work = self._peer.get("work", {})
        return [
            member | {"path": paths.get(member["address"]), "work": work.get(member["address"])} for member in members
        ]

    def to_lines(self) -> list[str]:
        """Return the text for people. It starts with the problems, and adds each member's name to its address."""
        status = self.to_json()
        observers = {f"0x{member.address.hex()}" for member in self._view.members if member.is_observer}
        members = [
            each | {"status": "observer"} if each["address"] in observers else each for each in status["members"]
        ]
        parts = [
            *status["unreached"],
            *(self.health.describe() if self.health else ()),
            self._job,
            *self._describe_round(status),
            describe_update_visibility(self._terms, self._contributions),
            describe_privacy_budget(self._terms),
            *(_describe_member(each, has_stopped=self._view.phase is Phase.STOPPED) for each in members),
            *describe_devices(self._devices, time.time()),
            *map(_describe_relay, status["relays"]),
            *self._describe_contributions(),
            describe_version_differences(status["versions"], self._peer.get("address")),
            _describe_spent_privacy(status["privacy"]),
        ]
        lines = [part for part in parts if part]
        for address, name in self._names.items():
            lines = [line.replace(f"0x{address.hex()}", f"0x{address.hex()} ({name})") for line in lines]
        return lines

    def _describe_round(self, status: Mapping[str, Any]) -> Iterator[str]:
        summary = self._summary
        name = escape_to_single_line(status["name"])
        yield f"{name}: round {summary.current_round}, {status['phase']}; {summary.rounds} rounds merged"
        if self._is_outdated:
            yield "This founder is out of date, and the members have later rounds than those below."
            yield "Training goes on after a recovery. The output of the founder's node says what that waits for."
        elif self._fit.problem:
            yield from self._fit.problem
        elif (wait := self._wait.report) is not None:
            yield f"{wait.describe(summary.current_round, time.time())}."
            yield wait.hint
        if status["fit_stage"]:
            yield f"stage of the fit: {status['fit_stage']}"
        yield f"latest model {status['head']}{_describe_origin(summary.latest)}"
        is_untrained = self._fit.stage is not None and self._fit.stage < Stage.TREES
        if summary.is_best_judged and not is_untrained:
            yield f"best model   {status['best']}{_describe_origin(summary.best)}"
        # A table's fit chooses its best model itself, and analyses have none.
        if summary.rounds and self._fit.stage is None and self._has_best_model:
            yield summary.explain_missing_judgment()
        if status["round_seconds"]:
            yield describe_round_seconds(status["round_seconds"])
        if status["pace_setter"]:
            yield describe_pace_setter(status["pace_setter"])

    def _describe_contributions(self) -> Iterator[str]:
        if self._tally is None:
            yield "The contributions are unknown. To see them, pass --home with a home whose record is up to date."
        elif self._tally.merges:
            yield "Contributions to the latest model:"
            yield from (f"  {each}" for each in self._contributions)
            yield from (f"Warning: {text}" for text in map(describe_shortfall, self._contributions) if text)
        yield describe_uncounted_merges(self._tally)


def _read_devices(home: Path, terms: Manifest, names: Mapping[Address, str]) -> dict[str, Any] | None:
    """Summarize the home's light devices, unless it takes part in another founder's swarm."""
    with ignore_record_errors():
        roster = RosterFile(home, terms.founders[0]).current
        if roster.entries:
            return summarize_devices(list_devices(home, roster.revoked_tickets, names, time.time()), time.time())
    return None


def _describe_origin(model: ModelSummary) -> str:
    return f" (round {model.round})" if model.round else ""


def _describe_member(member: Mapping[str, Any], *, has_stopped: bool) -> str:
    notes = [_describe_activity(member, has_stopped=has_stopped), member["path"] and f"{member['path']} connection"]
    index = "-" if member["index"] is None else member["index"]
    owner = "" if member["owner"] == member["address"] else f"  owner {member['owner']}"
    columns = f"{index:>3} {member['address']} {member['status']:7} weight {member['weight']:8}"
    return f"  {columns} {', '.join(filter(None, notes))}{owner}"


def _describe_activity(member: Mapping[str, Any], *, has_stopped: bool) -> str:
    """Say what a member does for the current round. Its own notice is more precise than what the contract shows."""
    if member["expires"] < time.time():
        return f"expired at {format_timestamp(member['expires'])}"
    if member["suspended"]:
        return "suspended"
    work: str | None = member["work"]
    if work not in (None, "ready"):
        return str(work)
    if member["submitted"]:
        return "submitted"
    return (work or "update pending") if member["waited_for"] and not has_stopped else ""


def _describe_relay(relay: Mapping[str, Any]) -> str:
    state = f"unavailable ({relay['problem']})" if relay["problem"] else "connected"
    return f"relay {relay['address']}: {state}"


def _describe_spent_privacy(privacy: Mapping[str, Any] | None) -> str:
    if privacy is None:
        return ""
    data_suffix = "" if privacy["data"] is None else f" on {privacy['data']}"
    return f"privacy: epsilon {privacy['epsilon']:.2f} of {privacy['budget']:g} spent{data_suffix}"


def _training_status(manifest: Manifest, summary: TrainingSummary, members: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the training's state as a JSON-serializable dictionary. `round` and `merged_rounds` are the contract's."""
    view = summary.view
    return {
        "name": manifest.name,
        "masked": manifest.masked,
        "epsilon": manifest.epsilon,
        "round": view.round,
        "phase": view.phase.name.lower(),
        "stop_reason": view.stop_reason.name.lower(),
        "merged_rounds": view.merged_rounds,
        "total_rounds": summary.rounds,
        "head": str(cid(summary.latest.digest, manifest.size)),
        "head_round": summary.latest.round,
        "best": str(cid(summary.best.digest, manifest.size)),
        "best_round": summary.best.round,
        "threshold": view.threshold,
        "count": view.count,
        "k": view.k,
        "members": members,
    }


def _member_status(member: Member, view: View, *, holds_index: bool) -> dict[str, Any]:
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
        "suspended": holds_index and bool(view.out >> member.index & 1),
    }
