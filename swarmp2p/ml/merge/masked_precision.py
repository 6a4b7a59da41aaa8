"""Whether 16 bits are fine enough for a member's masked update (docs/reference/protocol.md, section 11).

All large tensors share one step, which is about 1/30,000 of the largest change. That blurs whatever has a far smaller
scale, such as a layer with a tiny learning rate, or the coefficients of an unscaled column.
"""

import math
from collections.abc import Mapping

import numpy as np

from swarmp2p.core.tensor_schema import TensorHeaderEntry
from swarmp2p.ml.merge.chunk_layout import (
    TENSOR_ELEMENTS_PER_BATCH,
    TensorElementRange,
    TensorElementReader,
    read_in_compute_dtype,
)

FINE_DETAIL = 2.0**-7
"""The share of the largest change below which a scale spans fewer than 128 to 256 steps."""
MIN_LINE_ELEMENTS = 8
"""The length from which a row or column shows its scale. A shorter one may be near zero by chance."""


def is_thin(tensor: TensorHeaderEntry) -> bool:
    """Return whether a tensor's rows or columns are too short to show their scales, so that it always needs fractions."""
    return min(_as_matrix(tensor)) < MIN_LINE_ELEMENTS


def has_fine_detail(trained: TensorElementReader, largest_changes: Mapping[TensorHeaderEntry, float]) -> bool:
    """Return whether a tensor's changes, or a row's or column's values, are tiny beside the model's largest change.

    Args:
        trained: The member's weights.
        largest_changes: The largest absolute change of each large tensor.
    """
    limit = FINE_DETAIL * max(largest_changes.values(), default=0.0)
    return any(
        change < limit or _measure_smallest_line(tensor, trained) < limit
        for tensor, change in largest_changes.items()
        if change and not is_thin(tensor)
    )


def _as_matrix(tensor: TensorHeaderEntry) -> tuple[int, int]:
    return tensor.shape[0], math.prod(tensor.shape[1:])


def _measure_smallest_line(tensor: TensorHeaderEntry, weights: TensorElementReader) -> float:
    """Return the smallest scale of a row or column that is not all zeros. A scale is the largest absolute value."""
    height, width = _as_matrix(tensor)
    rows, columns = np.zeros(height), np.zeros(width)
    batch = max(1, TENSOR_ELEMENTS_PER_BATCH // width)
    for first in range(0, height, batch):
        part = TensorElementRange(tensor, first * width, min(batch, height - first) * width)
        sizes = np.abs(read_in_compute_dtype(part, weights)).reshape(-1, width)
        rows[first : first + batch] = sizes.max(axis=1)
        np.maximum(columns, sizes.max(axis=0), out=columns)
    scales = np.concatenate([rows, columns])
    return float(scales.min(where=scales > 0, initial=math.inf))
