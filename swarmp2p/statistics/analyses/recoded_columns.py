"""The columns through which a proposer could choose single patients, by condensing their values in `data.toml`."""

from collections.abc import Mapping

import pandas as pd

from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition, DataDictionary, SiteSettings
from swarmp2p.tables.columns import ColumnReadState
from swarmp2p.tables.number_parsing import parse_number

MAX_PLAIN_VALUES = 20
"""The most distinct values of a column that is not taken to identify patients."""


def may_select_patients(column: ColumnDefinition) -> bool:
    """Return whether a definition chooses among a column's values. All sites get the same answer."""
    if column.is_numeric:
        return any(map(_has_digit, column.missing_values)) or bool(column.other_values and not column.accepts_limits)
    is_recoded = column.codes or column.other_values or column.missing_values
    return bool(column.allowed_values) and (bool(is_recoded) or len(column.categories) > MAX_PLAIN_VALUES)


def selects_patients(table: pd.DataFrame, column: ColumnDefinition) -> bool:
    """Return whether `mark_selecting_columns` has marked a column of a site's table."""
    return _name_mark(column) in table


def mark_selecting_columns(
    table: pd.DataFrame, lost_values: Mapping[str, int], dictionary: DataDictionary, own: SiteSettings
) -> pd.DataFrame:
    """Mark each column that has many values in the file, and that the dictionary has condensed or thinned.

    A mark is a further column, so that it stays with every selection of rows.

    Args:
        table: A site's rows.
        lost_values: The attribute of their `TableReading`.
        dictionary: The dictionary with which they were read.
        own: The site's settings. Its own missing values are not the proposer's choice.
    """
    marks = {}
    for column in filter(may_select_patients, dictionary.fields):
        confirmed = ColumnReadState.from_settings(ColumnDefinition(column.name), own).missing_values
        words = [text for text in column.missing_values - confirmed if not parse_number(text)]
        lost = lost_values.get(column.name, 0) + sum(_has_digit(word) or not column.is_numeric for word in words)
        if (lost or not column.is_numeric) and lost + table[column.name].nunique() > MAX_PLAIN_VALUES:
            marks[_name_mark(column)] = True
    return pd.concat([table, pd.DataFrame(marks, table.index)], axis=1) if marks else table


def _has_digit(text: str) -> bool:
    return any(map(str.isdigit, text))


def _name_mark(column: ColumnDefinition) -> str:
    return f"{column.name} (recoded by data.toml)"
