"""Fixed-point encoding that recovers exact sums over all sites from a merge that computes their mean.

A number is sent as digits, each an integer multiple of `FIXED_POINT_DIGIT_WIRE_SCALE`. No codec compresses integers, and
momentum does not affect them. The rounding error of averaging or masking is much smaller than
`FIXED_POINT_DIGIT_WIRE_SCALE`, so the sum of the sites' digits can be recovered from their mean, and a checksum confirms
this. Each site also sets markers at its own positions, which show how many sites were averaged and whether they had
equal weights.
"""

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

from swarmp2p.core.errors import ConfigError, SwarmError

FloatArray: TypeAlias = NDArray[np.float64]
IntArray: TypeAlias = NDArray[np.int32]

BITS_PER_FIXED_POINT_DIGIT = 10
MAX_FIXED_POINT_DIGIT = 2 ** (BITS_PER_FIXED_POINT_DIGIT - 1)
"""The largest absolute value of a digit."""
FIXED_POINT_DIGIT_WIRE_SCALE = 2**10
"""The factor by which digits are multiplied for transmission.

Two scaled digits differ by at most 2^20, which is as far as an integer may move in one round of secure aggregation.
"""
SITE_COUNTING_SKETCH_ROWS = 12
"""The number of rows of site markers. The probability that every row has a collision between two sites is 1e-8."""


class UnrecoverableSumsError(SwarmError):
    """An error raised when the exact totals of the sites' statistics cannot be recovered from their average in a merged
    model. The next round may succeed.
    """


@dataclass(frozen=True, slots=True)
class FixedPointFormat:
    """A fixed-point number format with a given number of digits before and after the radix point."""

    integer_digits: int
    fraction_digits: int

    def __len__(self) -> int:
        return self.integer_digits + self.fraction_digits

    def can_represent(self, values: FloatArray) -> bool:
        """Return whether all values are finite and within the range of this format."""
        return bool(
            (np.abs(np.ma.filled(values, 0)) < 2.0 ** (BITS_PER_FIXED_POINT_DIGIT * self.integer_digits - 1)).all()
        )

    def encode(self, values: FloatArray) -> IntArray:
        """Encode values as fixed-point digits along a new first axis, most significant digit first, each multiplied by
        a constant factor.

        The values must be within the range of this format. Masked values get random digits (see `withheld_sums`).
        """
        remainder = np.array(np.ma.filled(values, 0), np.float64) / 2.0 ** (
            BITS_PER_FIXED_POINT_DIGIT * (self.integer_digits - 1)
        )
        digits = np.empty((len(self), *remainder.shape), np.int32)
        for index in range(len(self)):
            digit = np.rint(remainder)
            digits[index], remainder = (
                digit * FIXED_POINT_DIGIT_WIRE_SCALE,
                (remainder - digit) * 2.0**BITS_PER_FIXED_POINT_DIGIT,
            )
        if np.ma.is_masked(values):
            noise = np.random.default_rng().integers(-MAX_FIXED_POINT_DIGIT, MAX_FIXED_POINT_DIGIT, digits.shape)
            np.copyto(digits, noise * FIXED_POINT_DIGIT_WIRE_SCALE, where=np.ma.getmaskarray(values))
        return digits

    def decode_sum(self, merged: IntArray, sites: int) -> FloatArray:
        """Recover the sum of the values that `sites` sites encoded, from the average of their fixed-point digits in
        `merged`.

        With `sites=1`, this recovers a value that all sites encoded identically, whatever their weights in the average.
        """
        number = np.zeros(merged.shape[1:])
        for mean in merged[::-1]:
            number = number / 2.0**BITS_PER_FIXED_POINT_DIGIT + _recover_fixed_point_sums_from_mean(mean, sites)
        return np.asarray(number * 2.0 ** (BITS_PER_FIXED_POINT_DIGIT * (self.integer_digits - 1)))


COUNT_FIXED_POINT_FORMAT = FixedPointFormat(4, 0)
WIDE_RANGE_FIXED_POINT_FORMAT = FixedPointFormat(15, 15)
"""A format that ranges from 1e-45 to 1e44, for small sets of numbers whose magnitude is unknown."""
CHECKSUM_FIXED_POINT_FORMAT = FixedPointFormat(6, 0)


def withheld_sums(shape: tuple[int, ...]) -> FloatArray:
    """Return sums that are encoded as noise. With zeros, the totals would be the exact sums of the remaining sites."""
    return np.ma.masked_array(np.zeros(shape), mask=True)


def _recover_fixed_point_sums_from_mean(mean: IntArray, sites: int) -> FloatArray:
    return np.asarray(np.rint(mean * (sites / FIXED_POINT_DIGIT_WIRE_SCALE)), np.float64)


def compute_fixed_point_tensors_checksum(tensors: Iterable[IntArray], sites: int = 1) -> FloatArray:
    """Compute a linear checksum of encoded tensors, so that the checksum of a sum is the sum of the checksums."""
    digit_sums = (_recover_fixed_point_sums_from_mean(tensor, sites).ravel() for tensor in tensors)
    return np.array(sum(digits @ np.resize(np.arange(1.0, 252), digits.size) for digits in digit_sums))


def require_valid_sum_checksum(merged: Iterable[IntArray], check: IntArray, sites: int) -> None:
    """Raise `UnrecoverableSumsError` if the checksum shows that the sites' exact totals cannot be recovered from their
    averaged fixed-point tensors.
    """
    if compute_fixed_point_tensors_checksum(merged, sites) != CHECKSUM_FIXED_POINT_FORMAT.decode_sum(check, sites):
        raise UnrecoverableSumsError(
            "The last round's aggregation introduced rounding errors, so the exact sums over all sites cannot be recovered.",
            "Use an aggregation weight of 1 for every member. With secure aggregation, also set the maximum "
            "member weight to 1 by passing top=1 to the aggregation rule.",
        )


def make_site_counting_sketch(cases: FloatArray, sites: int) -> IntArray:
    """Return a sparse integer array that, once averaged with the other sites' arrays, shows that this site contributed
    to the round.

    Each row has one nonzero entry (a marker). Its position comes from a hash of the site's data rows (`cases`) that
    does not depend on their order.
    """
    ordered = cases[np.lexsort(cases.T)]
    positions = np.frombuffer(
        hashlib.shake_256(ordered.astype("<f8").tobytes()).digest(4 * SITE_COUNTING_SKETCH_ROWS), "<u4"
    )
    markers = empty_site_counting_sketch(sites)
    markers[np.arange(SITE_COUNTING_SKETCH_ROWS), positions % markers.shape[1]] = (
        MAX_FIXED_POINT_DIGIT * FIXED_POINT_DIGIT_WIRE_SCALE
    )
    return markers


def empty_site_counting_sketch(sites: int) -> IntArray:
    """Return an all-zero version of the array in which each of `sites` sites marks that it contributed to a round."""
    return np.zeros((SITE_COUNTING_SKETCH_ROWS, max(256, 2 * sites**2)), np.int32)


def site_counting_sketch_nonzero_mask(merged: IntArray) -> NDArray[np.bool_]:
    """Return a boolean array of the positions in the averaged array `merged` at which any site has marked its
    participation.
    """
    # The threshold is 1/1024 of a marker, because masking leaves a residue where a marker used to be.
    return np.asarray(merged > MAX_FIXED_POINT_DIGIT)


def require_all_sites_participated(merged: IntArray, sites: int) -> None:
    """Check that exactly `sites` sites contributed with equal weights to `merged`, the average of the arrays in which
    each site marks its participation.

    Raises:
        UnrecoverableSumsError: If the number of sites differs, or their weights were unequal.
        ConfigError: If the merge rule is not a mean, so that no later round can succeed either.
    """
    shares = merged / (MAX_FIXED_POINT_DIGIT * FIXED_POINT_DIGIT_WIRE_SCALE)
    if (np.abs(shares.sum(axis=1) - 1) > 0.1).any():
        raise ConfigError(
            "The swarm's aggregation rule does not average all updates, so the sums over all sites cannot be "
            "recovered for the survival analysis.",
            'Create the swarm with rule = "weighted_mean".',
        )
    sites_per_row = site_counting_sketch_nonzero_mask(merged).sum(axis=1)
    if sites_per_row.max() != sites:
        raise UnrecoverableSumsError(
            f"The survival analysis expects {sites} site{'s' * (sites != 1)}, but the last round included data "
            f"from {sites_per_row.max()} site{'s' * int(sites_per_row.max() != 1)}.",
            "Make sure that every site participates with its own subjects and an aggregation weight of 1. The "
            "swarm's aggregation rule must be weighted_mean.",
        )
    row = sites_per_row.argmax()
    if (np.abs(shares[row, site_counting_sketch_nonzero_mask(merged)[row]] * sites - 1) > 0.05).any():
        raise UnrecoverableSumsError(
            "The sites were not weighted equally in the last round of the survival analysis.",
            "Use an aggregation weight of 1 for every member. Also check for duplicate datasets: two members "
            "with the same dataset are counted as one site with twice the weight.",
        )
