"""A site's training table, and the search for patients whom its readable sums would describe.

The site decides whether to leave those out.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.disclosure.leverage import Matrix, find_isolated_sets
from swarmp2p.ml.disclosure.rare_values import find_middle_value, find_rare_categories, is_small, replace_rare_numbers
from swarmp2p.ml.disclosure.sums import PatientGroup, Patients, whole_site

PATIENTS_PER_INPUT = 2
"""The ratio below which a table is wide, so that chance alone lets combinations of its columns isolate patients."""
_MAX_NAMED_COLUMNS = 30


@dataclass(frozen=True, slots=True)
class TrainingTable:
    """A site's encoded training rows.

    Attributes:
        inputs: The numeric columns, with NaN for missing values, followed by the indicators of categories.
        numeric: The names of the numeric columns.
        categorical: The indicators of each other column, by its name.
        targets: The numeric outcome, the indicator of the second of two classes, or one indicator for each class.
        classes: The classes, which are none for a numeric outcome.
        patients: The patient of each row.
    """

    inputs: Matrix
    numeric: Sequence[Any]
    categorical: Mapping[Any, slice]
    targets: Matrix
    classes: Sequence[Any]
    patients: Patients

    @property
    def patient_count(self) -> int:
        """The number of different patients."""
        return whole_site(len(self.inputs), self.patients).size

    @property
    def positions(self) -> dict[Any, slice]:
        """The inputs of each column, by its name."""
        return {name: slice(index, index + 1) for index, name in enumerate(self.numeric)} | {**self.categorical}

    @property
    def outcome_codes(self) -> Matrix:
        """One number for each row's outcome."""
        return np.asarray(self.targets @ np.arange(1, self.targets.shape[1] + 1))

    @property
    def class_indicators(self) -> NDArray[np.bool_]:
        """Whether each row has each class."""
        if len(self.classes) == 2:
            return np.hstack([self.targets == 0, self.targets == 1])
        return self.targets[:, : len(self.classes)] > 0

    def find_informative_inputs(self) -> NDArray[np.bool_]:
        """Return the numeric inputs that vary, and the categories that occur."""
        highest = np.fmax.reduce(self.inputs, initial=-np.inf)
        lowest = np.fmin.reduce(self.inputs, initial=np.inf)
        lowest[len(self.numeric) :] = 0
        return np.asarray(highest > lowest)

    def select(self, rows: NDArray[np.bool_]) -> "TrainingTable":
        """Return the table of some rows."""
        if rows.all():
            return self
        patients = None if self.patients is None else self.patients[rows]
        return replace(self, inputs=self.inputs[rows], targets=self.targets[rows], patients=patients)


@dataclass(slots=True)
class CheckedRows:
    """The rows whose sums a site may send. The descriptions must stay at the site.

    Attributes:
        group: The rows that remain. A site without any only evaluates.
        inputs: Their inputs, without rare values.
        omissions: One sentence for each kind of data that was left out.
        warning: A sentence if the site has too many inputs to judge their combinations.
    """

    group: PatientGroup
    inputs: Matrix
    omissions: list[str] = field(default_factory=list)
    warning: str = ""


def check_training_rows(table: TrainingTable, minimum: int) -> CheckedRows:
    """Leave out the classes, values and patients that sums over fewer than `minimum` patients would describe."""
    group = whole_site(len(table.inputs), table.patients)
    omissions: list[str] = []
    warning = None
    while True:  # Without some patients, further categories can become small.
        kept, reason = _check_outcomes(group, table.targets[group.rows], table.classes, minimum)
        if not kept.any():
            omission = f"This site only evaluates the model and does not train it, because {reason}."
            return CheckedRows(group.where(kept), table.inputs[:0], [omission])
        if kept.all():
            inputs, replacements = _replace_rare_values(group, table, minimum)
            design = _build_design(inputs)
            if warning is None:
                warning = _describe_width(design.shape[1] - 1, group.size)
            if warning or (kept := ~_find_isolated_rows(group, design, minimum)).all():
                return CheckedRows(group, inputs, [*dict.fromkeys(omissions), *replacements], warning)
            reason = "a combination of columns, or an extreme value, singles them out"
        omissions.append(f"A few patients are left out, because {reason}.")
        group = group.where(kept)


def check_design(
    site: PatientGroup, design: Matrix, targets: Matrix, classes: Sequence[Any], minimum: int
) -> PatientGroup:
    """Return the rows of `site` that remain when the swarm's scaling has clipped their values to `design`."""
    kept = np.ones(len(design), np.bool_)
    while minimum > 1 and kept.any():
        group = site.where(kept)
        remaining, _ = _check_outcomes(group, targets[kept], classes, minimum)
        if remaining.all():
            remaining = ~_find_isolated_rows(group, design if kept.all() else design[kept], minimum)
        if remaining.all():
            break
        kept[kept] = remaining
    return site.where(kept)


def _check_outcomes(
    group: PatientGroup, targets: Matrix, classes: Sequence[Any], minimum: int
) -> tuple[NDArray[np.bool_], str]:
    """Return the rows that remain, and the reason. A site keeps none if their outcomes would bias the model."""
    nobody = np.zeros(len(targets), np.bool_)
    if group.size < minimum:
        return nobody, f"it has fewer than {minimum} patients to train on"
    if classes:
        outcomes = targets[:, 0] if len(classes) == 2 else targets.argmax(axis=1)
        small = [code for code in range(len(classes)) if is_small(group, outcomes == code, minimum)]
        is_left_out = np.isin(outcomes, small)
        reason = (
            f"fewer than {minimum} of its training patients have the outcome {quote_names(classes[x] for x in small)}"
        )
    else:
        outcomes = targets[:, 0]
        is_left_out = _find_isolated_rows(group, _build_design(targets), minimum)
        reason = f"the outcomes of fewer than {minimum} of its training patients stand out"
    if is_left_out.any() and len(np.unique(outcomes[~is_left_out])) < 2:
        return nobody, reason
    return ~is_left_out, reason


def _replace_rare_values(group: PatientGroup, table: TrainingTable, minimum: int) -> tuple[Matrix, list[str]]:
    inputs = table.inputs[group.rows]
    sparse: list[Any] = []
    filled = []
    rare: list[Any] = []
    for name, column in zip(table.numeric, inputs.T, strict=False):
        if replace_rare_numbers(group, column, minimum):
            (sparse if np.isnan(column).all() else rare).append(name)
        if is_small(group, is_missing := np.isnan(column), minimum):
            column[is_missing] = find_middle_value(column[~is_missing])
            filled.append(name)
    for name, positions in table.categorical.items():
        indicators = inputs[:, positions]
        codes = (indicators @ np.arange(1, indicators.shape[1] + 1)).astype(np.intp)  # A missing category is 0.
        is_rare, common = find_rare_categories(group, codes, minimum)
        indicators[is_rare] = indicators[common]
        rare += [name] * bool(is_rare.any())
    texts = {
        f"Values that fewer than {minimum} patients have are replaced with this site's most common one in": rare,
        f"Fewer than {minimum} missing values are replaced with this site's median in": filled,
        f"Fewer than {minimum} patients have a value, so all count as missing in": sparse,
    }
    return inputs, [f"{text} {quote_names(names)}." for text, names in texts.items() if names]


def _build_design(inputs: Matrix) -> Matrix:
    """Return the intercept, the inputs that vary, and the indicators of their gaps."""
    is_missing = np.isnan(inputs)
    has_gaps = is_missing.any(axis=0) & ~is_missing.all(axis=0)
    varies = np.fmax.reduce(inputs, axis=0) > np.fmin.reduce(inputs, axis=0)
    design = np.column_stack([np.ones(len(inputs)), inputs[:, varies], is_missing[:, has_gaps]])
    design[:, 1:] -= np.nanmean(design[:, 1:], axis=0)
    return np.asarray(np.nan_to_num(design, copy=False))


def _find_isolated_rows(group: PatientGroup, design: Matrix, minimum: int) -> NDArray[np.bool_]:
    is_isolated = np.zeros(len(design), np.bool_)
    for rows in find_isolated_sets(design, minimum, group.patients):
        is_isolated[rows] = True
    return is_isolated


def _describe_width(inputs: int, patients: int) -> str:
    """Warn of a design in which chance alone would isolate many patients, so that none could be kept."""
    if PATIENTS_PER_INPUT * inputs <= patients:
        return ""
    comparison = "more input columns than patients" if inputs > patients else "fewer than two patients per input column"
    return (
        f"This site has {comparison} ({inputs:,} for {patients:,}). Its sums can then reveal who is among its patients, "
        "their outcomes, and with enough columns their whole rows."
    )


def quote_names(names: Iterator[Any] | Sequence[Any]) -> str:
    """List the first names, which may be untrusted, and count the others."""
    quoted = [f"{str(name)!r:.80}" for name in names]
    surplus = len(quoted) - _MAX_NAMED_COLUMNS
    return ", ".join(quoted[:_MAX_NAMED_COLUMNS]) + (f" and {surplus:,} more" if surplus > 0 else "")
