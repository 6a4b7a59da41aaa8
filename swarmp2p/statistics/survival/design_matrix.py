"""The design matrix of a Cox model: numbers stay as they are, and categories become indicator columns."""

import logging
from typing import Any

import numpy as np

from swarmp2p.adapters.feature_scaler import require_finite_values, to_numeric_table
from swarmp2p.core.errors import ConfigError
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray

_log = logging.getLogger(__name__)


def design_matrix(x: Any) -> tuple[FloatArray, tuple[str, ...]]:
    """Convert a table to a numeric design matrix, and return it with its column names.

    The columns of a plain array are named `x0`, `x1` and so on. A categorical pandas column gives one indicator for
    each category but the first, with a name such as `arm=B vs A`.

    Raises:
        ConfigError: If a value is missing, or is neither a number nor a category.
    """
    if not hasattr(x, "iloc") or x.ndim != 2:
        require_finite_values(x)
        rows = np.array(to_numeric_table(x), np.float64)
        return rows, tuple(f"x{index}" for index in range(rows.shape[1]))
    columns, names = [np.empty((len(x), 0))], list[str]()
    for index, name in enumerate(x.columns):
        column = x.iloc[:, [index]]
        categories = list(getattr(column.dtypes.iloc[0], "categories", ()))
        if len(categories) > 1 and not _is_binary_indicator_column(categories):
            codes = column.iloc[:, 0].cat.codes.to_frame(name)
            require_finite_values(codes.where(codes >= 0))
            columns.append(codes.to_numpy() == np.arange(1, len(categories)))
            names += [f"{name}={category} vs {categories[0]}" for category in categories[1:]]
            continue
        require_finite_values(column)
        if not categories and any(isinstance(value, str) for value in column.iloc[:1, 0]):
            _log.warning(
                "Column %s contains strings that are treated as a numeric covariate. If its values are category "
                "codes, convert it to a pandas Categorical.",
                name,
            )
        columns.append(to_numeric_table(column))
        names.append(str(name))
    return np.hstack(columns, dtype=np.float64), tuple(names)


def encode_new_cases(x: Any, names: tuple[str, ...]) -> FloatArray:
    """Convert a table to the design matrix of a fitted model, whose columns have the given `names`.

    A data frame's columns and categories are matched by name, because a few new cases rarely have all categories.

    Raises:
        ConfigError: If a column or a value is missing, or the model does not know a category.
    """
    if hasattr(x, "columns"):
        x = x.rename(columns=str)
        return np.column_stack([_encode_covariate(x, name, names) for name in names])
    rows, _ = design_matrix(x)
    if rows.shape[1] != len(names):
        raise ConfigError(
            f"The array has {rows.shape[1]} columns, but the Cox model has {len(names)} covariates.",
            f"Pass these columns, in this order: {', '.join(names)}.",
        )
    return rows


def _encode_covariate(table: Any, name: str, names: tuple[str, ...]) -> FloatArray:
    """Return the design matrix's column `name`, which is either in `table` or indicates one of its categories."""
    sources = [column for column in table.columns if column == name]
    sources = sources or [column for column in table.columns if name.startswith(f"{column}=")]
    if len(sources) != 1:
        raise ConfigError(
            f"The table needs exactly one column for the Cox model's covariate {name!r}.",
            "Name its columns as in training.",
        )
    source = sources[0]
    if source == name:
        require_finite_values(table[[name]])
        return np.array(to_numeric_table(table[[name]])[:, 0], np.float64)
    contrasts = [each.removeprefix(f"{source}=") for each in names if each.startswith(f"{source}=")]
    categories = [str(value) for value in table[source]]
    for category in dict.fromkeys(categories):
        if not any(each.startswith(f"{category} vs ") or each.endswith(f" vs {category}") for each in contrasts):
            raise ConfigError(
                f"Column {source} contains {category!r:.60}, which is not one of the Cox model's categories.",
                f"The model compares {', '.join(contrasts)}.",
            )
    return np.array([name.startswith(f"{source}={category} vs ") for category in categories], np.float64)


def _is_binary_indicator_column(categories: list[Any]) -> bool:
    """Return whether the categories are two consecutive numbers, such as 0 and 1. Such a column keeps its name and values."""
    try:
        first, second = map(float, categories)
    except (TypeError, ValueError):
        return False
    return second - first == 1
