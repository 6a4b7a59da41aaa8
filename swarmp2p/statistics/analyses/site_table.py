"""A site's table as the built-in analyses need it: with all rows, and with a number for each patient."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd

from swarmp2p.common.toml_output import toml_key
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition, DataDictionary, SiteSettings, normalize_text
from swarmp2p.simulation.partitions import partition_data
from swarmp2p.statistics.analyses.recoded_columns import mark_selecting_columns
from swarmp2p.tables import reader
from swarmp2p.tables.repeated_patients import refuse_uncounted_repeats


def read_site_table(path: Path, dictionary: DataDictionary, own: SiteSettings) -> pd.DataFrame:
    """Read a table without skipping any row, and replace the patients' identifiers with serial numbers.

    Raises:
        ConfigError: If the table does not fit the dictionary, a row has no identifier, or a patient would count twice.
    """
    reader.warn_of_missing_booleans(dictionary, own, own.path)
    reader.check_unused_settings(path, dictionary, own)
    _require_unambiguous_columns(path, dictionary, own)
    rows = _read_with_column(path, dictionary, own, name := dictionary.patient_id)
    refuse_uncounted_repeats(path, dictionary, own, own.local_name(name))
    if not name:
        return rows
    if not own.local_name(name):
        return rows.assign(**{name: np.arange(len(rows))})
    if missing := int(rows[name].isna().sum()):
        raise ConfigError(
            f"{path}: the patient identifier {name!r} has no value in {missing:,} of the rows.",
            f'Fill it in. If each row is another patient, you can instead set {toml_key(name)}.column = "" in own.toml.',
        )
    return rows.assign(**{name: pd.factorize(rows[name])[0]})


def split_site_table(
    path: Path, dictionary: DataDictionary, own: SiteSettings, members: int | None, partition: str | None, seed: int
) -> dict[str, pd.DataFrame]:
    """Split a table among simulated sites. The rows keep their order, and a patient's rows follow the first of them."""
    keys = rows = read_site_table(path, dictionary, own)
    patients = rows[dictionary.patient_id] if dictionary.patient_id else rows.index.to_series()
    if column := (partition or "").partition("by_column;column=")[2]:
        known = [name for name in rows if normalize_text(name) == normalize_text(column)]
        values = rows[known[0]] if known else _read_with_column(path, dictionary, own, column)[column]
        keys = rows.assign(**{column: values})
        if dictionary.patient_id:  # Sites number their patients independently.
            patients = keys.groupby([column, dictionary.patient_id], sort=False, dropna=False, observed=True).ngroup()
    firsts = keys[~patients.duplicated()].reset_index(drop=True)
    data = (firsts, pd.factorize(firsts[dictionary.label], sort=True)[0]) if dictionary.label else firsts
    parts = partition_data(data, members, partition, seed)
    return {name: rows[patients.isin(numbers)].reset_index(drop=True) for name, numbers in parts.items()}


def _require_unambiguous_columns(path: Path, dictionary: DataDictionary, own: SiteSettings) -> None:
    """Refuse a misspelled private column, and a second name for a column, under which the gate would not recognize it."""
    fields = [column.name for column in dictionary.fields]
    renamed = {normalize_text(own.local_name(name)): name for name in fields if own.local_name(name) != name}
    for name in fields:
        if name not in own.columns and (other := renamed.get(normalize_text(name))):
            raise ConfigError(
                f"The fields {other!r} and {name!r} of data.toml would both read the same column of {path}.",
                f"Ask the proposer to remove one, or set {toml_key(name)}.column in own.toml.",
            )
    header = {*map(normalize_text, reader.read_header(path, fields, own))} if own.private_columns else set()
    if unknown := [name for name in own.private_columns if normalize_text(name) not in header]:
        raise ConfigError(
            f"`private_columns` in {own.path} lists {unknown[0]!r}, which is no column of {path}.",
            "Use the names in the table's header.",
        )


def _read_with_column(path: Path, dictionary: DataDictionary, own: SiteSettings, name: str) -> pd.DataFrame:
    fields = (*dictionary.fields, ColumnDefinition(name, "string")) if name else dictionary.fields
    keeps_unlabeled = dictionary.keeps_unlabeled or dictionary.skips_unlabeled
    extended = replace(dictionary, fields=fields, keeps_unlabeled=keeps_unlabeled)
    reading = reader.read_cells(path, extended, own)
    return mark_selecting_columns(reader.finish_reading(reading, extended, path), reading.lost_values, dictionary, own)
