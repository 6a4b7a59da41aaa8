"""The rule by which members choose the swarm's best model (docs/reference/protocol.md, section 9).

The contract only counts votes. A member decides its vote with a `VotingRule`, from the comparisons that it knows. Peers,
`simulate` and the protocol simulator all use it.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from swarmp2p.core.config import MAX_PEERS_FOR_FULL_MESH
from swarmp2p.core.round_rules import is_majority
from swarmp2p.core.types import Bitmap

MAX_GAIN = 1e200
"""The largest difference of two scores that counts, so that no weighted sum overflows."""
MAX_LOSS_RATIO = 30
"""The multiple of every other member's loss, and of 1, beyond which a member's data is taken to be broken."""
MIN_DISCLOSED_LOSS = 1
"""The loss from which a swarm that sums its gains shares its order of magnitude, by which `find_outlier` then judges."""
RECORD_GAIN = 1.0
BETTER_GAIN = 0.1
WORSE_GAIN = -0.4
"""The gains that stand in for scores in a swarm that shares only votes.

If members disagree, the later model is usually the better one, so "worse" weighs less than a member's best score so far.
A model that only beats the kept one weighs little, or else a series of lucky scores would carry the choice far into
overfitting. `make bench-best-model` measures the result.
"""


class MaskedGain(NamedTuple):
    """A member's weighted gain, under masks that cancel in the sum of those of all `members`."""

    members: Bitmap
    value: int


@dataclass(frozen=True, slots=True)
class ScoreComparison:
    """A member's comparison of a merged model with the swarm's best model, on its own validation data."""

    round: int
    """The round that produced the merged model."""
    best_round: int
    gain: float | None
    """The result of `score_gain`, or None if the member has no score of the best model."""
    weight: int
    loss: float | None = None
    """The larger of the two models' losses, if the member shares it. A negative score counts as a negated loss."""
    mask_key: bytes = b""
    """The public key with which the member offers to mask its exact gain for a sum (see `core.gain_sums`)."""
    masked: MaskedGain | None = None


def score_gain(score: float, reference: float, *, maximize: bool, min_delta: float = 0.0) -> float:
    """Return how much better `score` is than `reference`, less `min_delta`. A positive result is an improvement.

    A score that is no worse, but not better by more than `min_delta`, counts as unchanged and has the gain 0.
    """
    change = score - reference if maximize else reference - score
    return 0.0 if 0 <= change <= min_delta else max(-MAX_GAIN, min(MAX_GAIN, change - min_delta))


def select_score_senders(weights: Mapping[int, int]) -> set[int]:
    """Return the indices of the members that always share their gains, given each member's weight by index.

    In a large swarm, only the members with the most data do, because the traffic would otherwise grow quadratically.
    """
    return set(sorted(weights, key=lambda index: (-weights[index], index))[: MAX_PEERS_FOR_FULL_MESH + 1])


def needs_more_gains(gains: Sequence[float], *, colluders: int) -> bool:
    """Return whether the selected senders' `gains` cannot decide, so that every member whose score has changed sends its own.

    Such members are then few, like a small device that has just joined a converged fleet.
    """
    return sum(gain != 0 for gain in gains) <= colluders


@dataclass(frozen=True, slots=True)
class VotingRule:
    """The rule for what a member shares of its comparison, and for its vote.

    By default, all members follow the weighted sum of their gains, so the model with the best mean score wins. That trusts
    their scores, just as averaging trusts their updates.

    Attributes:
        colluders: The tolerated number of dishonest members.
        is_strict: Whether that many false scores must be unable to choose a worse model. An honest member then cannot
            either, if it alone sees a gain.
        only_votes: Whether members keep their scores to themselves.
        asks_for_sums: Whether they also add up their gains under masks, unless the rule is strict.
    """

    colluders: int
    is_strict: bool
    only_votes: bool = False
    asks_for_sums: bool = False

    @property
    def sums_gains(self) -> bool:
        """Whether a masked sum settles a disagreement. It cannot limit one member's part, as the strict rule must."""
        return self.asks_for_sums and not self.is_strict

    def disclose(self, own: ScoreComparison, *, is_record: bool) -> ScoreComparison:
        """Return what the others learn of a comparison. `is_record` says that the member has never had a better score."""
        if self.only_votes and own.gain:
            own = replace(own, gain=WORSE_GAIN if own.gain < 0 else RECORD_GAIN if is_record else BETTER_GAIN)
        return self.limit(own)

    def limit(self, comparison: ScoreComparison) -> ScoreComparison:
        """Return a comparison without anything that the members of this swarm do not share."""
        gain = comparison.gain
        if not self.sums_gains:
            comparison = replace(comparison, mask_key=b"", masked=None)
        if self.only_votes and self.is_strict:
            return replace(comparison, gain=gain and math.copysign(1, gain), weight=1, loss=None)
        if self.only_votes:
            loss = _order_of_magnitude(comparison.loss or 0.0) if comparison.mask_key else None
            return replace(comparison, gain=gain and max(WORSE_GAIN, min(RECORD_GAIN, gain)), loss=loss)
        return replace(comparison, loss=None) if self.is_strict else comparison

    def follows_own_score(self, own: ScoreComparison) -> bool:
        """Return whether no other member's comparison can change this member's vote."""
        return self.only_votes and self.is_strict and bool(own.gain)

    def vote[MemberT](
        self, me: MemberT, comparisons: Mapping[MemberT, ScoreComparison], *, has_blocked: bool = False
    ) -> bool:
        """Return whether the member `me` votes that a merged model is better than the swarm's best one.

        Args:
            me: The member that votes.
            comparisons: Its own comparison and those that it knows of the others, each with a gain.
            has_blocked: As in `vote_for_model`.
        """
        gains = {member: (each.gain or 0.0) * each.weight for member, each in comparisons.items()}
        if self.follows_own_score(comparisons[me]):
            return gains[me] > 0
        if (outlier := find_outlier(comparisons)) is not None:
            gains[outlier] = 0.0
        own = gains.pop(me)
        liars = self.colluders if self.is_strict else 0
        return vote_for_model(own, [*gains.values()], colluders=liars, has_blocked=has_blocked)


def _order_of_magnitude(loss: float) -> float:
    return 10.0 ** math.floor(math.log10(loss)) if loss >= MIN_DISCLOSED_LOSS else 0.0


def find_outlier[MemberT](comparisons: Mapping[MemberT, ScoreComparison]) -> MemberT | None:
    """Return the member whose loss is so much larger than all others that its gain does not count, if there is one.

    A loss has no bound, so one faulty sensor reading among a member's validation rows would otherwise choose the model.
    Beside a `mask_key`, a loss is rounded down to a power of ten, and that rounding makes nobody an outlier.
    """
    losses = {member: each.loss for member, each in comparisons.items() if each.loss is not None}
    if len(losses) < 2:
        return None
    worst, next_worst = sorted(losses, key=losses.__getitem__, reverse=True)[:2]
    highest_other = losses[next_worst] * (10 if comparisons[next_worst].mask_key else 1)
    return worst if losses[worst] > MAX_LOSS_RATIO * max(1.0, highest_other) else None


def vote_for_model(own: float, others: Sequence[float], *, colluders: int, has_blocked: bool = False) -> bool:
    """Return whether the members' gains add up to an improvement, as far as this member can trust them.

    Without `colluders`, the plain sum decides. Otherwise, that many of the largest gains count only as much as the next
    one, and the member overrules its own gain only if more than `colluders` members found the opposite, so that one of them
    is honest. With one colluder, the gains 9, 0 and 0 thus get three votes, and 9, -1 and -1 get none.

    Args:
        own: The member's gain, times its weight. It breaks a tie.
        others: The known gains of the other members, times their weights.
        colluders: The number of those that may be false.
        has_blocked: Whether the previous model failed only for lack of this member's vote. Without `others`, this is
            the only sign that another member's score has improved.
    """
    gains = [own, *others]
    limit = sorted(map(abs, gains))[-colluders - 1] if len(gains) > colluders else 0.0
    total = math.fsum(max(-limit, min(limit, gain)) for gain in gains)
    if total > 0 and sum(gain > 0 for gain in gains) > colluders:
        return True
    if total < 0 and sum(gain < 0 for gain in gains) > colluders:
        return False
    if own != 0:
        return own > 0
    return math.fsum(others) > 0 if others else has_blocked


class Verdict(NamedTuple):
    """The contract's decision on a merged model. If too few members agree, it is neither the best nor stale."""

    is_best: bool
    is_stale: bool
    """Whether the model counts toward early stopping."""
    has_reached_target: bool


def count_votes(reports: int, improved: int, reached: int, *, colluders: int, contracts: int) -> Verdict:
    """Judge a model as the given version of the `contracts` does.

    Of the members' `reports`, `improved` voted for the model, and `reached` found that it reached the target.
    """
    has_reached_target = reached > colluders and is_majority(reached, reports)
    has_enough_votes = contracts < 3 or improved > colluders
    is_best = has_reached_target or (has_enough_votes and is_majority(improved, reports))
    return Verdict(is_best, not is_best and reports - improved > colluders, has_reached_target)
