"""The log-rank test, computed from sums that can be added over strata."""

import math
from dataclasses import dataclass

import numpy as np

from swarmp2p.statistics.survival.fixed_point_sums import FloatArray


@dataclass(frozen=True, slots=True)
class LogRankTestResult:
    """The result of the log-rank test that all groups have the same survival curve.

    Groups that cannot be compared with any other group are left out.
    """

    statistic: float
    degrees_of_freedom: int
    p_value: float


def log_rank_sums(at_risk: FloatArray, events: FloatArray) -> FloatArray:
    """Return one stratum's observed minus expected events by group, followed by the rows of their covariance matrix.

    Args:
        at_risk: The number of subjects at risk, with one row per group and one column per time.
        events: The number of events, in the same layout.
    """
    total_at_risk, total_events = at_risk.sum(axis=0), events.sum(axis=0)
    shares = at_risk / np.maximum(total_at_risk, 1)
    variance_terms = shares * total_events * (total_at_risk - total_events) / np.maximum(total_at_risk - 1, 1)
    covariance = np.diag(variance_terms.sum(axis=1)) - variance_terms @ shares.T
    return np.vstack([(events - shares * total_events).sum(axis=1), covariance])


def log_rank_test(sums: FloatArray) -> LogRankTestResult | None:
    """Return the test for the total of all strata's `log_rank_sums`, or `None` if there is nothing to compare."""
    excess, covariance = sums[0], sums[1:]
    connected = (covariance != 0) | np.eye(len(excess), dtype=bool)
    for _ in range(len(excess).bit_length()):
        connected = connected @ connected
    # Among groups that are connected by shared risk sets, the first is dropped, because the rest determine it.
    compared = np.flatnonzero(np.tril(connected, -1).any(axis=1))
    if not compared.size:
        return None
    statistic = float(excess[compared] @ np.linalg.solve(covariance[np.ix_(compared, compared)], excess[compared]))
    return LogRankTestResult(statistic, len(compared), _chi_square_tail(statistic, len(compared)))


def _chi_square_tail(value: float, degrees: int) -> float:
    """Return the chi-squared upper tail probability, which is a finite sum for integer degrees of freedom."""
    if value <= 0:
        return 1.0
    half, odd = value / 2, degrees % 2
    powers = (step + odd / 2 for step in range(degrees // 2))
    terms = (math.exp(power * math.log(half) - half - math.lgamma(power + 1)) for power in powers)
    return min(1.0, odd * math.erfc(math.sqrt(half)) + math.fsum(terms))
