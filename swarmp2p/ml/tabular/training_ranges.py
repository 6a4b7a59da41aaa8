"""Finds new values that are far from a site's training table, as values in another unit are.

Ranges are used instead of standard deviations, which raise false alarms for skewed laboratory values and miss a unit
that makes all values nearly 0.
"""

from collections.abc import Sequence

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from swarmp2p.ml.tabular.scaling import FloatArray
from swarmp2p.ml.tabular.suspicious_numbers import find_missing_codes

UNCHECKED, PLAUSIBLE, TOO_LOW, TOO_HIGH = VERDICTS = range(4)
MIN_TRAINING_VALUES = 20
_MIN_SHIFTED_ROWS = 5


def compare_with_training(rows: pd.DataFrame, tables: Sequence[pd.DataFrame]) -> NDArray[np.int8]:
    """Return one of `VERDICTS` for each cell of `rows`. Missing values and categories are `PLAUSIBLE`."""
    verdicts = np.full(rows.shape, PLAUSIBLE, np.int8)
    for position, (name, column) in enumerate(rows.items()):
        if column.dtype.kind == "f" and column.notna().any():
            seen = [table[name].dropna() for table in tables if name in table and table[name].dtype.kind == "f"]
            verdicts[:, position] = _compare_column(column.to_numpy(), np.concatenate([[], *seen]))
    return verdicts


def _compare_column(values: FloatArray, seen: FloatArray) -> NDArray[np.int_] | int:
    seen = seen[~np.isin(seen, find_missing_codes(seen))]  # An undeclared 999 would make everything plausible.
    if len(seen) < MIN_TRAINING_VALUES:
        return UNCHECKED
    lowest, highest = _find_plausible_range(seen)
    # Pounds instead of kilograms make no single value absurd, but shift most of them.
    most = max(_MIN_SHIFTED_ROWS, np.isfinite(values).sum() / 2)
    if len(np.unique(seen)) > 2:
        lowest = seen.min() if (values < seen.min()).sum() >= most else lowest
        highest = seen.max() if (values > seen.max()).sum() >= most else highest
    return np.select(
        [np.isin(values, seen), values < lowest, values > highest], [PLAUSIBLE, TOO_LOW, TOO_HIGH], PLAUSIBLE
    )


def _find_plausible_range(seen: FloatArray) -> tuple[float, float]:
    """Return the range of the values, extended on both sides by its width without outliers."""
    if np.isin(seen, (0, 1)).all():
        return 0, 1
    width = np.ptp(np.quantile(seen, (0.005, 0.995))) or np.ptp(seen)
    lowest, highest = seen.min() - width, seen.max() + width
    if seen.min() < 0:
        return lowest, highest
    positive = seen[seen > 0]  # A 0 often stands for a measurement that was not taken.
    low, median = np.quantile(positive, (0.005, 0.5))
    is_apart_from_zero = low > median / 10 and len(np.unique(positive)) > 10
    return max(lowest, min(positive.min() / 2, low**2 / median) if is_apart_from_zero else 0), highest
