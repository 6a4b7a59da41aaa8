"""The groups of patients whose sums a linear fit reveals, and whether a masked total hides them.

A member learns the total less its own part. Each site therefore adds `min(count, minimum)` for every group to a masked
sum. A total of (f + 1) times the minimum leaves enough patients after any f sites are subtracted. For example, sites with
14, 9 and 3 cases add 10 + 9 + 3 = 22, so with f = 1, every member sees a sum over at least 12.

The groups form a matrix. It has a column for each input and a last one for the outcome, and these rows:

    VALUES     the patients in a category, or with another number than the most common one
    PRESENT    those with a number, or for the outcome all patients
    MISSING    those without a number, or without a category, at its column's first indicator
    CLASSES    for each class, its patients among VALUES, or for the outcome all its patients
"""

from enum import IntEnum
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.disclosure.leverage import Matrix
from swarmp2p.ml.disclosure.sums import Patients
from swarmp2p.ml.disclosure.training_rows import TrainingTable

VALUES, PRESENT, MISSING, FIRST_CLASS = range(4)
OUTCOME = -1


class Verdict(IntEnum):
    """The judgment of a group's total."""

    UNPROTECTED = 0
    """The total is too small to hide a few patients, but no site has asked for that."""
    PROTECTED = 1
    EMPTY = 2
    LEFT_OUT = 3
    """The sites with few such patients withhold their values."""


class GroupCounts(NamedTuple):
    """A site's number of patients in each group, and whether its own sum over them would describe too few."""

    patients: NDArray[np.intp]
    is_small: NDArray[np.bool_]


def count_groups(table: TrainingTable, minimum: int) -> GroupCounts:
    """Count the patients of every group at one site."""
    counts = np.zeros((FIRST_CLASS + len(table.classes), table.inputs.shape[1] + 1), np.intp)
    numeric = slice(len(table.numeric))
    numbers = table.inputs[:, numeric]
    is_present = ~np.isnan(numbers)
    counts[PRESENT, numeric] = _count_patients(is_present, table.patients)
    counts[MISSING, numeric] = _count_patients(~is_present, table.patients)
    counts[VALUES, numeric] = _count_patients(_is_uncommon(numbers), table.patients)
    for positions in table.categorical.values():
        indicators = table.inputs[:, positions] > 0
        counts[VALUES, positions] = _count_patients(indicators, table.patients)
        counts[MISSING, positions.start] = _count_patients(indicators.sum(axis=1) == 0, table.patients)
    counts[PRESENT, OUTCOME] = _count_patients(np.ones(len(numbers), np.bool_), table.patients)
    if not table.classes:
        counts[VALUES, OUTCOME] = _count_patients(_is_uncommon(table.targets)[:, 0], table.patients)
    # If a few patients all have the same number, it may still differ from that of all other sites.
    nonzero = np.zeros_like(counts)
    is_nonzero = is_present & (numbers != 0)
    nonzero[VALUES, numeric] = _count_patients(is_nonzero, table.patients)
    for row, in_class in enumerate(table.class_indicators.T, FIRST_CLASS):
        patients = None if table.patients is None else table.patients[in_class]
        counts[row, OUTCOME] = _count_patients(in_class, table.patients)
        counts[row, numeric] = _count_patients(_is_uncommon(numbers[in_class]), patients)
        nonzero[row, numeric] = _count_patients(is_nonzero[in_class], patients)
    described = np.where(counts > 0, counts, nonzero)
    is_small = (described > 0) & (described < minimum)
    is_small[FIRST_CLASS:, numeric] &= ~_is_flag(numbers, counts[VALUES, numeric] >= minimum)
    return GroupCounts(counts, is_small)


def judge_totals(totals: Matrix, is_small_somewhere: NDArray[np.bool_], needed: int) -> NDArray[Any]:
    """Return the `Verdict` on each group, given the sum of the sites' capped counts.

    What no model can do without is never left out. The sites that have few such patients must then decide.
    """
    verdicts = np.select(
        [totals >= needed, is_small_somewhere, totals <= 0],
        [Verdict.PROTECTED, Verdict.LEFT_OUT, Verdict.EMPTY],
        Verdict.UNPROTECTED,
    )
    can_spare_classes = (verdicts[FIRST_CLASS:, OUTCOME] < Verdict.EMPTY).sum() >= 2
    essential = verdicts[: FIRST_CLASS if can_spare_classes else None, OUTCOME]
    essential[essential == Verdict.LEFT_OUT] = Verdict.UNPROTECTED
    return verdicts


def find_unused_gaps(verdicts: NDArray[Any], *, sites_impute: bool = False) -> NDArray[np.bool_]:
    """Return for each input whether the model must not learn from its being missing.

    If `sites_impute` their own few gaps, those patients are hidden among the ones with a value, as long as these are enough.
    """
    is_left_out = (verdicts[[PRESENT, MISSING]] == Verdict.LEFT_OUT).any(axis=0)
    if sites_impute:
        is_left_out &= verdicts[PRESENT] != Verdict.PROTECTED
    return np.asarray(is_left_out & (verdicts[MISSING] != Verdict.PROTECTED))[:OUTCOME]


def _count_patients(selected: NDArray[np.bool_], patients: Patients) -> Any:
    if patients is not None and len(patients):
        order = patients.argsort()
        selected = np.logical_or.reduceat(selected[order], np.unique(patients[order], return_index=True)[1])
    return selected.sum(axis=0)


def _is_uncommon(numbers: Matrix) -> NDArray[np.bool_]:
    """Return which numbers differ from the one that most rows of their column share, or else from zero."""
    is_present = ~np.isnan(numbers)
    if not len(numbers):
        return is_present
    present = is_present.sum(axis=0)
    middle = np.take_along_axis(np.sort(numbers, axis=0), present[None] // 2, axis=0)
    is_shared = (numbers == middle).sum(axis=0) > np.maximum(1, present // 2)
    return np.asarray(is_present & (numbers != np.where(is_shared, middle, 0)))


def _is_flag(numbers: Matrix, is_frequent: NDArray[np.bool_]) -> NDArray[np.bool_]:
    """Return the columns with two values that are no patient's secret. Their sum over a class is a count."""
    lowest = np.where(is_frequent, np.fmin.reduce(numbers, initial=np.inf), 0)
    highest = np.where(is_frequent, np.fmax.reduce(numbers, initial=-np.inf), 1)
    return np.asarray(((numbers == lowest) | (numbers == highest) | np.isnan(numbers)).all(axis=0))
