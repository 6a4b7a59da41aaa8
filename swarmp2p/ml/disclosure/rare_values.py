"""The replacement of a column's values that too few of a site's patients have.

Zeros in place of a rare category's sums would hide nothing, because the other categories and the intercept give them by
subtraction. So its patients get the site's most common value, and no sum depends on their own.
"""

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.disclosure.leverage import MAX_LEVERAGE
from swarmp2p.ml.disclosure.sums import PatientGroup

_MAX_SEPARABLE_VALUES = 3
"""The number of values that a count, a sum and a sum of squares can tell apart."""


def is_small(site: PatientGroup, selected: NDArray[np.bool_], minimum: int) -> bool:
    """Return whether the `selected` rows belong to some patients, but to fewer than `minimum`."""
    return 0 < site.where(selected).size < minimum


def find_rare_categories(site: PatientGroup, codes: NDArray[np.intp], minimum: int) -> tuple[NDArray[np.bool_], int]:
    """Return the rows whose category is small and not the most common one, and a row of the most common one."""
    if site.patients is None:
        sizes = np.bincount(codes)
    else:  # A patient counts once in each of their categories.
        categories = codes.max() + 1
        sizes = np.bincount(np.unique(site.patients * categories + codes) % categories)
    common = sizes.argmax()
    return (sizes[codes] < minimum) & (codes != common), int((codes == common).argmax())


def replace_rare_numbers(site: PatientGroup, column: NDArray[np.float64], minimum: int) -> bool:
    """Change a sparse column in place, and return whether that was necessary.

    A column that few patients have becomes missing. If it has at most three values, or one for most patients, the values
    of few patients become the most common one.
    """
    is_present = ~np.isnan(column)
    if is_small(site, is_present, minimum):
        column[:] = np.nan
        return True
    if not len(values := column[is_present]):
        return False
    patients = site.where(is_present)
    if len(np.unique(values[:100])) <= _MAX_SEPARABLE_VALUES and len(np.unique(values)) <= _MAX_SEPARABLE_VALUES:
        is_rare, common = find_rare_categories(patients, np.unique(values, return_inverse=True)[1], minimum)
        replacement = values[common]
    else:
        replacement = find_middle_value(values)
        is_rare = values != replacement
        is_rare &= 2 * is_rare.sum() < len(values) and is_small(patients, is_rare, minimum)
    column[np.flatnonzero(is_present)[is_rare]] = replacement
    return bool(is_rare.any())


def hide_rare_numbers(site: PatientGroup, column: NDArray[np.float64], minimum: int) -> bool:
    """Prepare a column of which only the moments are sent, in place, and return whether it has changed.

    The moments of zeros and ones are counts. In another column, a value that would dominate them becomes the median.
    """
    values = column[~np.isnan(column)]
    if minimum < 2 or not len(values) or (len(values) >= minimum and ((values == 0) | (values == 1)).all()):
        return False
    if replace_rare_numbers(site, column, minimum):
        return True
    squares = np.square(values - values.mean())
    if dominates := squares.max() > (MAX_LEVERAGE - 1 / len(values)) * squares.sum():
        column[np.flatnonzero(~np.isnan(column))[squares.argmax()]] = find_middle_value(values)
    return bool(dominates)


def find_middle_value(values: NDArray[np.float64]) -> float:
    """Return the median, or the higher of the two values in the middle."""
    return float(np.partition(values, len(values) // 2)[len(values) // 2])
