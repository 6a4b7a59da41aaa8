"""Reads a table without a data dictionary, and finds out which columns hold numbers and which hold words."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

import numpy as np
import pandas as pd

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import (
    DEFAULT_MISSING_VALUES,
    ColumnDefinition,
    SiteSettings,
    compose_accents,
    normalize_text,
    read_site_settings,
)
from swarmp2p.tables import identifier_detection
from swarmp2p.tables.columns import ColumnReadState, FloatArray, read_column_cells
from swarmp2p.tables.identifier_detection import FactorizedColumnCodes
from swarmp2p.tables.number_parsing import cell_text, is_number, parse_limit, parse_number
from swarmp2p.tables.reader import open_table, parse_measurement_unit_cell
from swarmp2p.tables.reader_interface import TableSource
from swarmp2p.tables.value_conversion import FALSE_WORDS, TRUE_WORDS, ColumnConverter

MISSING_VALUE_PLACEHOLDERS = frozenset({"?", "??", "-", "--", "–", ".", "n.a.", "k.a.", "#null!", "missing"})
NUMERIC_MISSING_VALUE_WORDS = MISSING_VALUE_PLACEHOLDERS | {
    "unknown",
    "unk",
    "nd",
    "n.d.",
    "n.b.",
    "notdone",
    "notmeasured",
    "unbekannt",
}
"""Words for a missing number that reveal nothing about a person. In text columns, only `MISSING_VALUE_PLACEHOLDERS`
apply.
"""
STANDARD_BINARY_CATEGORY_PAIRS = (
    ("F", "M"),
    ("female", "male"),
    ("no", "yes"),
    ("false", "true"),
    ("N", "Y"),
    ("0_no", "1_yes"),
    ("negative", "positive"),
)
"""Pairs of categories that the draft may list however few people have them, because it always lists both."""
_MAX_GROUPS = 7
_AMBIGUOUS_DECIMAL_MARK_REASON = (
    "the point or comma in numbers such as 1.012 could be a decimal separator or a thousands separator. To include "
    'the column, set decimal = "." or decimal = "," in the file own.toml next to the table, and run the command '
    "again"
)


@dataclass
class ColumnProfile:
    """The contents of one table column: either `numbers`, or distinct `words` with each row's index in `indices`."""

    name: str
    column: ColumnReadState
    unit: str = ""
    numbers: FloatArray | None = None
    words: list[str] = field(default_factory=list)
    indices: FactorizedColumnCodes = field(default_factory=lambda: np.empty(0, np.intp))
    missing_values: list[str] = field(default_factory=list)
    missing_codes: list[str] = field(default_factory=list)
    """Further missing values, which have a note of their own."""
    is_shared: bool = False
    """Whether the words are known to describe many patients each, however they are spelled."""
    exclusion_reason: str = ""
    error: str = ""
    notes: list[str] = field(default_factory=list)

    @cached_property
    def codes(self) -> FactorizedColumnCodes:
        codes: FactorizedColumnCodes = self.indices if self.numbers is None else pd.factorize(self.numbers)[0]
        return codes

    @property
    def values(self) -> FloatArray:
        """The numbers that are not missing."""
        return np.empty(0) if self.numbers is None else self.numbers[np.isfinite(self.numbers)]

    def mark_missing(self, codes: Sequence[float]) -> None:
        """Treat the numbers `codes` as missing values."""
        assert self.numbers is not None
        self.numbers[np.isin(self.numbers, codes)] = np.nan
        self.missing_codes += map(cell_text, codes)
        vars(self).pop("codes", None)

    def convert_to_words(self) -> None:
        """Treat the numbers as codes for categories."""
        self.indices, distinct = pd.factorize(self.numbers, sort=True)
        self.words, self.numbers = [*map(cell_text, distinct.tolist())], None
        vars(self).pop("codes", None)


def profile_table(path: Path, settings: Path | None) -> tuple[list[ColumnProfile], list[str]]:
    """Return the contents of each named column, and notes on how the file was read."""
    site = read_site_settings(settings, None) if settings else SiteSettings()
    source = open_table(path, None, site)
    positions, rows = source.header.positions, [*source.sample.values()]
    if not rows:
        raise ConfigError(
            f"The table {path} has no data rows.", "Use a table that has at least one row below the column names."
        )
    samples = {
        name: [row[position] if position < len(row) else "" for row in rows] for name, position in positions.items()
    }
    numeric = {name for name, cells in samples.items() if _looks_numeric(cells[:1] * (len(cells) == 1) + cells[1:20])}
    numeric |= {name for name, position in positions.items() if _has_numeric_codes(source, position)}
    units = _detect_unit_row(samples, numeric)
    profiles = _read_column_profiles(source, path, site, numeric, units)
    # The first rows can mislead, as with a laboratory value that was measured only later.
    if (corrected := {profile.name for profile in profiles if _is_mostly_numeric(profile)}) != numeric:
        profiles = _read_column_profiles(source, path, site, corrected, units)
    _require_header(profiles, path)
    unnamed = [
        str(position + 1)
        for position, cell in enumerate(source.header.cells[: source.header.width])
        if not normalize_text(cell)
    ]
    notes = [f"Column {', '.join(unnamed)} is left out of data.toml, because it has no name."] if unnamed else []
    notes += [f"The table is read with the settings in {settings}."] * bool(settings)
    if sheet := source.chosen_sheet:
        notes.append(
            f'Using the sheet {sheet!r}. To use another one, set sheet = "…" in the file own.toml next to the table.'
        )
    return profiles, notes


def _has_numeric_codes(source: TableSource, position: int) -> bool:
    return position in source.metadata and any(map(is_number, source.metadata[position].value_labels))


def _looks_numeric(cells: Sequence[str]) -> bool:
    count = 0
    for cell in cells:
        count += 0 if normalize_text(cell) in DEFAULT_MISSING_VALUES else _rate_as_number(cell)
        if count >= 3:
            break
    return count > 0


def _is_mostly_numeric(profile: ColumnProfile) -> bool:
    if _has_labeled_categories(profile) or _has_groups_like_limits(profile):
        return False
    if profile.numbers is not None:
        non_numeric_counts = [
            count
            for cell, (_, count) in profile.column.unknown.items()
            if normalize_text(cell_text(cell)) not in NUMERIC_MISSING_VALUE_WORDS
        ]
        plain_numbers = len(profile.values) - sum(map(len, profile.column.beyond_limits))
        return not non_numeric_counts or sum(non_numeric_counts) < plain_numbers
    counts = np.bincount(profile.indices[profile.indices >= 0])
    return bool(np.dot([*map(_rate_as_number, profile.words)], counts) > 0)


def _has_groups_like_limits(profile: ColumnProfile) -> bool:
    """Return whether a column has a few groups such as "<7", "7" and ">7", which would merge if read as limits."""
    column = profile.column
    texts = profile.words
    if profile.numbers is not None and column.limits:
        plain = np.unique(np.delete(profile.numbers, np.concatenate(column.beyond_limits)))
        texts = [*{*map(normalize_text, column.limits)}, *map(cell_text, plain[np.isfinite(plain)].tolist())]
    if len(texts) > min(_MAX_GROUPS, len(profile.indices if profile.numbers is None else profile.numbers) / 5):
        return False
    values = [number.value for text in texts if (number := parse_number(text) or parse_limit(text))]
    return any(map(parse_limit, texts)) and len({*values}) < len(values) and all(value.is_integer() for value in values)


def _rate_as_number(text: str) -> int:
    """Return 1 for a number and -1 for a word. "<40" gets 0, since it may be a laboratory result or an age group."""
    return (
        1 if is_number(text) else 0 if normalize_text(text) in NUMERIC_MISSING_VALUE_WORDS or parse_limit(text) else -1
    )


def _has_labeled_categories(profile: ColumnProfile) -> bool:
    """Return whether nearly all numbers have value labels. A scale with labels only at its ends is a measurement."""
    if not (labels := profile.column.metadata.value_labels.keys() - profile.column.label_values.keys()):
        return False
    distinct, counts = np.unique(profile.values, return_counts=True)
    is_labeled = np.array([cell_text(value) in labels for value in distinct.tolist()], bool)
    return bool(is_labeled.sum() * 2 > len(distinct) and counts[is_labeled].sum() >= 0.9 * counts.sum())


def _detect_unit_row(samples: dict[str, list[str]], numeric: set[str]) -> dict[str, str]:
    """Return the unit of each column if the first row has short texts in numeric columns and nothing else."""
    first = {name: text for name, cells in samples.items() if (text := parse_measurement_unit_cell(cells[0]))}
    if not first.keys() <= numeric or any(len(text) > 15 for text in first.values()):
        return {}
    are_units = (
        not (is_number(text) or parse_limit(text))
        and normalize_text(text) not in DEFAULT_MISSING_VALUES | NUMERIC_MISSING_VALUE_WORDS
        for text in first.values()
    )
    return first if all(are_units) else {}


def _read_column_profiles(
    source: TableSource, path: Path, site: SiteSettings, numeric: set[str], units: dict[str, str]
) -> list[ColumnProfile]:
    names = source.header.positions
    # "None" is a usual category, so it is kept as written.
    fields = [
        ColumnDefinition(name) if name in numeric else ColumnDefinition(name, "string", categories=("None",))
        for name in names
    ]
    profiles = {
        item.name: ColumnProfile(item.name, ColumnReadState.from_settings(item, site), units.get(item.name, ""))
        for item in fields
    }
    collected = read_column_cells(
        source, path, [item.column for item in profiles.values()], skip_units=bool(units), keep_empty=False, copies=3.5
    )
    if not len(collected.rows):
        raise ConfigError(
            f"The table {path} has no data rows.", "Use a table that has at least one row below the column names."
        )
    for column, values in zip(collected.numeric, collected.values, strict=True):
        values[np.isinf(values)] = np.nan
        profiles[column.definition.name].numbers = values
    # Columns that may be left out must not be the only evidence of the decimal mark.
    kept = [
        item
        for item in collected.numeric
        if not item.unknown and not identifier_detection.is_identifier_column(item.definition.name)
    ]
    marks = {mark for column in collected.numeric for mark in column.mark_evidence}
    is_evident = any(column.mark_evidence for column in kept)
    converter = ColumnConverter(
        path, collected.rows, marks if is_evident else (), source.hides_formats, site.missing_values
    )
    for profile in profiles.values():
        try:
            if profile.numbers is None:
                _index_distinct_text_values(profile)
            else:
                converter.resolve_marks(profile.column, profile.numbers)
        except ConfigError as error:
            is_mixed = profile.column.mark_evidence or profile.column.decimal
            profile.error = (
                f"its number format is inconsistent: {str(error).rstrip('.')}"
                if is_mixed
                else _AMBIGUOUS_DECIMAL_MARK_REASON
            )
    return [*profiles.values()]


def _index_distinct_text_values(profile: ColumnProfile) -> None:
    """Assign an index to each word of a text column, treating spellings that differ only in case and spaces as one."""
    column, known, indices = profile.column, dict[str, int](), []
    texts = [compose_accents(cell_text(cell)) for cell in column.words]
    texts = [text if column.is_missing(text) else column.labeled_text(text) for text in texts]
    texts = [column.mapped_value(text) or text for text in texts]
    # A dash often means "no" or "none", unless both answers are spelled out.
    spelled = {*map(normalize_text, texts)}
    is_complete = (spelled & TRUE_WORDS and spelled & FALSE_WORDS) or any(
        {*map(normalize_text, pair)} <= spelled for pair in STANDARD_BINARY_CATEGORY_PAIRS
    )
    placeholders = MISSING_VALUE_PLACEHOLDERS if is_complete else MISSING_VALUE_PLACEHOLDERS - {"-", "--", "–"}
    for text in texts:
        if normalize_text(text) in placeholders:
            profile.missing_values.append(text)
        if column.is_missing(text) or normalize_text(text) in placeholders:
            indices.append(-1)
            continue
        indices.append(known.setdefault(normalize_text(text), len(known)))
        profile.words += [text] * (len(known) > len(profile.words))
    profile.indices = np.array(indices, np.intp)[np.concatenate(column.codes)]


def _require_header(profiles: Sequence[ColumnProfile], path: Path) -> None:
    """Reject a table whose first row holds data instead of column names, because that row would appear in the drafted
    data dictionary, which other members see.
    """
    numbered = [profile.name for profile in profiles if is_number(profile.name)]
    is_default = len(numbered) > 2 and numbered == [*map(str, range(len(numbered)))]  # pandas numbers unnamed columns.
    # A word above a column of numbers proves that the row is a header, even if a name such as "smoker" also occurs as a
    # value in its column.
    is_named = any(
        candidate.numbers is not None
        and re.fullmatch(r"[^\W\d]{3}.*", candidate.name)
        and normalize_text(candidate.name) not in DEFAULT_MISSING_VALUES | NUMERIC_MISSING_VALUE_WORDS
        for candidate in profiles
    )
    for profile in profiles:
        name = profile.name
        if (
            (is_number(name) and not is_default)
            or identifier_detection.is_date(name)
            or (not is_named and normalize_text(name) in {*map(normalize_text, profile.words[:1000])})
        ):
            raise ConfigError(
                f"The first row of {path} seems to contain patient data instead of column names: one of its "
                f"cells is {name!r}.",
                "Insert a header row at the top with a name for each column. Do not use numbers as names.",
            )
