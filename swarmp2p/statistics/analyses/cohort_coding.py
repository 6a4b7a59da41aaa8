"""Checks for signs that a site uses another unit or coding than the other sites.

Each site compares its own values with the totals, so the checks need no figures of any other single site. The limits are
wide, because hospitals differ considerably in their patients.
"""

import math
from enum import IntEnum
from itertools import combinations
from typing import NamedTuple

import numpy as np

from swarmp2p.statistics.survival.fixed_point_sums import FloatArray

MIN_VALUES_TO_COMPARE = 10
MIN_UNIT_RATIO = 1.8
"""The smallest ratio of means that suggests another unit, if the values hardly overlap. A kilogram is 2.2 pounds."""
MIN_RATIO_OF_OVERLAPPING_VALUES = 6.0
MIN_SEPARATION_OF_UNITS, MIN_SEPARATION_OF_ORIGINS = 2.5, 6.0
"""Distances between two means, in units of the average of both standard deviations."""
MIN_DISTANCE_OF_ZERO = 3.0
"""The number of standard deviations by which zero must lie below the other values to be implausible."""
MIN_SHARE_OF_ZEROS, MIN_SHARE_OF_SHIFTED_CODE = 0.02, 0.15
MIN_SWAPPED_DIFFERENCE = 0.5
"""The total variation distance from the other sites' shares at which a swap of two codes is suspected, if it halves it."""


class Sign(IntEnum):
    """A kind of suspicious difference. The numbers are transmitted, so they must not change."""

    NONE = 0
    UNIT = 1
    ORIGIN = 2
    ZEROS = 3
    SWAPPED = 4
    SHIFTED = 5


class PooledColumn(NamedTuple):
    """The totals of a numeric column over all sites."""

    observed: float
    mean: float
    sd: float
    median: float


def describe_sign(sign: Sign, ratio: float) -> str:
    """Return a warning's message. `ratio` is the site's mean divided by that of the other sites."""
    if sign is Sign.UNIT:
        factor = float(f"{max(ratio, 1 / ratio):.2g}")
        return (
            f"The values are about {factor:g} times {'larger' if ratio > 1 else 'smaller'} than at the other sites, which "
            "suggests another unit. If so, set `factor` for this column in the site's own.toml."
        )
    return {
        Sign.ORIGIN: "The values lie far from those of the other sites, which suggests another scale. If so, set "
        "`offset` and `factor` for this column in the site's own.toml.",
        Sign.ZEROS: "Many values are 0, far from all other values, so 0 may stand for a missing value. If so, set "
        "`missing_values` for this column in the site's own.toml.",
        Sign.SWAPPED: "Two categories have about the opposite shares of those at the other sites, so their codes may be "
        "swapped. If so, set `value_map` for this column in the site's own.toml.",
        Sign.SHIFTED: "The site uses a code that the other sites do not use, and lacks one that they use often, so its "
        "codes may be shifted. If so, set `value_map` or `offset` for this column in the site's own.toml.",
    }[sign]


def compare_numbers(values: FloatArray, pooled: PooledColumn) -> tuple[Sign, float]:
    """Compare a site's observed values with the totals, which include them. Return the sign and the ratio of means."""
    own, others = len(values), pooled.observed - len(values)
    if own < MIN_VALUES_TO_COMPARE:
        return Sign.NONE, 0.0
    mean, sd, median = float(values.mean()), float(values.std(ddof=1)), float(np.median(values))
    zeros = int((values == 0).sum())
    if zeros >= max(MIN_VALUES_TO_COMPARE, MIN_SHARE_OF_ZEROS * own) and _is_zero_implausible(values, pooled):
        return Sign.ZEROS, 0.0
    if others < MIN_VALUES_TO_COMPARE:
        return Sign.NONE, 0.0
    other_mean = (pooled.mean * pooled.observed - mean * own) / others
    between = (mean - other_mean) ** 2 * own * others / pooled.observed
    other_sd = math.sqrt(max(pooled.sd**2 * (pooled.observed - 1) - sd**2 * (own - 1) - between, 0) / (others - 1))
    # One deviating site distorts the mean that every other site compares itself with, but it hardly moves the median.
    is_majority = own >= others
    separation = abs(mean - other_mean) / max((sd + other_sd) / 2, 1e-300)
    if min(mean * other_mean, sd, other_sd) > 0:
        ratio = mean / other_mean
        sizes = [ratio, sd / other_sd, ratio if is_majority else median / pooled.median if pooled.median else 1.0]
        of_means, of_sds, of_medians = (size if ratio > 1 else 1 / size if size else math.inf for size in sizes)
        if min(of_means, of_sds, of_medians) >= MIN_RATIO_OF_OVERLAPPING_VALUES or (
            of_means >= MIN_UNIT_RATIO and min(of_sds, of_medians) >= 1.4 and separation >= MIN_SEPARATION_OF_UNITS
        ):
            return Sign.UNIT, ratio
    if separation >= MIN_SEPARATION_OF_ORIGINS or (
        # If the other sites differ among themselves, their standard deviation hides the distance.
        not is_majority and abs(median - pooled.median) >= 3 * pooled.sd > 0
    ):
        return Sign.ORIGIN, 0.0
    return Sign.NONE, 0.0


def _is_zero_implausible(values: FloatArray, pooled: PooledColumn) -> bool:
    nonzero = values[values != 0]
    if len(nonzero) >= MIN_VALUES_TO_COMPARE:
        return bool(nonzero.mean() > MIN_DISTANCE_OF_ZERO * nonzero.std(ddof=1))
    # A site that has nothing but zeros is suspicious if most values elsewhere are not zero.
    return pooled.median > 0


def compare_counts(own: FloatArray, pooled: FloatArray) -> Sign:
    """Compare a site's number of rows in each category with the totals, which include them."""
    others = pooled - own
    if min(own.sum(), others.sum()) < 2 * MIN_VALUES_TO_COMPARE:
        return Sign.NONE
    here, elsewhere = own / own.sum(), others / others.sum()
    if min(here[others == 0].sum(), elsewhere[own == 0].sum()) >= MIN_SHARE_OF_SHIFTED_CODE:
        return Sign.SHIFTED
    differences = np.abs(here - elsewhere)
    if differences.sum() / 2 >= MIN_SWAPPED_DIFFERENCE:
        for first, second in combinations(np.argsort(differences)[-3:], 2):
            swapped = here.copy()
            swapped[[first, second]] = here[[second, first]]
            if np.abs(swapped - elsewhere).sum() <= differences.sum() / 2:
                return Sign.SWAPPED
    return Sign.NONE
