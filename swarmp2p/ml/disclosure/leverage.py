"""The search for a few patients whom a linear combination of a design's columns isolates.

A site that sends the products of a design with some values also reveals them for every combination of its columns. If a
combination is zero for all but a few patients, that is a sum over those patients. A patient's leverage is the largest share
that the patient has in the sum of squares of any combination.
"""

from collections.abc import Iterator
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.disclosure.sums import Patients, sum_by_patient

Matrix: TypeAlias = NDArray[np.float64]
Rows: TypeAlias = NDArray[np.intp]

MIN_SHARE_OF_OTHER_ROWS = 1e-6
"""The share of a sum of squares or of weights that must lie outside any small set of patients."""
MAX_LEVERAGE = 0.99
"""The leverage above which a patient's values follow to within a tenth of the other patients' standard deviation."""
_MAX_SEARCHED_ROWS = 2000
_MAX_STARTS = 200
_SEARCH_STEPS = 12


def find_isolated_sets(
    design: Matrix, minimum: int, patients: Patients = None, *, only_alike: bool = False
) -> list[Rows]:
    """Return the rows of sets of fewer than `minimum` patients that a combination of the columns isolates.

    Single patients are always found, and so are all patients who agree in every two-valued column. Other sets are
    found by a heuristic, because the exact problem is NP-hard.

    Args:
        design: One row for each of the site's rows. No intercept is added.
        minimum: The number of patients from which a set is large.
        patients: The patient of each row.
        only_alike: Whether to skip the heuristic, and patients who merely exceed `MAX_LEVERAGE`.
    """
    owners = np.arange(len(design)) if patients is None else np.unique(patients, return_inverse=True)[1]
    columns = _normalize(design)
    if minimum < 2 or not columns.size:
        return []
    min_leverage = 0.9 / (minimum * np.bincount(owners).max())  # Every isolated set has a row with more.
    if _bound_leverage(columns) < min_leverage:
        return []
    basis = orthonormalize(columns)
    leverage = np.square(basis).sum(axis=1)
    candidates = np.flatnonzero(leverage > min_leverage)
    found = [*candidates[leverage[candidates] > (1 - MIN_SHARE_OF_OTHER_ROWS if only_alike else MAX_LEVERAGE), None]]
    found += _find_alike_rows(columns, basis, candidates)
    if not only_alike and len(candidates):
        # In any design, some combination is zero for as many rows as there are independent columns, less one.
        size = min(minimum - 1, max(1, min(len(basis) - basis.shape[1], int(owners.max())) // 2))
        found += _search_sparse_combinations(basis, leverage, owners, size, min_leverage)
    distinct = {rows.tobytes(): rows for rows in found if len(np.unique(owners[rows])) < minimum}
    return sorted(distinct.values(), key=len)


def is_isolated(design: Matrix, rows: Rows) -> bool:
    """Return whether some combination of the columns lies almost entirely on `rows`."""
    columns = _normalize(design)
    return bool(columns.size and np.linalg.norm(orthonormalize(columns)[rows], 2) ** 2 > MAX_LEVERAGE)


def orthonormalize(columns: Matrix) -> Matrix:
    """Return an orthonormal basis for columns of similar length."""
    vectors, values, _ = np.linalg.svd(columns, full_matrices=False)
    return np.asarray(vectors[:, values > 1e-13 * values[0]])


def _normalize(design: Matrix) -> Matrix:
    lengths = np.sqrt(np.einsum("ij,ij->j", design, design))
    return np.asarray(design / lengths if lengths.all() else design[:, lengths > 0] / lengths[lengths > 0])


def _bound_leverage(columns: Matrix) -> float:
    """Return an upper bound on the rows' leverage, which spares a large table the decomposition."""
    values, vectors = np.linalg.eigh(columns.T @ columns)
    is_null = values < 1e-9
    if np.linalg.norm(columns @ vectors[:, is_null]) > 1e-12:
        return 1.0
    return float(np.einsum("ij,ij->i", columns, columns).max() / values[~is_null][0])


def _find_alike_rows(columns: Matrix, basis: Matrix, candidates: Rows) -> Iterator[Rows]:
    """Yield the classes of rows that agree in the two-valued columns, if a combination equals their indicator."""
    is_highest = columns == columns.max(axis=0)
    is_lowest = columns == columns.min(axis=0)
    is_discrete = (is_highest | is_lowest | (columns == 0)).all(axis=0)  # Rows outside an analysis have zeros.
    classes: dict[bytes, list[int]] = {}
    for row, values in zip(candidates.tolist(), columns[candidates][:, is_discrete] + 0.0, strict=True):
        classes.setdefault(values.tobytes(), []).append(row)
    for rows in classes.values():
        if np.square(basis[rows].sum(axis=0)).sum() > (1 - MIN_SHARE_OF_OTHER_ROWS) * len(rows):
            yield np.array(rows)


def _search_sparse_combinations(
    basis: Matrix, leverage: Matrix, owners: Rows, size: int, min_leverage: float
) -> Iterator[Rows]:
    """Run the truncated power method (Yuan and Zhang, 2013) from the rows of highest leverage, for sets of `size`."""
    searched = np.argsort(-leverage, kind="stable")[:_MAX_SEARCHED_ROWS]
    own = basis[searched]
    numbers = np.unique(owners[searched], return_inverse=True)[1]
    patients = None if numbers.max() + 1 == len(numbers) else numbers
    starts = own[:_MAX_STARTS][leverage[searched[:_MAX_STARTS]] > min_leverage]
    vectors = own @ starts.T
    for _ in range(_SEARCH_STEPS):
        squares = sum_by_patient(np.square(vectors), patients)
        is_kept = np.zeros(squares.shape, np.bool_)
        heaviest = np.argpartition(-squares, min(size, len(squares)) - 1, axis=0)[:size]
        np.put_along_axis(is_kept, heaviest, True, axis=0)
        is_kept = is_kept if patients is None else is_kept[patients]
        vectors = own @ (own.T @ (vectors * is_kept))
    for selected in {column.tobytes(): column for column in is_kept.T}.values():
        left, values, _ = np.linalg.svd(own[selected], full_matrices=False)
        shares = np.square(left[:, values**2 > 1 - MIN_SHARE_OF_OTHER_ROWS]).sum(axis=1)
        if shares.any():
            yield np.sort(searched[selected][shares > 100 * MIN_SHARE_OF_OTHER_ROWS])
    if patients is not None:
        for patient in np.flatnonzero(sum_by_patient(leverage[searched], patients) > MAX_LEVERAGE):
            if np.linalg.norm(own[patients == patient], 2) ** 2 > MAX_LEVERAGE:
                yield np.sort(searched[patients == patient])
