"""Finds the few values of a site's column that lie far from its others, as a lost decimal point or a flipped sign does.

The fences come from the site's own quantiles, so they must never leave the site.
"""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.tabular.scaling import FloatArray

MIN_PATIENTS_FOR_SCALING = 5
"""The number of patients below which a wrong value cannot be told from the others, and a mean would describe few."""
_MIN_VALUES_FOR_NAMING = 20
_MAX_NAMED_VALUES = 5
_MAX_NAMED_COLUMNS = 20


def find_fences(values: FloatArray, widths: float = 1) -> tuple[float, float]:
    """Return the range of the central 98% of `values`, extended on both sides by `widths` times its width.

    At least one value on each side has no influence. `values` must not be empty or contain NaN.
    """
    ordered = np.sort(values)
    median = ordered[len(ordered) // 2]
    if 2 * len(others := ordered[ordered != median]) < len(ordered):  # A column of mostly zeros has the others' range.
        ordered = others
    if len(ordered) < MIN_PATIENTS_FOR_SCALING:
        return median, median
    skipped = max(1 if len(ordered) < _MIN_VALUES_FOR_NAMING else 2, len(ordered) // 100)
    low = min(ordered[skipped], median)
    high = max(ordered[-1 - skipped], median)
    return low - widths * (high - low), high + widths * (high - low)


def winsorize(table: NDArray[Any], patients: NDArray[Any] | None = None, *, keeps_few: bool = False) -> FloatArray:
    """Return a copy of `table` whose columns are clipped to their fences. A column with too few patients becomes NaN.

    Args:
        table: The numbers, with NaN for missing values.
        patients: The index of each row's patient. A value that a patient's rows repeat counts once for the fences.
        keeps_few: Whether values that are too few for fences stay as they are, because a masked total counts on them.
    """
    clipped = np.array(table, np.float64, order="F")
    for column in clipped.T:
        is_present = ~np.isnan(column)
        values = column[is_present]
        count = len(values)
        if patients is not None:
            pairs = np.unique(patients[is_present] + 1j * values)
            values = pairs.imag
            count = len(np.unique(pairs.real))
        low, high = find_fences(values) if count >= MIN_PATIENTS_FOR_SCALING else (np.nan, np.nan)
        if low < high or not keeps_few:
            column[:] = column.clip(low, high)
    return clipped


def find_extreme_values(column: FloatArray) -> NDArray[np.bool_]:
    """Return which values are probably mistyped. The long tail of a laboratory value has no wide gap, and does not count."""
    values = column[~np.isnan(column)]
    if len(values) < _MIN_VALUES_FOR_NAMING:
        return np.zeros(len(column), bool)
    low, high = find_fences(values)
    is_extreme = _find_remote_clusters(column, values)
    if low < high and (values.min() < low or high < values.max()):
        inner = values[(values >= low) & (values <= high)]
        is_extreme |= _is_beyond_gap(column, values, inner, widths=3) | ((column < min(low, 0)) & (inner.min() >= 0))
    return is_extreme


def _find_remote_clusters(column: FloatArray, values: FloatArray) -> NDArray[np.bool_]:
    """Return the wrong values that are numerous enough to move the fences. A real subgroup is rarely as far away."""
    low, high = np.quantile(values, [0.05, 0.95], method="nearest")
    central = values[(values >= low) & (values <= high)]
    if len(np.unique(central)) < _MIN_VALUES_FOR_NAMING:  # The range of a code, or of mostly zeros, is no yardstick.
        return np.zeros(len(column), bool)
    return _is_beyond_gap(column, values, central, widths=10)


def _is_beyond_gap(column: FloatArray, values: FloatArray, inner: FloatArray, widths: float) -> NDArray[np.bool_]:
    return (column > _last_before_gap(values, inner, widths)) | (column < -_last_before_gap(-values, -inner, widths))


def _last_before_gap(values: FloatArray, inner: FloatArray, widths: float) -> float:
    """Return the largest value that is reached from `inner` without a gap of `widths` times the range so far."""
    tail = np.unique(values[values >= inner.max()])
    gaps = np.flatnonzero(np.diff(tail) > widths * (tail[:-1] - inner.min()))
    return float(tail[gaps[0] if len(gaps) else -1])


def describe_extreme_columns(columns: Iterable[tuple[Any, Any]], rows: NDArray[Any] | None = None) -> Iterator[str]:
    """Yield a text for each of the first columns that have extreme values. It quotes cells, so it must stay at the site.

    Args:
        columns: The name and the values of each numeric column.
        rows: The number by which the user can find each row.
    """
    findings = ((name, np.asarray(values), find_extreme_values(np.asarray(values))) for name, values in columns)
    for name, values, is_extreme in islice((each for each in findings if each[2].any()), _MAX_NAMED_COLUMNS):
        found = np.flatnonzero(is_extreme)
        cells = [
            f"{values[index]:.10g}" + ("" if rows is None else f" in row {rows[index]}")
            for index in found[:_MAX_NAMED_VALUES]
        ]
        more = f" and {len(found) - len(cells):,} more" if len(found) > len(cells) else ""
        yield (
            f"column {name!r} has {'values' if len(found) > 1 else 'a value'} far from this site's others: "
            f"{', '.join(cells)}{more}. Check for a lost decimal point, a wrong sign or a code for missing values"
        )
