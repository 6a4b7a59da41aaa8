"""Test results beyond the basic metrics, as summaries that sites can exchange and combine.

The classes validate their values, because they are also parsed from other members' signed results.
"""

import math
import operator
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.calibration import RISK_BIN_EDGES, CalibrationTotals, fit_calibration_slope
from swarmp2p.ml.metrics import (
    Z_SCORE_95_PERCENT_CONFIDENCE,
    ClassifierTestResults,
    EstimateWithConfidenceInterval,
    is_valid_class_or_metric_name,
    wilson_interval,
)

ROC_BIN_EDGES = tuple(
    thousandths / 1000 for thousandths in (1, 2, 5, 10, 20, 30, *range(50, 951, 50), 970, 980, 990, 995, 998, 999)
)
"""The predicted risks at which a site's ROC curve has a point."""
MAX_SUBGROUP_VARIABLES, MAX_GROUPS_PER_VARIABLE, MAX_CASE_SCORES = 8, 50, 32
MAX_SCORE_MAGNITUDE = 1e50
"""The largest per-case score whose moments can be combined without overflow."""
MAX_CASES_PER_SITE = 2**28
"""The largest test set whose counts can be added to those of all other sites without exceeding the limit for counts."""


_MIN_BINS_FOR_SLOPE = 4


def _require_counts(*counts: int) -> None:
    if not all(0 <= count < 2**40 for count in counts):
        raise ValueError("the detailed results contain invalid counts")


def _require_names(*names: str) -> None:
    if not all(map(is_valid_class_or_metric_name, names)):
        raise ValueError("the detailed results contain an invalid name")


@dataclass(frozen=True, slots=True)
class ThresholdCounts:
    """The confusion matrix of a decision that calls a case positive if its predicted risk is at least `threshold`."""

    threshold: float
    true_positives: int
    false_positives: int
    false_negatives: int
    true_negatives: int

    def __post_init__(self) -> None:
        _require_counts(*self.cells)
        if not 0 < self.threshold < 1:
            raise ValueError("the decision threshold must be between 0 and 1")

    @classmethod
    def combine(cls, parts: Sequence["ThresholdCounts"]) -> "ThresholdCounts":
        """Add the counts of several test sets for the same threshold."""
        return cls(parts[0].threshold, *map(sum, zip(*(part.cells for part in parts), strict=True)))

    @property
    def cells(self) -> tuple[int, int, int, int]:
        """The true positives, false positives, false negatives and true negatives."""
        return self.true_positives, self.false_positives, self.false_negatives, self.true_negatives

    def estimates(self) -> dict[str, EstimateWithConfidenceInterval]:
        """Return the sensitivity, specificity and predictive values that are defined, with Wilson intervals."""
        return estimate_decision_metrics(*self.cells)


def estimate_decision_metrics(
    true_positives: int, false_positives: int, false_negatives: int, true_negatives: int
) -> dict[str, EstimateWithConfidenceInterval]:
    """Return the metrics of a confusion matrix whose denominators are not 0, with Wilson intervals."""
    counts = {
        "sensitivity": (true_positives, false_negatives),
        "specificity": (true_negatives, false_positives),
        "PPV": (true_positives, false_positives),
        "NPV": (true_negatives, false_negatives),
    }
    return {
        name: wilson_interval(right / (right + wrong), right + wrong)
        for name, (right, wrong) in counts.items()
        if right + wrong
    }


@dataclass(frozen=True, slots=True)
class MergedBins:
    """What remains of a site's finer bins after it has merged them to hide small counts."""

    edges: tuple[int, ...]
    """The indices of the bins' edges up to which the counts are exact, including the first and the last."""
    slope: tuple[float, float] | None
    """The calibration slope and its standard error, which the merged bins no longer give."""

    def __post_init__(self) -> None:
        if self.slope is not None and not (abs(self.slope[0]) < 1e50 and 1e-50 < self.slope[1] < 1e50):
            raise ValueError("the risk distribution has an invalid slope")


@dataclass(frozen=True, slots=True)
class RiskDistribution:
    """A binary classifier's predicted risks, counted in coarse bins for calibration and in finer bins for the ROC curve."""

    calibration: CalibrationTotals
    events: tuple[int, ...]
    """The number of positive cases in each of the finer bins, from the lowest risk to the highest."""
    non_events: tuple[int, ...]
    merged: MergedBins | None = None

    def __post_init__(self) -> None:
        _require_counts(*self.events, *self.non_events)
        if self.calibration.edges != RISK_BIN_EDGES or len(self.events) != len(self.non_events):
            raise ValueError("the risk distribution has invalid bins")
        bins = len(ROC_BIN_EDGES) + 1
        if self.merged is not None and not (len(self.events) == bins and {0, bins} <= {*self.merged.edges}):
            raise ValueError("the risk distribution has invalid merged bins")


def estimate_calibration_slope(parts: Sequence[RiskDistribution]) -> EstimateWithConfidenceInterval | None:
    """Estimate the calibration slope from the counts that sites share, with each case at the middle of its bin.

    If a site has merged its bins, the sites' own slopes are averaged with the inverses of their variances as weights.
    """
    if any(part.merged for part in parts):
        return _average_slopes(parts)
    if any(len(part.events) != len(ROC_BIN_EDGES) + 1 for part in parts):
        return None
    edges = np.array([1e-4, *ROC_BIN_EDGES, 1 - 1e-4])
    log_odds = np.log(edges / (1 - edges))
    events, non_events = np.sum([(part.events, part.non_events) for part in parts], axis=0)
    if np.count_nonzero(events + non_events) < _MIN_BINS_FOR_SLOPE:
        return None
    return fit_calibration_slope((log_odds[:-1] + log_odds[1:]) / 2, events, non_events)


def read_slope_and_error(risks: RiskDistribution) -> tuple[float, float] | None:
    """Return one site's calibration slope and its standard error, or None if it has no finite slope."""
    if risks.merged is not None:
        return risks.merged.slope
    slope = estimate_calibration_slope([risks])
    return slope and (slope.value, (slope.high - slope.value) / Z_SCORE_95_PERCENT_CONFIDENCE)


def _average_slopes(parts: Sequence[RiskDistribution]) -> EstimateWithConfidenceInterval | None:
    slopes = [*filter(None, map(read_slope_and_error, parts))]
    if len(slopes) < len(parts):
        return None
    precision = sum(error**-2 for _, error in slopes)
    value = sum(slope * error**-2 for slope, error in slopes) / precision
    margin = Z_SCORE_95_PERCENT_CONFIDENCE / math.sqrt(precision)
    return EstimateWithConfidenceInterval(value, value - margin, value + margin)


@dataclass(frozen=True, slots=True)
class SubgroupResults:
    """A classifier's results for the test cases in which `variable` has the value `group`."""

    variable: str
    group: str
    scores: ClassifierTestResults
    expected: float | None = None
    """The sum of the predicted risks, if there are two classes."""
    decision: ThresholdCounts | None = None

    def __post_init__(self) -> None:
        _require_names(self.variable, self.group)
        if not 0 <= (self.expected or 0) <= self.scores.total:
            raise ValueError("a subgroup has an invalid number of expected events")


@dataclass(frozen=True, slots=True)
class ScoreMoments:
    """The count, mean and central moments of a per-case score."""

    name: str
    cases: int
    mean: float
    squares: float
    """The sum of the squared deviations from the mean."""
    cubes: float
    """The sum of the cubed deviations from the mean."""

    def __post_init__(self) -> None:
        _require_names(self.name)
        _require_counts(self.cases - 1)
        limit = 4 * MAX_SCORE_MAGNITUDE  # This leaves room for the spread between sites.
        if (
            abs(self.mean) > limit
            or not 0 <= self.squares <= self.cases * limit**2
            or abs(self.cubes) > self.cases * limit**3
        ):
            raise ValueError("a per-case score has invalid moments")

    @classmethod
    def from_values(cls, name: str, values: NDArray[np.float64]) -> "ScoreMoments":
        """Summarize one finite value per case."""
        deviations = values - values.mean()
        return cls(name, len(values), float(values.mean()), float((deviations**2).sum()), float((deviations**3).sum()))

    @classmethod
    def combine(cls, parts: Sequence["ScoreMoments"]) -> "ScoreMoments":
        """Return the moments of the pooled cases of several test sets."""
        cases = sum(part.cases for part in parts)
        mean = sum(part.cases * part.mean for part in parts) / cases
        shifts = [(part, part.mean - mean) for part in parts]
        squares = sum(part.squares + part.cases * shift**2 for part, shift in shifts)
        cubes = sum(part.cubes + 3 * shift * part.squares + part.cases * shift**3 for part, shift in shifts)
        return cls(parts[0].name, cases, mean, squares, cubes)

    @property
    def is_within_site_limits(self) -> bool:
        """Whether one site's cases and scores, within their limits, could have these moments."""
        moments = (abs(self.mean), self.squares / self.cases, abs(self.cubes) / self.cases)
        return self.cases <= MAX_CASES_PER_SITE and all(
            moment <= MAX_SCORE_MAGNITUDE**power for power, moment in enumerate(moments, 1)
        )

    @property
    def is_proportion(self) -> bool:
        """Whether the moments are those of a score that is always 0 or 1."""
        return 0 <= self.mean <= 1 and math.isclose(
            self.squares, self.cases * self.mean * (1 - self.mean), rel_tol=1e-9
        )

    def estimate(self) -> EstimateWithConfidenceInterval | None:
        """Return the mean with its interval, or None if the values do not vary and so give no interval.

        A proportion gets Wilson's interval. Any other mean gets Student's, with the bound on the side of the longer tail
        extended by Hall's transformation (1992), because scores such as errors are skewed.
        """
        if self.is_proportion:
            return wilson_interval(self.mean, self.cases)
        deviation = math.sqrt(self.squares / self.cases)
        if self.cases < 2 or deviation <= 1e-14 * abs(self.mean) + 1e-90:
            return None
        error, quantile = deviation / math.sqrt(self.cases - 1), student_quantile(self.cases - 1)
        skew = min(1.0, abs(self.cubes) / self.cases / deviation**3 / math.sqrt(self.cases))
        far = quantile if skew < 1e-6 else max(quantile, 3 * (1 - math.cbrt(1 - skew * (quantile + skew / 6))) / skew)
        below, above = (quantile, far) if self.cubes > 0 else (far, quantile)
        return EstimateWithConfidenceInterval(self.mean, self.mean - below * error, self.mean + above * error)


def student_quantile(degrees: int) -> float:
    """Return the 97.5th percentile of Student's t distribution to about four digits, without needing SciPy."""
    if degrees <= 4:
        return (12.706205, 4.302653, 3.182446, 2.776445)[degrees - 1]
    z = Z_SCORE_95_PERCENT_CONFIDENCE
    cornish_fisher_terms = (
        z,
        (z**3 + z) / 4,
        (5 * z**5 + 16 * z**3 + 3 * z) / 96,
        (3 * z**7 + 19 * z**5 + 17 * z**3 - 15 * z) / 384,
        (79 * z**9 + 776 * z**7 + 1482 * z**5 - 1920 * z**3 - 945 * z) / 92160,
    )
    return float(sum(term / degrees**power for power, term in enumerate(cornish_fisher_terms)))


@dataclass(frozen=True, slots=True)
class DetailedResults:
    """One model's calibration, decision counts, subgroup results and per-case scores on one test set."""

    risks: RiskDistribution | None = None
    decision: ThresholdCounts | None = None
    subgroups: tuple[SubgroupResults, ...] = ()
    case_scores: tuple[ScoreMoments, ...] = ()
    omits_subgroups: bool = False
    """Whether the site has left out small subgroups, so that the others need not add up to all cases."""

    def __post_init__(self) -> None:
        groups, names = (
            {(item.variable, item.group) for item in self.subgroups},
            {item.name for item in self.case_scores},
        )
        if not (
            len(groups) == len(self.subgroups) <= MAX_SUBGROUP_VARIABLES * MAX_GROUPS_PER_VARIABLE
            and len(names) == len(self.case_scores) <= MAX_CASE_SCORES
        ):
            raise ValueError("the detailed results have too many subgroups or scores, or list one twice")

    def agrees_with(self, scores: ClassifierTestResults | None) -> bool:
        """Return whether these details describe the same numbers of cases as the basic results `scores`, and are small
        enough to be combined with those of other sites.
        """
        cases = None if scores is None else scores.cases
        if sum(cases or ()) > MAX_CASES_PER_SITE or not all(score.is_within_site_limits for score in self.case_scores):
            return False
        for variable in {item.variable for item in self.subgroups}:
            counts = (item.scores.cases for item in self.subgroups if item.variable == variable)
            totals = tuple(map(sum, zip(*counts, strict=False)))
            is_part = self.omits_subgroups and all(map(operator.le, totals, cases or ()))
            if totals != cases and not is_part:
                return False
        if self.risks is not None:
            events, total = sum(self.risks.calibration.events), sum(self.risks.calibration.cases)
            if not cases == (total - events, events) == (sum(self.risks.non_events), sum(self.risks.events)):
                return False
        decisions = [(self.decision, cases), *((item.decision, item.scores.cases) for item in self.subgroups)]
        return all(scores is not None and item.scores.classes == scores.classes for item in self.subgroups) and all(
            by_class == (item.true_negatives + item.false_positives, item.true_positives + item.false_negatives)
            for item, by_class in decisions
            if item is not None
        )


class SiteResults(NamedTuple):
    """A site's basic and detailed results for one model."""

    name: str
    scores: ClassifierTestResults | None
    details: DetailedResults
    statements: tuple[str, ...] = ()
    """The CIDs of the signed files that the results come from."""
    is_pooled: bool = True
    """Whether the site belongs in the rows that combine sites."""
