"""A running count of each member's part in the merges that lead to a model, from the contract's events.

A tally's size depends on the members and not on the rounds, so it cannot subtract a merge. When the swarm returns to an
earlier model, the tally notes the discarded rounds and becomes stale. `restarted` then gives an empty tally that skips
those rounds. For example, after the merges 1 to 4, a merge 6 with the parent 2 discards the rounds 3 and 4.
"""

from collections.abc import Iterable, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import islice

from swarmp2p.core import contract_events as events
from swarmp2p.core.types import Address, StopReason, ValidationReportFlag


@dataclass(slots=True)
class MemberTally:
    """The counts of one owner, across all its node keys and memberships."""

    key: str
    is_observer: bool = False
    has_left: bool = False
    expected_from: int = 0
    """The first round that the member could train for from its start."""
    weight: int = 0
    """The largest weight that it declared in the counted rounds, or else its first one.

    A member that has finished, or whose update was limited, declares less than it has.
    """
    merges: int = 0
    possible_merges: int = 0
    weighted_shares: float = 0.0
    """The sum of the member's fractions of each merge's total weight."""
    equal_shares: float = 0.0
    """The same sum for a rule that ignores weights."""
    last_merged_round: int = 0
    last_merged_weight: int = 0
    unchanged_merges: int = 0
    """The number of its latest merges in a row in which its update, or the result, was just the previous model."""
    unchanged_since: int = 0


@dataclass(slots=True)
class MergeTally:
    """The counts of all members. Addresses and digests are hexadecimal, so that the fields can be stored as JSON."""

    discarded: list[tuple[int, int]] = field(default_factory=list)
    """The first and last round of each abandoned line of models."""
    is_stale: bool = False
    members: dict[str, MemberTally] = field(default_factory=dict)
    owners: dict[str, str] = field(default_factory=dict)
    merges: int = 0
    head_round: int = 0
    round: int = 0
    head: str = ""
    updates: list[tuple[str, int, int, str]] = field(default_factory=list)
    """The owner, index, weight and digest of each update in the current round."""
    threshold: int = 0
    reports: int = 0
    is_head_new: bool = False
    """Whether the head came from a merge. The contract judges neither the initial model nor a restored one."""
    has_judged: bool = False
    has_returned_unjudged: bool = False
    """Whether the head was restored before any model was judged. The contract's state then shows it as judged."""
    first_judged_round: int = 0
    initial_reports: int = 0
    """The number of reports on the initial model, once its round has had enough of them to judge it."""
    initial_improvements: int = 0
    improvements: int = 0
    uncounted_merges: int = 0
    """The merges that lead to the model but are missing from the other counts, because their history is not known."""
    merge_runs: list[tuple[int, int, int]] = field(default_factory=list)
    """All rounds that have merged, as the arguments of ranges. The rounds 2, 4, 6 and 7 give (2, 7, 2) and (7, 8, 1)."""
    first_numbered_round: int = 0
    """The round before which `merge_runs` has only the right number of merges, and not their rounds."""

    @property
    def last_merged_round(self) -> int:
        """The round of the contract's last merge, even if that was discarded."""
        return self.merge_runs[-1][1] - 1 if self.merge_runs else 0

    def count_merges_until(self, round_: int) -> int:
        """Count the contract's merges up to and including a round, with the discarded ones."""
        return sum(len(range(start, min(stop, round_ + 1), step)) for start, stop, step in self.merge_runs)

    def restarted(self, start: "MergeTally | None" = None) -> "MergeTally":
        """Return the tally with which to count the history again. `start` is that of a checkpoint at which it begins."""
        if start is None:
            return MergeTally([*self.discarded])
        tally = deepcopy(start)
        newly_discarded = [rounds for rounds in self.discarded if rounds not in start.discarded]
        tally.discarded += newly_discarded
        last_kept = min((first - 1 for first, _ in newly_discarded), default=start.head_round)
        if last_kept < start.head_round:
            tally._forget_merges(last_kept)
        return tally

    @property
    def is_wholly_uncounted(self) -> bool:
        """Whether the model has merges, but the counts cover none of them."""
        return self.uncounted_merges > 0 and not self.merges

    def _forget_merges(self, head_round: int) -> None:
        """Leave all merges uncounted, because those after `head_round` cannot be subtracted."""
        self.head_round = head_round
        self.merges = 0
        self.uncounted_merges = self.count_merges_until(head_round)
        subtracted = 0
        for first, last in sorted(self.discarded):
            if subtracted < last < head_round:
                self.uncounted_merges -= self.count_merges_until(last) - self.count_merges_until(
                    max(subtracted, first - 1)
                )
                subtracted = last
        self.members = {
            owner: MemberTally(each.key, each.is_observer, each.has_left, each.expected_from, each.weight)
            for owner, each in self.members.items()
        }

    def return_to(self, round_: int) -> None:
        """Discard the merges after `round_`, if there are any."""
        if round_ < self.head_round:
            self.discarded.append((round_ + 1, self.head_round))
            self.head_round = round_
            self.is_stale = True

    def add(self, new_events: Iterable[events.SwarmContractEvent]) -> None:
        """Count the next events, which must be in chain order."""
        for event in new_events:
            self._follow_membership(event)
            self._follow_round(event)
            self._follow_validation(event)

    def _owner_of(self, key: Address) -> str:
        return self.owners.get(key.hex(), key.hex())

    def _follow_membership(self, event: events.SwarmContractEvent) -> None:
        match event:
            case events.Enrolled():
                owner = self._owner_of(event.address)
                member = self.members.setdefault(owner, MemberTally(owner, has_left=True))
                if member.has_left or member.is_observer:
                    member.expected_from = self.round + (self.round > 1)
                member.key = event.address.hex()
                member.has_left = False
                member.is_observer = event.max_weight == 0
            case events.KeyNamed():
                self.owners[event.key.hex()] = event.owner.hex()
                if known := self.members.get(event.owner.hex()):
                    known.key = event.key.hex()
            case events.Left() | events.Expelled():
                if known := self.members.get(self._owner_of(event.address)):
                    known.has_left = True

    def _follow_round(self, event: events.SwarmContractEvent) -> None:
        match event:
            case events.Opened():
                self.round = event.round
                self.head = event.head.hex()
                self.updates = []
            case events.Updated():
                owner = self._owner_of(event.address)
                member = self.members.setdefault(owner, MemberTally(event.address.hex()))
                member.weight = member.weight or event.weight
                self.updates.append((owner, event.index, event.weight, event.digest.hex()))
            case events.Merged():
                self._number_merge(event.round)
                if not any(first <= event.round <= last for first, last in self.discarded):
                    self.return_to(event.parent_round)
                    self._count_merge(event)

    def _number_merge(self, round_: int) -> None:
        if self.merge_runs:
            start, stop, step = self.merge_runs[-1]
            last = stop - 1
            if last == start or round_ - last == step:
                self.merge_runs[-1] = (start, round_ + 1, round_ - last)
                return
        self.merge_runs.append((round_, round_ + 1, 1))

    def _count_merge(self, merge: events.Merged) -> None:
        self.merges += 1
        self.head_round = merge.round
        for owner, _, weight, _ in self.updates:
            self.members[owner].weight = max(self.members[owner].weight, weight)
        included = {
            owner: (weight, digest) for owner, index, weight, digest in self.updates if merge.included >> index & 1
        }
        total_weight = sum(weight for weight, _ in included.values())
        for owner, member in self.members.items():
            is_expected = not (member.has_left or member.is_observer) and merge.round >= member.expected_from
            member.possible_merges += is_expected or owner in included
        for owner, (weight, digest) in included.items():
            member = self.members[owner]
            member.merges += 1
            member.weighted_shares += weight / total_weight
            member.equal_shares += 1 / len(included)
            member.last_merged_round = merge.round
            member.last_merged_weight = weight
            if not member.unchanged_merges:
                member.unchanged_since = merge.round
            is_unchanged = self.head in (digest, merge.merged.hex())
            member.unchanged_merges = member.unchanged_merges + 1 if is_unchanged else 0

    def _follow_validation(self, event: events.SwarmContractEvent) -> None:
        match event:
            case events.Opened():
                self.threshold = event.threshold
                self.reports = 0
                self.improvements = 0
            case events.Extended():
                self.threshold = event.threshold
            case events.Updated():
                self.reports += bool(event.flags)
                self.improvements += bool(event.flags & ValidationReportFlag.IMPROVED)
            case events.Reported():
                self.reports += 1
                self._judge()
            case events.Sealed() | events.Joined() | events.Stopped(reason=StopReason.TARGET | StopReason.PATIENCE):
                self._judge()
                self._count_votes_on_initial_model()
            case events.Merged():
                self.reports = 0
                self.is_head_new = True
                self.has_returned_unjudged = False
            case events.RolledBack() | events.Reopened():
                self.is_head_new = False
                self.has_returned_unjudged = not self.has_judged

    def _judge(self) -> None:
        if self.is_head_new and self.reports >= self.threshold and not self.has_judged:
            self.has_judged = True
            self.first_judged_round = self.head_round

    def _count_votes_on_initial_model(self) -> None:
        if not (self.merge_runs or self.initial_reports) and self.reports >= self.threshold:
            self.initial_reports = self.reports
            self.initial_improvements = self.improvements


def tally_events(
    history: Sequence[events.SwarmContractEvent], model_round: int, start: MergeTally | None = None, counted: int = 0
) -> MergeTally:
    """Count the merges that lead to the model of `model_round`, which is the head or one of its ancestors.

    If the history begins at a checkpoint, `start` is its tally, which has `counted` the first events.
    """
    tally = MergeTally().restarted(start)
    tally.add(islice(history, counted, None))
    tally.return_to(model_round)
    if tally.is_stale:
        tally = tally.restarted(start)
        tally.add(islice(history, counted, None))
    return tally
