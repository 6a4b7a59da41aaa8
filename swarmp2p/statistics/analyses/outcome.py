"""The outcome column of an analysis, and lookups of columns in the data dictionary."""

import difflib
from typing import TypeAlias

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition
from swarmp2p.statistics.analyses.analysis import AnalysisPlan
from swarmp2p.statistics.analyses.settings import obvious_event
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray

BoolArray: TypeAlias = NDArray[np.bool_]

DECLARE_CODES_HINT = 'If it holds codes, list them in its line of data.toml: type = "string", categories = [1, 2].'


def find_column(plan: AnalysisPlan, name: str, setting: str) -> ColumnDefinition:
    """Return the definition of the column that `setting` names, or raise `ConfigError` if there is none."""
    columns = {column.name: column for column in plan.dictionary.fields}
    if name not in columns:
        choices = difflib.get_close_matches(name, columns) or [*columns]
        raise ConfigError(
            f"The setting `{setting}` in analysis.toml names the column {name!r}, which data.toml does not define.",
            f"Choose from: {', '.join(choices):.300}.",
        )
    return columns[name]


def outcome_column(plan: AnalysisPlan) -> ColumnDefinition | None:
    """Return the definition of the outcome column, or None if the analysis has no outcome."""
    name = plan.settings.outcome or plan.dictionary.label
    return find_column(plan, name, "outcome") if name else None


def positive_categories(plan: AnalysisPlan) -> tuple[str, ...]:
    """Return the outcome's categories that count as the event. The result is empty unless the outcome is binary."""
    column, chosen = outcome_column(plan), plan.settings.positive
    allowed = column.allowed_values if column else ()
    if chosen and not {*chosen} < {*allowed}:
        raise ConfigError(
            "The setting `positive` in analysis.toml must list some, but not all, categories of the outcome column.",
            f"Choose from: {', '.join(allowed)}." if allowed else "Remove `positive`, or choose a categorical outcome.",
        )
    if chosen or column is None or len(allowed) != 2:
        return chosen
    return (obvious_event(allowed) or allowed[1],)


def category_codes(table: pd.DataFrame, column: ColumnDefinition) -> FloatArray:
    """Return each row's position in `category_names(column)`, or NaN for a missing value."""
    if column.type == "boolean":
        return np.asarray(table[column.name], np.float64)
    codes: FloatArray = table[column.name].cat.codes.to_numpy(float)
    return np.where(codes < 0, np.nan, codes)


def category_names(column: ColumnDefinition) -> tuple[str, ...]:
    """Return the categories of a categorical or Boolean column, beginning with the reference category."""
    return ("no", "yes") if column.type == "boolean" else column.categories


def find_category(column: ColumnDefinition, value: str | int, setting: str) -> str:
    """Return the category that `setting` names, or raise `ConfigError`. A Boolean's may also be written as 0 and 1."""
    categories, name = category_names(column), str(value)
    if column.type == "boolean":
        name = {"0": "no", "false": "no", "1": "yes", "true": "yes"}.get(name.lower(), name)
    if name not in categories:
        raise ConfigError(
            f"`{setting}` is {value!r:.60}, which is not a category of the column {column.name!r}.",
            f"Choose from: {', '.join(categories):.300}." if categories else "List its `categories` in data.toml.",
        )
    return name


def read_values(table: pd.DataFrame, column: ColumnDefinition) -> FloatArray:
    """Return a column's numbers or category codes, with NaN for a missing value."""
    return category_codes(table, column) if category_names(column) else np.asarray(table[column.name], np.float64)
