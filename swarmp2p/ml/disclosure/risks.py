"""What others could recover from a site's sums where masks cannot help. The site then consents or stays out.

The sentences name the site's small groups, so they must stay at the site.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.disclosure.exposure import Exposure
from swarmp2p.ml.disclosure.group_counts import FIRST_CLASS, OUTCOME, PRESENT, count_groups
from swarmp2p.ml.disclosure.training_rows import PATIENTS_PER_INPUT, TrainingTable, check_training_rows, quote_names

ASSUMED_PARTNER_PATIENTS = 100
"""The least size that a site expects of a partner before it signs. The true sizes decide once training starts."""


def describe_width(inputs: int, patients: int, whose: str) -> str:
    """Return the risk of sums over `patients`, or an empty string if the table is narrow enough."""
    if PATIENTS_PER_INPUT * inputs <= patients:
        return ""
    return (
        f"The table has {inputs:,} input columns, which need {PATIENTS_PER_INPUT * inputs:,} patients, but {whose} "
        f"{patients:,}. Other members may recover whole rows: all values of a patient, and the outcome."
    )


def describe_wide_block(measured: NDArray[Any]) -> str:
    """Return the risk of columns that only some patients have, such as genes, given the patients behind each one's sums."""
    patients = np.rint(np.sort(measured[measured > 0])).astype(int)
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


def describe_readable_risk(table: TrainingTable, minimum: int) -> str:
    """Return the risk of sums over all of a site's rows that others can read, or an empty string if none is known."""
    varying = int((np.fmax.reduce(table.inputs) > np.fmin.reduce(table.inputs)).sum())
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


def describe_censored_risk(table: TrainingTable, patients: int) -> str:
    """Return the risk that remains if only `patients` pass `check_training_rows`. More inputs than that span their rows."""
    varying = int((np.fmax.reduce(table.inputs) > np.fmin.reduce(table.inputs)).sum())
    return describe_width(varying, patients, "this site trains on") if 0 < patients < varying else ""


def foresee_risk(table: TrainingTable, minimum: int, exposure: Exposure, sites: int) -> str:
    """Return the risk of training on all rows, as far as a site knows it before it has seen any total."""
    if not exposure.is_masked:
        return describe_readable_risk(table, minimum)
    partners = max(0, sites - exposure.colluders - 1)
    expected = table.patient_count + partners * max(table.patient_count, ASSUMED_PARTNER_PATIENTS)
    return describe_width(table.inputs.shape[1], expected, "a masked total will probably cover only about")
