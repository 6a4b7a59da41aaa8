"""The rules that keep small counts out of tables. A count is *small* if it is from 1 to `min_count` - 1."""

from collections.abc import Iterable, Sequence
from typing import TypeAlias

import numpy as np
from numpy.typing import ArrayLike, NDArray

from swarmp2p.statistics.survival.fixed_point_sums import FloatArray

Parts: TypeAlias = list[tuple[int, ...]]
"""The indices of the cells that make up each merged cell."""

COARSE_STEPS = (0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0)
MIN_CASES_PER_STEP = 3


def has_small(counts: ArrayLike, min_count: int) -> bool:
    """Return whether any count, or any difference between counts, is small in magnitude."""
    magnitudes = np.abs(counts)
    return bool(((magnitudes > 0) & (magnitudes < min_count)).any())


def merge_categories(counts: Sequence[int], min_count: int) -> Parts:
    """Merge the small categories into one, together with the smallest others if it would still be small."""
    merged: list[int] = []
    for index in sorted(range(len(counts)), key=counts.__getitem__):
        if counts[index] and (counts[index] < min_count or 0 < sum(counts[part] for part in merged) < min_count):
            merged.append(index)
    singles: Parts = [(index,) for index in range(len(counts)) if index not in merged]
    return [*singles, tuple(sorted(merged))] if merged else singles


def merge_bins(counts: Sequence[int], missing: int, min_count: int) -> Parts:
    """Merge neighboring bins until none is small or empty. The index after the last bin stands for missing values.

    A small number of missing values joins the first bin, because the total would reveal it otherwise.
    """
    parts: Parts = []
    start = 0
    for end in range(1, len(counts) + 1):
        if sum(counts[start:end]) >= min_count and (end == len(counts) or sum(counts[end:]) >= min_count):
            parts.append(tuple(range(start, end)))
            start = end
    if not parts:
        parts = [tuple(range(len(counts)))]
    if has_small([missing, sum(counts)], min_count):
        return [(*parts[0], len(counts)), *parts[1:]]
    return [*parts, (len(counts),)]


def choose_hidden_cells(
    cells: FloatArray, row_totals: FloatArray, column_totals: FloatArray, min_count: int
) -> NDArray[np.bool_]:
    """Return the cells to hide in a two-way table whose totals are published (complementary suppression).

    The hidden cells are all crossings of at least two rows and two columns, and those of each row and column add up to
    at least `min_count`. A reader learns only these sums. By the Fréchet bounds, each hidden cell can then take several
    values, one of which is at least `min_count`.

    Args:
        cells: The counts, with NaN for those that a site has withheld.
        row_totals: The total of each row. None may be small.
        column_totals: The total of each column. None may be small.
        min_count: The smallest count that may be shown.
    """
    known = np.nan_to_num(cells)
    sensitive = np.isnan(cells) | ((known > 0) & (known < min_count))
    rows, columns = np.asarray(sensitive.any(1)), np.asarray(sensitive.any(0))
    while rows.any() and (
        _add_column(known, rows, columns, row_totals, column_totals, min_count)
        or _add_column(known.T, columns, rows, column_totals, row_totals, min_count)
    ):
        pass
    return np.outer(rows, columns)


def _add_column(
    known: FloatArray,
    rows: NDArray[np.bool_],
    columns: NDArray[np.bool_],
    row_totals: FloatArray,
    column_totals: FloatArray,
    min_count: int,
) -> bool:
    """Add one column to the hidden block if its rows need that, and return whether one was added."""
    short_rows = rows & (row_totals - known[:, ~columns].sum(1) < min_count)
    candidates = np.flatnonzero(~columns & (column_totals > 0)).tolist()
    if not candidates or (columns.sum() >= 2 and not short_rows.any()):
        return False
    needy = short_rows if short_rows.any() else rows
    columns[min(candidates, key=lambda column: (not known[needy, column].any(), known[rows, column].sum()))] = True
    return True


def select_cuts(candidates: Iterable[Sequence[int]], kept: list[tuple[int, ...]], min_count: int) -> list[int]:
    """Add to `kept` each candidate that is new and has no small difference from any kept one. Return their positions.

    A *cut* holds cumulative counts, such as the events and non-events below some risk. Each point of a curve reveals one.
    """
    positions = []
    for position, cut in enumerate(map(tuple, candidates)):
        if cut not in kept and not has_small(np.subtract(kept, cut), min_count):
            kept.append(cut)
            positions.append(position)
    return positions


def round_coarsely(proportion: float, denominator: float) -> float:
    """Round a proportion whose denominator is suppressed, to a step of several cases, so that it reveals neither count."""
    step = next((step for step in COARSE_STEPS if step * denominator >= MIN_CASES_PER_STEP), 1.0)
    return round(round(proportion / step) * step, 2)
