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

    Attributes:
        hazard: Per time, the weight of a subject's r z z' in the information matrix.
        tie_correction: Per time, the amount by which that weight is reduced if the subject had the event.
    """

    def __init__(self, events: FloatArray, leaving: FloatArray, tied: FloatArray | None) -> None:
        counts, at_risk = events.astype(np.int64), sum_over_risk_sets(leaving)
        time = np.repeat(np.arange(len(counts)), counts)
        removed_fraction = (np.arange(len(time)) - (np.cumsum(counts) - counts)[time]) / counts[time]
        if tied is None:
            removed_fraction, tied = np.zeros_like(removed_fraction), np.zeros_like(leaving)
        risk_set_sums = at_risk[:, time] - removed_fraction * tied[:, time]
        self.risks, self._means = risk_set_sums[0], risk_set_sums[1:] / risk_set_sums[0]
        self.hazard = np.cumsum(np.bincount(time, 1 / self.risks, len(counts)))
        self.tie_correction = np.bincount(time, removed_fraction / self.risks, len(counts))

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
        return LogLikelihoodWithDerivatives(
            log, event_covariates - self._means.sum(axis=1), squares - self._means @ self._means.T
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
    cases: SiteTimeToEventData, z: FloatArray, coefficients: FloatArray, *, efron: bool
) -> LogLikelihoodWithDerivatives:
    """Compute one site's Cox partial likelihood directly from its subjects, without summing outer products of the
    covariates for each time point.
    """
    log_risk = z @ coefficients
    log_risk -= log_risk.max()  # This shift does not change the likelihood, and it keeps the risks finite.
    risk = np.exp(log_risk)
    tied = sum_risk_weighted_covariates(cases, z, risk * cases.event) if efron else None
    risk_sets = RiskSets(cases.sum_by_time(cases.event), sum_risk_weighted_covariates(cases, z, risk), tied)
    case_weights = risk * (
        risk_sets.hazard[cases.time_index] - cases.event * risk_sets.tie_correction[cases.time_index]
    )
    return risk_sets.likelihood(
        float(log_risk[cases.event].sum()), z[cases.event].sum(axis=0), (z.T * case_weights) @ z
    )


def cumulative_hazard(events: FloatArray, leaving: FloatArray) -> FloatArray:
    """Return Breslow's estimate of the cumulative baseline hazard, which is that of a subject with relative risk 1.

    Args:
        events: The number of events at each time.
        leaving: The sum of the relative risks of the subjects whose follow-up ends at each time.
    """
    return np.cumsum(np.divide(events, sum_over_risk_sets(leaving), out=np.zeros(len(events)), where=events > 0))
