"""Column means and standard deviations, computed from the statistics that a swarm's scaler stores in the model.

The statistics are arrays with one value per column, in units of 2 ** `exponent`. Divided by `present`, the arrays
`mean` and `square` give the mean and the mean square of the values' differences from `origin`.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol
from weakref import WeakSet

import numpy as np
from numpy.typing import NDArray

FloatArray = NDArray[np.float64]

ZERO_VARIANCE_TOLERANCE = 1e-12
"""The fraction of the mean square below which a variance is treated as the rounding error of a constant column."""
MAX_STANDARD_SCORE = 8.0
"""The distance from the mean, in standard deviations, at which robust scaling clips a value."""
_UNIT_TENSORS = ("exponent", "origin", "first")
"""The last parts of the names by which the tensors of a `swarm_scaler` are recognized, whatever their prefix."""


class ColumnMoments(NamedTuple):
    """A site's fraction of rows that have a value, the mean and the variance of each column."""

    present: FloatArray
    mean: FloatArray
    variance: FloatArray


@dataclass(frozen=True, slots=True)
class ScaledColumn:
    """A scaler's input column, with its mean at this site and its statistics in the loaded model."""

    key: str | int
    """The column's name, or its position in an array without names."""
    local_mean: float
    mean: float
    deviation: float


class ColumnScaler(Protocol):
    """A scaler whose statistics are part of the model."""

    def describe_columns(self) -> list[ScaledColumn]:
        """Return the current statistics of the input columns."""


live_scalers = WeakSet[ColumnScaler]()
"""The scalers of this process, through which `predict` learns about the other sites' data."""


def is_scaler_tensor(name: str, names: Collection[str]) -> bool:
    """Return whether the tensor `name` belongs to a scaler, given the names of all tensors of its model."""
    layer, dot, _ = name.rpartition(".")
    return all(layer + dot + each in names for each in _UNIT_TENSORS)


def column_means(statistics: Mapping[str, NDArray[Any]]) -> FloatArray:
    """Return the mean that standardization subtracts from each column."""
    mean: FloatArray = np.ldexp(
        statistics["origin"] + divide_or_zero(statistics["mean"], statistics["present"]), statistics["exponent"]
    )
    return mean


def compute_standardization_divisors(statistics: Mapping[str, NDArray[Any]]) -> FloatArray:
    """Return the divisor that standardizes each column: its standard deviation, or 1 for a constant column."""
    deviation = np.ldexp(power_of_two_scaled_std_devs(statistics), statistics["exponent"])
    return np.where(deviation > 0, deviation, 1.0)


def power_of_two_scaled_std_devs(statistics: Mapping[str, NDArray[Any]]) -> FloatArray:
    """Return each column's standard deviation divided by 2 ** exponent, the scale that `statistics` stores for that
    column, or 0 for a constant column.
    """
    mean, square = (divide_or_zero(statistics[name], statistics["present"]) for name in ("mean", "square"))
    variance = square - mean * mean
    return np.sqrt(np.where(variance > ZERO_VARIANCE_TOLERANCE * square, variance, 0.0))


def divide_or_zero(total: FloatArray, count: FloatArray) -> FloatArray:
    """Return `total / count` element-wise, with 0 where `count` is not positive."""
    return np.divide(total, count, out=np.zeros_like(total, np.float64), where=count > 0)
