"""Collection of the cells of a table's used columns.

Each column's decimal mark is decided only after all of its cells have been seen.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from swarmp2p.ml.tabular.data_dictionary import (
    DEFAULT_MISSING_VALUES,
    ColumnDefinition,
    SiteColumnSettings,
    SiteSettings,
    compose_accents,
    normalize_text,
)
from swarmp2p.tables.number_parsing import (
    OPPOSITE_DECIMAL_MARK,
    ParsedNumber,
    Percentage,
    UnreadableCell,
    cell_text,
    parse_limit,
    parse_number,
)
from swarmp2p.tables.reader_interface import ColumnMetadata, ReadRequest, RowBatch, TableSource, require_memory
from swarmp2p.tables.value_labels import interpret_labels

FloatArray = NDArray[np.float64]
_DEFAULT_COLUMN_SETTINGS, _NO_METADATA = SiteColumnSettings(), ColumnMetadata()
_COMMON_MISSING_VALUE_SPELLINGS = frozenset(
    {"", "NA", "NaN", "nan", "N/A", "n/a", "#N/A", "NULL", "null", "None", "<NA>"}
)


@dataclass(slots=True)
class ColumnReadState:
    """One field of the data dictionary, the site's settings for it, and what has been seen in its cells.

    Attributes:
        definition: The field's definition in the data dictionary.
        settings: The site's settings for this column.
        missing_values: The texts that stand for a missing value, in addition to `DEFAULT_MISSING_VALUES`.
        decimal: The decimal mark that the site has declared.
        mark_evidence: The first row number and text that require each decimal mark.
        ambiguous: The indices of numbers such as 1.012, whose mark may also separate thousands, by that mark.
        percents: The indices of numbers with a percent sign.
        unknown: The first row number and the count of each cell of a numeric column that is not a number.
        words: The code of each distinct cell of a text column.
        codes: The codes of a text column's cells.
        limits: The limit in each distinct laboratory result such as ">90".
        beyond_limits: The indices of these results.
        unknown_indices: The indices of the cells in `unknown`.
        label_values: The number that a code stands for according to its label, in a numeric column.
        metadata: What the file declares about the column.
    """

    definition: ColumnDefinition
    settings: SiteColumnSettings
    missing_values: frozenset[str]
    decimal: str
    mark_evidence: dict[str, tuple[int, str]] = field(default_factory=dict)
    ambiguous: dict[str, list[NDArray[np.int32]]] = field(default_factory=dict)
    percents: list[NDArray[np.intp]] = field(default_factory=list)
    unknown: dict[Any, tuple[int, int]] = field(default_factory=dict)
    words: dict[Any, int] = field(default_factory=dict)
    codes: list[NDArray[np.int32]] = field(default_factory=list)
    limits: dict[str, float] = field(default_factory=dict)
    beyond_limits: list[NDArray[np.intp]] = field(default_factory=list)
    unknown_indices: list[NDArray[np.intp]] = field(default_factory=list)
    label_values: dict[str, float] = field(default_factory=dict)
    metadata: ColumnMetadata = _NO_METADATA

    @classmethod
    def from_settings(cls, definition: ColumnDefinition, site: SiteSettings) -> "ColumnReadState":
        """Create a column by combining its dictionary definition with the site's table-wide and per-column settings."""
        column_settings = site.columns.get(definition.name, _DEFAULT_COLUMN_SETTINGS)
        site_wide = frozenset[str]() if definition.is_identifier else site.missing_values
        return cls(
            definition,
            column_settings,
            _cached_set_union(definition.missing_values, site_wide, column_settings.missing_values),
            column_settings.decimal or site.decimal,
        )

    def is_missing(self, text: str) -> bool:
        """Return whether the cell text `text` stands for a missing value. A category of the column does not, nor does a
        text that the site's settings map to a value.
        """
        word = normalize_text(text)
        if word not in DEFAULT_MISSING_VALUES and word not in self.missing_values:
            return False
        return word in self.settings.missing_values or (
            word not in self.settings.words and word not in map(normalize_text, self.definition.categories)
        )

    def add_texts(self, cells: NDArray[Any]) -> None:
        """Append cells to a text column."""
        codes, distinct = pd.factorize(cells)
        known = np.array([self.words.setdefault(cell, len(self.words)) for cell in distinct], np.int32)
        self.codes.append(known[codes])

    def parse(self, cells: NDArray[Any], rows: NDArray[np.intp], offset: int) -> FloatArray:
        """Convert cells of a numeric column to floats. `offset` is the number of the column's cells that precede them."""
        codes, distinct = pd.factorize(cells)
        _, first_indices, counts = np.unique(codes, return_index=True, return_counts=True)
        numbers = []
        for cell, row, count in zip(distinct, rows[first_indices].tolist(), counts.tolist(), strict=True):
            number = self._parse_cell(cell)
            if number is None:
                first, previous_count = self.unknown.get(cell, (row, 0))
                self.unknown[cell] = first, previous_count + count
            elif number.required_mark and number.required_mark not in self.mark_evidence:
                self.mark_evidence[number.required_mark] = row, cell_text(cell)
            numbers.append(number or ParsedNumber(np.nan))
        for mark in {number.ambiguous_mark for number in numbers} - {""}:
            self.add_ambiguous(mark, np.array([number.ambiguous_mark == mark for number in numbers])[codes], offset)
        if any(percents := [number.is_percent for number in numbers]):
            self.percents.append(np.flatnonzero(np.array(percents)[codes]) + offset)
        if self.unknown:
            is_unknown = np.array([cell in self.unknown for cell in distinct], bool)
            self.unknown_indices.append(np.flatnonzero(is_unknown[codes]) + offset)
        if self.limits:
            self.beyond_limits.append(
                np.flatnonzero(np.array([cell in self.limits for cell in distinct], bool)[codes]) + offset
            )
        values: FloatArray = np.array([number.value for number in numbers], float)[codes]
        return values

    def add_ambiguous(self, mark: str, is_ambiguous: NDArray[np.bool_], offset: int) -> None:
        """Record the cells, such as 1.012, in which the punctuation `mark` may be either a decimal mark or a thousands
        separator.
        """
        self.ambiguous.setdefault(mark, []).append((np.flatnonzero(is_ambiguous) + offset).astype(np.int32))

    def _parse_cell(self, cell: Any) -> ParsedNumber | None:
        if type(cell) is float and np.isfinite(cell) and not (self.settings.words or self.label_values):
            return ParsedNumber(cell)
        text = compose_accents(cell_text(cell))
        if self.is_missing(text):
            return ParsedNumber(np.nan)
        if self.settings.words and (meaning := self.mapped_value(text)) is not None:
            return ParsedNumber(number.value) if (number := parse_number(meaning)) else None
        if text in self.label_values:
            return ParsedNumber(self.label_values[text])
        if isinstance(cell, Percentage):
            return ParsedNumber(cell.points, is_percent=True)
        if self.definition.accepts_limits and isinstance(cell, str) and (limit := parse_limit(text)):
            self.limits[cell] = limit.value
            return limit
        number = None if isinstance(cell, UnreadableCell) else parse_number(text)
        return ParsedNumber(number.value) if number and type(cell) is float else number

    def labeled_text(self, text: str) -> str:
        """Return the file's label for the code `text`, unless it has none or the site's settings refer to the code."""
        label = self.metadata.value_labels.get(text)
        if label is None or self.mapped_value(text) or normalize_text(text) in self.settings.missing_values:
            return text
        return label

    def mapped_value(self, text: str) -> str | None:
        """Return the agreed value to which the site's `value_map` setting, a table of its local spellings, maps the cell
        text `text`, or None.

        A code such as 1 also matches 1.0, which is how pandas writes it.
        """
        word = match_known_cell_value(normalize_text(text), [*self.settings.words])
        return None if word is None else self.settings.words[word]


def match_known_cell_value(word: str, known: Sequence[str]) -> str | None:
    """Return the cell text `word` if it is in `known`, or else the only known text that spells the same number (such as
    "1" for "1.0"), or None.
    """
    if word in known:
        return word
    number = parse_number(word)
    if number is None or number.is_percent:
        return None
    same = [candidate for candidate in known if (other := parse_number(candidate)) and other[::3] == number[::3]]
    return same[0] if len(same) == 1 else None


@cache
def _cached_set_union(*sets: frozenset[str]) -> frozenset[str]:
    return frozenset[str]().union(*sets)


@cache
def _missing_value_spellings(missing_values: frozenset[str]) -> frozenset[str]:
    """Return the common spellings of missing values for the CSV parser. Other spellings work too, but are slower."""
    words = [value for value in missing_values if parse_number(value) is None]
    return _COMMON_MISSING_VALUE_SPELLINGS.union(
        words, (word.upper() for word in words if normalize_text(word.upper()) == word)
    )


@dataclass(slots=True)
class CollectedColumnCells:
    """The cells that were read from a whole table file, for the requested columns.

    Attributes:
        rows: The row numbers.
        numeric: The numeric columns, in the order of `values`.
        values: The numbers, with shape (columns, rows). A point or comma that could also separate thousands is read as
            a decimal mark.
    """

    rows: NDArray[np.intp]
    numeric: list[ColumnReadState]
    values: FloatArray


def read_column_cells(
    source: TableSource,
    path: Path,
    columns: Sequence[ColumnReadState],
    *,
    skip_units: bool,
    keep_empty: bool,
    copies: float,
) -> CollectedColumnCells:
    """Read the cells of `columns` from the table file `source`. Each text column stores its cells in its own
    attributes: the distinct texts in `words`, and an integer code per row in `codes`.

    Reading stops as soon as memory has no room for the `copies` of the cells that the caller will make. At a container's
    limit, the process would be killed without a message.
    """
    positions = source.header.positions
    for column in columns:
        column.metadata = source.metadata.get(positions[column.definition.name], _NO_METADATA)
    numeric = [column for column in columns if column.definition.is_numeric]
    for column in numeric:
        column.label_values = interpret_labels(column.metadata.value_labels, column.missing_values)
    texts = {positions[column.definition.name] for column in columns if _must_read_column_as_text(column, source.mark)}
    used = {positions[column.definition.name]: column for column in columns}
    meaningful = {
        normalize_text(word) for column in columns for word in (*column.definition.categories, *column.settings.words)
    }
    missing_values = {position: _missing_value_spellings(column.missing_values) for position, column in used.items()}
    if meaningful & _cached_set_union(DEFAULT_MISSING_VALUES, *{column.missing_values for column in columns}) or len(
        used
    ) < len(columns):
        missing_values |= dict.fromkeys(texts, frozenset[str]())
    if len(used) < len(columns):  # Fields that share a column may disagree about its missing values.
        texts, missing_values = {*used}, dict.fromkeys(used, frozenset[str]())
    request = ReadRequest(
        sorted(used.keys() - texts), sorted(texts), missing_values, meaningful, skip_units, keep_empty
    )
    indices = defaultdict(list)
    for index, column in enumerate(numeric):
        indices[positions[column.definition.name]].append(index)
    rows, parts, count = [np.empty(0, np.intp)], [], 0
    for piece in source.read_batches(request):
        values = np.empty((len(numeric), len(piece.rows)))
        if piece.converted:
            targets = [indices[position][0] for position in piece.converted]
            values[targets] = piece.values.T
            _record_decimal_mark_evidence(piece, [numeric[index] for index in targets], count)
        for position, cells in piece.cells.items():
            for index in indices.get(position, ()):
                values[index] = numeric[index].parse(_boolean_cells_to_text(cells), piece.rows, count)
        for column in columns:
            if not column.definition.is_numeric:
                column.add_texts(piece.cells[positions[column.definition.name]])
        rows.append(piece.rows)
        parts.append(values)
        count += len(piece.rows)
        require_memory(path, copies * count * request.bytes_per_row)
    return CollectedColumnCells(np.concatenate(rows), numeric, _concatenate_row_batches(parts, len(numeric), count))


def _must_read_column_as_text(column: ColumnReadState, mark: str) -> bool:
    return (
        not column.definition.is_numeric
        or bool(column.settings.words or column.label_values)
        or column.decimal == OPPOSITE_DECIMAL_MARK[mark]
    )


def _boolean_cells_to_text(cells: NDArray[Any]) -> NDArray[Any]:
    return cells.astype(str).astype(object) if pd.api.types.infer_dtype(cells) == "boolean" else cells


def _concatenate_row_batches(parts: list[FloatArray], columns: int, count: int) -> FloatArray:
    """Concatenate `parts`, releasing each one as soon as it has been copied."""
    if len(parts) == 1:
        return parts[0]
    values = np.empty((columns, count))
    while parts:
        part = parts.pop()
        values[:, count - part.shape[1] : count] = part
        count -= part.shape[1]
    return values


def _record_decimal_mark_evidence(piece: RowBatch, columns: Sequence[ColumnReadState], offset: int) -> None:
    """Record on each column whether the numbers that the parser has converted in the row batch `piece` imply a decimal
    point or a decimal comma.
    """
    mark = piece.mark
    for row, index in np.argwhere(np.isinf(piece.values)).tolist() if np.isinf(piece.values).any() else ():
        cell = str(piece.values[row, index])
        first, previous_count = columns[index].unknown.get(cell, (int(piece.rows[row]), 0))
        columns[index].unknown[cell] = first, previous_count + 1
    if piece.decimal_places is None:
        return
    undecided = [
        index for index, column in enumerate(columns) if mark not in column.mark_evidence and not column.decimal
    ]
    undecided = [index for index in undecided if piece.converted[index] not in piece.integer_columns]
    step = max(1, (1 << 16) // len(piece.rows))
    for start in range(0, len(undecided), step):
        indices = undecided[start : start + step]
        values = piece.values[:, indices]
        places = piece.decimal_places(np.array([piece.converted[index] for index in indices]), mark)
        ambiguous = (places == 3) & (np.abs(values) >= 1) & (np.abs(values) < 1000)
        proving = ~ambiguous & np.isfinite(values) & ((places > 0) | (values != np.round(values)))
        first_rows, is_proven = proving.argmax(axis=0), proving.any(axis=0)
        for batch_index in np.flatnonzero(is_proven).tolist():
            text = str(float(values[first_rows[batch_index], batch_index])).replace(".", mark)
            columns[indices[batch_index]].mark_evidence[mark] = int(piece.rows[first_rows[batch_index]]), text
        for batch_index in np.flatnonzero(~is_proven & ambiguous.any(axis=0)).tolist():
            columns[indices[batch_index]].add_ambiguous(mark, ambiguous[:, batch_index], offset)
