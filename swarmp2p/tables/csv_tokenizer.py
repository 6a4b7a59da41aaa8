"""Locates the rows and cells in a block of CSV text.

pandas converts the cells, but it does not report rows with surplus cells once columns are selected, nor a stray quotation
mark that joins many rows into one cell. These checks need only positions, which NumPy finds quickly.
"""

import re
from collections.abc import Sequence
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

IndexArray = NDArray[np.intp]
_QUOTE_BYTE, _NEWLINE_BYTE = ord('"'), ord("\n")


class CsvBlockRowIndex:
    """An index of the complete CSV rows at the start of `data`, which is UTF-8 with line feeds.

    Attributes:
        starts: The offset of each row.
        ends: The offset of each row's line feed.
        size: The number of bytes that the complete rows occupy.
        widths: The number of cells in each row.
    """

    def __init__(self, data: bytes, separator: str, *, quoting: bool) -> None:
        self.data, self.separator, self._quoting = data, separator.encode(), quoting
        self._bytes = np.frombuffer(data, np.uint8)
        self._quotes = self._find_quotes() if quoting and b'"' in data else np.empty(0, np.intp)
        self._newlines = np.flatnonzero(self._bytes == _NEWLINE_BYTE)
        self.ends = self._unquoted(self._newlines)
        self.starts = np.append(0, self.ends + 1)[:-1]
        self.size = int(self.ends[-1]) + 1 if len(self.ends) else 0
        self._separators = self._unquoted(np.flatnonzero(self._bytes[: self.size] == ord(separator)))
        self._first_separator = np.searchsorted(self._separators, self.starts)
        self.widths = np.diff(self._first_separator, append=len(self._separators)) + 1

    def __len__(self) -> int:
        return len(self.ends)

    def _find_quotes(self) -> IndexArray:
        """Return the offsets of the quotation marks that open and close cells, alternately."""
        quotes, borders = np.flatnonzero(self._bytes == _QUOTE_BYTE), [self.separator[0], _NEWLINE_BYTE, _QUOTE_BYTE]
        opening, closing = quotes[::2], quotes[1::2]
        before, after = self._bytes[opening[opening > 0] - 1], self._bytes.take(closing + 1, mode="clip")
        if np.isin(before, borders).all() and np.isin(after, borders).all():
            return quotes
        # As in pandas, a quotation mark inside an unquoted cell is ordinary text.
        quoted = re.compile(rb'(?<![^%s\n]) *+(")(?:[^"]++|"")*+(")?' % re.escape(self.separator))
        found = (match.start(group) for match in quoted.finditer(self.data) for group in (1, 2))
        return np.array([offset for offset in found if offset >= 0], np.intp)

    def _unquoted(self, offsets: IndexArray) -> IndexArray:
        return offsets[np.searchsorted(self._quotes, offsets) & 1 == 0] if len(self._quotes) else offsets

    def cells(self, row: int) -> list[str]:
        """Return the texts of one row's cells."""
        line = self.data[self.starts[row] : self.ends[row]]
        if not self._quoting or b'"' not in line:
            return [*map(str.strip, line.decode().split(self.separator.decode()))]
        inner = self._separators[
            self._first_separator[row] : self._first_separator[row] + self.widths[row] - 1
        ].tolist()
        spans = zip([self.starts[row], *(offset + 1 for offset in inner)], [*inner, self.ends[row]], strict=True)
        cells = [self.data[start:end].decode().strip() for start, end in spans]
        return [cell[1:-1].replace('""', '"') if cell[:1] == cell[-1:] == '"' else cell for cell in cells]

    def blank_rows(self) -> NDArray[np.bool_]:
        """Return for each row whether all of its cells are empty."""
        blank = np.ones(len(self), bool)
        for offset in range(4):  # The first bytes rule out nearly all rows.
            byte = self._bytes[np.minimum(self.starts + offset, self.ends)]
            blank &= (byte <= _QUOTE_BYTE) | (byte == self.separator[0])
        pattern = re.compile(rb'(?:[%s \t]|"")*+\n' % re.escape(self.separator))
        blank[blank] = [pattern.match(self.data, start) is not None for start in self.starts[blank].tolist()]
        return blank

    def has_leading_spaces(self) -> bool:
        """Return whether a cell starts with a space."""
        return b" " in self.data and any(
            (self._bytes[offsets] == ord(" ")).any() for offsets in (self.starts, self._separators + 1)
        )

    def first_overfull_row(self, width: int) -> int | None:
        """Return the first row that has text after its first `width` cells."""
        rows = np.flatnonzero(self.widths > width)
        rest = self._separators[self._first_separator[rows] + width - 1]
        for row in rows[self.ends[rows] - rest > self.widths[rows] - width]:
            if any(self.cells(row)[width:]):
                return int(row)
        return None

    def first_stray_quote(self, rows: IndexArray, width: int, *, spaced: bool) -> int | None:
        """Return the first of `rows` in which a quoted cell seems to contain other rows or cells.

        Args:
            rows: The rows to check, in ascending order.
            width: The number of columns.
            spaced: Whether the file has a space after its separators. If not, a separator before a space and a word is prose.
        """
        if not len(self._quotes):
            return None
        lines = np.diff(np.searchsorted(self._newlines, self.ends), prepend=-1)
        closing = self._quotes[1::2]
        start, end = self.starts[rows[0]], self.ends[rows[-1]]
        closing = closing[(closing >= start) & (closing < end)]
        for offset in closing[~np.isin(self._bytes[closing + 1], [self.separator[0], _NEWLINE_BYTE, _QUOTE_BYTE])]:
            row = int(np.searchsorted(self.ends, offset))
            is_padded = self.data[offset + 1 : self.ends[row] + 1].lstrip(b" ")[:1] in (self.separator, b"\n")
            if not is_padded and (lines[row] > 1 or self.widths[row] < width) and row in rows:
                return row
        breaks = self._newlines[(self._newlines >= start) & (self._newlines < end)]
        after = np.searchsorted(self._quotes, breaks)
        prose = re.compile(b"\0" if spaced or self.separator == b"\t" else re.escape(self.separator) + rb" [^\d\s-]")
        for index in np.unique(after[after & 1 == 1]).tolist():
            text = self.data[self._quotes[index - 1] : self._quotes[index]]
            # Each swallowed row brings its separators, although it may lack those of empty cells at its end.
            swallowed = max(1, sum(map(bool, text.split(b"\n"))) - 1)
            if text.count(self.separator) - len(prose.findall(text)) >= 0.6 * (width - 1) * swallowed:
                return int(np.searchsorted(self.ends, self._quotes[index]))
        return None

    def select(self, rows: IndexArray, width: int) -> "CsvBlockRowIndex":
        """Return only `rows`, padded with empty cells to the same number of cells, which is at least `width`."""
        width = max(width, int(self.widths[rows].max()))
        if (self.widths[rows] != width).any() or rows[-1] - rows[0] >= len(rows):
            spans = zip(*(array[rows].tolist() for array in (self.starts, self.ends, self.widths)), strict=True)
            data = b"".join(self.data[a:b] + self.separator * (width - cells) + b"\n" for a, b, cells in spans)
        elif len(rows) < len(self):
            data = self.data[self.starts[rows[0]] : self.ends[rows[-1]] + 1]
        else:
            return self
        return CsvBlockRowIndex(data, self.separator.decode(), quoting=self._quoting)

    def extract_columns(self, columns: IndexArray) -> bytes:
        """Return the rows with only `columns` and an empty last cell. All rows must have the same width."""
        starts, ends = self.cell_spans(columns)
        starts, ends = np.column_stack([starts, self.ends]).ravel(), np.column_stack([ends, self.ends]).ravel()
        borders = np.cumsum(ends - starts + 1)
        text = self._bytes[np.repeat(ends + 1 - borders, ends - starts + 1) + np.arange(borders[-1])]
        text[borders - 1] = self.separator[0]
        text[borders[len(columns) :: len(columns) + 1] - 1] = _NEWLINE_BYTE
        return text.tobytes()

    def stack_columns(self, columns: Sequence[int]) -> bytes:
        """Return the cells of `columns` row by row, one on each line. All rows must have the same width."""
        lines = self._bytes[: self.size].copy()
        lines[self._separators] = _NEWLINE_BYTE
        lengths = np.diff(np.column_stack([self._inner_borders, self.ends]).ravel(), prepend=-1)
        is_wanted = np.tile(np.isin(np.arange(self.widths[0]), columns), len(self))
        return lines[np.repeat(is_wanted, lengths)].tobytes()

    @cached_property
    def _inner_borders(self) -> IndexArray:
        return self._separators.reshape(len(self), self.widths[0] - 1)

    def cell_spans(self, columns: IndexArray) -> tuple[IndexArray, IndexArray]:
        """Return the start and end offsets of the cells of `columns`, each with shape (rows, columns).

        All rows must have the same width.
        """
        inner, shape = self._inner_borders, (len(self), len(columns))
        starts, ends = np.empty(shape, np.intp), np.empty(shape, np.intp)
        is_first, is_last = columns == 0, columns == inner.shape[1]
        starts[:, is_first], starts[:, ~is_first] = self.starts[:, None], inner[:, columns[~is_first] - 1] + 1
        ends[:, is_last], ends[:, ~is_last] = self.ends[:, None], inner[:, columns[~is_last]]
        return starts, ends

    def decimal_places(self, columns: IndexArray, mark: str) -> NDArray[np.int8]:
        """Return how many digits follow `mark` in each cell of numeric columns, or 0 unless there are one to three."""
        starts, ends = self.cell_spans(columns)
        while (padded := (self._bytes[ends - 1] <= _QUOTE_BYTE) & (ends > starts)).any():
            ends -= padded
        places, digits = np.zeros(ends.shape, np.int8), np.ones(ends.shape, bool)
        for count in (1, 2, 3):
            digits &= self._bytes.take(ends - count, mode="clip") - np.uint8(ord("0")) < 10
            places[
                digits & (ends - count > starts) & (self._bytes.take(ends - count - 1, mode="clip") == ord(mark))
            ] = count
        return places
