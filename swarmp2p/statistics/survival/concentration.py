"""Tests for coefficients at which a site's weighted sums would describe only a few rows.

False totals can steer a fit to any coefficients. A strong predictor also puts most of the weight on few rows, but its
model fits the site's rows, whereas a model that is aimed at a row does not. The limits are strict only for the latter.
"""

import logging

import numpy as np

from swarmp2p.ml.disclosure.leverage import MIN_SHARE_OF_OTHER_ROWS
from swarmp2p.ml.disclosure.sums import Patients, sum_by_patient
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray
from swarmp2p.statistics.survival.follow_up_data import SiteTimeToEventData, Strata

MIN_RELATIVE_WEIGHT_OF_OTHER_ROWS, MIN_RELATIVE_WEIGHT_OF_LIGHTER_HALF = 0.1, 1e-3
"""The least mean weights for a model that fits poorly, relative to the mean weight of all rows."""
MAX_LOSS_PER_EVENT, MAX_LOSS_BY_CHANCE = 1.0, 10.0
"""The log-likelihood by which a model may fall short of the site's own model without predictors."""
WITHHELD_SUMS_HINT = (
    "A fit also ends like this if a site keeps withholding sums that single out rows, as its log shows."
)

_log = logging.getLogger(__name__)


def regression_singles_out_rows(
    family: str, y: FloatArray, predictor: FloatArray, min_count: int, patients: Patients = None
) -> bool:
    """Return whether a regression's sums at the linear `predictor` would concentrate on fewer than `min_count` rows."""
    if family == "linear":  # All rows have the same weight, so any coefficients yield the same cross-products.
        return False
    if family == "poisson":
        log_shares, events = _log_softmax(predictor), int(np.count_nonzero(y))
        loss = -events * (float(y @ log_shares / y.sum()) + np.log(len(y))) if events else 0.0
        return _is_concentrated(
            sum_by_patient(np.exp(log_shares), patients), min_count, fits_poorly=_fits_poorly(loss, events)
        )
    with np.errstate(over="ignore"):
        risk, complement, events = 1 / (1 + np.exp(-predictor)), 1 / (1 + np.exp(predictor)), int(y.sum())
    null_loss = sum(count * np.log(len(y) / count) for count in (events, len(y) - events) if count)
    with np.errstate(divide="ignore"):
        loss = -np.log(np.where(y, risk, complement)).sum() - null_loss
    fits_poorly = _fits_poorly(loss, min(events, len(y) - events))
    # The outcomes' part of the gradient is the same in every round, so the residuals add the sums weighted by the risks.
    return any(
        _is_concentrated(sum_by_patient(weights, patients), min_count, fits_poorly=fits_poorly)
        for weights in (risk * complement, risk, complement)
    )


def cox_singles_out_rows(
    cases: SiteTimeToEventData,
    log_risk: FloatArray,
    min_count: int,
    *,
    pooled: bool,
    patients: Patients = None,
    strata: Strata = (),
) -> bool:
    """Return whether a Cox model's sums at `log_risk` would concentrate on fewer than `min_count` rows.

    A row's weight is its expected number of events at this site. A `pooled` model also sums the risks themselves.
    """
    log_expected = np.empty(len(cases))
    loss = 0.0
    for rows, stratum in strata or [(slice(None), cases)]:
        log_expected[rows], own_loss = _fit_baseline_hazard(stratum, log_risk[rows])
        loss += own_loss
    fits_poorly = _fits_poorly(loss, int(cases.event.sum()))
    is_at_risk = sum_by_patient((log_expected > -np.inf).astype(np.float64), patients) > 0
    if _is_concentrated(sum_by_patient(np.exp(log_expected), patients)[is_at_risk], min_count, fits_poorly=fits_poorly):
        return True
    is_doubtful = fits_poorly or not cases.event.any()
    return (
        pooled and is_doubtful and _is_concentrated(np.exp(_log_softmax(log_risk)), min_count, fits_poorly=fits_poorly)
    )


def weights_single_out_rows(weights: FloatArray, min_count: int) -> bool:
    """Return whether a sum in which the patients have these `weights` describes fewer than `min_count` of them."""
    return bool(weights.any()) and _is_concentrated(weights, min_count, fits_poorly=False)


def warn_of_withheld_sums(min_count: int) -> None:
    """Tell the site's operator why a step of the fit gets no sums."""
    _log.warning(
        "This site withholds its sums for one step of the fit, because they would single out fewer than %d rows. If "
        "this recurs, a predictor has extreme values or separates the outcome, or another site is steering the fit.",
        min_count,
    )


def _fit_baseline_hazard(cases: SiteTimeToEventData, log_risk: FloatArray) -> tuple[FloatArray, float]:
    """Return the log of each row's expected events, and the loss of log-likelihood against the null model."""
    events = cases.sum_by_time(cases.event)
    at_risk = np.cumsum(np.bincount(cases.time_index, minlength=len(events))[::-1])[::-1]
    has_events = events > 0
    log_sums = np.logaddexp.accumulate(log_risk[np.argsort(-cases.time_index)])[at_risk[has_events] - 1]
    loss = events[has_events] @ (log_sums - np.log(at_risk[has_events])) - log_risk[cases.event].sum()
    log_hazard = np.full(len(events), -np.inf)
    log_hazard[has_events] = np.log(events[has_events]) - log_sums
    return log_risk + np.logaddexp.accumulate(log_hazard)[cases.time_index], float(loss)


def _log_softmax(values: FloatArray) -> FloatArray:
    shifted: FloatArray = values - values.max()
    return shifted - float(np.log(np.exp(shifted).sum()))


def _fits_poorly(loss: float, events: int) -> bool:
    return not loss <= MAX_LOSS_PER_EVENT * events + MAX_LOSS_BY_CHANCE


def _is_concentrated(weights: FloatArray, min_count: int, *, fits_poorly: bool) -> bool:
    rows, total = len(weights), weights.sum()
    heaviest = min(min_count - 1, rows // (2 if fits_poorly else 4))  # A site may have only `min_count` rows.
    if heaviest < 1 or (not fits_poorly and 2 * heaviest * weights.max() < total):
        return False
    ascending = np.sort(weights)
    if not fits_poorly:
        return not ascending[:-heaviest].sum() > MIN_SHARE_OF_OTHER_ROWS * total
    # The second limit catches a steep model that hides its target among rows with equal values.
    return not (
        ascending[:-heaviest].mean() > MIN_RELATIVE_WEIGHT_OF_OTHER_ROWS * total / rows
        and ascending[: rows // 2].mean() > MIN_RELATIVE_WEIGHT_OF_LIGHTER_HALF * total / rows
    )
