"""The assignment of patients to training, validation and test rows, by a hash of each patient alone.

The hashes must never change. Otherwise, an upgrade would turn a project's training rows into test rows.
"""

import hashlib
import re
from numbers import Integral, Real
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import normalize_text

PatientNumbers = NDArray[np.uint64]

_INTEGER_PATTERN = re.compile(r"(-?\d{1,20})(\.0*)?", re.ASCII)


class PatientSplit(NamedTuple):
    """The positions of a table's rows in each part, in ascending order.

    Attributes:
        train: The rows to fit the model to.
        validation: The rows to choose settings on.
        test: The rows to report metrics on.
    """

    train: NDArray[np.intp]
    validation: NDArray[np.intp]
    test: NDArray[np.intp]


def split_patients(
    patients: Any,
    *,
    test: float = 0.25,
    validation: float = 0.0,
    fold: int | None = None,
    folds: int = 5,
    one_test_row: bool = False,
) -> PatientSplit:
    """Assign each patient, with all of their rows, to training, validation or test.

    A patient's part depends only on their identifier, so it stays the same when rows are added, removed or reordered.
    The parts therefore have the requested sizes only on average, and a part of a very small table can be empty.

    Args:
        patients: The patient identifier of each row, such as the index of `read_table(by_patient=True)`. Given a
            `DataFrame` instead, each row is one patient, who is identified by the row's values.
        test: The fraction of the patients to test on.
        validation: The fraction of the other patients to validate on.
        fold: For cross-validation, the fold to test on, counted from 0. It takes the place of `test`.
        folds: The number of folds.
        one_test_row: Whether to keep only one random row of each test patient. Confidence intervals and the suppression
            of small counts assume that each test case is another patient.

    Returns:
        The positions of each part's rows, for use with `iloc`.

    Raises:
        ConfigError: If an identifier is missing, or a fraction or the fold is invalid.

    Example:
        ```python
        table = read_table(by_patient=True)
        train_rows, validation_rows, test_rows = split_patients(table.index, validation=0.15)
        ```
    """
    for name, fraction in (("test", test), ("validation", validation)):
        if not isinstance(fraction, Real) or not 0 <= float(fraction) <= 1:
            raise ConfigError(f"Invalid value for `{name}`: {fraction!r}.", "Pass a fraction from 0 to 1.")
    if fold is not None and not (isinstance(fold, Integral) and isinstance(folds, Integral) and 0 <= fold < folds):
        raise ConfigError(
            f"Invalid values for `fold` and `folds`: {fold!r} and {folds!r}.",
            "Pass integers, and count the folds from 0.",
        )
    numbers = number_patients(patients)
    position = _to_fraction(numbers, "test")
    is_test = position < test if fold is None else np.floor(position * folds) == fold
    is_validation = ~is_test & (_to_fraction(numbers, "validation") < validation)
    test_rows = np.flatnonzero(is_test)
    if one_test_row:
        shuffled = test_rows[_number_occurrences(numbers[test_rows]).argsort()]
        test_rows = np.sort(shuffled[np.unique(numbers[shuffled], return_index=True)[1]])
    return PatientSplit(np.flatnonzero(~is_test & ~is_validation), np.flatnonzero(is_validation), test_rows)


def number_patients(patients: Any) -> PatientNumbers:
    """Return a number for each row's patient, given the argument of `split_patients`. Such numbers map to themselves.

    An identifier keeps its number when a spreadsheet or pandas rewrites 007 as 7 or 7.0.

    Raises:
        ConfigError: If an identifier is missing.
    """
    if isinstance(patients, pd.DataFrame):
        return _number_rows(patients)
    if np.ndim(patients) != 1:
        raise ConfigError(
            f"`patients` has the shape {np.shape(patients)}.", "Pass one patient identifier for each row."
        )
    identifiers = pd.Series(patients)
    if missing := int(identifiers.isna().sum()):
        raise ConfigError(f"`patients` has no identifier for {missing:,} of the rows.", "Fill in each row's patient.")
    if identifiers.dtype.kind in "iu":
        return np.asarray(identifiers.to_numpy().astype(np.uint64))
    codes, distinct = pd.factorize(identifiers)
    numbers: PatientNumbers = np.array([_number_identifier(normalize_text(str(each))) for each in distinct], np.uint64)[
        codes
    ]
    return numbers


def renumber_patients(numbers: PatientNumbers, earlier_fits: int) -> PatientNumbers:
    """Return the patients' numbers for a project's later fit, which gives that fit its own split.

    With the same split, the totals of two fits would differ by exactly the patients who were added or have left.
    """
    return _mix(numbers ^ np.uint64(_hash_text(f"fit {earlier_fits}"))) if earlier_fits else numbers


def _number_identifier(text: str) -> int:
    return int(match[1]) % 2**64 if (match := _INTEGER_PATTERN.fullmatch(text)) else _hash_text(text)


def _number_rows(table: pd.DataFrame) -> PatientNumbers:
    """Hash each row's values. The order of the columns and categories, and empty columns, make no difference.

    Equal rows get different numbers, or a table of a few categories would be tested only on combinations that the model
    has never seen.
    """
    total = np.zeros(len(table), np.uint64)
    for name, column in table.items():
        if column.dtype.kind in "fiub":
            # The last bits depend on the file format and on the conversion of units.
            values = ((column.to_numpy(np.float64, na_value=np.nan) + 0.0).view(np.uint64) + np.uint64(2**11)) >> 12
        else:
            codes, distinct = pd.factorize(column)
            values = np.array([*(_hash_text(str(each)) for each in distinct), 0], np.uint64)[codes]
        total += _mix(values ^ np.uint64(_hash_text(str(name)))) * column.notna().to_numpy()
    return _number_occurrences(total)


def _number_occurrences(numbers: PatientNumbers) -> PatientNumbers:
    """Return a hash of each number and of how often it has occurred before."""
    earlier = pd.Series(numbers).groupby(numbers, sort=False).cumcount().to_numpy(np.uint64)
    return _mix(_mix(numbers) + earlier)


def _to_fraction(numbers: PatientNumbers, purpose: str) -> NDArray[np.float64]:
    return (_mix(_mix(numbers) ^ np.uint64(_hash_text(purpose))) >> 11) / 2.0**53


def _hash_text(text: str) -> int:
    return int.from_bytes(hashlib.blake2b(text.encode(errors="replace"), digest_size=8).digest())


def _mix(numbers: NDArray[Any]) -> PatientNumbers:
    """Apply the finalizer of SplitMix64. pandas does not promise that its own hashes stay the same."""
    numbers = (numbers ^ (numbers >> 30)) * np.uint64(0xBF58476D1CE4E5B9)
    numbers = (numbers ^ (numbers >> 27)) * np.uint64(0x94D049BB133111EB)
    return np.asarray(numbers ^ (numbers >> 31))
