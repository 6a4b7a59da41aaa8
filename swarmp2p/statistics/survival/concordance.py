"""Harrell's C-index, computed in O(n log n) time from sums that can be added over strata."""

import math

import numpy as np
from numpy.typing import NDArray

from swarmp2p.statistics.survival.fixed_point_sums import FloatArray
from swarmp2p.statistics.survival.follow_up_data import SiteTimeToEventData

CONCORDANCE_SUMS_SHAPE = (5,)


def concordance_sums(cases: SiteTimeToEventData, risk: FloatArray) -> FloatArray:
    """Return the sums of c, m, c², c m and m² over one stratum's subjects.

    A subject belongs to m comparable pairs, of which c are concordant. A pair is comparable if one subject had the event
    while the other stayed at risk, which includes being censored at the same time. It is concordant if the subject with
    that event has the higher `risk`, and counts half if the risks are equal.
    """
    order, ranks = 2 * cases.time_index + ~cases.event, np.unique(risk, return_inverse=True)[1]
    reversed_ranks, event = ranks.max() - ranks, cases.event
    concordant, comparable = _count_earlier(order[event], reversed_ranks[event], order, reversed_ranks)
    later_with_lower_risk, later = _count_earlier(-order, ranks, -order[event], ranks[event])
    concordant[event] += later_with_lower_risk
    comparable[event] += later
    return np.array(
        [concordant.sum(), comparable.sum(), concordant @ concordant, concordant @ comparable, comparable @ comparable]
    )


def concordance_index(sums: FloatArray) -> tuple[float, float] | None:
    """Return the C-index and its infinitesimal jackknife standard error, or `None` if no pair is comparable.

    Args:
        sums: The total of all strata's `concordance_sums`.
    """
    concordant, comparable, concordant_squares, products, comparable_squares = sums.tolist()
    if not comparable:
        return None
    index = concordant / comparable
    squares = concordant_squares - 2 * index * products + index**2 * comparable_squares
    return index, math.sqrt(max(0.0, squares)) / (comparable / 2)  # Each pair was counted for both its subjects.


def _count_earlier(
    order: NDArray[np.intp], ranks: NDArray[np.intp], query_order: NDArray[np.intp], query_ranks: NDArray[np.intp]
) -> tuple[FloatArray, FloatArray]:
    """Count, for each query, the earlier points that have a lower rank (ties count half), and all earlier points.

    The points form a wavelet matrix. Each pass narrows every query's range to the points that share one more bit of
    its rank.
    """
    ascending = np.argsort(order)
    ranks, earlier = ranks[ascending], np.searchsorted(order[ascending], query_order)
    ranges, lower = np.array([np.zeros_like(earlier), earlier]), np.zeros(len(earlier))
    for bit in reversed(range(int(max(ranks.max(initial=0), query_ranks.max(initial=0))).bit_length())):
        is_zero, query_is_one = (ranks >> bit) & 1 == 0, (query_ranks >> bit) & 1 == 1
        zeros_before = np.r_[0, np.cumsum(is_zero)][ranges]
        lower += query_is_one * (zeros_before[1] - zeros_before[0])
        ranges = np.where(query_is_one, is_zero.sum() + ranges - zeros_before, zeros_before)
        ranks = np.r_[ranks[is_zero], ranks[~is_zero]]
    return lower + (ranges[1] - ranges[0]) / 2, earlier.astype(np.float64)
