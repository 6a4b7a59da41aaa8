"""The rule by which members choose the swarm's best model (docs/reference/protocol.md, section 9).

The contract only counts votes. A member decides its vote with `vote_for_model`, from the scores that it knows. Peers,
`simulate` and the protocol simulator all use these functions.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from swarmp2p.core.config import MAX_PEERS_FOR_FULL_MESH
from swarmp2p.core.round_rules import is_majority

MAX_GAIN = 1e200
"""The largest difference of two scores that counts, so that no weighted sum overflows."""


@dataclass(frozen=True, slots=True)
class ScoreComparison:
    """A member's comparison of a merged model with the swarm's best model, on its own validation data."""

    round: int
    """The round that produced the merged model."""
    best_round: int
    gain: float | None
    """The result of `score_gain`, or None if the member has no score of the best model."""
    weight: int


def score_gain(score: float, reference: float, *, maximize: bool, min_delta: float = 0.0) -> float:
    """Return how much better `score` is than `reference`, less `min_delta`. A positive result is an improvement.

    A score that is no worse, but not better by more than `min_delta`, counts as unchanged and has the gain 0.
    """
    change = score - reference if maximize else reference - score
    return 0.0 if 0 <= change <= min_delta else max(-MAX_GAIN, min(MAX_GAIN, change - min_delta))


def gain_sign(gain: float) -> float:
    """Return 1, 0 or -1, which is all that a swarm that shares only votes learns of a gain."""
    return float((gain > 0) - (gain < 0))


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


def vote_for_model(own: float, others: Sequence[float], *, colluders: int, has_blocked: bool = False) -> bool:
    """Return whether a member votes that a merged model is better than the swarm's best one.

    The member follows the sum of all gains, in which the `colluders` largest count only as much as the next one. It
    overrules its own gain only if more than `colluders` members found the opposite, so that one of them is honest.
    Otherwise, its own gain decides. If that is 0, it has nothing to lose, and the plain sum of the others decides.

    With one colluder, the gains 9, 0 and 0 thus get three votes, and 9, -1 and -1 get none.

    Args:
        own: The member's gain, times its weight.
        others: The known gains of the other members, times their weights. Up to `colluders` of them may be false.
        colluders: The tolerated number of dishonest members.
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
