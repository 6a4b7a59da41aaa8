"""Sums over all sites, got exactly out of a merge that takes their mean.

A number travels as digits, each a whole number times UNIT. No wire compresses whole numbers and no momentum moves them. What
a mean or a mask rounds away is much less than UNIT, so the sum of the sites' digits can be told from their mean; a checksum
shows that it was. How many sites a mean is of, and whether they counted alike, is told by marks at places of their own.
"""

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

from swarmp2p.core.errors import ConfigError, SwarmError

Numbers: TypeAlias = NDArray[np.float64]
Whole: TypeAlias = NDArray[np.int32]

BITS = 10
LARGEST = 2 ** (BITS - 1)
"""Digits go from -LARGEST to LARGEST."""
UNIT = 2**10
"""With it two digits are 2^20 apart at most: as far as a masked integer may move in a round."""
ROWS = 12
"""Of marks. That in each of them two sites choose the same place has a chance of 1e-8."""


class UnusableRound(SwarmError):
    """A merged model does not tell the sums of all sites. The next one may."""


@dataclass(frozen=True, slots=True)
class Digits:
    """A number format with a fixed point: so many digits before it, and behind it."""

    before: int
    behind: int

    def __len__(self) -> int:
        return self.before + self.behind

    def hold(self, values: Numbers) -> bool:
        """Whether all are finite, and not too large."""
        return bool((np.abs(values) < 2.0 ** (BITS * self.before - 1)).all())

    def spread(self, values: Numbers) -> Whole:
        """Values that it holds, as they travel: with a first axis for the digits, the highest first."""
        rest = np.array(values, np.float64) / 2.0 ** (BITS * (self.before - 1))
        digits = np.empty((len(self), *rest.shape), np.int32)
        for place in range(len(self)):
            digit = np.rint(rest)
            digits[place], rest = digit * UNIT, (rest - digit) * 2.0**BITS
        return digits

    def total(self, merged: Whole, sites: int) -> Numbers:
        """The sum of what so many sites have spread. With 1: what all have spread alike, whatever their weights."""
        number = np.zeros(merged.shape[1:])
        for mean in merged[::-1]:
            number = number / 2.0**BITS + _added(mean, sites)
        return np.asarray(number * 2.0 ** (BITS * (self.before - 1)))


COUNTS = Digits(4, 0)
WIDE = Digits(15, 15)
"""From 1e-45 to 1e44: for few numbers, of which nobody knows the size."""
CHECK = Digits(6, 0)


def _added(mean: Whole, sites: int) -> Numbers:
    return np.asarray(np.rint(mean * (sites / UNIT)), np.float64)


def checksum(tensors: Iterable[Whole], sites: int = 1) -> Numbers:
    """Of digits. It is linear: that of all sites' digits is the sum of their own."""
    added = (_added(tensor, sites).ravel() for tensor in tensors)
    return np.array(sum(digits @ np.resize(np.arange(1.0, 252), digits.size) for digits in added))


def require_exact(merged: Iterable[Whole], check: Whole, sites: int) -> None:
    """Raises UnusableRound: the sums of the sites' digits cannot be told from these."""
    if checksum(merged, sites) != CHECK.total(check, sites):
        raise UnusableRound(
            "The last round's merge has rounded the sums.",
            "Give every member the weight 1, and where updates are masked, the merge rule top=1.",
        )


def marks_of(cases: Numbers, sites: int) -> Whole:
    """One in each row, at places that follow from a site's cases, in whatever order these are."""
    ordered = cases[np.lexsort(cases.T)]
    drawn = np.frombuffer(hashlib.shake_256(ordered.astype("<f8").tobytes()).digest(4 * ROWS), "<u4")
    marks = no_marks(sites)
    marks[np.arange(ROWS), drawn % marks.shape[1]] = LARGEST * UNIT
    return marks


def no_marks(sites: int) -> Whole:
    return np.zeros((ROWS, max(256, 2 * sites**2)), np.int32)


def marked(merged: Whole) -> NDArray[np.bool_]:
    """Where any site has set one."""
    return np.asarray(merged > LARGEST)  # a 1024th of a mark; masks leave a little where one was before


def require_all(merged: Whole, sites: int) -> None:
    """Raises UnusableRound unless these marks are of so many sites, which counted alike; ConfigError if no later merge
    will be of use either."""
    shares = merged / (LARGEST * UNIT)
    if (np.abs(shares.sum(axis=1) - 1) > 0.1).any():
        raise ConfigError(
            "The swarm's merge rule takes no mean of all updates, so the sites' sums are lost.",
            'Found the swarm with rule = "weighted_mean".',
        )
    found = marked(merged).sum(axis=1)
    if found.max() != sites:
        raise UnusableRound(
            f"The analysis is of {sites} site{'s' * (sites != 1)}, and the last round had the cases of {found.max()}.",
            f"Have {sites} take part, each with cases of its own and the weight 1, under the rule weighted_mean.",
        )
    row = found.argmax()
    if (np.abs(shares[row, marked(merged)[row]] * sites - 1) > 0.05).any():
        raise UnusableRound(
            "The sites did not count alike in the last round.",
            "Give every member the weight 1, and no two of them the same cases.",
        )
