"""Reads the rows to predict for, and adds their identifiers and warnings to the predictions."""

import logging
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import (
    ColumnDefinition,
    DataDictionary,
    SiteColumnSettings,
    SiteSettings,
    normalize_text,
    read_site_settings,
)
from swarmp2p.tables import reader
from swarmp2p.tables.identifier_detection import (
    find_patient_id_column,
    is_concept_column,
    split_column_name,
)
from swarmp2p.tables.training_ranges import MIN_TRAINING_VALUES, TOO_HIGH, TOO_LOW, UNCHECKED
from swarmp2p.tables.value_conversion import UnexpectedCells

log = logging.getLogger(__name__)

WARNING_COLUMN, ROW_NUMBER_COLUMN = "warning", "row"
_RECORD_ID_PATTERN = re.compile(r"(.* )?(id|uid|uuid|identifier|pseudonym)")
_MAX_PROBLEMS_IN_SUMMARY = 10
_MIN_ROWS_OF_EMPTY_COLUMN = 10
_MIN_ROWS_OF_CONSTANT_MODEL = 20


@dataclass(frozen=True, slots=True)
class PredictionTable:
    """A table to predict for.

    Attributes:
        rows: The predictors of the rows that the model receives.
        identifiers: The columns that bypass the model, for all rows, indexed by the file's row numbers.
        is_usable: Which of all rows are in `rows`.
        unexpected: The cells that the dictionary does not allow.
    """

    rows: pd.DataFrame
    identifiers: pd.DataFrame
    is_usable: NDArray[np.bool_]
    unexpected: Sequence[UnexpectedCells]

    def annotate(
        self,
        predictions: pd.DataFrame,
        verdicts: NDArray[Any],
        failures: Sequence[str] = (),
        omissions: Iterable[tuple[str, NDArray[np.bool_]]] = (),
    ) -> pd.DataFrame:
        """Append the identifiers and a warning for each row, and log one summary.

        Args:
            predictions: One row for each of `rows`.
            verdicts: The result of `compare_with_training`.
            failures: The reasons not to rely on the model, which mark every row.
            omissions: A clause for each value that the model lacks, and which of `rows` it affects.

        Raises:
            ConfigError: An identifier has the name of another output column.
        """
        if clashing := sorted({*self.identifiers} & {*predictions, WARNING_COLUMN}):
            raise ConfigError(f"The output already has a column {clashing[0]!r}.", "Rename that column of the input.")
        problems: dict[str, NDArray[np.bool_]] = {}
        for text, found in self._find_problems(verdicts):
            if found.any():
                problems[text] = found | problems.get(text, False)
        if not failures and self._is_constant(predictions):
            failures = ["the model predicts the same for all of these rows"]
        for failure in failures:
            log.warning("Do not rely on the predictions, because %s.", failure)
        warnings = np.full(len(self.identifiers), "".join(f", {failure}" for failure in failures), object)
        for text, found in problems.items():
            warnings[found] += f", {text}"
        is_affected = np.zeros(len(warnings), np.bool_)
        for text, found in omissions:
            rows = np.flatnonzero(self.is_usable)[found]
            warnings[rows] += f", {text}"
            is_affected[rows] = True
        if is_affected.any():
            log.warning(
                "%s of %s predictions depend on values that the model or this table lacks. The column `%s` names them.",
                f"{is_affected.sum():,}",
                f"{len(warnings):,}",
                WARNING_COLUMN,
            )
        if summary := " ".join(self._summarize(problems, verdicts)):
            log.warning("%s", summary)
        predictions = predictions.set_axis(np.flatnonzero(self.is_usable)).reindex(range(len(self.identifiers)))
        output = pd.concat([predictions, self.identifiers.reset_index(drop=True)], axis=1)
        return output.assign(**{WARNING_COLUMN: [text.removeprefix(", ") for text in warnings]})

    def find_empty_columns(self) -> list[str]:
        """Return the predictors that no row has a value for. In a few rows, that happens by chance."""
        return [*self.rows.columns[self.rows.isna().all()]] if len(self.rows) >= _MIN_ROWS_OF_EMPTY_COLUMN else []

    def _is_constant(self, predictions: pd.DataFrame) -> bool:
        """Return whether many different rows get the same numbers. A sound model may ignore the columns that vary."""
        numbers = predictions.select_dtypes("number")
        if numbers.empty or (numbers != numbers.iloc[0]).any(axis=None):
            return False
        return (
            bool((self.rows.nunique() != 1).all()) and len(self.rows.drop_duplicates()) >= _MIN_ROWS_OF_CONSTANT_MODEL
        )

    def _find_problems(self, verdicts: NDArray[Any]) -> Iterator[tuple[str, NDArray[np.bool_]]]:
        for cells in self.unexpected:
            outcome = f"is read as {cells.replacement}" if cells.replacement else "prevents a prediction"
            yield f"{cells.column} has an unexpected value that {outcome}", cells.mask
        for text, found in self._find_implausible_rows(verdicts):
            mask = self.is_usable.copy()
            mask[self.is_usable] = found
            yield text, mask

    def _find_implausible_rows(self, verdicts: NDArray[Any]) -> Iterator[tuple[str, NDArray[np.bool_]]]:
        yield "all predictors are empty", self.rows.isna().all(axis=1).to_numpy() & (not self.rows.empty)
        for position, name in enumerate(self.rows):
            yield f"{name} is far below this site's training data", verdicts[:, position] == TOO_LOW
            yield f"{name} is far above this site's training data", verdicts[:, position] == TOO_HIGH

    def _summarize(self, problems: dict[str, NDArray[np.bool_]], verdicts: NDArray[Any]) -> Iterator[str]:
        if problems:
            marked = np.any([*problems.values()], axis=0).sum()
            details = [
                f"{text} in row {self.identifiers.index[found.argmax()]}"
                + f" and {found.sum() - 1:,} more" * int(found.sum() > 1)
                for text, found in [*problems.items()][:_MAX_PROBLEMS_IN_SUMMARY]
            ]
            yield (
                f"Check the input for {marked:,} of {len(self.identifiers):,} predictions: "
                f"{'; '.join(details)}. The column `{WARNING_COLUMN}` marks them all."
            )
        if np.isin(verdicts, (TOO_LOW, TOO_HIGH)).any():
            yield "Such values may be real, and may occur at other sites, whose ranges are not shared."
            yield "For another unit or a missing-value code, set `factor` or `missing_values` in own.toml."
        yield from (str(cells.error) for cells in self.unexpected[:_MAX_PROBLEMS_IN_SUMMARY] if cells.error)
        if empty := ", ".join(self.find_empty_columns()):
            yield f"No row has a value for {empty:.300}."
        if unchecked := ", ".join(self.rows.columns[(verdicts == UNCHECKED).any(axis=0)]):
            yield (
                f"Check the units of {unchecked:.300} yourself, because this project folder lacks the training table, "
                f"or that table has fewer than {MIN_TRAINING_VALUES} values to compare them with."
            )


def read_prediction_table(
    path: Path, dictionary: DataDictionary, own: Path | None, keep: Sequence[str], fields: Sequence[ColumnDefinition]
) -> PredictionTable:
    """Read the predictors `fields`, and the columns `keep` or else those that seem to identify a row.

    Raises:
        ConfigError: The table does not fit the dictionary, or lacks a column of `keep`.
    """
    site = read_site_settings(own, dictionary) if own else SiteSettings()
    header = reader.read_header(path, [field.name for field in fields], site)
    unread = {field.name for field in dictionary.fields} - {field.name for field in fields}
    relevant = replace(site, columns={name: each for name, each in site.columns.items() if name not in unread})
    reader.check_unused_settings(path, replace(dictionary, fields=(*fields,)), relevant, is_whole_dataset=False)
    if absent := [name for name in keep if normalize_text(name) not in {*map(normalize_text, header)} - {""}]:
        raise ConfigError(f"{path} has no column {absent[0]!r} to keep.", f"Choose from: {', '.join(header):.500}.")
    kept = {f"{name} (kept)": name for name in keep or _find_identifiers(header, dictionary, site)}
    definitions = (*fields, *(ColumnDefinition(key, "string", is_identifier=True) for key in kept))
    columns = {**site.columns, **{key: SiteColumnSettings(name) for key, name in kept.items()}}
    reading = reader.read_cells(path, DataDictionary(definitions), replace(site, columns=columns))
    reader.raise_column_errors(reading.code_errors)
    frame = reading.frame
    is_usable = _find_usable_rows(reading)
    identifiers = frame[[*kept]].rename(columns=kept)
    if not kept and (np.diff(frame.index) > 1).any():
        log.warning("%s has lines without a record. Match the predictions by the column `%s`.", path, ROW_NUMBER_COLUMN)
        identifiers[ROW_NUMBER_COLUMN] = frame.index
    return PredictionTable(
        frame[is_usable].drop(columns=[*kept]).reset_index(drop=True), identifiers, is_usable, reading.unexpected
    )


def _find_usable_rows(reading: reader.TableReading) -> NDArray[np.bool_]:
    """Raise `ConfigError` if there are none, or if most of a column is invalid, as it is in another unit or coding."""
    is_usable = np.ones(len(reading.frame), bool)
    for cells in reading.unexpected:
        if not cells.replacement:
            is_usable &= ~cells.mask
    reader.raise_column_errors(
        [cells.error for cells in reading.unexpected if cells.mask.mean() > 0.5 or not is_usable.any()]
    )
    return is_usable


def _find_identifiers(header: Sequence[str], dictionary: DataDictionary, site: SiteSettings) -> list[str]:
    """Return the columns with patient and record numbers. Names are not copied unless the user asks for them."""
    used = {normalize_text(site.local_name(field.name)) for field in dictionary.fields}
    counts = Counter(map(normalize_text, header))
    others = [name for name in header if (word := normalize_text(name)) and word not in used and counts[word] == 1]
    patient = {*map(normalize_text, (site.local_name(dictionary.patient_id), find_patient_id_column(others)))}
    return [
        name
        for name in others
        if normalize_text(name) in patient
        or (_RECORD_ID_PATTERN.fullmatch(split_column_name(name)) and not is_concept_column(name))
    ]
