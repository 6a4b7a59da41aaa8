"""Refuses a table in which one patient would count as several, which falsifies results and minimum counts."""

from dataclasses import replace
from pathlib import Path

from swarmp2p.common.toml_output import toml_key, toml_string
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition, DataDictionary, SiteSettings, normalize_text
from swarmp2p.tables import reader
from swarmp2p.tables.identifier_detection import find_patient_id_column, is_certain_patient_id_column


def refuse_uncounted_repeats(path: Path, dictionary: DataDictionary, site: SiteSettings, identifier: str) -> None:
    """Raise `ConfigError` if a column that is named like a patient number has one value for several counted patients.

    Args:
        path: The table.
        dictionary: The data dictionary.
        site: The site's settings.
        identifier: The table's column by which patients are counted, or an empty string if each row is one.
    """
    column = _find_other_identifier(path, dictionary, site, identifier)
    if not column or not _has_uncounted_repeats(path, site, column, identifier):
        return
    if dictionary.patient_id:
        fix = f"set {toml_key(dictionary.patient_id)}.column = {toml_string(column)} in own.toml"
    else:
        fix = f"the author of the analyses must set patientId = {toml_string(column)} in data.toml"
    raise ConfigError(
        f"{path}: the column {column!r} has repeated values, but their rows would count as different patients.",
        f'If it identifies patients, {fix}. Otherwise, set {toml_key(column)}.column = "" in the file own.toml next to '
        "the table.",
    )


def _find_other_identifier(path: Path, dictionary: DataDictionary, site: SiteSettings, identifier: str) -> str:
    fields = [field.name for field in dictionary.fields]
    dismissed = [name for name in site.columns if not site.local_name(name)]
    explained = {*map(normalize_text, (identifier, *map(site.local_name, fields), *dismissed))}
    others = [name for name in reader.read_header(path, fields, site) if normalize_text(name) not in explained]
    # Beside a declared identifier, a column such as `id` is more likely to number something else.
    return find_patient_id_column(filter(is_certain_patient_id_column, others) if identifier else others)


def _has_uncounted_repeats(path: Path, site: SiteSettings, column: str, identifier: str) -> bool:
    fields = tuple(ColumnDefinition(name, "string", is_identifier=True) for name in (column, identifier) if name)
    try:
        with reader.silence_table_read_warnings():
            rows = reader.read_cells(path, DataDictionary(fields), replace(site, columns={})).frame
    except ConfigError:  # A column that nothing uses must not stop the work.
        return False
    patients = rows.drop_duplicates() if identifier else rows
    return bool(patients[column].dropna().duplicated().any())
