"""Calibration of predicted risks, computed from totals that can be summed over sites."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from swarmp2p.ml.disclosure.sums import PatientGroup, PatientSum, concatenate, declare_binned, declare_counts
from swarmp2p.ml.metrics import Z_SCORE_95_PERCENT_CONFIDENCE, EstimateWithConfidenceInterval, wilson_interval

RISK_BIN_EDGES = tuple(tenths / 10 for tenths in range(11))
"""The edges of the ten fixed bins of predicted risk. A bin includes its lower edge, and the last bin includes 1."""
ACCEPTABLE_OBSERVED_OVER_EXPECTED = (0.8, 1.25)
MAX_ACCEPTABLE_RISK_ERROR = 0.1
"""The largest difference between a bin's observed and predicted risk that does not count as bad calibration."""
MIN_DEVIANCE_OF_TOTAL, MIN_DEVIANCE_OF_BIN = 10.83, 15.14
"""The chi-squared values (1 degree of freedom) for p = 0.001 and p = 0.0001, which a deviation must exceed."""
MIN_EXCESS_EVENTS = 5
"""The number of events by which a prediction must be off, so that a few surprising cases cause no warning."""
_VARIANCE_PRIOR = 1.0
"""The sum of squares that is added to both variances of a design effect, which pulls it toward 1 in small samples."""


class CalibrationPoint(NamedTuple):
    """One bin of a calibration curve."""

    risk_from: float
    risk_to: float
    cases: int
    events: int
    predicted: float
    """The mean predicted risk of the bin's cases."""
    observed: EstimateWithConfidenceInterval
    """The proportion of the bin's cases that had the event, with its Wilson interval."""


@dataclass(frozen=True, slots=True)
class CalibrationTotals:
    """The cases, events and summed predicted risks in each bin of risk. Add the totals of several sites with `+`.

    Raises:
        ValueError: If no predictions could produce these totals.
    """

    cases: tuple[int, ...]
    events: tuple[int, ...]
    risks: tuple[float, ...]
    """The sum of the predicted risks in each bin, which is the expected number of events."""
    edges: tuple[float, ...] = RISK_BIN_EDGES

    def __post_init__(self) -> None:
        if not 0 < len(self.cases) == len(self.events) == len(self.risks) == len(self.edges) - 1:
            raise ValueError("the calibration totals must have one value of each kind for each bin")
        bins = zip(self.cases, self.events, self.risks, strict=True)
        if not all(0 <= events <= cases < 2**40 and 0 <= risks <= cases for cases, events, risks in bins):
            raise ValueError("the calibration totals contain invalid counts")

    @classmethod
    def from_predictions(cls, outcomes: ArrayLike, risks: ArrayLike) -> "CalibrationTotals":
        """Count cases in the ten fixed bins, given each case's outcome (0 or 1) and predicted risk (0 to 1)."""
        predicted = np.asarray(risks, np.float64)
        bins = _find_bins(predicted)
        weights = (None, np.asarray(outcomes, np.float64), predicted)
        return cls.from_vector([np.bincount(bins, column, len(RISK_BIN_EDGES) - 1) for column in weights])

    @classmethod
    def from_vector(cls, vector: ArrayLike) -> "CalibrationTotals":
        """Rebuild totals from the output of `to_vector`, or from a sum of such vectors."""
        cases, events, risks = np.asarray(vector, np.float64).reshape(3, -1)
        # A fixed-point sum can exceed its range by a rounding error.
        return cls(
            tuple(map(round, cases.tolist())),
            tuple(map(round, events.tolist())),
            tuple(risks.clip(0, cases.round()).tolist()),
        )

    def to_vector(self) -> NDArray[np.float64]:
        """Return the cases, events and summed risks of all bins as one array, which has 30 values for ten bins."""
        return np.array([*self.cases, *self.events, *self.risks], np.float64)

    def __add__(self, other: "CalibrationTotals") -> "CalibrationTotals":
        if not self.edges == other.edges == RISK_BIN_EDGES:
            raise ValueError("calibration totals cannot be added after their bins were merged")
        return self.from_vector(self.to_vector() + other.to_vector())

    def observed_over_expected(self) -> EstimateWithConfidenceInterval | None:
        """Return the ratio of observed to expected events, or None if (almost) no event is expected.

        The interval is Wilson's for the event rate, at an effective sample size. That size accounts for the part of the
        outcomes' variance that the predictions explain, which cancels in the ratio.
        """
        total, observed, expected = sum(self.cases), sum(self.events), sum(self.risks)
        if expected < 1e-9:
            return None
        ratio, rate, squares = observed / expected, observed / total, 0.0
        for cases, events, risks in zip(self.cases, self.events, self.risks, strict=True):
            fitted = ratio * risks / max(1, cases)
            squares += events * (1 - fitted) ** 2 + (cases - events) * fitted**2
        design_effect = (squares + _VARIANCE_PRIOR) / (observed * (1 - rate) + _VARIANCE_PRIOR)
        return EstimateWithConfidenceInterval(
            *(bound * total / expected for bound in wilson_interval(rate, total / design_effect))
        )

    def curve(self) -> list[CalibrationPoint]:
        """Return the calibration curve, with one point for each bin that has cases."""
        bins = zip(pairwise(self.edges), self.cases, self.events, self.risks, strict=True)
        return [
            CalibrationPoint(low, high, cases, events, risks / cases, wilson_interval(events / cases, cases))
            for (low, high), cases, events, risks in bins
            if cases
        ]

    def merge_small_bins(self, min_count: int) -> "CalibrationTotals | None":
        """Merge neighboring bins until each has at least `min_count` events and `min_count` cases without the event.

        The result is None if all bins together have fewer.
        """
        cuts = find_cuts_between_large_bins(self.events, np.subtract(self.cases, self.events).tolist(), min_count)
        return self.merge_bins(cuts) if cuts else None

    def merge_bins(self, cuts: Sequence[int]) -> "CalibrationTotals":
        """Merge bins so that only the edges with the indices `cuts` remain, which must include both outer edges."""
        return CalibrationTotals(
            tuple(sum(self.cases[start:end]) for start, end in pairwise(cuts)),
            tuple(sum(self.events[start:end]) for start, end in pairwise(cuts)),
            tuple(sum(self.risks[start:end]) for start, end in pairwise(cuts)),
            tuple(self.edges[cut] for cut in cuts),
        )

    def warning(self) -> str | None:
        """Return a sentence that says how the model is badly calibrated, or None if the totals do not show that.

        A deviation must be both large and beyond chance. It is large if the ratio of observed to expected events is
        outside 0.8 to 1.25, or if a bin's risk is off by more than 0.1. A calibrated model gets a warning in about 2 of
        1,000 test sets at most.
        """
        total, observed, expected = sum(self.cases), sum(self.events), sum(self.risks)
        low, high = ACCEPTABLE_OBSERVED_OVER_EXPECTED
        if not low * expected <= observed <= high * expected and _is_beyond_chance(
            total, observed, expected, MIN_DEVIANCE_OF_TOTAL
        ):
            ratio = self.observed_over_expected()
            figure = "" if ratio is None else f" (observed/expected {ratio.value:.2f})"
            direction = "low" if observed > expected else "high"
            return f"The model is badly calibrated: its predicted risks are too {direction}{figure}."
        deviating = [
            point
            for point in self.curve()
            if abs(point.observed.value - point.predicted) > MAX_ACCEPTABLE_RISK_ERROR
            and _is_beyond_chance(point.cases, point.events, point.predicted * point.cases, MIN_DEVIANCE_OF_BIN)
        ]
        if not deviating:
            return None
        worst = max(deviating, key=lambda point: abs(point.events - point.predicted * point.cases))
        return (
            f"The model is badly calibrated: its predicted risks between {worst.risk_from:.0%} and {worst.risk_to:.0%} "
            f"are too {'low' if worst.observed.value > worst.predicted else 'high'} by more than "
            f"{100 * MAX_ACCEPTABLE_RISK_ERROR:.0f} percentage points."
        )


def coarsen_risks(risks: NDArray[np.float64], edges: ArrayLike, *, keeps_total: bool) -> NDArray[np.float64]:
    """Replace each risk with one that follows from its bin, because an exact risk can reveal a patient's predictors.

    Any sum of the results is a function of counts by bin and, with `keeps_total`, of the sum of all risks. All cases
    are put at the same relative position in their bins: the one that keeps that sum, or else the middle.

    Args:
        risks: The predicted risks.
        edges: The risks at which a bin begins, in addition to `RISK_BIN_EDGES`.
        keeps_total: Whether there are enough cases to send their exact sum.
    """
    bounds = np.union1d(RISK_BIN_EDGES, edges)
    bins = np.searchsorted(bounds[1:-1], risks, "right")
    lows = bounds[bins]
    widths = np.diff(bounds)[bins]
    position = (risks - lows).sum() / widths.sum() if keeps_total and len(risks) else 0.5
    return np.asarray(lows + position * widths)


def sum_calibration(
    cases: PatientGroup, outcomes: NDArray[Any], risks: NDArray[np.float64], edges: ArrayLike, *, keeps_total: bool
) -> PatientSum:
    """Return the vector of `CalibrationTotals` for sending. Its sums of risks are those of `coarsen_risks`."""
    counted = CalibrationTotals.from_predictions(outcomes, risks)
    coarse = np.bincount(_find_bins(risks), coarsen_risks(risks, edges, keeps_total=keeps_total), len(counted.cases))
    expected = cases.summarize(coarse) if keeps_total else declare_binned(coarse)
    return concatenate([declare_counts([*counted.cases, *counted.events]), expected])


def _find_bins(risks: NDArray[np.float64]) -> NDArray[np.intp]:
    return np.searchsorted(RISK_BIN_EDGES[1:-1], risks, "right")


def fit_calibration_slope(
    log_odds: NDArray[np.float64], events: ArrayLike, non_events: ArrayLike
) -> EstimateWithConfidenceInterval | None:
    """Regress the outcomes of groups of cases on their predicted log-odds, and return the slope with its Wald interval.

    The result is None if the outcomes' log-odds do not overlap, so that no finite slope exists.
    """
    positive, negative = (log_odds[np.asarray(counts) > 0] for counts in (events, non_events))
    if not (len(positive) and len(negative) and positive.min() < negative.max() and negative.min() < positive.max()):
        return None
    cases = np.add(events, non_events)
    design = np.column_stack([np.ones(len(log_odds)), log_odds])
    fit = np.zeros(2)
    for _ in range(50):
        risks = (1 + np.tanh(design @ fit / 2)) / 2
        covariance = np.linalg.pinv(design.T * (cases * risks * (1 - risks)) @ design)
        step = covariance @ design.T @ np.subtract(events, cases * risks)
        fit += step
        if np.abs(step).max() < 1e-8 and covariance[1, 1] > 0:
            margin = Z_SCORE_95_PERCENT_CONFIDENCE * math.sqrt(covariance[1, 1])
            return EstimateWithConfidenceInterval(*(float(fit[1] + offset) for offset in (0, -margin, margin)))
    return None


def _is_beyond_chance(cases: int, observed: int, expected: float, min_deviance: float) -> bool:
    """Apply the binomial likelihood-ratio test, which is conservative if the cases' risks differ."""
    counts = ((observed, expected), (cases - observed, cases - expected))
    deviance = 2 * sum(count * math.log(count / max(mean, 1e-12)) for count, mean in counts if count)
    return abs(observed - expected) >= MIN_EXCESS_EVENTS and deviance > min_deviance


def find_cuts_between_large_bins(events: Sequence[int], non_events: Sequence[int], min_count: int) -> list[int]:
    """Return the indices of the bin edges to keep, so that each merged bin has `min_count` cases of both outcomes.

    The first index is 0, and the last is the number of bins. The list is empty if all bins together have too few cases.
    """
    cuts = [0]
    for end in range(1, len(events) + 1):
        if min(sum(events[cuts[-1] : end]), sum(non_events[cuts[-1] : end])) >= min_count:
            cuts.append(end)
    return [*cuts[:-1], len(events)] if len(cuts) > 1 else []


def roc_curve_from_counts(events: ArrayLike, non_events: ArrayLike) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Return the false and true positive rates of an ROC curve, from (0, 0) to (1, 1).

    Args:
        events: The number of cases with the event in each bin, from the lowest risk to the highest. At least one.
        non_events: The number of cases without the event in the same bins. At least one.
    """
    false, true = (np.r_[0.0, np.cumsum(np.asarray(counts)[::-1])] for counts in (non_events, events))
    return false / false[-1], true / true[-1]
