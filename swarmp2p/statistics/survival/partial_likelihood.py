"""Cox's partial likelihood and its derivatives, computed from sums over the cases that leave at each time.

For a case with covariates z and relative risk r = exp(z b), the sums are those of r, r z and r z z'. They are additive
across sites (C.-L. Lu et al., "WebDISCO: a web service for distributed Cox model learning without patient-level data
sharing", 2015).
"""

import numpy as np

from swarmp2p.statistics.survival.fixed_point_sums import FloatArray
from swarmp2p.statistics.survival.follow_up_data import SiteTimeToEventData, sum_over_risk_sets
from swarmp2p.statistics.survival.newton_step import LogLikelihoodWithDerivatives


class RiskSets:
    """The subjects at risk at each event of a Cox regression, with tied events handled by Efron's or Breslow's method.

    Below, r is a subject's relative risk and z is its covariate vector.

    Args:
        events: The number of events at each time.
        leaving: Sums over the subjects whose follow-up ends at each time. The first row sums r, and there is one row of
            r z for each covariate.
        tied: The corresponding sums over the subjects with an event. Efron's method removes k / d of them from the risk
            set of the k-th of d tied events, counting from 0. With `None`, Breslow's method uses the full risk set for
            all tied events.
        time_weights: Per time, a factor for its events' part of the gradient and the information matrix.

    Attributes:
        hazard: Per time, the weight of a subject's r z z' in the information matrix.
        tie_correction: Per time, the amount by which that weight is reduced if the subject had the event.
    """

    def __init__(
        self, events: FloatArray, leaving: FloatArray, tied: FloatArray | None, time_weights: FloatArray | None = None
    ) -> None:
        counts, at_risk = events.astype(np.int64), sum_over_risk_sets(leaving)
        time = np.repeat(np.arange(len(counts)), counts)
        removed_fraction = (np.arange(len(time)) - (np.cumsum(counts) - counts)[time]) / counts[time]
        if tied is None:
            removed_fraction, tied = np.zeros_like(removed_fraction), np.zeros_like(leaving)
        risk_set_sums = at_risk[:, time] - removed_fraction * tied[:, time]
        self.risks, self._means = risk_set_sums[0], risk_set_sums[1:] / risk_set_sums[0]
        self._time, self._removed_fraction = time, removed_fraction
        self._weights = np.ones(len(time)) if time_weights is None else time_weights[time]
        self.hazard = np.cumsum(np.bincount(time, self._weights / self.risks, len(counts)))
        self.tie_correction = np.bincount(time, self._weights * removed_fraction / self.risks, len(counts))

    def score_residuals(self, cases: SiteTimeToEventData, z: FloatArray, risk: FloatArray) -> FloatArray:
        """Return each subject's part of the gradient, given the subjects from which the risk sets were summed."""

        def sum_means(weights: FloatArray) -> FloatArray:
            return np.array([np.bincount(self._time, mean * weights, len(self.hazard)) for mean in self._means]).T

        time, event = cases.time_index, cases.event[:, None]
        observed = z - sum_means(1 / np.bincount(self._time)[self._time])[time]
        expected = z * self.hazard[time, None] - sum_means(1 / self.risks).cumsum(axis=0)[time]
        removed = z * self.tie_correction[time, None] - sum_means(self._removed_fraction / self.risks)[time]
        return np.asarray(event * observed - risk[:, None] * (expected - event * removed))

    def likelihood(
        self, event_log_risk: float, event_covariates: FloatArray, squares: FloatArray
    ) -> LogLikelihoodWithDerivatives:
        """Compute the Cox partial log-likelihood and its derivatives, where r is a subject's relative risk and z its
        covariate vector.

        Args:
            event_log_risk: The sum of log r over all events.
            event_covariates: The sum of z over all events.
            squares: The sum of r z z' over all subjects, weighted by `hazard` and `tie_correction`.
        """
        log = event_log_risk - float(np.log(self.risks).sum())
        weighted = self._means * self._weights
        return LogLikelihoodWithDerivatives(
            log, event_covariates - weighted.sum(axis=1), squares - weighted @ self._means.T
        )


def sum_risk_weighted_covariates(cases: SiteTimeToEventData, z: FloatArray, risk: FloatArray) -> FloatArray:
    """Return, per time point, the sums of the subjects' relative risks and of their risk-weighted covariates `z`, in
    the layout that `RiskSets` takes.
    """
    return np.array([cases.sum_by_time(risk), *(cases.sum_by_time(risk * column) for column in z.T)])


def sum_risk_weighted_outer_products(cases: SiteTimeToEventData, z: FloatArray, risk: FloatArray) -> FloatArray:
    """Return, per time point, the sum of the outer products of the subjects' covariates `z`, weighted by their relative
    `risk`.

    The result has one row for each element of the upper triangle.
    """
    pairs = zip(*np.triu_indices(z.shape[1]), strict=True)
    return np.array([cases.sum_by_time(risk * z[:, i] * z[:, j]) for i, j in pairs])


def symmetric_from_triangle(triangle: FloatArray, columns: int) -> FloatArray:
    """Build a symmetric matrix from its flattened upper triangle."""
    matrix, indices = np.zeros((columns, columns)), np.triu_indices(columns)
    matrix[indices] = matrix.T[indices] = triangle
    return matrix


def single_site_cox_likelihood(
    cases: SiteTimeToEventData,
    z: FloatArray,
    coefficients: FloatArray,
    *,
    efron: bool,
    time_weights: FloatArray | None = None,
) -> LogLikelihoodWithDerivatives:
    """Compute one site's Cox partial likelihood directly from its subjects, without summing outer products of the
    covariates for each time point.
    """
    log_risk, risk_sets = _build_risk_sets(cases, z, coefficients, efron, time_weights)
    case_weights = np.exp(log_risk) * (
        risk_sets.hazard[cases.time_index] - cases.event * risk_sets.tie_correction[cases.time_index]
    )
    event_weights = cases.event * (1.0 if time_weights is None else time_weights[cases.time_index])
    return risk_sets.likelihood(float(log_risk[cases.event].sum()), event_weights @ z, (z.T * case_weights) @ z)


def score_residuals(cases: SiteTimeToEventData, z: FloatArray, coefficients: FloatArray, *, efron: bool) -> FloatArray:
    """Return each subject's part of the gradient of one site's Cox partial likelihood."""
    log_risk, risk_sets = _build_risk_sets(cases, z, coefficients, efron, None)
    return risk_sets.score_residuals(cases, z, np.exp(log_risk))


def _build_risk_sets(
    cases: SiteTimeToEventData, z: FloatArray, coefficients: FloatArray, efron: bool, time_weights: FloatArray | None
) -> tuple[FloatArray, RiskSets]:
    log_risk = z @ coefficients
    log_risk -= log_risk.max()  # This shift does not change the likelihood, and it keeps the risks finite.
    risk = np.exp(log_risk)
    tied = sum_risk_weighted_covariates(cases, z, risk * cases.event) if efron else None
    leaving = sum_risk_weighted_covariates(cases, z, risk)
    return log_risk, RiskSets(cases.sum_by_time(cases.event), leaving, tied, time_weights)


def cumulative_hazard(events: FloatArray, leaving: FloatArray) -> FloatArray:
    """Return Breslow's estimate of the cumulative baseline hazard, which is that of a subject with relative risk 1.

    Args:
        events: The number of events at each time.
        leaving: The sum of the relative risks of the subjects whose follow-up ends at each time.
    """
    return np.cumsum(np.divide(events, sum_over_risk_sets(leaving), out=np.zeros(len(events)), where=events > 0))
