"""Drafting of a data dictionary from one member's table.

All members receive the draft, so it contains no identifiers, no words that few people have, and no limits, because a
column's minimum is one person's value. Every decision is explained in notes, which stay with the member.
"""

import logging
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

import numpy as np
import pandas as pd

from swarmp2p.common.toml_output import toml_string
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular import identifier_detection
from swarmp2p.ml.tabular.columns import ColumnReadState, FloatArray, read_column_cells
from swarmp2p.ml.tabular.data_dictionary import (
    DEFAULT_MISSING_VALUES,
    UNLISTED_VALUES_AS_MISSING,
    ColumnDefinition,
    SiteSettings,
    normalize_text,
    parse_data_dictionary_text,
    read_site_settings,
)
from swarmp2p.ml.tabular.encodings import decode_cell_text, require_western_encoding
from swarmp2p.ml.tabular.identifier_detection import MAX_CATEGORIES_PER_COLUMN, FactorizedColumnCodes
from swarmp2p.ml.tabular.number_parsing import UnreadableCell, cell_text, is_number
from swarmp2p.ml.tabular.reader import find_site_settings, open_table, parse_measurement_unit_cell, read_table
from swarmp2p.ml.tabular.reader_interface import TableSource
from swarmp2p.ml.tabular.value_conversion import FALSE_WORDS, TRUE_WORDS, ColumnConverter, are_unknown_categories_rare

MIN_PERSONS_PER_CATEGORY, MIN_PERSONS_PER_CLASS = 10, 3
"""The number of people who must share a word before the draft lists it, since rarer words may reveal who is in the
table.

The lower threshold applies to a label that needs its rare classes.
"""
_MISSING_VALUE_PLACEHOLDERS = frozenset({"?", "??", "-", "--", "–", ".", "n.a.", "k.a.", "#null!", "missing"})
_NUMERIC_MISSING_VALUE_WORDS = _MISSING_VALUE_PLACEHOLDERS | {
    "unknown",
    "unk",
    "nd",
    "n.d.",
    "n.b.",
    "notdone",
    "notmeasured",
    "unbekannt",
}
"""Words for a missing number that reveal nothing about a person. In text columns, only `_MISSING_VALUE_PLACEHOLDERS`
apply.
"""
_STANDARD_BINARY_CATEGORY_PAIRS = (
    ("F", "M"),
    ("female", "male"),
    ("no", "yes"),
    ("false", "true"),
    ("N", "Y"),
    ("negative", "positive"),
)
"""Pairs of categories that the draft may list however few people have them, because it always lists both."""
_AMBIGUOUS_DECIMAL_MARK_REASON = (
    "the point or comma in numbers such as 1.012 could be a decimal separator or a thousands separator. To include "
    'the column, set decimal = "." or decimal = "," in the file own.toml next to the table, and run the command '
    "again"
)
_DRAFT_FILE_HEADER_COMMENT = """\
# This data dictionary describes the table columns that all sites use. It was generated from your table, so review it:
# 1. Delete the lines of any columns that the model should not use.
# 2. For each numeric column, fill in the unit and add the range of possible values, for example:
#    constraints = { minimum = 0, maximum = 120 }
# All settings are described in docs/guides/training/tabular-data.md in the swarmp2p documentation.
"""


@dataclass(frozen=True, slots=True)
class DataDictionaryDraft:
    """A data dictionary that was drafted from a table.

    Attributes:
        text: The content of `data.toml`.
        label: The name of the target column.
        notes: Which columns were left out or treated specially, and why. They may quote cells and must not be shared.
    """

    text: str
    label: str
    notes: tuple[str, ...]


@dataclass
class _ColumnProfile:
    """The contents of one table column: either `numbers`, or distinct `words` with each row's index in `indices`."""

    name: str
    column: ColumnReadState
    unit: str = ""
    numbers: FloatArray | None = None
    words: list[str] = field(default_factory=list)
    indices: FactorizedColumnCodes = field(default_factory=lambda: np.empty(0, np.intp))
    missing_values: list[str] = field(default_factory=list)
    exclusion_reason: str = ""
    error: str = ""
    notes: list[str] = field(default_factory=list)

    @cached_property
    def codes(self) -> FactorizedColumnCodes:
        codes: FactorizedColumnCodes = self.indices if self.numbers is None else pd.factorize(self.numbers)[0]
        return codes


class _UnusableColumn(Exception):
    """The error for a table column that cannot be included in the automatically drafted data dictionary. Its message
    gives the reason.
    """


def draft_data_dictionary_from_table(
    path: Path, label: str | None = None, *, for_statistics: bool = False
) -> DataDictionaryDraft:
    """Draft a data dictionary (the column definitions that all members share) from the contents of the table at `path`.

    Args:
        path: A CSV file or spreadsheet. The site's settings in an `own.toml` beside it are respected.
        label: The column to be learned. By default it is the last one that is not an identifier, a date or the site.
        for_statistics: Whether to keep the rows without a label, and to name the patient identifier.

    Raises:
        ConfigError: The table cannot be read, has no header, or has no usable label.
    """
    settings = find_site_settings(path)
    with _silence_table_read_warnings():
        profiles, notes = _profile_table(path, settings)
        person_keys = _exclude_identifiers(profiles, label)
        target = _choose_label_column(profiles, label, path)
        lines = [
            line for profile in profiles if (line := _format_column_toml(profile, person_keys, profile is target, path))
        ]
        if len(lines) == 1 < len(profiles):
            raise ConfigError(
                f"{path} has no usable columns from which to predict {target.name!r}.",
                " ".join(_format_drafting_notes(profiles)),
            )
        text = f"{_DRAFT_FILE_HEADER_COMMENT}label = {toml_string(target.name)}  # the column that the model predicts\n"
        if for_statistics:
            text += 'unlabeledRows = "keep"  # each analysis counts the rows that it excludes\n'
            text += _draft_patient_id(profiles, notes)
        elif unlabeled := int((target.codes < 0).sum()):
            text += 'unlabeledRows = "skip"\n'
            target.notes.append(
                f"is the label and has no value in {unlabeled} rows, so these rows are skipped (see "
                f"`unlabeledRows` in data.toml)"
            )
        text += "fields = [\n" + "".join(f"  {{ {line} }},\n" for line in lines) + "]\n"
        dictionary = parse_data_dictionary_text(text)
        read_table(path, dictionary, read_site_settings(settings, dictionary) if settings else SiteSettings())
    return DataDictionaryDraft(text, target.name, (*notes, *_format_drafting_notes(profiles)))


def _draft_patient_id(profiles: list[_ColumnProfile], notes: list[str]) -> str:
    """Return the line that names the patient identifier, and replace that column's profile with a note."""
    excluded = {profile.name: profile for profile in profiles if profile.exclusion_reason and profile.codes.max() > 0}
    if not (name := identifier_detection.find_patient_id_column(excluded)):
        notes.append(
            "No patient identifier was recognized, so each row counts as one patient. If that is wrong, set `patientId` "
            "in data.toml."
        )
        return '# patientId = "COLUMN"\n'
    codes = excluded[name].codes
    profiles[:] = [profile for profile in profiles if profile.name != name]
    notes.append(
        f"Column {name!r} is the patient identifier (`patientId` in data.toml). Its values never leave a site."
    )
    if codes.max() + 1 < (codes >= 0).sum():
        notes.append(
            f"The {len(codes):,} rows belong to {codes.max() + 1:,} patients. Set `repeated_patients` in analysis.toml to "
            f"say how to treat several rows of a patient."
        )
    return f"patientId = {toml_string(name)}  # only used to count patients, and never sent\n"


def draft_dictionary(path: Path) -> tuple[str, str]:
    """Draft a data dictionary for a table with `draft_data_dictionary_from_table`, and return only its text and label."""
    draft = draft_data_dictionary_from_table(path)
    return draft.text, draft.label


@contextmanager
def _silence_table_read_warnings() -> Iterator[None]:
    """Silence the table reader's warnings about the settings `otherValues` and `unlabeledRows` while a data dictionary
    is drafted, because the draft's own notes explain them better.
    """
    loggers = [logging.getLogger(f"{__package__}.{module}") for module in ("value_conversion", "reader")]
    was_disabled = [logger.disabled for logger in loggers]
    for logger in loggers:
        logger.disabled = True
    try:
        yield
    finally:
        for logger, disabled in zip(loggers, was_disabled, strict=True):
            logger.disabled = disabled


def _format_drafting_notes(profiles: Sequence[_ColumnProfile]) -> Iterator[str]:
    """Yield one sentence for each reason why columns were left out of a drafted data dictionary or treated specially,
    naming all columns that it applies to.
    """
    columns: dict[str, list[str]] = {}
    for profile in profiles:
        for note in (
            [f"is left out of data.toml, because {profile.exclusion_reason}"]
            if profile.exclusion_reason
            else profile.notes
        ):
            columns.setdefault(note, []).append(profile.name)
    for note, names in columns.items():
        more = f" and {len(names) - 20:,} more" if names[20:] else ""
        yield f"{'Each of the columns' if names[1:] else 'Column'} {', '.join(map(repr, names[:20]))}{more} {note}."


def _profile_table(path: Path, settings: Path | None) -> tuple[list[_ColumnProfile], list[str]]:
    site = read_site_settings(settings, None) if settings else SiteSettings()
    source = open_table(path, None, site)
    positions, rows = source.header.positions, [*source.sample.values()]
    if not rows:
        raise ConfigError(
            f"The table {path} has no data rows.", "Use a table that has at least one row below the column names."
        )
    require_western_encoding(source.header.cells, f"{path}, header")
    samples = {
        name: [row[position] if position < len(row) else "" for row in rows] for name, position in positions.items()
    }
    numeric = {name for name, cells in samples.items() if _looks_numeric(cells[:1] * (len(cells) == 1) + cells[1:20])}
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


def _looks_numeric(cells: Sequence[str]) -> bool:
    count = 0
    for cell in cells:
        count += (
            1
            if is_number(cell)
            else 0
            if normalize_text(cell) in DEFAULT_MISSING_VALUES or normalize_text(cell) in _NUMERIC_MISSING_VALUE_WORDS
            else -1
        )
        if count >= 3:
            break
    return count > 0


def _is_mostly_numeric(profile: _ColumnProfile) -> bool:
    if profile.numbers is not None:
        non_numeric_counts = [
            count
            for cell, (_, count) in profile.column.unknown.items()
            if normalize_text(cell_text(cell)) not in _NUMERIC_MISSING_VALUE_WORDS
        ]
        return not non_numeric_counts or sum(non_numeric_counts) < np.isfinite(profile.numbers).sum()
    counts = np.bincount(profile.indices[profile.indices >= 0])
    signs = [
        1 if is_number(word) else 0 if normalize_text(word) in _NUMERIC_MISSING_VALUE_WORDS else -1
        for word in profile.words
    ]
    return bool(np.dot(signs, counts) > 0)


def _detect_unit_row(samples: dict[str, list[str]], numeric: set[str]) -> dict[str, str]:
    """Return the unit of each column if the first row has short texts in numeric columns and nothing else."""
    first = {name: text for name, cells in samples.items() if (text := parse_measurement_unit_cell(cells[0]))}
    if not first.keys() <= numeric or any(len(text) > 15 for text in first.values()):
        return {}
    are_units = (
        not is_number(text.lstrip("<>"))
        and normalize_text(text) not in DEFAULT_MISSING_VALUES | _NUMERIC_MISSING_VALUE_WORDS
        for text in first.values()
    )
    return first if all(are_units) else {}


def _read_column_profiles(
    source: TableSource, path: Path, site: SiteSettings, numeric: set[str], units: dict[str, str]
) -> list[_ColumnProfile]:
    names = source.header.positions
    # "None" is a usual category, so it is kept as written.
    fields = [
        ColumnDefinition(name) if name in numeric else ColumnDefinition(name, "string", categories=("None",))
        for name in names
    ]
    profiles = {
        item.name: _ColumnProfile(item.name, ColumnReadState.from_settings(item, site), units.get(item.name, ""))
        for item in fields
    }
    collected = read_column_cells(
        source, [item.column for item in profiles.values()], skip_units=bool(units), keep_empty=False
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
    converter = ColumnConverter(path, collected.rows, marks if is_evident else (), source.hides_formats)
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


def _index_distinct_text_values(profile: _ColumnProfile) -> None:
    """Assign an index to each word of a text column, treating spellings that differ only in case and spaces as one."""
    column, known, indices = profile.column, dict[str, int](), []
    texts = [column.mapped_value(text) or text for text in map(decode_cell_text, map(cell_text, column.words))]
    # A dash often means "no" or "none", unless both answers are spelled out.
    spelled = {*map(normalize_text, texts)}
    is_complete = (spelled & TRUE_WORDS and spelled & FALSE_WORDS) or any(
        {*map(normalize_text, pair)} <= spelled for pair in _STANDARD_BINARY_CATEGORY_PAIRS
    )
    placeholders = _MISSING_VALUE_PLACEHOLDERS if is_complete else _MISSING_VALUE_PLACEHOLDERS - {"-", "--", "–"}
    for text in texts:
        if normalize_text(text) in placeholders:
            profile.missing_values.append(text)
        if column.is_missing(text) or normalize_text(text) in placeholders:
            indices.append(-1)
            continue
        indices.append(known.setdefault(normalize_text(text), len(known)))
        profile.words += [text] * (len(known) > len(profile.words))
    profile.indices = np.array(indices, np.intp)[np.concatenate(column.codes)]


def _require_header(profiles: Sequence[_ColumnProfile], path: Path) -> None:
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
        and normalize_text(candidate.name) not in DEFAULT_MISSING_VALUES | _NUMERIC_MISSING_VALUE_WORDS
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


def _exclude_identifiers(profiles: Sequence[_ColumnProfile], label: str | None) -> list[FactorizedColumnCodes]:
    """Exclude the columns that identify people or the study site from the drafted data dictionary. For those by which
    distinct people can be counted, return their values as integer codes.
    """
    named: list[FactorizedColumnCodes] = []
    inferred: list[FactorizedColumnCodes] = []
    others = [column.codes for column in profiles[:50]]
    last = normalize_text(label or profiles[-1].name)
    for profile in profiles:
        name, is_label = profile.name, normalize_text(profile.name) == last
        is_flag = len(profile.words) <= 2 and (profile.numbers is None or profile.codes.max() < 2) and is_label
        has_classes = is_label and (label is not None or len(profile.words) <= 5)  # "Heart Failure" looks like a name.
        if identifier_detection.is_site_column(name) and not (is_label and label):
            profile.exclusion_reason = (
                "it identifies the hospital or site, which does not help to predict outcomes at other sites"
            )
        elif identifier_detection.is_identifier_column(name) and not is_flag:
            profile.exclusion_reason = "its name suggests that it contains identifiers"
            (named if identifier_detection.is_person_id_column(name) else inferred).append(profile.codes)
        elif profile.numbers is not None:
            if identifier_detection.is_serial_number_column(name, profile.numbers) and not is_label:
                profile.exclusion_reason = "it seems to contain row numbers or patient numbers"
            if profile.exclusion_reason or (
                profile is profiles[0] and identifier_detection.are_equal_values_consecutive(profile.codes)
            ):
                inferred.append(profile.codes)
        elif identifier_detection.is_free_text_column(name) and not (is_label and label):
            profile.exclusion_reason = "its name suggests that it contains free text"
        elif (kind := identifier_detection.detect_identifier_kind(profile.words[:1000])) and not (
            has_classes and kind == "names"
        ):
            profile.exclusion_reason = f"it seems to contain {kind}, which must not be shared with other sites"
            inferred += [profile.codes] * (kind != "dates")
        elif not is_label and identifier_detection.behaves_like_repeated_person_id(profile.codes, others):
            profile.exclusion_reason = "its values repeat across rows in the way that patient names or IDs would"
            inferred.append(profile.codes)
    keys = [codes for codes in named if codes.max() > 0]
    if any(codes.max() + 1 <= len(codes) / 2 for codes in keys):
        return keys
    repeating = [codes for codes in inferred if MIN_PERSONS_PER_CATEGORY <= codes.max() + 1 <= len(codes) / 2]
    return keys + sorted(repeating, key=np.max)[-1:]


def _choose_label_column(profiles: Sequence[_ColumnProfile], label: str | None, path: Path) -> _ColumnProfile:
    if label is not None:
        chosen = next((profile for profile in profiles if normalize_text(profile.name) == normalize_text(label)), None)
        if chosen is None:
            names = ", ".join(profile.name for profile in profiles)
            raise ConfigError(
                f"{path} has no column {label!r}.",
                f"Choose one of these columns as the label (the value to predict): {names:.500}.",
            )
        return chosen
    usable = (profile for profile in reversed(profiles) if profile.codes.max() >= 0 and not profile.exclusion_reason)
    chosen = next(usable, profiles[-1])
    if chosen is not profiles[-1]:
        chosen.notes.append("is used as the label (the value to predict), because it is the last usable column")
    return chosen


def _format_column_toml(
    profile: _ColumnProfile, person_keys: Sequence[FactorizedColumnCodes], is_label: bool, path: Path
) -> str:
    """Return a column's TOML settings for the dictionary, or an empty string if the column is left out."""
    try:
        if profile.exclusion_reason or profile.error:
            raise _UnusableColumn(profile.exclusion_reason or profile.error)
        if not (profile.words or (profile.numbers is not None and np.isfinite(profile.numbers).any())):
            raise _UnusableColumn("it is empty")
        describe = _draft_text_column_toml_lines if profile.numbers is None else _draft_numeric_column_toml_lines
        settings = describe(profile, person_keys, is_label)
    except _UnusableColumn as reason:
        if is_label:
            hint = "Correct that column, or move the column that the model should predict to the end of the table."
            raise ConfigError(
                f"{path}: the column {profile.name!r} cannot be used as the prediction target, because {reason}.",
                hint,
            ) from None
        profile.exclusion_reason = str(reason)
        return ""
    if profile.missing_values:
        settings.append(f"missingValues = {_toml_array(sorted({*profile.missing_values}))}")
        profile.notes.append(
            f"contains {_format_word_list(sorted({*profile.missing_values}))}, which is treated as a missing value"
        )
    return ", ".join([f"name = {toml_string(profile.name)}", *settings])


def _draft_numeric_column_toml_lines(
    profile: _ColumnProfile, person_keys: Sequence[FactorizedColumnCodes], is_label: bool
) -> list[str]:
    assert profile.numbers is not None
    values, column = profile.numbers[np.isfinite(profile.numbers)], profile.column
    non_numeric = Counter[str]()
    for cell, (_, count) in column.unknown.items():
        if normalize_text(text := decode_cell_text(cell_text(cell))) in _NUMERIC_MISSING_VALUE_WORDS:
            profile.missing_values.append(text)
        else:
            non_numeric[text] += count
    if non_numeric and not are_unknown_categories_rare(non_numeric.values(), len(values) + non_numeric.total()):
        raise _UnusableColumn(f"many of its cells are not numbers, such as {_format_word_list(non_numeric)}")
    other = [f"otherValues = {toml_string(UNLISTED_VALUES_AS_MISSING)}"] if non_numeric else []
    if non_numeric:
        profile.notes.append(
            f"contains text among its numbers ({_format_word_list(non_numeric)}), which is treated as a missing "
            f"value (see `otherValues` in data.toml)"
        )
    if not column.percents and not profile.unit:
        if not is_label and values.min() >= 0 and values.max() <= 1 and (values == np.round(values)).all():
            return ['type = "boolean"', *other]
        if is_label and (classes := _numeric_label_classes(profile, person_keys)):
            return ['type = "string"', f"categories = {_toml_array(classes)}", *other]
    return [f"unit = {toml_string(profile.unit or '%' * bool(column.percents))}", *other]


def _numeric_label_classes(profile: _ColumnProfile, person_keys: Sequence[FactorizedColumnCodes]) -> list[str]:
    """Return the classes of a numeric label column, or an empty list if the label is a measurement, whose values are
    patient data and must not be listed.
    """
    assert profile.numbers is not None
    distinct = np.unique(profile.numbers[np.isfinite(profile.numbers)])
    if len(distinct) > 10 or (distinct != np.round(distinct)).any() or profile.column.ambiguous:
        return []
    if (
        np.abs(distinct).max() > 10
        and identifier_detection.count_persons_by_value(profile.codes, person_keys).min() < MIN_PERSONS_PER_CATEGORY
    ):
        return []
    profile.notes += [
        "is the label, and its numbers are treated as classes. If they are measurements, remove the column's "
        "`type` and `categories` from data.toml"
    ] * (len(distinct) > 2)
    return [str(int(value)) for value in ((0, 1) if {*distinct} <= {0, 1} else distinct)]


def _draft_text_column_toml_lines(
    profile: _ColumnProfile, person_keys: Sequence[FactorizedColumnCodes], is_label: bool
) -> list[str]:
    words, spelled = profile.words, {normalize_text(word): word for word in profile.words}
    if unreadable := next((cell for cell in profile.column.words if _is_unreadable_cell(cell, profile.column)), None):
        raise _UnusableColumn(f"{unreadable.text!r} {unreadable.reason}")
    known = spelled.keys() - {"none"}
    if known and known <= TRUE_WORDS | FALSE_WORDS and known != {"f"} and not is_label:
        return ['type = "boolean"']
    if pair := next(
        (pair for pair in _STANDARD_BINARY_CATEGORY_PAIRS if known and known <= {*map(normalize_text, pair)}), None
    ):
        return [
            'type = "string"',
            f"categories = {_toml_array([spelled.get(normalize_text(word), word) for word in pair])}",
        ]
    if len(words) == 1:
        raise _UnusableColumn("it has the same value in every row, which may be the name of your site")
    persons = identifier_detection.count_persons_by_value(profile.indices, person_keys)
    rows, needed = np.bincount(profile.indices[profile.indices >= 0]), MIN_PERSONS_PER_CATEGORY
    if is_label and (
        (persons >= MIN_PERSONS_PER_CATEGORY).sum() < 2
        or not are_unknown_categories_rare(rows[persons < MIN_PERSONS_PER_CATEGORY], rows.sum())
    ):
        needed = MIN_PERSONS_PER_CLASS
        profile.notes.append(
            f"is the label, so its classes are listed in data.toml even though some have fewer than "
            f"{MIN_PERSONS_PER_CATEGORY} patients"
        )
    is_listed = persons >= needed
    for index in np.flatnonzero(is_listed):
        is_listed[index] = not identifier_detection.looks_like_identifying_text(words[index])
    common = sorted(word for word, listed in zip(words, is_listed, strict=True) if listed)
    rare = {
        word: int(rows[position])
        for position, word in enumerate(words)
        if not is_listed[position] and normalize_text(word) != "none"
    }
    if not common or (
        rare and not are_unknown_categories_rare(rare.values(), int(rows[is_listed].sum()) + sum(rare.values()))
    ):
        raise _UnusableColumn(
            f"too many of its values occur in fewer than {needed} patients each, so it may contain names or notes"
        )
    if len(common) > MAX_CATEGORIES_PER_COLUMN and not is_label:
        raise _UnusableColumn(
            f"it has more than {MAX_CATEGORIES_PER_COLUMN} different text values, which may identify patients"
        )
    require_western_encoding(
        (text for text in profile.column.words if isinstance(text, str)), f"The column {profile.name}"
    )
    if "none" in spelled and spelled["none"] not in common:
        common.append(spelled["none"])
    profile.notes += ["contains the value 'None', which is treated as a category and not as a missing value"] * (
        "none" in spelled
    )
    if not rare:
        return ['type = "string"', f"categories = {_toml_array(common)}"]
    other = next((word for word in common if normalize_text(word) == "other"), "other")
    profile.notes.append(
        f"has rare values that occur in fewer than {needed} patients: {_format_word_list(rare)}. To protect "
        f"privacy, they are not listed in data.toml and are treated as {other!r}. If other sites may see a "
        f"value, you can add it to the column's `categories`"
    )
    categories = f"categories = {_toml_array([*dict.fromkeys([*common, other])])}"
    return ['type = "string"', categories, f"otherValues = {toml_string(other)}"]


def _is_unreadable_cell(cell: object, column: ColumnReadState) -> bool:
    return (
        isinstance(cell, UnreadableCell)
        and not column.is_missing(cell.text)
        and normalize_text(cell.text) not in _MISSING_VALUE_PLACEHOLDERS
    )


def _toml_array(words: Sequence[str]) -> str:
    return f"[{', '.join(map(toml_string, words))}]"


def _format_word_list(words: Iterable[str]) -> str:
    listed = [*words]
    return ", ".join(f"{word!r:.40}" for word in listed[:10]) + (f" and {len(listed) - 10} more" if listed[10:] else "")
