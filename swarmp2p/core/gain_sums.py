"""The rules for a sum of the members' gains that hides its parts (docs/reference/protocol.md, section 9).

Members first exchange only the signs of their gains, as in a swarm that shares only votes. If those agree, nothing else is
needed. Otherwise, each member sends its weighted gain under pairwise masks, which cancel in the sum, and all vote as the
sum says. Whenever there is no sum, the signs decide.

Three rules keep a gain from being calculated:

* A sum needs `min_summands` gains other than 0, because the signs show which parts are 0.
* A member contributes to one sum per merged model. Sums with and without a fourth member would differ by its gain.
* While the best model stays the same, a member contributes only together with the same members. Late in the training,
  consecutive models hardly differ, so their sums could be subtracted too.

For example, a referral center gains 0.2 with 100 samples, and two clinics lose 0.01 and 0.02 with 300 each. Everybody
learns "better, worse, worse" and the sum 11, and votes for the model.
"""

from collections.abc import Iterable, Mapping
from fractions import Fraction

from swarmp2p.core.best_model import MAX_GAIN, ScoreComparison, find_outlier

SUMMAND_SIZE = 128
"""The bytes of a masked gain. An honest sum needs at most 106 of them, so masks that do not cancel are noticed."""
MODULUS = 1 << 8 * SUMMAND_SIZE
FIXED_POINT_SCALE = 2**128
MAX_SUM = int(MAX_GAIN) * FIXED_POINT_SCALE * 2**32 * 256
"""The magnitude that a sum has if 256 members with the largest weight have the largest gain."""


def min_secure_sum_participants(colluders: int) -> int:
    """Return the minimum number of participants in a secure sum, so that the values of two are still mixed after
    `colluders` colluding members subtract their own.
    """
    return max(1, colluders) + 2


def min_summands(sites: int, colluders: int) -> int:
    """Return the number of gains that a sum needs in a swarm of so many `sites`. Two sites learn each other's gain."""
    return max(2, min(sites, min_secure_sum_participants(colluders)))


def select_summands[MemberT](comparisons: Mapping[MemberT, ScoreComparison], minimum: int) -> frozenset[MemberT]:
    """Return the members whose gains are added up, given their disclosed comparisons, or none if the signs decide.

    A sum without a member that withholds its gain would overrule that member, so there is none then.
    """
    outlier = find_outlier(comparisons)
    counted = {member: each for member, each in comparisons.items() if member != outlier}
    signs = [each.gain > 0 for each in counted.values() if each.gain]
    is_disputed = any(signs) and not all(signs)
    if is_disputed and len(signs) >= minimum and all(each.mask_key for each in counted.values()):
        return frozenset(counted)
    return frozenset()


def to_summand(gain: float, weight: int) -> int:
    """Return a member's part of the sum, before it is masked."""
    return round(Fraction(gain) * weight * FIXED_POINT_SCALE) % MODULUS


def add_summands(summands: Iterable[int]) -> int | None:
    """Return the signed sum in fixed point, or None if the masks have not canceled."""
    total = (sum(summands) + MODULUS // 2) % MODULUS - MODULUS // 2
    return total if abs(total) <= MAX_SUM else None


class SummandHistory:
    """The sums to which one member has contributed, and the check that a further one cannot be subtracted from them."""

    def __init__(self) -> None:
        self._round = 0
        self._best_round: int | None = None
        self._members: frozenset[object] = frozenset()

    def try_add(self, own: ScoreComparison, members: frozenset[object]) -> bool:
        """Record a contribution to the sum of `members`, or return False if this member must withhold it."""
        has_other_members = own.best_round == self._best_round and members != self._members
        if own.round <= self._round or has_other_members:
            return False
        self._round = own.round
        self._best_round = own.best_round
        self._members = members
        return True
