"""The columns through which a proposer could choose single patients, by condensing their values in `data.toml`."""

from dataclasses import replace
from pathlib import Path

import pandas as pd

from swarmp2p.ml.tabular import reader
from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition, DataDictionary, SiteSettings
from swarmp2p.ml.tabular.number_parsing import parse_number

MAX_PLAIN_VALUES = 20
"""The most distinct values of a column that is not taken to identify patients."""


def may_select_patients(column: ColumnDefinition) -> bool:
    """Return whether a definition chooses among a column's values. All sites get the same answer."""
    if column.is_numeric:
        return any(map(parse_number, column.missing_values))
    is_recoded = column.codes or column.other_values or column.missing_values
    return bool(column.allowed_values) and (bool(is_recoded) or len(column.categories) > MAX_PLAIN_VALUES)


def selects_patients(table: pd.DataFrame, column: ColumnDefinition) -> bool:
    """Return whether `mark_selecting_columns` has marked a column of a site's table."""
    return _name_mark(column) in table


def mark_selecting_columns(
    table: pd.DataFrame, path: Path, dictionary: DataDictionary, own: SiteSettings
) -> pd.DataFrame:
    """Mark each column that has many values in the file, and that the dictionary has condensed or thinned in `table`.

    A mark is a further column, so that it stays with every selection of rows.
    """
    if not (columns := [*filter(may_select_patients, dictionary.fields)]):
        return table
    fields = tuple(_without_recoding(column) if column in columns else column for column in dictionary.fields)
    with reader.silence_table_read_warnings():
        raw = reader.read_cells(path, replace(dictionary, fields=fields), own).frame
    marks = {
        _name_mark(column): True
        for column in columns
        if raw[column.name].nunique() > MAX_PLAIN_VALUES
        and (not column.is_numeric or raw[column.name].count() > table[column.name].count())
    }
    return pd.concat([table, pd.DataFrame(marks, table.index)], axis=1)


def _without_recoding(column: ColumnDefinition) -> ColumnDefinition:
    if not column.is_numeric:
        return ColumnDefinition(column.name, "string")
    words = frozenset(text for text in column.missing_values if not parse_number(text))
    return ColumnDefinition(column.name, unit=column.unit, missing_values=words, other_values=column.other_values)


def _name_mark(column: ColumnDefinition) -> str:
    return f"{column.name} (recoded by data.toml)"
