"""Reads the rows to predict for, and adds their identifiers and warnings to the predictions."""

import logging
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular import reader
from swarmp2p.ml.tabular.data_dictionary import (
    ColumnDefinition,
    DataDictionary,
    SiteColumnSettings,
    SiteSettings,
    normalize_text,
    read_site_settings,
)
from swarmp2p.ml.tabular.encodings import decode_cell_text
from swarmp2p.ml.tabular.identifier_detection import (
    find_patient_id_column,
    is_concept_column,
    split_column_name,
)
from swarmp2p.ml.tabular.training_ranges import MIN_TRAINING_VALUES, MISSING_CODE, TOO_HIGH, TOO_LOW, UNCHECKED

log = logging.getLogger(__name__)

WARNING_COLUMN, ROW_NUMBER_COLUMN = "warning", "row"
_RECORD_ID_PATTERN = re.compile(r"(.* )?(id|uid|uuid|identifier|pseudonym)")
_MAX_PROBLEMS_IN_SUMMARY = 10
_MIN_ROWS_OF_EMPTY_COLUMN = 10


@dataclass(frozen=True, slots=True)
class PredictionTable:
    """The new rows, and the identifiers that the model does not see. The latter are indexed by the file's row numbers."""

    rows: pd.DataFrame
    identifiers: pd.DataFrame

    def annotate(self, predictions: pd.DataFrame, verdicts: NDArray[Any]) -> pd.DataFrame:
        """Append the identifiers and a warning for each row, and log one summary.

        Args:
            predictions: One row for each of `rows`.
            verdicts: The result of `compare_with_training`.

        Raises:
            ConfigError: An identifier has the name of another output column.
        """
        if clashing := sorted({*self.identifiers} & {*predictions, WARNING_COLUMN}):
            raise ConfigError(f"The output already has a column {clashing[0]!r}.", "Rename that column of the input.")
        problems = {text: found for text, found in self._find_problems(verdicts) if found.any()}
        warnings = np.full(len(self.rows), "", object)
        for text, found in problems.items():
            warnings[found] += f", {text}"
        if summary := " ".join(self._summarize(problems, verdicts)):
            log.warning("%s", summary)
        output = pd.concat([predictions, self.identifiers.reset_index(drop=True)], axis=1)
        return output.assign(**{WARNING_COLUMN: [text.removeprefix(", ") for text in warnings]})

    def _find_problems(self, verdicts: NDArray[Any]) -> Iterator[tuple[str, NDArray[np.bool_]]]:
        yield "all predictors are empty", self.rows.isna().all(axis=1).to_numpy() & (not self.rows.empty)
        for position, name in enumerate(self.rows):
            yield f"{name} is far below this site's training data", verdicts[:, position] == TOO_LOW
            yield f"{name} is far above this site's training data", verdicts[:, position] == TOO_HIGH
            yield f"{name} looks like a code and is read as missing", verdicts[:, position] == MISSING_CODE

    def _summarize(self, problems: dict[str, NDArray[np.bool_]], verdicts: NDArray[Any]) -> Iterator[str]:
        if problems:
            details = [
                f"{text} in row {self.identifiers.index[found.argmax()]}"
                + f" and {found.sum() - 1:,} more" * int(found.sum() > 1)
                for text, found in [*problems.items()][:_MAX_PROBLEMS_IN_SUMMARY]
            ]
            yield (
                f"Check the input for {np.any([*problems.values()], axis=0).sum():,} of {len(self.rows):,} predictions: "
                f"{'; '.join(details)}. The column `{WARNING_COLUMN}` marks them all."
            )
        if np.isin(verdicts, (TOO_LOW, TOO_HIGH)).any():
            yield "Such values may be real, and may occur at other sites, whose ranges are not shared."
        if np.isin(verdicts, (TOO_LOW, TOO_HIGH, MISSING_CODE)).any():
            yield "For another unit or a missing-value code, set the column's `factor` or `missingValues` in own.toml."
        if len(self.rows) >= _MIN_ROWS_OF_EMPTY_COLUMN and (
            empty := ", ".join(self.rows.columns[self.rows.isna().all()])
        ):
            yield f"No row has a value for {empty:.300}."
        if unchecked := ", ".join(self.rows.columns[(verdicts == UNCHECKED).any(axis=0)]):
            yield (
                f"Check the units of {unchecked:.300} yourself, because fewer than {MIN_TRAINING_VALUES} training values "
                f"were found at this site to compare them with."
            )


def read_prediction_table(
    path: Path, dictionary: DataDictionary, own: Path | None, keep: Sequence[str], fields: Sequence[ColumnDefinition]
) -> PredictionTable:
    """Read the predictors `fields`, and the columns `keep` or else those that seem to identify a row.

    Raises:
        ConfigError: The table does not fit the dictionary, or lacks a column of `keep`.
    """
    site = read_site_settings(own, dictionary) if own else SiteSettings()
    names = {field.name: name for field in fields if (name := _local_name(field.name, site))}
    header = [*map(decode_cell_text, reader.open_table(path, names, site).header.cells)]
    if absent := [name for name in keep if normalize_text(name) not in {*map(normalize_text, header)} - {""}]:
        raise ConfigError(f"{path} has no column {absent[0]!r} to keep.", f"Choose from: {', '.join(header):.500}.")
    kept = {f"{name} (kept)": name for name in keep or _find_identifiers(header, dictionary, site)}
    # The site's codes for a missing value apply only to predictors, so that patient 999 keeps that number.
    # Undeclared codes are left to `compare_with_training`, which finds them even in a single row.
    definitions = [
        replace(field, missing_values=field.missing_values | site.missing_values, infers_missing_codes=False)
        for field in fields
    ]
    definitions += [ColumnDefinition(key, "string") for key in kept]
    columns = {**site.columns, **{key: SiteColumnSettings(name) for key, name in kept.items()}}
    frame = reader.read_numbered_rows(
        path, DataDictionary((*definitions,)), replace(site, columns=columns, missing_values=frozenset())
    )
    identifiers = frame[[*kept]].rename(columns=kept)
    if not kept and (np.diff(frame.index) > 1).any():
        log.warning("%s has lines without a record. Match the predictions by the column `%s`.", path, ROW_NUMBER_COLUMN)
        identifiers[ROW_NUMBER_COLUMN] = frame.index
    return PredictionTable(frame.drop(columns=[*kept]).reset_index(drop=True), identifiers)


def _local_name(name: str, site: SiteSettings) -> str:
    column = site.columns[name].column if name in site.columns else None
    return name if column is None else column


def _find_identifiers(header: Sequence[str], dictionary: DataDictionary, site: SiteSettings) -> list[str]:
    """Return the columns with patient and record numbers. Names are not copied unless the user asks for them."""
    used = {normalize_text(_local_name(field.name, site)) for field in dictionary.fields}
    counts = Counter(map(normalize_text, header))
    others = [name for name in header if (word := normalize_text(name)) and word not in used and counts[word] == 1]
    patient = {*map(normalize_text, (_local_name(dictionary.patient_id, site), find_patient_id_column(others)))}
    return [
        name
        for name in others
        if normalize_text(name) in patient
        or (_RECORD_ID_PATTERN.fullmatch(split_column_name(name)) and not is_concept_column(name))
    ]
