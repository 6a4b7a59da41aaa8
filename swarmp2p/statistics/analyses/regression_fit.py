"""The likelihood of a generalized linear model with its canonical link, and one step of Newton's method on it."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
from scipy import special

from swarmp2p.ml.disclosure.sums import sum_by_patient
from swarmp2p.statistics.analyses.analysis import NamedSums
from swarmp2p.statistics.analyses.outcome import BoolArray
from swarmp2p.statistics.analyses.row_selection import SelectedRows
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray
from swarmp2p.statistics.survival.newton_step import (
    CONVERGENCE_TOLERANCE,
    SINGULARITY_TOLERANCE,
    LogLikelihoodWithDerivatives,
    shorten_step,
)

MIN_RELATIVE_INFORMATION = 1e-10
"""The eigenvalue of the information matrix, per event, at which the data no longer determine the coefficients."""
_BLOCK_ROWS = 4096
"""The number of rows that are standardized and multiplied at once, so that they stay in the processor's cache."""


@dataclass(frozen=True, slots=True, eq=False)
class SiteRows:
    """One site's analyzed rows, and its sums that are the same in every round. The first column of `x` is the intercept."""

    selected: SelectedRows
    x: FloatArray
    y: FloatArray
    offset: FloatArray
    constant_sums: NamedSums


class Standardization(NamedTuple):
    """The centers and scales of the design matrix's columns and of the outcome."""

    center: FloatArray
    scale: FloatArray
    outcome_center: float
    outcome_scale: float

    def blocks(self, x: FloatArray) -> Iterator[tuple[slice, FloatArray]]:
        """Yield consecutive ranges of rows with their standardized values."""
        for start in range(0, len(x), _BLOCK_ROWS):
            rows = slice(start, start + _BLOCK_ROWS)
            z = x[rows] - self.center
            z /= self.scale
            yield rows, z

    def predict(self, site: SiteRows, coefficients: FloatArray) -> FloatArray:
        """Return the linear predictor of each row, given the coefficients of the standardized columns."""
        return np.concatenate([z @ coefficients for _, z in self.blocks(site.x)]) + site.offset


def sum_likelihood(
    family: str, site: SiteRows, y: FloatArray, standardization: Standardization, coefficients: FloatArray
) -> tuple[LogLikelihoodWithDerivatives, FloatArray]:
    """Return one site's log-likelihood, up to a constant, and each row's linear predictor.

    Args:
        family: "logistic", "linear" or "poisson".
        site: The site's rows.
        y: The standardized outcome.
        standardization: The centers and scales of the design matrix.
        coefficients: The coefficients of the standardized columns.
    """
    x, predictors = site.x, np.empty(len(y))
    log, gradient, information = 0.0, np.zeros(x.shape[1]), np.zeros((x.shape[1],) * 2)
    with np.errstate(over="ignore", invalid="ignore"):
        for rows, z in standardization.blocks(x):
            predictor, outcome = z @ coefficients + site.offset[rows], y[rows]
            if family == "logistic":
                sign = 2 * outcome - 1
                miss = special.expit(-sign * predictor)
                terms, residual, weight = special.log_expit(sign * predictor), sign * miss, miss * (1 - miss)
            elif family == "poisson":
                weight = np.exp(predictor)
                terms, residual = outcome * predictor - weight, outcome - weight
            else:
                residual, weight = outcome - predictor, np.ones(len(z))
                terms = -(residual**2) / 2
            log += float(terms.sum())
            predictors[rows] = predictor
            gradient += residual @ z
            z *= np.sqrt(weight)[:, None]
            information += z.T @ z
    return LogLikelihoodWithDerivatives(log, gradient, information), predictors


def sum_scores_by_patient(
    family: str, site: SiteRows, y: FloatArray, scales: Standardization, predictor: FloatArray
) -> FloatArray:
    """Return each patient's part of the gradient, given the standardized outcome and the linear predictor."""
    mean = special.expit(predictor) if family == "logistic" else np.exp(predictor) if family == "poisson" else predictor
    return sum_by_patient((site.x - scales.center) / scales.scale * (y - mean)[:, None], site.selected.patients)


def find_varying_columns(information: FloatArray, leading: int, events: float) -> BoolArray:
    """Return which columns are among the `leading` ones (the intercept and any site effects), or vary beyond those.

    A ridge penalty would give any other column the coefficient 0, which would look like evidence of no effect.
    """
    cross = information[:leading]
    remaining = np.diag(information) - (cross * np.linalg.solve(cross[:, :leading], cross)).sum(axis=0)
    return np.asarray((np.arange(len(remaining)) < leading) | (remaining > SINGULARITY_TOLERANCE * events), np.bool_)


@dataclass(frozen=True, slots=True, eq=False)
class Fit:
    """The state of one model's Newton iteration, on the scale of the standardized columns.

    Attributes:
        coefficients: The coefficients at which the sites evaluate the likelihood next.
        best: The coefficients from which the last step was taken.
        log: The penalized log-likelihood at `best`.
        kept: Which columns have a coefficient. The others stay at 0.
        failed: Whether the fit was abandoned, because the data do not determine its coefficients.
    """

    coefficients: FloatArray
    best: FloatArray
    log: float
    kept: BoolArray
    failed: bool = False

    def to_vector(self) -> FloatArray:
        """Return the state as one array, which has three values per column and two more."""
        return np.concatenate([self.coefficients, self.best, self.kept, [self.log, self.failed]])

    @classmethod
    def from_vector(cls, vector: FloatArray) -> "Fit":
        """Rebuild the state from the output of `to_vector`."""
        coefficients, best, kept = vector[:-2].reshape(3, -1)
        return cls(coefficients, best, float(vector[-2]), kept > 0.5, bool(vector[-1] > 0.5))

    @property
    def step(self) -> FloatArray:
        """The last step."""
        return self.coefficients - self.best

    def advance(
        self, likelihood: LogLikelihoodWithDerivatives | None, events: float, *, can_overshoot: bool
    ) -> tuple["Fit", float]:
        """Take a Newton step, or shorten the last step if it overshot.

        Args:
            likelihood: The penalized likelihood at `coefficients`, or None if a site has withheld its sums.
            events: The order of magnitude of the information that the data hold.
            can_overshoot: Whether `coefficients` are the end of a step that may have lowered the likelihood.

        Returns:
            The next state, and an estimate of the distance from `coefficients` to the maximum.
        """
        if likelihood is None or (can_overshoot and likelihood.is_worse_than(self.log)):
            return replace(self, coefficients=self.best + shorten_step(self.step, overflowed=not likelihood)), np.inf
        information = likelihood.information[np.ix_(self.kept, self.kept)]
        if np.linalg.eigvalsh(information)[0] <= MIN_RELATIVE_INFORMATION * events:
            if likelihood.gradient @ self.step < -CONVERGENCE_TOLERANCE:  # The step went far past the maximum.
                return replace(self, coefficients=self.best + shorten_step(self.step, overflowed=False)), np.inf
            return replace(self, failed=True), 0.0
        step = np.zeros(len(self.kept))
        step[self.kept] = np.linalg.solve(information, likelihood.gradient[self.kept])
        return Fit(self.coefficients + step, self.coefficients, likelihood.log, self.kept), float(np.abs(step).max())
