"""Recognizes numbers that are no measurements: codes for missing values and categories, dates, and record numbers.

The functions take a column's values without NaN, unless they say otherwise.
"""

import re
from collections.abc import Collection, Iterable

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.tabular.scaling import FloatArray
from swarmp2p.tables.identifier_detection import split_column_name

_NINES = [10.0**digits - 1 for digits in range(2, 9)]
_HIGH_CODES = {8.0, 9.0, 99.9, 99.99, 999.9, 999.99, 9999.9} | {
    code for nines in _NINES for code in (nines, nines - 1, nines - 2, nines / 9 * 8, nines / 9 * 7)
}
_LOW_CODES = {-code for code in (*_HIGH_CODES, *map(float, range(1, 8)))}
USUAL_MISSING_CODES = frozenset(_HIGH_CODES | _LOW_CODES)
_CUSTOMARY_CODES = np.sort([-1, -9, 9, *_NINES, *np.negative(_NINES)])
_MAX_SAMPLED_VALUES = 20_000
_MIN_VALUES, _MAX_CATEGORY_CODES = 20, 10
_CATEGORY_NAME_PATTERN = re.compile(
    r"(.* )?(race|ethnic(ity)?|sex|gender|geschlecht|marital|religion|region|country|language|insurance|occupation|ward"
    r"|arm|histology|a?etiology|cause|(sub|geno)?type?|group|grp|gruppe|cat|category|code)( status| cd)?"
)
_DATE_NAME_PATTERN = re.compile(r"(date|datum|dtm?|datetime|timestamp)\d*\b|\bdo[abd]\b")
_DURATION_NAME_PATTERN = re.compile(r"\b(days|hours|minutes|since|until|to)\b")
_YEAR, _MONTH, _DAY = r"(19|20)\d\d", r"(0[1-9]|1[012])", r"(0[1-9]|[12]\d|3[01])"
_DATE_DIGITS_PATTERN = re.compile(rf"{_YEAR}{_MONTH}{_DAY}(\d{{4}}|\d{{6}})?|({_DAY}{_MONTH}|{_MONTH}{_DAY}){_YEAR}")
_SERIAL_DATE_RANGES = ((32_874, 51_136), (6.3e8, 2.2e9), (6.3e11, 2.2e12), (1.285e10, 1.443e10))
"""The years 1990 to 2039 in Excel's days, Unix seconds and milliseconds, and SPSS's seconds."""


def find_missing_codes(values: FloatArray) -> list[float]:
    """Return the usual codes for a missing value that lie apart from all other `values`, which may include NaN."""
    if len(values) < _MIN_VALUES or not (np.fmax.reduce(values) in _HIGH_CODES or np.fmin.reduce(values) in _LOW_CODES):
        return []
    distinct, counts = np.unique(values[np.isfinite(values)], return_counts=True)
    lows = (size for size in range(4, -1, -1) if {*distinct[:size]} <= _LOW_CODES)
    highs = [size for size in range(4, -1, -1) if {*distinct[::-1][:size]} <= _HIGH_CODES]
    for start, end in ((low, max(0, len(distinct) - high)) for low in lows for high in highs):
        rest = distinct[start:end]
        if (
            len(rest) > 1
            and counts[start:end].sum() >= _MIN_VALUES
            and (start == 0 or _is_isolated(distinct[start - 1], int(counts[start - 1]), rest))
            and (end == len(distinct) or _is_isolated(distinct[end], int(counts[end]), rest))
        ):
            return [*distinct[:start].tolist(), *distinct[end:].tolist()]
    return []


def has_customary_code(codes: Iterable[float]) -> bool:
    """Return whether `codes` show a coding scheme. A number such as -4 or 88 is seldom a column's only code."""
    return any(code in (-9, -1, 9) or abs(code) >= 99 for code in codes)


def _is_isolated(code: float, count: int, rest: FloatArray) -> bool:
    gap, span = max(code - rest[-1], rest[0] - code), rest[-1] - rest[0]
    if gap < 3 * np.median(np.diff(rest)):
        return False
    is_frequent = (count >= 5 and (gap > span / 4 or code in _NINES[1:])) or (count > 2 and code < 0 <= rest[0])
    return _is_far(code, count, rest) or bool(is_frequent)


def _is_far(code: float, count: int, rest: FloatArray) -> bool:
    gap = max(code - rest[-1], rest[0] - code)
    # A single 9 or 99 is often the true maximum of a skewed column.
    return bool(gap > (rest[-1] - rest[0]) * (1 if count > 2 or not -10 < code < 100 else 3))


def would_falsify(codes: Collection[float], values: FloatArray) -> bool:
    """Return whether one of the suspected `codes` cannot be a measurement like the other `values`, which may include NaN.

    It must lie beyond all of them, and be either far away or frequent. A 999 among survival times, a 99 after a 98 and
    a single 99 among ages are plausible.
    """
    rest, counts = np.unique(values[np.isfinite(values) & ~np.isin(values, [*codes])], return_counts=True)
    if len(rest) < 2 or counts.sum() < _MIN_VALUES:
        return False
    span = rest[-1] - rest[0]
    for code in codes:
        gap = max(code - rest[-1], rest[0] - code)
        count = int((values == code).sum())
        is_unmistakable = has_customary_code([code]) or (count >= 5 and gap > 3 * span)  # Such as 77 on a scale to 10
        if not is_unmistakable or gap < 3 * np.median(np.diff(rest)):
            continue
        is_heap = count > max(2 * counts[-1 if code > rest[-1] else 0], counts.sum() / 100)
        if _is_far(code, count, rest) or (count >= 5 and (is_heap or gap > span / 4)):
            return True
    return False


def find_possible_codes(values: FloatArray) -> list[float]:
    """Return numbers such as 9, 999 or -1 that are too rare or too close to the other `values` for `find_missing_codes`.

    `values` may include NaN. A long column is sampled, because this runs on each read.
    """
    values = values[:: 1 + len(values) // _MAX_SAMPLED_VALUES]
    found = values[_CUSTOMARY_CODES.take(_CUSTOMARY_CODES.searchsorted(values), mode="clip") == values]
    if not len(found) or (
        len(found) < 5 and np.fmin.reduce(values) < found.min() and found.max() < np.fmax.reduce(values)
    ):
        return []
    distinct, counts = np.unique(values[np.isfinite(values)], return_counts=True)
    indices = distinct.searchsorted(np.unique(found)) if len(distinct) > 2 else ()
    return [float(distinct[index]) for index in indices if _stands_out(distinct, counts, index)]


def _stands_out(distinct: FloatArray, counts: NDArray[np.intp], index: int) -> bool:
    code = distinct[index]
    if len(distinct) > _MAX_CATEGORY_CODES and (
        counts[index] > 5 * np.sort(counts[max(0, index - 3) : index + 4])[-2]
        or (counts[index] >= 5 and code < 0 <= distinct[1])
    ):
        return True
    if index != (0 if code < 0 else len(distinct) - 1):
        return False
    rest = np.delete(distinct, index)
    gap = np.abs(rest - code).min()
    # A count thins out toward its maximum, whereas the last level of a scale is still common.
    ends_abruptly = counts[1 if code < 0 else -2] >= max(5, counts.sum() / 20)
    return bool(gap > 3 * np.ptp(rest) or (ends_abruptly and gap >= 3 * np.median(np.diff(rest))))


def is_ordinary(code: float, values: FloatArray) -> bool:
    """Return whether a number has measurements on both sides. `values` may include NaN."""
    measured = values[~np.isin(values, find_missing_codes(values))]
    return bool((measured < code).any() and (measured > code).any())


def _are_integers(values: FloatArray) -> bool:
    return bool((values == np.round(values)).all())


def has_few_integers(values: FloatArray) -> bool:
    """Return whether a column repeats so few integers that they could be codes for categories."""
    return _are_integers(values) and 1 < len(np.unique(values)) <= min(_MAX_CATEGORY_CODES, len(values) / 10)


def are_category_codes(name: str, values: FloatArray) -> bool:
    """Return whether a column's name and values both suggest categories without an order."""
    return bool(_CATEGORY_NAME_PATTERN.fullmatch(split_column_name(name))) and has_few_integers(values)


def are_dates(name: str, values: FloatArray) -> bool:
    """Return whether a column seems to hold dates, either as digits such as 20190314 or as the time since an epoch."""
    words, values = split_column_name(name), values[values != 0]
    if not len(values) or np.abs(values).max() < 3000:
        return False
    if _DATE_NAME_PATTERN.search(words) and not _DURATION_NAME_PATTERN.search(words):
        return True
    if not _are_integers(values):
        return False
    return bool(np.mean([bool(_DATE_DIGITS_PATTERN.fullmatch(f"{value:08.0f}")) for value in values[:200]]) > 0.9) or (
        len(values) >= _MIN_VALUES
        and any(first <= values.min() and values.max() <= last for first, last in _SERIAL_DATE_RANGES)
    )


def are_record_numbers(values: FloatArray) -> bool:
    """Return whether no integer repeats, although measurements in the same range would have at least 20 ties."""
    count = len(values)
    return (
        count >= 100
        and _are_integers(values)
        and count**2 > 40 * float(np.ptp(values))
        and len(np.unique(values)) == count
    )
