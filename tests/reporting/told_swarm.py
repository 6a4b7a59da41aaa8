"""Synthetic contract events for a swarm of any length, and the dashboard state and report that follow from them."""

import math
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from swarmp2p.common.identity import keccak256
from swarmp2p.control.audit.report import AuditDiscrepancy, AuditReport
from swarmp2p.control.terms.manifest import METRIC_FIXED_POINT_SCALE, Manifest, Metric
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.contract_events import (
    Enrolled,
    ExecuteCall,
    Expelled,
    Idled,
    Merged,
    Opened,
    RolledBack,
    Sealed,
    Stopped,
    SwarmContractEvent,
    Updated,
)
from swarmp2p.core.messages import Vote
from swarmp2p.core.types import (
    NO_ADDRESS,
    Address,
    Digest,
    Phase,
    Status,
    StopReason,
    ValidationReportFlag,
    VoteKind,
    bitmap_of,
)
from swarmp2p.reporting.history import SwarmHistory
from swarmp2p.reporting.state import DashboardState
from swarmp2p.testing.local_swarm import local_draft

BEGUN = 1_790_000_000
"""The Unix time at which the swarm opened."""
FAR = 2**40 - 1
SECONDS = 60
"""The duration of a round."""
_UPDATE = keccak256(b"update")
REPORT = ValidationReportFlag.HAS_REPORT | ValidationReportFlag.IMPROVED


@dataclass
class ToldSwarm:
    """A synthetic swarm whose members' metrics improve at different rates.

    Attributes:
        expels: The round in which the last member is expelled.
        idles: The round in which the first member is late.
        goes_back: The round in which the head is rolled back by two rounds.
        stops: Whether the swarm has stopped. Otherwise, a further round is waiting for the first member's update.
        only_votes: Whether members share votes instead of metrics.
    """

    members: int
    rounds: int
    expels: int = 0
    idles: int = 0
    goes_back: int = 0
    stops: bool = False
    only_votes: bool = False

    @cached_property
    def _addresses(self) -> list[Address]:
        return [keccak256(b"member %d" % index)[:20] for index in range(self.members)]

    def address(self, index: int) -> Address:
        return self._addresses[index]

    def model(self, round_: int) -> Digest:
        """The merged model of a round."""
        return keccak256(b"model %d" % round_)

    @cached_property
    def manifest(self) -> Manifest:
        draft = local_draft(
            (self.address(0),), self.members, max(self.rounds, 1), ("http://127.0.0.1:9",),
            name="Heart failure, four hospitals", purpose="Who has to stay longer?",
            metric=Metric("accuracy", True, 0.95, 0.0, "votes" if self.only_votes else None),
        )  # fmt: skip
        return draft.with_genesis(self.model(0), 4_800_000, bytes(32)).with_contract(31_337, keccak256(b"swarm")[:20])

    @cached_property
    def records(self) -> list[SwarmContractEvent]:
        found: list[SwarmContractEvent] = [Opened(1, self.model(0), 0, self.members, BEGUN)]
        found += [Enrolled(self.address(i), i, 10_000, FAR, 0, BEGUN + i % 50) for i in range(self.members)]
        head, everybody = 0, set(range(self.members))
        for round_ in range(1, self.rounds + 1):
            at = BEGUN + round_ * SECONDS
            if round_ == self.goes_back:
                head -= 2
                vote = ExecuteCall(Vote(VoteKind.ROLLBACK, NO_ADDRESS, head, 1, at), (b"", b"", b""))
                found += [RolledBack(round_, head, self.model(head), at, vote)]
                found += [Opened(round_ + 1, self.model(head), bitmap_of(everybody), self.members, at)]
                continue
            if round_ == self.expels:
                gone = max(everybody)
                vote = ExecuteCall(Vote(VoteKind.EXPEL, self.address(gone), 0, 0, at), (b"", b"", b""))
                found.append(Expelled(round_, self.address(gone), False, False, at, vote))
                everybody.discard(gone)
            late = {0} if round_ == self.idles else set()
            if late:
                found.append(Idled(round_, self.address(0), at))
            took_part = sorted(everybody - late)
            found += [self._update(round_, head, i, at) for i in took_part]
            roster = bitmap_of(took_part)
            found.append(Sealed(round_, keccak256(b"inputs %d" % round_), roster, 4, at + SECONDS // 2))
            found.append(Merged(round_, self.model(round_), roster, 0, head, round_, at + SECONDS // 2 + 5, None))
            head = round_
            if round_ < self.rounds or not self.stops:
                found.append(
                    Opened(round_ + 1, self.model(head), bitmap_of(everybody), self.members, at + SECONDS // 2 + 5)
                )
        if self.stops:
            found.append(Stopped(self.rounds, StopReason.MAX_ROUNDS, self.model(head), self.model(head), at + SECONDS))
        return found

    def metric(self, model: int, index: int) -> float:
        """Return a member's validation metric for a model."""
        wobble = (model * 7919 + index * 104_729) % 1009 / 1009 - 0.5
        return 0.95 - 0.03 * (index % 7) / 3 - 0.5 * math.exp(-model / (4 + index % 5)) + 0.03 * wobble

    def _update(self, round_: int, head: int, index: int, at: int) -> Updated:
        metric, flags = (
            (round(self.metric(head, index) * METRIC_FIXED_POINT_SCALE), REPORT)
            if head
            else (0, ValidationReportFlag(0))
        )
        metric = 0 if self.only_votes else metric
        weight, came = 100 + 40 * index, at + (7 * index) % 25
        return Updated(round_, self.address(index), index, _UPDATE, weight, flags, came, metric)

    def own(self, index: int) -> dict[str, Any]:
        """Return the status that this member's peer reports."""
        others = [f"0x{self.address(i).hex()}" for i in range(self.members) if i != index]
        return {
            "address": f"0x{self.address(index).hex()}", "running": True, "round": max(self.rounds, 1) + 1, "merged": {},
            "doing": ["Train"], "connected": others[1:], "trying": [f"{others[0]} at /ip4/192.0.2.7/tcp/4001: refused"],
            "trouble": None, "trained": 7, "interval": 20, "received": 1_500_000, "sent": 999, "metrics": {"AUC": 0.9},
            "privacy": {"data": "ward-3", "epsilon": 3.25, "budget": 8.0, "delta": 1e-4},
        }  # fmt: skip

    def board(self) -> DashboardState:
        """Return the dashboard state after all events."""
        past = SwarmHistory(only_votes=self.only_votes)
        past.apply_records(self.records)
        return DashboardState(self.manifest, past=past, view=self.view(past), domain=bytes(32), version=1)

    def view(self, past: SwarmHistory) -> View:
        """Return the contract state that corresponds to `past`."""
        last = past.rounds[max(past.rounds)]
        open_ = {i for i in range(self.members) if not past.people[self.address(i)].departure}
        handed_in = bitmap_of(range(1, len(open_))) if not self.stops else 0
        members = tuple(
            Member(
                i, self.address(i), Status.ACTIVE, 100 + 40 * i, 10_000, FAR, self.rounds, self.rounds, 1, bytes(32)
            )
            for i in sorted(open_)
        )  # fmt: skip
        merged = len(past.parents)
        return View(
            salt=bytes(32), round=last.number, phase=Phase.STOPPED if self.stops else Phase.COLLECTING,
            opened_at=last.opened_at, seal_at=0, sealed_at=0, count=handed_in.bit_count(), threshold=2, k=0,
            inputs=bytes(32), seed=keccak256(b"seed"), submitted=handed_in, wait_for=bitmap_of(open_), roster=0,
            active=bitmap_of(open_), banned=0, sealed_rounds=merged, head=self.model(past.head_round),
            head_round=past.head_round, merged_rounds=merged, best=self.model(past.head_round),
            best_round=past.head_round, judged_round=past.head_round, stale=0, ballot=0, max_rounds=self.rounds + 10,
            stop_reason=StopReason.MAX_ROUNDS if self.stops else StopReason.NONE, reports=0, reached=0, improved=0,
            metric_sum=0, metric_weight=0, reported=0, included=0, members=members, block_number=self.rounds,
            block_timestamp=last.opened_at,
        )  # fmt: skip


def merging(board: DashboardState, slices: int) -> DashboardState:
    """Return a copy of `board` whose current round is in the merging phase."""
    view = board.view
    assert view is not None
    sealed = replace(
        view, phase=Phase.MERGING, k=slices, roster=view.wait_for, submitted=view.wait_for,
        count=view.wait_for.bit_count(), sealed_at=view.opened_at + 30,
    )  # fmt: skip
    return replace(board, view=sealed)


SWARM = ToldSwarm(4, 5, stops=True)


def report_of(board: DashboardState, finding: AuditDiscrepancy | None = None, **options: Any) -> dict[str, str]:
    from swarmp2p.reporting.html_report import render_report  # matplotlib takes a second

    manifest = board.manifest
    audit = AuditReport(
        1, manifest.contract, manifest.digest, manifest.genesis, board.view.head, manifest.size, manifest.size
    )
    audit.finding = finding
    return {name: "".join(text) for name, text in render_report(board, audit, **options).items()}
