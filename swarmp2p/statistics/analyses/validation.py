"""The performance of a regression model on a set of rows, computed from totals that can be summed over sites."""

import math
import re

import numpy as np
from scipy import special

from swarmp2p.ml.calibration import (
    ACCEPTABLE_OBSERVED_OVER_EXPECTED,
    MIN_DEVIANCE_OF_TOTAL,
    RISK_BIN_EDGES,
    CalibrationTotals,
    sum_calibration,
)
from swarmp2p.ml.detailed_results import estimate_decision_metrics
from swarmp2p.ml.disclosure.sums import PatientGroup, PatientSum, concatenate, declare_counts
from swarmp2p.ml.metrics import Z_SCORE_95_PERCENT_CONFIDENCE, ClassifierTestResults
from swarmp2p.statistics.analyses.regression_result import (
    ConfusionCounts,
    Estimate,
    GroupSize,
    Performance,
    RiskHistogram,
)
from swarmp2p.statistics.survival.fixed_point_sums import FixedPointFormat, FloatArray

ROC_BINS = 511
"""The number of bins for a pooled AUC. It is odd, so that the mean linear predictor does not lie on an edge."""
MAX_ROC_BIN_SPREAD = 3.0
"""The largest standard deviation of the logits to which the bins adapt, so that outliers cannot make them coarse."""
ROC_COUNT_FORMAT = FixedPointFormat(3, 0)
RISK_TOTALS_LENGTH, RISK_TOTALS_FORMAT = 3 * (len(RISK_BIN_EDGES) - 1) + 4, FixedPointFormat(3, 3)
ERROR_TOTALS_LENGTH = 6
MAX_ACCEPTABLE_MEAN_ERROR = 0.25
"""The largest mean residual of a linear model, as a fraction of its RMSE, that does not count as bad calibration."""


def find_roc_bin_center(mean_logit: float, event_rate: float) -> float:
    """Return the mean linear predictor, unless extreme values have pulled it far from the logit of the event rate."""
    typical = float(special.logit(event_rate))
    return min(max(mean_logit, typical - MAX_ROC_BIN_SPREAD), typical + MAX_ROC_BIN_SPREAD)


def find_roc_bin_edges(center: float, spread: float) -> FloatArray:
    """Return the logits between the bins, which are narrowest at their center, however rare the event is.

    Args:
        center: The result of `find_roc_bin_center`.
        spread: The standard deviation of the linear predictors over all sites.
    """
    positions = special.logit(np.arange(1, ROC_BINS) / ROC_BINS)
    return np.asarray(center + positions * min(max(spread, 1e-6), MAX_ROC_BIN_SPREAD))


def count_roc_bins(y: FloatArray, logits: FloatArray, edges: FloatArray) -> PatientSum:
    """Count the events and the non-events between the `edges` of `find_roc_bin_edges`."""
    bins = np.searchsorted(edges, logits, "right")
    return declare_counts([np.bincount(bins, weights, ROC_BINS) for weights in (y, 1 - y)])


def compute_exact_auc(y: FloatArray, logits: FloatArray) -> float:
    """Return the AUC of one site's rows, or 0 if they all have the same outcome."""
    # Rounding keeps identical rows tied, whatever the order in which their terms were added.
    ranks = np.unique(logits.round(10), return_inverse=True)[1]
    return _auc_from_counts(np.array([np.bincount(ranks, weights) for weights in (y, 1 - y)], np.float64))


def sum_risks(
    group: PatientGroup, y: FloatArray, logits: FloatArray, threshold: float, edges: FloatArray | None
) -> PatientSum:
    """Return the totals from which `read_risk_performance` computes a logistic model's performance.

    Args:
        group: The rows.
        y: Their outcomes, 0 or 1.
        logits: Their linear predictors.
        threshold: The risk from which a prediction is positive.
        edges: The edges of the rows' `count_roc_bins`, from which the calibration bins get their sums of risks. With
            None, the totals include the exact AUC instead, so no other site may add to them.
    """
    risks = special.expit(logits)
    positive = risks >= threshold
    return concatenate(
        [
            sum_calibration(group, y, risks, () if edges is None else special.expit(edges), keeps_total=True),
            declare_counts([y @ positive, (1 - y) @ positive]),
            group.sum((y - risks) ** 2),
            group.summarize(compute_exact_auc(y, logits) if edges is None else 0.0),
        ]
    )


def read_risk_performance(totals: FloatArray, bins: FloatArray | None, *, is_all_rows: bool = False) -> Performance:
    """Return a logistic model's performance on one or more rows.

    Args:
        totals: The total of the sites' `sum_risks`.
        bins: The total of the sites' `count_roc_bins`, or None if `totals` includes the AUC.
        is_all_rows: Whether the rows are those to which the model was fitted. Fitting makes the ratio of their observed
            to their expected events 1, so that it has no interval.
    """
    calibration = CalibrationTotals.from_vector(totals[:-4])
    rows, events = sum(calibration.cases), sum(calibration.events)
    true, false = round(totals[-4]), round(totals[-3])
    counts = ConfusionCounts(true, false, events - true, rows - events - false)
    auc = min(1.0, float(totals[-1]) if bins is None else _auc_from_counts(bins)) if 0 < events < rows else None
    brier = min(1.0, float(totals[-2]) / rows)
    estimates = ClassifierTestResults(
        ("no", "yes"), (rows - events, events), (counts.true_negatives, true), (auc, auc), brier
    ).estimates()
    metrics: dict[str, Estimate] = {name: Estimate(*estimates[name]) for name in ("AUC", "Brier") if name in estimates}
    if ratio := calibration.observed_over_expected():
        metrics["observed/expected"] = Estimate(ratio.value) if is_all_rows else Estimate(*ratio)
    metrics |= {name: Estimate(*estimate) for name, estimate in estimate_decision_metrics(*counts).items()}
    risks = RiskHistogram(*map(tuple, bins.astype(int).tolist())) if is_all_rows and bins is not None else None
    return Performance(GroupSize(rows, events), metrics, counts, calibration, risks)


def sum_errors(group: PatientGroup, y: FloatArray, predicted: FloatArray) -> PatientSum:
    """Return the totals from which `read_error_performance` computes a linear or Poisson model's performance."""
    residuals = y - predicted
    return group.sum(np.array([np.ones(len(y)), y, y**2, predicted, residuals**2, np.abs(residuals)]).T)


def read_error_performance(totals: FloatArray, family: str, scale: float, *, is_all_rows: bool = False) -> Performance:
    """Return a linear or Poisson model's performance on one or more rows.

    Args:
        totals: The total of the sites' `sum_errors`.
        family: "linear" or "poisson".
        scale: The number by which the outcomes and predictions were divided.
        is_all_rows: Whether the rows are those to which the model was fitted.
    """
    rows, observed, squares, expected, squared_errors, absolute_errors = totals.tolist()
    metrics = {
        "RMSE": Estimate(scale * math.sqrt(squared_errors / rows)),
        "MAE": Estimate(scale * absolute_errors / rows),
    }
    if family == "linear":
        if (variation := squares - observed**2 / rows) > 1e-12 * squares:
            metrics["R²"] = Estimate(1 - squared_errors / variation)
        return Performance(GroupSize(round(rows), None), metrics)
    events, expected, z = round(observed * scale), expected * scale, Z_SCORE_95_PERCENT_CONFIDENCE
    if expected > 1e-9:
        center, half_width = events + z * z / 2, z * math.sqrt(events + z * z / 4)  # The Poisson score interval.
        bounds = () if is_all_rows else (max(0.0, center - half_width) / expected, (center + half_width) / expected)
        metrics["observed/expected"] = Estimate(events / expected, *bounds)
    return Performance(GroupSize(round(rows), events), metrics)


def describe_miscalibration(totals: FloatArray, family: str) -> str | None:
    """Return a sentence without figures if `sum_risks` or `sum_errors` show a large deviation that is beyond chance."""
    if family == "logistic":
        warning = CalibrationTotals.from_vector(totals[:-4]).warning()
        return warning and re.sub(r" \(.*?\)", "", warning)  # The ratio in parentheses can reveal a small count.
    rows, observed, _, expected, squared_errors, _ = totals.tolist()
    excess, (low, high) = observed - expected, ACCEPTABLE_OBSERVED_OVER_EXPECTED
    if family == "linear":
        is_large = abs(excess) > max(MAX_ACCEPTABLE_MEAN_ERROR * math.sqrt(rows * squared_errors), 1e-6 * rows)
    else:
        is_large = not low * expected <= observed <= high * expected
    if not is_large or excess**2 <= MIN_DEVIANCE_OF_TOTAL * squared_errors:
        return None
    return f"The model is badly calibrated: its predictions are too {'low' if excess > 0 else 'high'} on average."


def _auc_from_counts(counts: FloatArray) -> float:
    events, non_events = counts
    return float(events @ (np.cumsum(non_events) - non_events / 2) / max(1.0, events.sum() * non_events.sum()))
