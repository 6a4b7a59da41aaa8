"""Reads a member's table as the data dictionary defines it.

A cell's meaning follows from the file's notation and labels, the dictionary and the site's settings. The other rows'
values can cause a warning or an error that names the fix, but never change that meaning.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.toml_output import toml_key
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.metrics import format_count
from swarmp2p.ml.tabular.data_dictionary import (
    DataDictionary,
    SiteColumnSettings,
    SiteSettings,
    compose_accents,
    loaded_data_dictionary_paths,
    normalize_text,
    read_data_dictionary,
    read_site_settings,
)
from swarmp2p.ml.tabular.declared_ranges import attach_declared_ranges
from swarmp2p.ml.tabular.site_schema import SITE_SETTINGS_FILENAME
from swarmp2p.ml.tabular.toml_keys import suggest_key
from swarmp2p.tables import spreadsheets, typed_files
from swarmp2p.tables.columns import CollectedColumnCells, ColumnReadState, read_column_cells
from swarmp2p.tables.file_formats import CsvFile
from swarmp2p.tables.reader_interface import TableSource, explaining_lack_of_memory
from swarmp2p.tables.suspicions import Suspicion
from swarmp2p.tables.value_conversion import FALSE_WORDS, TRUE_WORDS, ColumnConverter, UnexpectedCells

log = logging.getLogger(__name__)

MAX_REPORTED_COLUMN_ERRORS = 50


@dataclass(frozen=True, slots=True)
class TableReading:
    """All rows of a table, indexed by the file's row numbers, and what was noticed in them."""

    frame: pd.DataFrame
    unexpected: list[UnexpectedCells]
    suspicions: list[Suspicion]
    code_errors: list[ConfigError]
    """The refusals of those suspicions that would falsify the results."""
    lost_values: Mapping[str, int]
    """For each column, how many distinct values the dictionary has merged with others or made missing. Words in
    `missingValues` may not count, because the parser drops them."""


def table(
    path: str | Path,
    dictionary: str | Path = "data.toml",
    own: str | Path | None = None,
    *,
    labeled: bool = True,
    tolerates_codes: bool = False,
    read: Callable[[Path, DataDictionary, SiteSettings], pd.DataFrame] | None = None,
) -> pd.DataFrame:
    """Read a table file into a DataFrame that follows the data dictionary, as `swarmp2p.read_table` documents.

    `read` takes the place of this module's `read_table`. See `SiteSettings` for `tolerates_codes`.

    Raises:
        ConfigError: The table does not fit the dictionary. The error gives the row, column, value and fix.
    """
    path = Path(path)
    data_dictionary, text = read_data_dictionary(Path(dictionary)), Path(dictionary).read_bytes()
    settings_path = Path(own) if own else find_site_settings(path)
    site = read_site_settings(settings_path, data_dictionary) if settings_path else SiteSettings()
    site = replace(site, tolerates_codes=tolerates_codes)
    check_unused_settings(path, data_dictionary, site, is_whole_dataset=labeled)
    read = read or read_table
    if not labeled:
        return read(
            path,
            DataDictionary(
                tuple(definition for definition in data_dictionary.fields if definition.name != data_dictionary.label)
            ),
            site,
        )
    warn_of_missing_booleans(data_dictionary, site, settings_path)
    frame = read(path, data_dictionary, site)
    attach_declared_ranges(frame, data_dictionary)
    loaded_data_dictionary_paths[text] = Path(dictionary).absolute()
    return frame


def check_unused_settings(
    path: Path, dictionary: DataDictionary, site: SiteSettings, *, is_whole_dataset: bool = True
) -> None:
    """Distinguish typing errors in `own.toml` from settings for columns that only other studies use.

    Unless the table `is_whole_dataset`, it may lack such columns.

    Raises:
        ConfigError: A name resembles a field, and is no column of the dataset.
    """
    fields = [definition.name for definition in dictionary.fields]
    if not (unused := sorted(filter(site.local_name, site.columns.keys() - {*fields, dictionary.patient_id}))):
        return
    used = {normalize_text(site.local_name(name)): name for name in fields}
    header = {*map(normalize_text, read_header(path, [name for name in fields if name != dictionary.label], site))}
    for name in unused:
        column = normalize_text(site.local_name(name))
        if column in used and _has_conversion(site, name) and not _has_conversion(site, used[column]):
            message = "%s: the settings under %r are ignored, because data.toml calls that column %r. Copy them."
            log.warning(message, site.path, name, used[column])
        elif column not in header:
            problem = f"{site.path} has the unknown key {name!r}, which is no column of data.toml or {path}."
            suggestion = suggest_key(name, fields)
            if suggestion and is_whole_dataset:
                raise ConfigError(problem, suggestion)
            if suggestion or is_whole_dataset:
                log.warning("%s %s", problem, suggestion or "Correct or remove it.")


def _has_conversion(site: SiteSettings, name: str) -> bool:
    return name in site.columns and replace(site.columns[name], column=None) != SiteColumnSettings()


def read_header(path: Path, fields: Sequence[str], site: SiteSettings) -> list[str]:
    """Return the names of all columns of a table that has the given fields."""
    names = {name: column for name in fields if (column := site.local_name(name))}
    return [*map(compose_accents, open_table(path, names, site).header.cells)]


def warn_of_missing_booleans(data_dictionary: DataDictionary, site: SiteSettings, settings_path: Path | None) -> None:
    """Warn if a site's code for missing values is also a value of its Boolean columns."""
    if clashing := site.missing_values & (TRUE_WORDS | FALSE_WORDS) and [
        definition.name for definition in data_dictionary.fields if definition.type == "boolean"
    ]:
        message = (
            "%s: `missing_values` applies to all columns, so valid yes/no values in %s are treated as missing. "
            "Set it for individual columns instead, with COLUMN.missing_values = […]."
        )
        log.warning(message, settings_path, ", ".join(clashing))


def find_site_settings(path: Path) -> Path | None:
    """Return the path of the site's settings file, `own.toml`, beside a table or, if the table is a symbolic link and
    has none, beside the link's target.

    Raises:
        ConfigError: The settings would be ignored because their file is misnamed or is a broken link.
    """
    candidates = [
        path.with_name(SITE_SETTINGS_FILENAME),
        *([path.resolve().with_name(SITE_SETTINGS_FILENAME)] if path.is_symlink() else []),
    ]
    existing = [file for file in candidates if file.is_symlink() or file.exists()]
    if (
        existing[1:]
        and all(file.is_file() for file in existing)
        and existing[0].read_bytes() != existing[1].read_bytes()
    ):
        log.warning(
            "Reading %s with the settings in %s. A second settings file, %s, has different content and is ignored.",
            path,
            *existing,
        )
    if existing:
        return existing[0]
    for candidate in candidates:
        for name in ("own.toml.txt", "own.toml.toml", "own.txt", "own.tml", "Own.toml", "OWN.TOML", "OWN.toml"):
            if (misnamed := candidate.with_name(name)).is_file() and misnamed.resolve() != path.resolve():
                raise ConfigError(
                    f"{misnamed} looks like a settings file for the table, but it has the wrong name and would be ignored.",
                    f"Rename it to {SITE_SETTINGS_FILENAME}, or remove it.",
                )
    return None


def open_table(path: Path, names: Mapping[str, str] | None, settings: SiteSettings) -> TableSource:
    """Open a table file and find its header. `names` gives each field's column name, or is None for all."""
    if path.is_dir():
        raise ConfigError(
            f"{path} is a directory, and partitioned tables are not supported.", "Combine its parts into one file."
        )
    if path.suffix.lower() == ".por":
        raise ConfigError(f"{path} is an SPSS portable file, which is not supported.", "Save it as .sav.")
    if not path.is_file():
        raise ConfigError(
            f"The table file {path} was not found.",
            "Check the path. It must point to one CSV, spreadsheet, Parquet, SPSS, Stata or SAS file.",
        )
    if is_text_table(path):
        return CsvFile(path, names, settings)
    if file_format := typed_files.detect_typed_format(path):
        return _import_typed_reader(path, file_format)(path, file_format, names, settings)
    return spreadsheets.Spreadsheet(path, names, settings)


def is_text_table(path: Path) -> bool:
    """Return whether `open_table` reads a file as delimited text."""
    return not typed_files.detect_typed_format(path) and path.suffix.lower() not in spreadsheets.SPREADSHEET_SUFFIXES


def _import_typed_reader(path: Path, file_format: str) -> type[typed_files.TypedFile]:
    is_parquet = file_format == typed_files.PARQUET
    try:
        require_package_extra_installed("formats", "pyarrow" if is_parquet else "pyreadstat")
    except ConfigError as error:
        raise ConfigError(f"Reading the {file_format} file {path} needs the `formats` extra.", error.hint) from None
    if is_parquet:
        from swarmp2p.tables.parquet import ParquetFile

        return ParquetFile
    from swarmp2p.tables.readstat_files import ReadStatFile

    return ReadStatFile


@contextmanager
def silence_table_read_warnings() -> Iterator[None]:
    """Silence the reader's warnings about values and skipped rows, where they would repeat what the user was told."""
    loggers = [logging.getLogger(f"{__package__}.{module}") for module in ("value_conversion", "reader")]
    was_disabled = [logger.disabled for logger in loggers]
    for logger in loggers:
        logger.disabled = True
    try:
        yield
    finally:
        for logger, disabled in zip(loggers, was_disabled, strict=True):
            logger.disabled = disabled


def read_table(path: Path, dictionary: DataDictionary, settings: SiteSettings) -> pd.DataFrame:
    """Read a table file into a DataFrame, using a data dictionary and site settings that are already loaded."""
    return finish_reading(read_cells(path, dictionary, settings), dictionary, path)


def finish_reading(reading: TableReading, dictionary: DataDictionary, path: Path) -> pd.DataFrame:
    """Return the usable rows of the file at `path`, or raise `ConfigError` for its unexpected cells and codes."""
    raise_column_errors([*(cells.error for cells in reading.unexpected), *reading.code_errors])
    frame = _without_unlabeled_rows(reading.frame, dictionary, path)
    frame.index = pd.RangeIndex(len(frame))
    return frame


def read_cells(path: Path, dictionary: DataDictionary, settings: SiteSettings) -> TableReading:
    """Read a table for any purpose. The caller must handle the unexpected cells and `code_errors`."""
    with explaining_lack_of_memory(path):
        return _read_cells(path, dictionary, settings)


def _read_cells(path: Path, dictionary: DataDictionary, settings: SiteSettings) -> TableReading:
    columns = [ColumnReadState.from_settings(definition, settings) for definition in dictionary.fields]
    present = [column for column in columns if column.settings.column != ""]
    source = open_table(
        path, {column.definition.name: column.settings.column or column.definition.name for column in present}, settings
    )
    skip_units = _has_unit_row(source, present, dictionary.label, path)
    collected = read_column_cells(
        source, path, present, skip_units=skip_units, keep_empty=not dictionary.label, copies=1.5
    )
    if not len(collected.rows):
        raise ConfigError(
            f"The table {path} has no data rows.", "Use a table that has at least one row below the column names."
        )
    marks = {mark for column in collected.numeric for mark in column.mark_evidence}
    converter = ColumnConverter(path, collected.rows, marks, source.hides_formats, settings.missing_values)
    frame = _build_dataframe(columns, collected, converter)
    frame.index = collected.rows
    settings_file = settings.path or (path.with_name(SITE_SETTINGS_FILENAME) if path.parent.name == "data" else None)
    code_errors = []
    for suspicion in converter.suspicions:
        message = f"{path}, {suspicion.describe(settings_file)}"
        if suspicion.would_falsify and not settings.tolerates_codes:
            code_errors.append(ConfigError(message))
        else:
            log.warning("%s", message)
    return TableReading(frame, converter.unexpected, converter.suspicions, code_errors, converter.lost_values)


def raise_column_errors(errors: Sequence[ConfigError | None]) -> None:
    """Raise one `ConfigError` with a line for each error, if any, so that the user can correct them all at once."""
    if lines := [str(error) for error in errors if error]:
        if more := lines[MAX_REPORTED_COLUMN_ERRORS:]:
            lines[MAX_REPORTED_COLUMN_ERRORS:] = [f"{len(more):,} more columns have errors."]
        raise ConfigError("\n".join(lines))


def _without_unlabeled_rows(frame: pd.DataFrame, dictionary: DataDictionary, path: Path) -> pd.DataFrame:
    if (
        not dictionary.label
        or dictionary.keeps_unlabeled
        or not (unlabeled := frame[dictionary.label].isna().to_numpy()).any()
    ):
        return frame
    problem = (
        f"{path}: the label column {dictionary.label!r} has no value in "
        f"{format_count(unlabeled.sum())} of the rows. The first is row {frame.index[unlabeled][0]}."
    )
    if not dictionary.skips_unlabeled or unlabeled.all():
        raise ConfigError(
            problem,
            "Fill in the missing values, or delete these rows. To read unlabeled rows for prediction, pass labeled=False.",
        )
    log.warning("%s These rows are skipped, as configured by `unlabeledRows` in data.toml.", problem)
    return frame[~unlabeled].copy()


def _build_dataframe(
    columns: Sequence[ColumnReadState], collected: CollectedColumnCells, converter: ColumnConverter
) -> pd.DataFrame:
    numbers, count = iter(collected.values), len(collected.rows)
    other_columns: dict[str, Any] = {}
    errors = []
    for column in columns:
        definition = column.definition
        try:
            if column.settings.column == "":
                missing = np.full(count, np.nan)
                other_columns[definition.name] = (
                    pd.Categorical(missing, [*definition.categories]) if definition.categories else missing
                )
            elif definition.is_numeric:
                converter.convert_numbers(column, next(numbers))
            else:
                other_columns[definition.name] = converter.convert_texts(column)
                column.codes.clear()
        except ConfigError as error:
            errors.append(error)
    if errors:
        raise_column_errors([*(cells.error for cells in converter.unexpected), *errors])
    frame = pd.DataFrame(
        collected.values.T, columns=[column.definition.name for column in collected.numeric], copy=False
    )
    if (
        len(other_columns) >= 100
    ):  # pandas warns about that many insertions, which would otherwise avoid copying the numbers.
        return pd.concat([frame, pd.DataFrame(other_columns)], axis=1)[[column.definition.name for column in columns]]
    for position, column in enumerate(columns):
        if column.definition.name in other_columns:
            frame.insert(position, column.definition.name, other_columns.pop(column.definition.name))
    return frame


def parse_measurement_unit_cell(cell: str) -> str:
    """Return the unit of measurement that a cell names, in a table that lists its columns' units in the row below the
    header.
    """
    return compose_accents(cell).strip("[]()- ")


def _has_unit_row(source: TableSource, columns: Sequence[ColumnReadState], label: str, path: Path) -> bool:
    """Return whether the first row below the header lists units of measurement. A row with a value in the label column
    is instead a data row whose numbers are missing.

    Raises:
        ConfigError: A unit differs from the one in the data dictionary.
    """
    number, row = next(iter(source.sample.items()), (0, ()))
    cells = {
        name: parse_measurement_unit_cell(row[position])
        for name, position in source.header.positions.items()
        if position < len(row)
    }
    numeric = [
        (column, text)
        for column in columns
        if column.definition.is_numeric and (text := cells.get(column.definition.name))
    ]
    units = [(column, text) for column, text in numeric if column.definition.unit]
    if (
        not units
        or (cells.get(label) and all(column.definition.name != label for column, _ in numeric))
        or any(
            normalize_text(text) != normalize_text(column.definition.unit) and any(map(str.isdigit, text))
            for column, text in numeric
        )
        or any(text.isdigit() or column.is_missing(text) or column.mapped_value(text) for column, text in units)
    ):
        return False
    for column, text in units:
        name, unit = column.definition.name, column.definition.unit
        if normalize_text(text) != normalize_text(unit):
            raise ConfigError(
                f"{path}, row {number} gives the unit of {name} as {text}, but the data dictionary requires {unit}.",
                f"Delete that row of units, and convert the values from {text} to {unit} by setting "
                f"{toml_key(name)}.factor = NUMBER in the file own.toml next to the table.",
            )
    return True
