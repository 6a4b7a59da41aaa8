"""Reads a site's training table together with the patient of each row."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd

from swarmp2p.common.toml_output import toml_key
from swarmp2p.ml.metrics import format_count
from swarmp2p.ml.tabular.data_dictionary import (
    ColumnDefinition,
    DataDictionary,
    SiteColumnSettings,
    SiteSettings,
    normalize_text,
)
from swarmp2p.ml.tabular.extreme_values import describe_extreme_columns
from swarmp2p.tables import reader
from swarmp2p.tables.identifier_detection import find_patient_id_column, is_certain_patient_id_column
from swarmp2p.tables.patient_split import number_patients
from swarmp2p.tables.repeated_patients import refuse_uncounted_repeats

_IDENTIFIER = "patient identifier"


def read_patient_table(path: Path, dictionary: DataDictionary, site: SiteSettings) -> pd.DataFrame:
    """Read a table like `reader.read_table`, index it by `number_patients`, and warn of its extreme values."""
    fields = dictionary.fields
    if column := _find_identifier(path, dictionary, site):
        fields = (*fields, ColumnDefinition(_IDENTIFIER, "string", is_identifier=True))
        settings = replace(site.columns.get(dictionary.patient_id, SiteColumnSettings()), column=column)
        site = replace(site, columns={**site.columns, _IDENTIFIER: settings})
    reading = reader.read_cells(path, replace(dictionary, fields=fields), site)
    table = reader.finish_reading(replace(reading, frame=reading.frame.copy(deep=False)), dictionary, path)
    _warn_of_extreme_values(reading, dictionary, path)
    identifiers = table.pop(_IDENTIFIER) if column else pd.Series(None, table.index, object)
    is_known = identifiers.notna().to_numpy()
    if column and not is_known.all():
        reader.log.warning(
            "%s: the patient identifier %r has no value in %s of the rows, so each of them counts as another patient.",
            path,
            column,
            format_count((~is_known).sum()),
        )
    numbers = np.zeros(len(table), np.uint64)
    numbers[is_known] = number_patients(identifiers[is_known])
    numbers[~is_known] = number_patients(table[~is_known])
    return table.set_axis(pd.Index(numbers, name="patient"))


def _find_identifier(path: Path, dictionary: DataDictionary, site: SiteSettings) -> str:
    """Return the column that identifies patients at this site, or an empty string.

    Its values stay here, so the site need not have the agreed column, and may have one although none was agreed.
    """
    if (chosen := site.columns.get(dictionary.patient_id, SiteColumnSettings()).column) is not None:
        return chosen
    fields = [field.name for field in dictionary.fields]
    header = reader.read_header(path, fields, site)
    if dictionary.patient_id and normalize_text(dictionary.patient_id) in map(normalize_text, header):
        return dictionary.patient_id
    taken = {*map(normalize_text, (*map(site.local_name, fields), *site.private_columns))}
    unused = (name for name in header if normalize_text(name) not in taken)
    found = find_patient_id_column(filter(is_certain_patient_id_column, unused))
    if dictionary.patient_id and not found:
        refuse_uncounted_repeats(path, dictionary, site, "")
        reader.log.warning(
            "%s lacks the patient identifier %r, so each row counts as another patient. If patients have several rows, "
            'the test metrics will be too good. Set %s.column in own.toml to your identifier, or to "" if there is none.',
            path,
            dictionary.patient_id,
            toml_key(dictionary.patient_id),
        )
    return found


def _warn_of_extreme_values(reading: reader.TableReading, dictionary: DataDictionary, path: Path) -> None:
    rows = reading.frame.index.to_numpy()
    suspected = {suspicion.column for suspicion in reading.suspicions}  # The reader has named their codes.
    names = [field.name for field in dictionary.fields if field.is_numeric and field.name not in suspected]
    for finding in describe_extreme_columns(((name, reading.frame[name]) for name in names), rows):
        reader.log.warning("%s: the %s.", path, finding)
