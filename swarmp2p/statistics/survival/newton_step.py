"""The parts of Newton's method that all regression models share: scaling, step control, penalty and pivoting."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.tabular.scaling import ZERO_VARIANCE_TOLERANCE
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray

CONVERGENCE_TOLERANCE = 1e-6
"""The largest coefficient step at which the fit counts as converged. That last step is still applied."""
SINGULARITY_TOLERANCE = 1e-9
"""The relative amount of Fisher information below which a column counts as having none."""


@dataclass(frozen=True, slots=True, eq=False)
class LogLikelihoodWithDerivatives:
    """A log-likelihood, its gradient and the information matrix at one set of coefficients."""

    log: float
    gradient: FloatArray
    information: FloatArray

    def with_ridge_penalty(
        self, coefficients: FloatArray, ridge: float, unpenalized: int = 0
    ) -> "LogLikelihoodWithDerivatives":
        """Subtract `ridge` times half the sum of the squared coefficients, except for the first `unpenalized` ones."""
        is_penalized = np.arange(len(coefficients)) >= unpenalized
        penalized = coefficients * is_penalized
        return LogLikelihoodWithDerivatives(
            self.log - ridge * float(penalized @ penalized) / 2,
            self.gradient - ridge * penalized,
            self.information + ridge * np.diag(is_penalized),
        )

    def is_worse_than(self, log: float) -> bool:
        """Return whether this log-likelihood is undefined, or lower than `log` by more than a rounding error."""
        return not self.log >= log - 1e-10 * abs(log)


def shorten_step(step: FloatArray, *, overflowed: bool) -> FloatArray:
    """Shorten a step that overshot the maximum, and shorten it more if the sums at its end were too large to encode."""
    return step / (8 if overflowed else 2)


def find_column_scales(mean: FloatArray, square: FloatArray) -> FloatArray:
    """Return positive scales that standardize columns, given their means and mean squares.

    A scale is the standard deviation, unless rounding errors dominate that.
    """
    scale = np.sqrt(np.maximum(square - mean**2, ZERO_VARIANCE_TOLERANCE * square))
    return np.where(scale > 0, scale, 1.0)


def find_independent_columns(information: FloatArray, events: float) -> NDArray[np.bool_]:
    """Return which columns add information to those before them, by a Cholesky elimination in column order, as in R."""
    residual, kept = information.copy(), np.zeros(len(information), bool)
    for index, diagonal in enumerate(np.diag(information)):
        if diagonal > SINGULARITY_TOLERANCE * events and residual[index, index] > SINGULARITY_TOLERANCE * diagonal:
            kept[index] = True
            residual -= np.outer(residual[index], residual[index] / residual[index, index])
    return kept
