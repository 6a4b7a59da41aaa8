"""The values that a site keeps out of a masked fit, because the total would not hide its small groups.

Only the sites with a small group withhold anything. Every other site has either none of the group's patients or enough of
them, so what remains is safe whichever sites subtract their parts. For example, if three sites have 300, 1 and 0 patients
on dialysis, the second site counts its patient among those without, and the model learns from the first site's 300.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.disclosure.group_counts import (
    FIRST_CLASS,
    MISSING,
    OUTCOME,
    PRESENT,
    VALUES,
    GroupCounts,
    Verdict,
    count_groups,
)
from swarmp2p.ml.disclosure.leverage import Matrix
from swarmp2p.ml.disclosure.rare_values import find_middle_value
from swarmp2p.ml.disclosure.sums import whole_site
from swarmp2p.ml.disclosure.training_rows import TrainingTable


def find_withheld_groups(table: TrainingTable, verdicts: NDArray[Any], own: GroupCounts) -> NDArray[np.bool_]:
    """Return the site's small groups that it must withhold, in the layout of `GroupCounts`.

    A site that withholds a numeric column no longer helps to hide that column's other groups. So if one of them is left
    out, all sites withhold all of their small ones.
    """
    is_left_out = verdicts == Verdict.LEFT_OUT
    numeric = slice(len(table.numeric))
    is_left_out[np.arange(len(verdicts)) != MISSING, numeric] = _find_contested_columns(verdicts)[numeric]
    return np.asarray(own.is_small & is_left_out)


def select_gaps(groups: NDArray[np.bool_]) -> NDArray[np.bool_]:
    """Return only the groups of missing values among `groups`."""
    return np.asarray(groups & (np.arange(len(groups)) == MISSING)[:, None])


def find_rows_of_classes(table: TrainingTable, groups: NDArray[np.bool_]) -> NDArray[np.bool_]:
    """Return the rows whose class is among `groups`."""
    return np.asarray(table.class_indicators[:, groups[FIRST_CLASS:, OUTCOME]].any(axis=1))


def impute_few_gaps(table: TrainingTable, minimum: int) -> Matrix:
    """Return the inputs with the site's median or most common category wherever few patients lack a value."""
    has_few_gaps = count_groups(table, minimum).is_small[MISSING]
    inputs = table.inputs.copy() if has_few_gaps.any() else table.inputs
    for index in np.flatnonzero(has_few_gaps[: len(table.numeric)]):
        _impute(inputs[:, index], np.nan)
    for positions in table.categorical.values():
        if has_few_gaps[positions.start] and (indicators := inputs[:, positions]).any():
            indicators[~indicators.any(axis=1), indicators.sum(axis=0).argmax()] = 1
    return inputs


@dataclass(frozen=True, slots=True)
class Withholding:
    """The replacement of one site's withheld values.

    Attributes:
        table: The site's rows, without those of withheld classes.
        own: The counts of their groups.
        verdicts: The `Verdict` on each total.
        groups: The groups that the site withholds.
        minimum: Its minimum count.
        has_tiny_site: Whether any site has fewer patients than the minimum.
    """

    table: TrainingTable
    own: GroupCounts
    verdicts: NDArray[Any]
    groups: NDArray[np.bool_]
    minimum: int
    has_tiny_site: bool

    def find_replaced_inputs(self) -> NDArray[np.bool_]:
        """Return the inputs in which the site does not use its patients' values.

        A tiny site has no value that enough patients share, so it uses the pooled mean. If the others had another constant,
        a combination of the column and the intercept would isolate it. So they use the mean too.
        """
        is_replaced = np.asarray(np.delete(self.groups, MISSING, 0)[:, :OUTCOME].any(axis=0))
        if not self.has_tiny_site:
            return is_replaced
        has_left_out_group = (self.verdicts == Verdict.LEFT_OUT).any(axis=0)
        lacks_variety = _find_contested_columns(self.verdicts) | (self.verdicts[VALUES] != Verdict.PROTECTED)
        is_constant = (self.own.patients[VALUES] == 0) & (self.own.patients[PRESENT] > 0)
        numeric = slice(len(self.table.numeric))
        is_replaced[numeric] |= (has_left_out_group & lacks_variety & is_constant)[numeric]
        for positions in self.table.categorical.values():
            is_replaced[positions] |= self._has_no_cover(positions)
        return is_replaced

    def replace_values(self, means: Matrix) -> Matrix:
        """Return the inputs for the fit, given the numeric ones' pooled `means`, which are NaN until they are known."""
        is_replaced = self.find_replaced_inputs()
        has_imputed_gaps = self.groups[MISSING, :OUTCOME]
        if not (is_replaced | has_imputed_gaps).any():
            return self.table.inputs
        inputs = self.table.inputs.copy()
        for index in np.flatnonzero((is_replaced | has_imputed_gaps)[: len(means)]).tolist():
            column = inputs[:, index]
            if is_replaced[index]:
                column[~np.isnan(column)] = self._choose_number(index, means[index])
            if has_imputed_gaps[index]:
                _impute(column, means[index])
        for positions in self.table.categorical.values():
            self._merge_categories(inputs[:, positions], positions)
        return inputs

    def _choose_number(self, index: int, mean: float) -> float:
        if self.groups[PRESENT, index] and self.verdicts[MISSING, index] == Verdict.PROTECTED:
            return np.nan  # The term for the gaps would isolate the few patients with a value.
        column = self.table.inputs[:, index]
        values = column[~np.isnan(column)]
        is_common = column == (common := find_middle_value(values))
        patients = whole_site(len(column), self.table.patients).where(is_common).size
        is_shared = 2 * is_common.sum() > len(values) and patients >= self.minimum
        return common if is_shared and not self.has_tiny_site else mean

    def _has_no_cover(self, positions: slice) -> bool:
        """Return whether a tiny site might find no category that hides its patients. No site then uses the column."""
        needs_cover = (self.verdicts[:, positions] == Verdict.LEFT_OUT).any()
        return bool(self.has_tiny_site and needs_cover and Verdict.PROTECTED not in self.verdicts[VALUES, positions])

    def _merge_categories(self, indicators: Matrix, positions: slice) -> None:
        """Move the patients of withheld categories into a large one. Zeros would reveal their sums by subtraction."""
        if self._has_no_cover(positions):
            indicators[:] = 0
            return
        is_moved = indicators[:, self.groups[VALUES, positions]].any(axis=1)
        is_moved |= ~indicators.any(axis=1) & self.groups[MISSING, positions.start]
        is_large = (self.verdicts[:, positions] == Verdict.PROTECTED) | (
            self.own.patients[:, positions] >= self.minimum
        )
        sizes = indicators.sum(axis=0)
        indicators[is_moved] = 0
        if is_large[VALUES].any():
            indicators[is_moved, np.where(is_large[VALUES], sizes, -1).argmax()] = 1
        elif not is_large[MISSING, 0]:  # All of the site's patients are moved, and together they are enough.
            indicators[is_moved, sizes.argmax()] = 1


def _find_contested_columns(verdicts: NDArray[Any]) -> NDArray[np.bool_]:
    """Return the columns in which the total of some values, as opposed to that of the gaps, is too small."""
    return np.asarray((np.delete(verdicts, MISSING, 0) == Verdict.LEFT_OUT).any(axis=0))


def _impute(column: Matrix, fallback: float) -> None:
    is_missing = np.isnan(column)
    column[is_missing] = fallback if is_missing.all() else find_middle_value(column[~is_missing])
