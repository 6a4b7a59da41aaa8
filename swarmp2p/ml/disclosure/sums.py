"""Arrays that name the patients behind them. `release` is the only way to their values, and refuses any other array."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import ArrayLike, NDArray

from swarmp2p.core.errors import SwarmError

Patients: TypeAlias = NDArray[np.intp] | None
"""Each row's patient, numbered from 0, or None if each row is another patient. A patient's rows count as one."""


class UncheckedArrayError(SwarmError):
    """The error raised instead of sending an array whose patients are unknown or have not passed the site's checks."""

    def __init__(self, problem: str, hint: str = "This is a bug in swarmp2p. Please report it.") -> None:
        super().__init__(problem, hint)


class PatientSum:
    """An array with the groups of patients whose values it summarizes. Counts and shared values have no such group."""

    __slots__ = ("_values", "groups")

    def __init__(self, values: ArrayLike, groups: Iterable["PatientGroup"]) -> None:
        self._values: NDArray[Any] = np.asanyarray(values)
        self.groups = {group for group in groups if group.size}

    def __setitem__(self, index: Any, part: "PatientSum") -> None:
        self._values[index] = part._values
        self.groups |= part.groups


@dataclass(frozen=True, eq=False)
class PatientGroup:
    """Some of a site's rows. The arrays that the methods take have one entry for each row of the group.

    Attributes:
        rows: Which of the site's rows belong to the group.
        patients: The patient of each row of the group.
    """

    rows: NDArray[np.bool_]
    patients: Patients = None

    @cached_property
    def size(self) -> int:
        """The number of patients."""
        return int(np.count_nonzero(self.rows if self.patients is None else np.bincount(self.patients)))

    def where(self, selected: NDArray[np.bool_]) -> "PatientGroup":
        """Return the group of the `selected` rows."""
        if selected.all():
            return self
        rows = self.rows.copy()
        rows[self.rows] = selected
        return PatientGroup(rows, None if self.patients is None else self.patients[selected])

    def sum(self, terms: NDArray[Any]) -> PatientSum:
        """Add up the rows' terms."""
        return PatientSum(self._require_own(terms).sum(axis=0), [self])

    def sum_products(self, weights: NDArray[Any], terms: NDArray[Any]) -> PatientSum:
        """Add up the rows' terms once for each column of `weights`."""
        return PatientSum(self._require_own(weights).T @ self._require_own(terms), [self])

    def summarize(self, values: ArrayLike, parts: NDArray[np.intp] | None = None) -> PatientSum:
        """Declare a statistic that is not a plain sum, such as a partial likelihood or a quantile.

        Every value must depend on all rows of the group, or on all rows that have the same number in `parts`.
        """
        return PatientSum(values, [self] if parts is None else (self.where(parts == part) for part in np.unique(parts)))

    def summarize_columns(self, values: ArrayLike, is_present: NDArray[np.bool_]) -> PatientSum:
        """Declare statistics of a table's columns, each of which depends on all rows in which that column is present."""
        patterns = {column.tobytes(): column for column in self._require_own(is_present).T}
        return PatientSum(values, map(self.where, patterns.values()))

    def _require_own(self, terms: NDArray[Any]) -> NDArray[Any]:
        if len(terms) != np.count_nonzero(self.rows):
            raise UncheckedArrayError("A sum has other rows than the group that it names.")
        return terms


def whole_site(rows: int, patients: Patients = None) -> PatientGroup:
    """Return the group of all of a site's rows."""
    return PatientGroup(np.ones(rows, np.bool_), patients)


def declare_counts(counts: ArrayLike) -> PatientSum:
    """Declare numbers of patients, rows or events, which may be small. The security model must list them."""
    values = np.asarray(counts, np.float64)
    if (values != np.rint(values)).any():
        raise UncheckedArrayError("An array that was declared as counts has fractions.")
    return PatientSum(values, ())


def declare_shared(values: ArrayLike) -> PatientSum:
    """Declare values to which no patient of this site contributes, such as zeros, noise or the last merged state."""
    return PatientSum(values, ())


def declare_binned(values: ArrayLike) -> PatientSum:
    """Declare values that follow from counts by bin or by rank, such as an AUC or a number that was rounded coarsely."""
    return PatientSum(values, ())


def combine(function: Callable[..., ArrayLike], *sums: PatientSum) -> PatientSum:
    """Apply a function to the values of some sums. It must not use any other data of the site."""
    return PatientSum(function(*(each._values for each in sums)), (group for each in sums for group in each.groups))


def stack(sums: Iterable[PatientSum]) -> PatientSum:
    """Join sums of one shape along a new first axis."""
    return combine(lambda *values: np.stack(values), *sums)


def concatenate(sums: Iterable[PatientSum]) -> PatientSum:
    """Join the values of some sums in one vector."""
    return combine(lambda *values: np.concatenate([*map(np.ravel, values)]), *sums)


def release(sums: Mapping[str, PatientSum], is_cleared: Callable[[PatientGroup], bool]) -> dict[str, NDArray[Any]]:
    """Return the values to send.

    Raises:
        UncheckedArrayError: If an array does not name its patients, or names a group that is not cleared.
    """
    for name, each in sums.items():
        if not isinstance(each, PatientSum):
            raise UncheckedArrayError(f"The array {name!r} does not name the patients behind it, so it is not sent.")
        if not all(map(is_cleared, each.groups)):
            raise UncheckedArrayError(f"The array {name!r} has patients who were not checked, so it is not sent.")
    return {name: each._values for name, each in sums.items()}


def release_large(sums: Mapping[str, PatientSum], minimum: int) -> dict[str, NDArray[Any]]:
    """Return the values to send, or raise `UncheckedArrayError` unless each of their groups has `minimum` patients."""
    return release(sums, lambda group: group.size >= minimum)


def sum_by_patient(values: NDArray[np.float64], patients: Patients) -> NDArray[np.float64]:
    """Add up each patient's rows of a vector or matrix."""
    if patients is None:
        return values
    return np.asarray(np.apply_along_axis(lambda column: np.bincount(patients, column), 0, values), np.float64)
