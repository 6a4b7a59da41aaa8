"""Finds new values that are far from a site's training table, as values in another unit are.

Ranges are used instead of standard deviations, which raise false alarms for skewed laboratory values and miss a unit
that makes all values nearly 0. The other sites' ranges are unknown, so the pooled means and standard deviations in the
model stand in for them.
"""

from collections import defaultdict
from collections.abc import Sequence

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from swarmp2p.ml.tabular.scaling import FloatArray, ScaledColumn
from swarmp2p.tables.suspicious_numbers import find_missing_codes

UNCHECKED, PLAUSIBLE, TOO_LOW, TOO_HIGH = VERDICTS = range(4)
MIN_TRAINING_VALUES = 20
_MIN_SHIFTED_ROWS = 5
_ORDINARY_DEVIATIONS = 3
_MIN_WIDE_COLUMNS = 500
_CHANCE_FRACTION = 0.01
"""The part of a wide table's columns in which an ordinary row may lie far from the few training rows."""


def compare_with_training(
    rows: pd.DataFrame, tables: Sequence[pd.DataFrame], scaled: Sequence[ScaledColumn] = ()
) -> NDArray[np.int8]:
    """Return one of `VERDICTS` for each cell of `rows`. Missing values and categories are `PLAUSIBLE`."""
    verdicts = np.full(rows.shape, PLAUSIBLE, np.int8)
    numeric = [(position, name) for position, name in enumerate(rows) if rows[name].dtype.kind == "f"]
    by_key = defaultdict[object, list[ScaledColumn]](list)
    for column in scaled:
        by_key[column.key].append(column)
    for index, (position, name) in enumerate(numeric):
        if rows[name].notna().any():
            seen = [table[name] for table in tables if name in table and table[name].dtype.kind == "f"]
            pooled = by_key[name] + by_key[index]
            verdicts[:, position] = _compare_column(rows[name].to_numpy(), np.concatenate([[], *seen]), pooled)
    if len(numeric) >= _MIN_WIDE_COLUMNS:
        is_far = verdicts > PLAUSIBLE
        is_ordinary_row = is_far.sum(axis=1, keepdims=True) <= _CHANCE_FRACTION * len(numeric)
        is_shifted_column = is_far.sum(axis=0) >= max(_MIN_SHIFTED_ROWS, len(rows) / 2)
        verdicts[is_far & is_ordinary_row & ~is_shifted_column] = PLAUSIBLE
    return verdicts


def _compare_column(values: FloatArray, seen: FloatArray, pooled: Sequence[ScaledColumn]) -> NDArray[np.int_] | int:
    seen = seen[np.isfinite(seen) & ~np.isin(seen, find_missing_codes(seen))]  # A 999 would make everything plausible.
    if len(seen) < MIN_TRAINING_VALUES:
        return UNCHECKED
    lowest, highest = _find_plausible_range(seen)
    # Pounds instead of kilograms make no single value absurd, but shift most of them.
    most = max(_MIN_SHIFTED_ROWS, np.isfinite(values).sum() / 2)
    if len(np.unique(seen)) > 2:
        lowest = seen.min() if (values < seen.min()).sum() >= most else lowest
        highest = seen.max() if (values > seen.max()).sum() >= most else highest
    for column in pooled:
        # A script may have transformed or reordered its columns before it scaled them.
        if np.isclose(column.local_mean, seen.mean(), atol=seen.std() / 2):
            low, high = _find_ordinary_range(column, is_signed=bool(seen.min() < 0))
            lowest, highest = min(lowest, low), max(highest, high)
    is_far = ((values < lowest) | (values > highest)) & ~np.isin(values, seen)
    return np.select([~is_far, values < lowest], [PLAUSIBLE, TOO_LOW], TOO_HIGH)


def _find_ordinary_range(column: ScaledColumn, *, is_signed: bool) -> tuple[float, float]:
    """Return the range of most pooled values. A positive quantity gets a log-normal lower end, which stays above 0."""
    low, high = (column.mean + sign * _ORDINARY_DEVIATIONS * column.deviation for sign in (-1, 1))
    if not is_signed and column.mean > 0:
        log_variance = np.log1p((column.deviation / column.mean) ** 2)
        low = column.mean * np.exp(-_ORDINARY_DEVIATIONS * np.sqrt(log_variance) - log_variance / 2)
    return low, high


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
