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
    """Return how much better `score` is than `reference`, less `min_delta`. A positive result is an improvement."""
    change = score - reference if maximize else reference - score
    return max(-MAX_GAIN, min(MAX_GAIN, change - min_delta))


def select_score_senders(weights: Mapping[int, int]) -> set[int]:
    """Return the indices of the members that share their gains, given each member's weight by index.

    In a large swarm, only the members with the most data do, because the traffic would otherwise grow quadratically.
    """
    return set(sorted(weights, key=lambda index: (-weights[index], index))[: MAX_PEERS_FOR_FULL_MESH + 1])


def vote_for_model(
    own: float, others: Sequence[float], *, members: int, colluders: int, has_blocked: bool = False
) -> bool:
    """Return whether a member votes that a merged model is better than the swarm's best one.

    The member follows the sum of all gains, in which the `colluders` largest count only as much as the next one. It
    overrules its own gain only if more than `colluders` members found the opposite, so that one of them is honest.
    Missing gains are left out, and without any others, the member's own decides.

    In a swarm of at most twice `colluders` members, the honest ones cannot outvote the rest, so a member whose score is
    already perfect would block every model. There, a member whose score is unchanged lets the others decide.

    Args:
        own: The member's gain, times its weight.
        others: The other members' gains, times their weights. Up to `colluders` of them may be false.
        members: The number of members that vote.
        colluders: The tolerated number of dishonest members.
        has_blocked: Whether the previous model failed only for lack of this member's vote. Without `others`, this is
            the only sign that another member's score has improved.
    """
    if own == 0 and members <= 2 * colluders:
        return min(others) >= 0 and max(others) > 0 if others else has_blocked
    gains = [own, *others]
    if len(gains) <= colluders:
        return own > 0
    limit = sorted(map(abs, gains))[-colluders - 1]
    total = math.fsum(max(-limit, min(limit, gain)) for gain in gains)
    if total > 0 and sum(gain > 0 for gain in gains) > colluders:
        return True
    if total < 0 and sum(gain < 0 for gain in gains) > colluders:
        return False
    return own > 0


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
