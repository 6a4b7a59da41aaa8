"""What others could recover from a site's sums where masks cannot help. The site then consents or stays out.

The sentences name the site's small groups, so they must stay at the site.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.disclosure.exposure import Exposure
from swarmp2p.ml.disclosure.group_counts import FIRST_CLASS, OUTCOME, PRESENT, VALUES, GroupCounts, count_groups
from swarmp2p.ml.disclosure.questions import Choice, Question
from swarmp2p.ml.disclosure.training_rows import (
    PATIENTS_PER_INPUT,
    CheckedRows,
    TrainingTable,
    check_training_rows,
    quote_names,
)
from swarmp2p.ml.disclosure.withholding import impute_few_gaps
from swarmp2p.ml.metrics import MIN_CLASS_SIZE_TO_DISCLOSE

ASSUMED_PARTNER_PATIENTS = 100
"""The least size that a site expects of a partner before it signs. The true sizes decide once training starts."""
UNHIDDEN_GROUPS_RISK = (
    "Too few other sites have enough such patients to hide this site's. If this site uses their values, other members "
    "may recover them, up to the patients' whole rows."
)
_READABLE_GROUPS_RISK = (
    "Other members can read this site's sums. If this site uses the values of such patients, or of one who stands out by an "
    "extreme value or a combination of columns, others may recover them, up to the patients' whole rows."
)


def describe_width(inputs: int, patients: int, whose: str) -> str:
    """Return the risk of sums over `patients`, or an empty string if the table is narrow enough."""
    if PATIENTS_PER_INPUT * inputs <= patients:
        return ""
    available = f"{whose} {patients:,}" if patients >= MIN_CLASS_SIZE_TO_DISCLOSE else "there are only a few"
    return (
        f"The table has {inputs:,} input columns, which need {PATIENTS_PER_INPUT * inputs:,} patients, but {available}. "
        "Other members may recover whole rows: all values of a patient, and the outcome."
    )


def describe_wide_block(measured: NDArray[Any]) -> str:
    """Return the risk of columns that only some patients have, such as genes, given the patients behind each one's sums."""
    positive = measured[measured > 0]
    positive = np.sort(positive)
    patients = np.rint(positive).astype(int)
    widths = np.arange(1, len(patients) + 1)
    if not len(wide := widths[PATIENTS_PER_INPUT * widths > patients]):
        return ""
    return describe_width(wide[-1], patients[wide[-1] - 1], "the sums of those columns cover only about")


def describe_small_groups(table: TrainingTable, is_small: NDArray[np.bool_], minimum: int) -> str:
    """Return the risk of sums over the groups that are marked in `is_small`, or an empty string if there are none."""
    if not is_small.any():
        return ""
    classes = [table.classes[index] for index in np.flatnonzero(is_small[FIRST_CLASS:, OUTCOME]).tolist()]
    is_rare = is_small[: FIRST_CLASS if classes else None]  # A small class is small in every column.
    columns = [name for name, positions in table.positions.items() if is_rare[:, positions].any()]
    groups = [f"the outcome {quote_names(classes)}"] * bool(classes)
    groups += [f"certain values or gaps in {quote_names(columns)}, in all or within a class"] * bool(columns)
    subject = "an outcome to learn from" if is_rare[:FIRST_CLASS, OUTCOME].any() else ", or ".join(groups)
    return (
        f"Fewer than {minimum} of this site's training patients have {subject}. Other members may recover the values of "
        "those patients, up to their whole rows."
    )


def list_groups(
    table: TrainingTable, names: Sequence[Any], counts: GroupCounts, groups: NDArray[np.bool_]
) -> tuple[str, ...]:
    """Return a sentence with the count for each class and input among `groups`. Gaps are imputed, and so not listed."""

    def describe(row: int, column: int, subject: str) -> str:
        count = int(counts.patients[row, column])  # It is 0 for a few patients who all have the same number.
        return f"{count or 'A few'} patient{'s' * (count != 1)} {subject}."

    if groups[PRESENT, OUTCOME]:
        return (describe(PRESENT, OUTCOME, "to train on at this whole site"),)
    classes = {row: f"with the outcome {quote_names([name])}" for row, name in enumerate(table.classes, FIRST_CLASS)}
    outcomes = {VALUES: "with another outcome than the most common one"} | classes
    sentences = [describe(row, OUTCOME, subject) for row, subject in outcomes.items() if groups[row, OUTCOME]]
    # A small class is small in every column.
    rows = [PRESENT, VALUES, *(row for row in classes if not groups[row, OUTCOME])]
    for column in np.flatnonzero(groups[rows, :OUTCOME].any(axis=0)).tolist():
        name = quote_names([names[column]])
        row = next(row for row in rows if groups[row, column])
        if column >= len(table.numeric):
            subject = f"in the category {name}"
        elif row == PRESENT:
            subject = f"with a value in {name}"
        elif row == VALUES:
            subject = f"with another value of {name} than the most common one"
        else:
            subject = f"{classes[row]} and a value of {name}, not counting its most common one"
        sentences.append(describe(row, column, subject))
    return tuple(sentences)


def ask_about_readable_sums(
    table: TrainingTable, checked: CheckedRows, names: Sequence[Any], minimum: int
) -> Question | None:
    """Return the question for a site whose sums others can read, or None if imputing a few gaps leaves no known risk.

    `checked` is the result of `check_training_rows`, on which the site trains if it chooses to do without its small groups.
    """
    required: tuple[Choice, ...] = ("consent", "stay_out")
    if risk := describe_width(_count_varying(table), table.patient_count, "this site has"):
        return Question(risk, (), required)
    imputed = replace(table, inputs=impute_few_gaps(table, minimum))
    counts = count_groups(imputed, minimum)
    groups = list_groups(table, names, counts, counts.is_small)
    if not checked.group.size:
        return Question(_READABLE_GROUPS_RISK, groups, required)
    remaining = replace(table.select(checked.group.rows), inputs=checked.inputs)
    if risk := checked.warning or describe_wide_block(count_groups(remaining, minimum).patients[PRESENT, :OUTCOME]):
        return Question(f"{risk} {_READABLE_GROUPS_RISK}", groups, required)
    in_small_class = table.class_indicators[:, counts.is_small[FIRST_CLASS:, OUTCOME]].any(axis=1)
    if rows := int((~checked.group.rows & ~in_small_class).sum()):
        groups += (f"{rows} row{'s' * (rows != 1)} with an extreme value or a rare combination of columns.",)
    numbers = table.select(checked.group.rows).inputs[:, : len(table.numeric)]
    is_changed = ((numbers != checked.inputs[:, : len(table.numeric)]) & ~np.isnan(numbers)).any(axis=0)
    # A column with three values is judged by each of them, which `count_groups` does not do.
    for column in np.flatnonzero(
        is_changed & ~counts.is_small[[VALUES, PRESENT], : len(is_changed)].any(axis=0)
    ).tolist():
        groups += (f"A few patients with a rare value of {quote_names([names[column]])}.",)
    if not groups:
        return None
    loses_class = (table.class_indicators.any(axis=0) & ~remaining.class_indicators.any(axis=0)).any()
    return Question(_READABLE_GROUPS_RISK, groups, ("without", *required), has_safe_choice=not loses_class)


def describe_readable_risk(table: TrainingTable, minimum: int) -> str:
    """Return the risk of sums over all of a site's rows that others can read, or an empty string if none is known."""
    varying = _count_varying(table)
    if risk := describe_width(varying, table.patient_count, "this site has"):
        return risk
    counts = count_groups(table, minimum)
    risk = describe_small_groups(table, counts.is_small, minimum)
    if risk := risk or describe_wide_block(counts.patients[PRESENT, :OUTCOME]):
        return risk
    checked = check_training_rows(table, minimum)
    if not checked.omissions:
        return checked.warning
    return (
        f"A rare or extreme value, or a combination of columns, singles out fewer than {minimum} of this site's patients. "
        "Other members may recover their values, up to their whole rows."
    )


def foresee_risk(table: TrainingTable, minimum: int, exposure: Exposure, sites: int) -> str:
    """Return the risk of training on all rows, as far as a site knows it before it has seen any total."""
    if not exposure.is_masked:
        return describe_readable_risk(table, minimum)
    partners = max(0, sites - exposure.colluders - 1)
    expected = table.patient_count + partners * max(table.patient_count, ASSUMED_PARTNER_PATIENTS)
    return describe_width(table.inputs.shape[1], expected, "a masked total will probably cover only about")


def _count_varying(table: TrainingTable) -> int:
    return int((np.fmax.reduce(table.inputs) > np.fmin.reduce(table.inputs)).sum())
