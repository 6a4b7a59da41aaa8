"""The test of whether a scikit-learn transformer learns nothing from the values, and so is the same at every site.

Its type cannot tell, and neither can its tags: `PolynomialFeatures` needs a fit, and a user's own step has no tags. So
copies of the step are fitted to the site's rows and to made-up ones, and must end in the same state.
"""

import copy
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from sklearn.utils import _safe_indexing

from swarmp2p.core.errors import ConfigError

_SAMPLED_ROWS = 32
_GUIDE = "See docs/guides/training/scikit-learn.md."
_HINT_BY_ATTRIBUTE = {
    "categories": "List all categories in `categories`, and remove `min_frequency` and `max_categories`.",
    "missing_values": (
        "Use SimpleImputer() directly before a StandardScaler(), which fills in all members' mean, or "
        'SimpleImputer(strategy="constant", keep_empty_features=True).'
    ),
    "build_analyzer": "Use HashingVectorizer(), or a CountVectorizer with the same `vocabulary` at every site.",
}
_DEFAULT_HINT = (
    "To scale columns, use StandardScaler(), which takes all members' statistics. Otherwise, fit the step once on public "
    "data, and pass it as FrozenEstimator(step) at every site, which needs scikit-learn 1.6."
)


def is_sparse(x: Any) -> bool:
    """Return whether `x` is one of SciPy's sparse matrices."""
    return hasattr(x, "tocsr") and not hasattr(x, "iloc")


def take_rows(x: Any, rows: Sequence[int]) -> Any:
    """Return some rows of a table, a sparse matrix or a column of texts."""
    return _safe_indexing(x, np.array(rows, np.intp))


def make_up_row(x: Any, value: int) -> Any:
    """Return one row with the columns and dtypes of `x` that has `value`, or a column's first category, in each cell."""
    if is_sparse(x):
        return type(x)(np.full((1, x.shape[1]), value, x.dtype))
    if not hasattr(x, "iloc"):
        cell = str(value) if x.ndim == 1 and x.dtype == object else value
        return np.full((1, *x.shape[1:]), cell, x.dtype)

    def make_cell(dtype: Any) -> Any:
        if hasattr(dtype, "categories"):
            return next(iter(dtype.categories), None)
        return str(value) if x.ndim == 1 and dtype.kind == "O" else value

    if x.ndim == 1:
        return type(x)([make_cell(x.dtype)], name=x.name).astype(x.dtype)
    return type(x)([[*map(make_cell, x.dtypes)]], columns=x.columns).astype(x.dtypes)


def sample_rows(x: Any) -> Any:
    """Return a few rows from all over `x`, or a made-up one if it has none."""
    rows = x.shape[0]
    return take_rows(x, range(0, rows, -(-rows // _SAMPLED_ROWS))) if rows else make_up_row(x, 1)


def require_stateless(step: Any, x: Any) -> None:
    """Raise `ConfigError` unless `step` transforms each row in the same way, whichever rows a site has."""
    x = x if x.shape[0] else make_up_row(x, 1)
    try:
        fitted = _fit_copy(step, x)
    except (TypeError, ValueError) as error:
        raise ConfigError(
            f"Unsupported preprocessing: {step} cannot be fitted to `x` alone: {str(error).strip().rstrip('.'):.300}.",
            f"Check the columns that it gets. A step that learns from `y` would differ between members. {_GUIDE}",
        ) from error
    if not _ignores_values(step, fitted, x):
        if getattr(step, "random_state", 0) is None:
            seeded = copy.deepcopy(step)
            seeded.random_state = 0
            if _ignores_values(seeded, _fit_copy(seeded, x), x):
                raise ConfigError(
                    f"Unsupported preprocessing: {step} would draw other random numbers at each site.",
                    "Pass the same `random_state` at every site.",
                )
        hint = next((hint for name, hint in _HINT_BY_ATTRIBUTE.items() if hasattr(step, name)), _DEFAULT_HINT)
        raise ConfigError(
            f"Unsupported preprocessing: {step} would be fitted on local data only, and would differ between members.",
            f"{hint} {_GUIDE}",
        )
    if not _treats_rows_separately(fitted, sample_rows(x)):
        raise ConfigError(
            f"Unsupported preprocessing: the result of {step} for a row depends on the other rows, or on chance.",
            f"Compute it from the row and from constants that all members agree on. To center or scale columns, use "
            f"StandardScaler(). {_GUIDE}",
        )


def _fit_copy(step: Any, x: Any) -> Any:
    fitted = copy.deepcopy(step)
    fitted.fit(x, None)
    return fitted


def _ignores_values(step: Any, fitted: Any, x: Any) -> bool:
    """Return whether other rows give the state of `fitted`. Real ones stand in if the step refuses made-up ones."""
    made_up = [make_up_row(x, 0), take_rows(make_up_row(x, 1), [0, 0])]
    for tables in (made_up, [take_rows(x, [0]), take_rows(x, [x.shape[0] - 1])]):
        others = []
        for table in tables:
            with suppress(Exception):  # A user's step may raise anything.
                others.append(_fit_copy(step, table))
        if others:
            return all(_are_equal(fitted, other, {}) for other in others)
    return False


def _are_equal(one: Any, other: Any, visited: dict[tuple[int, int], object]) -> bool:
    """Compare two objects by their contents. Pickles would not do, because a step may hold a lambda."""
    if one is other or (id(one), id(other)) in visited:
        return True
    visited[id(one), id(other)] = one, other  # This keeps their IDs from being reused.
    if isinstance(one, np.ndarray) and isinstance(other, np.ndarray):
        if one.dtype == other.dtype and not one.dtype.hasobject:
            return one.shape == other.shape and one.tobytes() == other.tobytes()
        return _are_equal(one.tolist(), other.tolist(), visited)
    if type(one) is not type(other):
        return False
    if isinstance(one, str | bytes | int | float | complex | set | frozenset | np.generic | np.dtype):
        return bool(one == other or repr(one) == repr(other))  # NaN does not equal itself.
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(_are_equal(*pair, visited) for pair in zip(one, other, strict=False))
    if isinstance(one, Mapping):
        return one.keys() == other.keys() and all(_are_equal(one[key], other[key], visited) for key in one)
    try:
        return _are_equal(one.__reduce_ex__(4)[1:3], other.__reduce_ex__(4)[1:3], visited)
    except TypeError:  # A function that `fit` has created holds whatever it has learned in its closure.
        return hasattr(one, "__code__") and _are_equal(_read_closure(one), _read_closure(other), visited)


def _read_closure(function: Any) -> list[Any]:
    return [function.__code__, function.__defaults__, *(cell.cell_contents for cell in function.__closure__ or ())]


def _treats_rows_separately(fitted: Any, sample: Any) -> bool:
    half = range(max(1, sample.shape[0] // 2))
    together = take_rows(fitted.transform(sample), half)
    apart = fitted.transform(take_rows(sample, half))
    if np.shape(together) != np.shape(apart):
        return False
    if is_sparse(together):
        together, apart = together.tocsr().data, apart.tocsr().data
    together, apart = np.asarray(together), np.asarray(apart)
    if together.dtype.kind == apart.dtype.kind == "f" and together.shape == apart.shape:
        return bool(np.allclose(together, apart, rtol=1e-4, atol=1e-5, equal_nan=True))
    return np.array_equal(together.astype(str), apart.astype(str))
