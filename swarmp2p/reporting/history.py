"""A swarm's history, rebuilt from its contract events: the rounds, the members, their metrics, and notable events."""

from collections.abc import Iterable, Iterator, MutableMapping
from collections.abc import Set as AbstractSet
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import compress, count, islice
from typing import Any

from swarmp2p.common.paged import PagedDict, PagedList
from swarmp2p.control.terms.manifest import METRIC_FIXED_POINT_SCALE
from swarmp2p.core import contract_events
from swarmp2p.core.checkpoint import Checkpoint
from swarmp2p.core.contract_state import OwnersByNodeKey
from swarmp2p.core.merge_tally import MergeTally, tally_events
from swarmp2p.core.types import Address, Digest, StopReason, ValidationReportFlag, iter_bits


@dataclass(slots=True)
class MetricReport:
    """One member's evaluation of a model on its own data."""

    metric: float | None
    """The reported metric, or None if the swarm's members only vote on whether the model improved."""
    weight: int
    improved: bool


@dataclass(slots=True)
class RoundRecord:
    """The history of one training round.

    Members are identified by the Ethereum addresses of the accounts that own them. Times are Unix seconds, and 0 means
    unknown.
    """

    number: int
    trained_from: int
    """The round that merged the model from which this round trained, or 0 for the genesis."""
    opened_at: int
    threshold: int
    submitted: dict[Address, int] = field(default_factory=dict)
    """The time of each member's update, in order of arrival."""
    weights: dict[Address, int] = field(default_factory=dict)
    sealed_at: int = 0
    slices: int = 0
    inputs: Digest = b""
    merged: Digest = b""
    merged_at: int = 0
    excluded: frozenset[Address] = frozenset()
    finalize: contract_events.FinalizeCall | None = None
    is_over: bool = False
    """Whether the round has ended, because it was merged, another round opened, or the swarm stopped or was rolled back."""
    began_at: int = 0
    """The time at which training began. With secure aggregation, that was in an earlier round, which set up the masks."""


@dataclass(frozen=True, slots=True)
class MembershipOrLifecycleEvent:
    """An event outside the normal course of rounds, such as a membership change or a rollback.

    Attributes:
        kind: One of joined, renewed, left, idled, excluded, expelled, acquitted, rolled_back, reopened, stopped and
            aborted.
        member: The owner address of the affected member, or empty if the event concerns the whole swarm.
        to_round: The round whose model the swarm returned to.
        votes: The number of signatures, if the event was decided by a vote.
        slash: Whether an expelled member also forfeits its stake.
        reason: The reason why the swarm stopped.
    """

    kind: str
    round: int
    at: int
    member: Address = b""
    to_round: int = 0
    votes: int = 0
    slash: bool = False
    reason: StopReason = StopReason.NONE


@dataclass(slots=True)
class MemberRecord:
    """The history of one current or former member."""

    address: Address
    """The owner's address."""
    key: Address
    """The address of the member's node key. It is the owner's address unless the owner named another key."""
    joined_at: int
    departure: str = ""
    """The way in which the membership ended, "left" or "expelled". It is empty if neither happened."""
    last_round: int = 0
    """The last round in which this member submitted an update."""
    latest_metric: tuple[int, float] | None = None
    """The round of the latest model that this member reported on, and the reported metric."""


class RoundSet(AbstractSet[int]):
    """A set of rounds that takes one byte for each round of the swarm, and iterates in ascending order."""

    def __init__(self, rounds: Iterable[int]) -> None:
        self._flags = bytearray()
        for round_ in rounds:
            self._flags += bytes(max(0, round_ + 1 - len(self._flags)))
            self._flags[round_] = True

    def __contains__(self, round_: object) -> bool:
        return isinstance(round_, int) and 0 <= round_ < len(self._flags) and bool(self._flags[round_])

    def __iter__(self) -> Iterator[int]:
        return compress(count(), self._flags)

    def __len__(self) -> int:
        return self._flags.count(True)


class SwarmHistory:
    """A swarm's history, built incrementally from its smart contract's events.

    Args:
        only_votes: Whether members report only whether a model improved or reached its target, without the metric's
            value.
        is_paged: Whether to keep old rounds in temporary files. That suits a reader that passes over them only a few times.
    """

    def __init__(self, *, only_votes: bool = False, is_paged: bool = False) -> None:
        by_round: type[MutableMapping[int, Any]] = PagedDict if is_paged else dict
        self._only_votes = only_votes
        self.checkpoint: Checkpoint | None = None
        """The state at which a history without the swarm's first rounds begins."""
        self.rounds: MutableMapping[int, RoundRecord] = by_round()
        self.reports: MutableMapping[int, dict[Address, MetricReport]] = by_round()
        """The members' reports on each merged model, keyed by the model's round. Round 0 is the genesis."""
        self.people: dict[Address, MemberRecord] = {}
        """All current and former members, keyed by owner address."""
        self.happenings: PagedList[MembershipOrLifecycleEvent] = PagedList(is_frozen=True)
        """The notable events in chronological order."""
        self.parents: MutableMapping[int, int] = by_round()
        """A map from each merged round to the round of the model that it trained from."""
        self.head_round = 0
        self.round = 0
        self._events: PagedList[contract_events.SwarmContractEvent] = PagedList(is_frozen=True)
        """The events after the checkpoint."""
        self._ancestor_tally = MergeTally()
        self._tally = MergeTally()
        self._owners = OwnersByNodeKey()
        self._owner_by_index: dict[int, Address] = {}
        """The owner that last held each member index."""

    # Queries

    def tally(self, model_round: int) -> MergeTally:
        """Return the count of the merges that lead to the head or to one of its ancestors. The latter takes longer."""
        if model_round == self._tally.head_round:
            return self._tally
        if model_round != self._ancestor_tally.head_round or not self._ancestor_tally.round:
            self._ancestor_tally = self._count_again(model_round)
        return self._ancestor_tally

    def _count_again(self, model_round: int) -> MergeTally:
        return tally_events(self._events, model_round, None if self.checkpoint is None else self.checkpoint.tally)

    def lineage(self) -> AbstractSet[int]:
        """Return the rounds that produced the current global model and its ancestors, as far as the history has them."""
        return RoundSet(self._iter_lineage())

    def _iter_lineage(self) -> Iterator[int]:
        round_ = self.head_round
        while round_ in self.parents:
            yield round_
            round_ = self.parents[round_]

    def _find_round_of_model(self, model: Digest) -> int:
        """Return the latest round that has merged a model and leads to the head, or else 0."""
        for round_ in self._iter_lineage():
            if self.rounds[round_].merged == model:
                return round_
        results = {} if self.checkpoint is None else self.checkpoint.results
        return max((round_ for round_, result in results.items() if result.merged == model), default=0)

    def merged_rounds(self) -> Iterator[RoundRecord]:
        """Return the rounds that produced a merged model, in ascending order, including those that the members later
        voted to roll back.
        """
        return (self.rounds[number] for number in self.parents)

    def round_durations(self, pause: float = 0) -> list[tuple[int, int, int]]:
        """Return the round number, the seconds spent collecting updates and the seconds spent merging them, for each
        merged round with known times. The first `pause` seconds after a merge do not count as collecting.
        """
        durations = []
        pause_ends_at = 0
        for record in self.merged_rounds():
            if record.began_at and record.sealed_at and record.merged_at:
                collecting = max(0, record.sealed_at - max(record.began_at, pause_ends_at))
                durations.append((record.number, collecting, record.merged_at - record.sealed_at))
            pause_ends_at = record.merged_at + round(pause)
        return durations

    def missing_reporters(self, round_: int) -> list[Address]:
        """Return the members whose updates a round's model contains, and that have not reported on it."""
        record = self.rounds.get(round_)
        expected = self.people if record is None else record.submitted
        reports = self.reports.get(round_, {})
        return [owner for owner in expected if owner not in reports]

    def awaits_reports(self, round_: int) -> bool:
        """Return whether the current round may still bring reports on a round's model."""
        current = self.rounds.get(self.round)
        is_collecting = current is not None and not (current.sealed_at or current.is_over)
        return is_collecting and round_ == self.head_round and bool(self.missing_reporters(round_))

    def mean_metric(self, round_: int) -> float | None:
        """Return the weighted mean of the members' metrics for a round's model, as the contract weights them.

        It is None if none was reported, and while reports still arrive, because the first may be far from the mean.
        """
        if self.awaits_reports(round_):
            return None
        reports = self.reports.get(round_, {}).values()
        weighted = [(report.metric, report.weight) for report in reports if report.metric is not None]
        total = sum(weight for _, weight in weighted)
        # Reports have 6 decimal places, so anything beyond 9 is floating-point noise.
        return round(sum(metric * weight for metric, weight in weighted) / total, 9) if total else None

    def owner_of(self, key: Address) -> Address:
        """Return the address of the member account on whose behalf the node key `key` signs."""
        return self._owners[key]

    # Applying records

    def apply_records(
        self, records: Iterable[contract_events.SwarmContractEvent], checkpoint: Checkpoint | None = None
    ) -> None:
        """Update the history with the next event records, which must be in chain order.

        An empty history may begin at a `checkpoint`, to which the first records belong.
        """
        remaining = iter(records)
        if checkpoint is not None:
            self._begin_at(checkpoint, islice(remaining, checkpoint.event_count))
        self._ancestor_tally = MergeTally()
        for record in remaining:
            self._events.append(record)
            self._tally.add([record])
            self._apply(record)
        self._tally.return_to(self.head_round)
        if self._tally.is_stale:
            self._tally = self._count_again(self.head_round)

    def _begin_at(self, checkpoint: Checkpoint, own_records: Iterable[contract_events.SwarmContractEvent]) -> None:
        view = checkpoint.view
        self.checkpoint = checkpoint
        self._tally = deepcopy(checkpoint.tally)
        self.head_round = (
            checkpoint.results[view.round].parent_round if view.head_round == view.round else view.head_round
        )
        for record in own_records:
            if isinstance(record, contract_events.Opened):  # The rounds of the earlier events are not known.
                self.happenings = PagedList(is_frozen=True)
            self._apply(record)

    def _apply(self, record: contract_events.SwarmContractEvent) -> None:
        match record:
            case contract_events.Updated():
                self._on_updated(record)
            case contract_events.Opened():
                self._on_opened(record)
            case contract_events.Sealed():
                round_record = self.rounds[record.round]
                round_record.sealed_at, round_record.slices, round_record.inputs = (
                    record.block_timestamp,
                    record.k,
                    record.inputs,
                )
            case contract_events.Merged():
                self._on_merged(record)
            case contract_events.Reported():
                self._add_report(self.head_round, record.address, record.metric, record.flags, None)
            case contract_events.Stopped():
                self._end_round()
                self._add_event(record, "stopped", reason=record.reason)
            case contract_events.RolledBack():
                self._end_round()
                self.head_round = record.to_round
                self._add_event(record, "rolled_back", to_round=record.to_round)
            case contract_events.Reopened():
                # The same model may have been merged twice, in which case either round will do.
                self.head_round = self._find_round_of_model(record.head)
                self._add_event(record, "reopened", to_round=self.head_round)
            case _:
                self._on_membership_record(record)

    def _on_membership_record(self, record: contract_events.SwarmContractEvent) -> None:
        match record:
            case contract_events.Enrolled():
                owner = self.owner_of(record.address)
                existing = self.people.get(owner)
                self._owner_by_index[record.index] = owner
                renewed = existing is not None and not existing.departure
                if existing is None:
                    self.people[owner] = MemberRecord(owner, record.address, record.block_timestamp)
                else:
                    existing.departure, existing.key = "", record.address
                self._add_event(record, "renewed" if renewed else "joined", owner)
            case contract_events.KeyNamed():
                self._owners[record.key] = record.owner
                if record.owner in self.people:
                    self.people[record.owner].key = record.key
            case contract_events.Idled():
                self._add_event(record, "idled", record.address)
            case contract_events.Left():
                self._mark_departed(record.address, "left")
                self._add_event(record, "left", record.address)
            case contract_events.Expelled():
                self._mark_departed(record.address, "expelled")
                self._add_event(record, "expelled", record.address, slash=record.slash)
            case contract_events.Acquitted():
                self._add_event(record, "acquitted", record.address)
            case _:
                pass

    def _mark_departed(self, address: Address, departure: str) -> None:
        owner = self.owner_of(address)
        if owner in self.people:  # A founder that never enrolled can be expelled too.
            self.people[owner].departure = departure

    def _on_opened(self, record: contract_events.Opened) -> None:
        previous = self.rounds.get(self.round)
        began_at = record.block_timestamp
        if previous is not None and not (previous.sealed_at or previous.is_over):
            began_at = previous.began_at
        self._end_round(record.block_timestamp)
        self.round = record.round
        self.rounds[record.round] = RoundRecord(
            record.round, self.head_round, record.block_timestamp, record.threshold, began_at=began_at
        )

    def _end_round(self, at: int = 0) -> None:
        """Close the current training round. `at` is the time at which the next round opened, or 0 after a stop or a
        rollback.

        The round counts as aborted if it was sealed (closed to further updates) but had produced no merged model when
        the next round opened.
        """
        round_record = self.rounds.get(self.round)
        if round_record is None or round_record.is_over:
            return
        round_record.is_over = True
        if at and round_record.sealed_at and not round_record.merged:
            self.happenings.append(MembershipOrLifecycleEvent("aborted", round_record.number, at))

    def _on_updated(self, record: contract_events.Updated) -> None:
        owner, round_record = self.owner_of(record.address), self.rounds[record.round]
        round_record.submitted[owner], round_record.weights[owner] = record.block_timestamp, record.weight
        self._owner_by_index[record.index] = owner
        self._add_report(round_record.trained_from, record.address, record.metric, record.flags, record.weight)
        if owner in self.people:
            self.people[owner].last_round = record.round

    def _add_report(
        self, model_round: int, address: Address, metric: int, flags: ValidationReportFlag, weight: int | None
    ) -> None:
        if ValidationReportFlag.HAS_REPORT not in flags:
            return
        owner = self.owner_of(address)
        if weight is None:
            last_round_record = self.rounds.get(self.people[owner].last_round) if owner in self.people else None
            weight = 1 if last_round_record is None else last_round_record.weights.get(owner, 1)
        reports, value = (
            self.reports.setdefault(model_round, {}),
            None if self._only_votes else metric / METRIC_FIXED_POINT_SCALE,
        )
        reports[owner] = MetricReport(value, weight, ValidationReportFlag.IMPROVED in flags)
        if owner in self.people and value is not None:
            self.people[owner].latest_metric = (model_round, value)

    def _on_merged(self, record: contract_events.Merged) -> None:
        round_record = self.rounds[record.round]
        round_record.merged, round_record.merged_at, round_record.is_over = record.merged, record.block_timestamp, True
        round_record.finalize = record.call
        excluded_owners = {
            self._owner_by_index[index] for index in iter_bits(record.excluded) if index in self._owner_by_index
        }
        round_record.excluded = frozenset(excluded_owners & round_record.submitted.keys())
        for owner in round_record.submitted:
            if owner in round_record.excluded:
                self._add_event(record, "excluded", owner)
        self.parents[record.round] = record.parent_round
        self.head_round = record.round

    def _add_event(
        self, record: contract_events.SwarmContractEvent, kind: str, address: Address = b"", **fields: object
    ) -> None:
        call = getattr(record, "call", None)
        votes = len(call.signatures) if isinstance(call, contract_events.ExecuteCall) else 0
        round_, at = getattr(record, "round", self.round), getattr(record, "block_timestamp", 0)
        event = MembershipOrLifecycleEvent(
            kind,
            round_,
            at,
            self.owner_of(address) if address else b"",
            votes=votes,
            **fields,  # type: ignore[arg-type]
        )
        self.happenings.append(event)
