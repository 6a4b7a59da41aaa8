"""The bins on which trees split. They follow from each column's pooled mean and standard deviation alone.

Some edges lie around the mean. The others grow geometrically from 0, for skewed laboratory values. All are exact binary
fractions, so every machine computes the same bins.
"""

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.tabular.scaling import FloatArray

MISSING_BIN = 255
_DISTANCES = np.r_[np.arange(1, 33) / 16, np.arange(9, 17) / 4, 5, 6, 7, 8]
_CENTERED_EDGES = np.r_[-_DISTANCES, 0, _DISTANCES]
_GEOMETRIC_EDGES = np.r_[0, np.ldexp(np.arange(8, 16) / 8, np.arange(-15, 5)[:, None]).ravel()]


def choose_grid(means: FloatArray, deviations: FloatArray) -> NDArray[np.int64]:
    """Return each column's unit as a power of two, and its mean in quarters of that unit."""
    exponents = np.rint(np.log2(deviations)).astype(np.int64)
    centers = np.ldexp(means, 2 - exponents).clip(-(2.0**62), 2.0**62)
    return np.column_stack([exponents, np.rint(centers).astype(np.int64)])


def assign_bins(inputs: FloatArray, grid: NDArray[np.int64]) -> NDArray[np.uint8]:
    """Return the bin of each value. Columns beyond those of `grid` are indicators, which are their own bins."""
    bins = np.empty(inputs.shape, np.uint8)
    bins[:, len(grid) :] = inputs[:, len(grid) :]
    for column, (exponent, center) in enumerate(grid.tolist()):
        edges = np.sort(np.concatenate([center / 4 + _CENTERED_EDGES, _GEOMETRIC_EDGES]))
        bins[:, column] = np.ldexp(edges, max(-900, min(exponent, 900))).searchsorted(inputs[:, column])
    bins[np.isnan(inputs)] = MISSING_BIN
    return bins
