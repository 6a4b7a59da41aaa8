"""Block-wise reading of CSV files, so that memory use depends only on the columns that are used."""

import csv
import io
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import starmap
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import SiteSettings, normalize_text
from swarmp2p.ml.tabular.site_schema import CSV_SEPARATORS
from swarmp2p.tables import header_detection
from swarmp2p.tables.csv_tokenizer import CsvBlockRowIndex, IndexArray
from swarmp2p.tables.encodings import utf8_chunks
from swarmp2p.tables.header_detection import FOOTER_SEARCH_ROWS, HEADER_SEARCH_ROWS, Row
from swarmp2p.tables.number_parsing import parse_number
from swarmp2p.tables.reader_interface import ColumnMetadata, ReadRequest, RowBatch, require_memory

MAX_ROWS_PER_BATCH = 200_000
"""The maximum number of rows that are converted at a time."""
READ_BLOCK_BYTES = 1 << 20
"""The number of bytes that are read at a time. Blocks are up to four times as large if many columns are used."""
WIDE_TABLE_COLUMN_THRESHOLD = 200
"""The number of numeric columns at which pandas' fixed cost per column and block becomes significant."""
_FILE_START_SAMPLE_BYTES = 1 << 20
_UNQUOTED_SEPARATOR_HINT = (
    "Put quotation marks around cells that contain the separator (such as a comma), and make sure that every column"
    " has a name, including the row names that R exports. If the file uses a different separator, set it in the "
    'file own.toml next to the table, for example separator = ";".'
)
_STRAY_QUOTE_HINT = (
    'Remove the quotation mark. If quotation marks are ordinary text in this table, set quoting = "none" in the '
    'file own.toml next to the table instead. If the cell really spans several lines, set quoting = "standard".'
)


class CsvFile:
    """A `TableSource` for delimited text. `names` gives each field's column name, or is None to read all columns."""

    hides_formats = False
    chosen_sheet = ""

    def __init__(self, path: Path, names: Mapping[str, str] | None, settings: SiteSettings) -> None:
        self._path, self._settings, self._quoting = path, settings, settings.quoting != "none"
        self._ends_with_line_break = True
        self.metadata: Mapping[int, ColumnMetadata] = {}
        head = self._read_head()
        self._separator = settings.separator or self._detect_separator(head, names)
        records = CsvBlockRowIndex(head, self._separator, quoting=self._quoting)
        rows, self._estimated_rows = self._first_rows(records), len(records) * path.stat().st_size / len(head)
        if not rows and head.strip():
            raise self._stray_quote_error(1)
        self.header = header_detection.find_header_and_column_positions(rows, names, path)
        self.sample = {number: row for number, row in enumerate(rows, 1) if number > self.header.row + 1 and any(row)}
        line = head[records.starts[self.header.row] : records.ends[self.header.row]]
        self._has_space_after_separator = line.count(f"{self._separator} ".encode()) * 2 > line.count(
            self._separator.encode()
        )
        header_row, width = np.array([self.header.row]), self.header.width
        if (
            not settings.quoting
            and width > 1
            and records.first_stray_quote(header_row, width, spaced=self._has_space_after_separator) is not None
        ):
            raise self._stray_quote_error(self.header.row + 1)
        self.mark = settings.decimal or self._guess_decimal_mark()

    def _read_head(self) -> bytes:
        head = b""
        with closing(utf8_chunks(self._path, self._settings.encoding_of(self._path))) as chunks:
            for chunk in chunks:
                head += chunk
                self._require_text(head, 0)
                if head.count(b"\n") > (3 if len(head) >= _FILE_START_SAMPLE_BYTES else 4 * HEADER_SEARCH_ROWS):
                    return head
        return head + b"\n"

    def _require_text(self, data: bytes, rows_before: int) -> None:
        if (offset := data.find(0)) >= 0:
            line = rows_before + data.count(b"\n", 0, offset) + 1
            raise ConfigError(
                f"{self._path} is not a plain text file: line {line} contains a NUL character (a zero byte).",
                'Save the table again as "CSV UTF-8" or .xlsx. If it is "Unicode Text", you can instead set '
                'encoding = "utf-16-le" in the file own.toml next to the table.',
            )

    def _first_rows(self, records: CsvBlockRowIndex) -> list[Row]:
        return [records.cells(row) for row in range(min(len(records), HEADER_SEARCH_ROWS))]

    def _detect_separator(self, head: bytes, names: Mapping[str, str] | None) -> str:
        wanted, ratings = {normalize_text(name) for name in (names or {}).values()}, {}
        for separator in CSV_SEPARATORS:
            if separator == "," or separator.encode() in head:
                records = CsvBlockRowIndex(head, separator, quoting=self._quoting)
                matches = (
                    header_detection.best_header_match(self._first_rows(records), wanted)[:2] if wanted else (0, 0)
                )
                widths = records.widths[records.ends > records.starts][:HEADER_SEARCH_ROWS].tolist()
                is_regular, score = header_detection.score_csv_separator(widths)
                # Commas also occur in numbers and prose, so they lose a tie between separators that split the rows.
                ratings[separator] = (
                    matches if matches[0] else (0, 0),
                    is_regular,
                    score,
                    is_regular != (separator == ","),
                )
        return max(ratings, key=ratings.__getitem__)

    def _guess_decimal_mark(self) -> str:
        """Choose the decimal mark for the parser. This affects only speed, since each column is checked separately."""
        positions = [*self.header.positions.values()][:50]
        numbers = (
            parse_number(row[position]) for row in self.sample.values() for position in positions if position < len(row)
        )
        marks = Counter(number.required_mark or number.ambiguous_mark for number in numbers if number)
        return "," if marks[","] > marks["."] else "."

    def _blocks(self, size: int) -> Iterator[tuple[CsvBlockRowIndex, int, bool]]:
        """Yield blocks of complete rows, each with the number of rows before it and whether it is the last one."""
        parts: list[bytes] = []
        rows_before, needed = 0, size
        for chunk in utf8_chunks(self._path, self._settings.encoding_of(self._path)):
            # The newest chunk is held back, so that the last block contains the table's last rows.
            if sum(map(len, parts[:-1])) >= needed:
                data = b"".join(parts[:-1])
                self._require_text(data, rows_before)
                records = CsvBlockRowIndex(data, self._separator, quoting=self._quoting)
                parts = [data[records.size :], parts[-1]]
                needed = max(size, 2 * len(parts[0]))
                yield records, rows_before, False
                rows_before += len(records)
            parts.append(chunk)
        ends_line = bool(parts) and parts[-1].endswith(b"\n")
        data = b"".join([*parts, b"" if ends_line else b"\n"])
        del parts
        self._require_text(data, rows_before)
        records = CsvBlockRowIndex(data, self._separator, quoting=self._quoting)
        if records.size < len(data):
            raise self._stray_quote_error(rows_before + len(records) + 1)
        self._ends_with_line_break = ends_line
        yield records, rows_before, True

    def read_batches(self, request: ReadRequest) -> Iterator[RowBatch]:
        """Yield all rows below the header in batches, and raise `ConfigError` for a row that does not fit the header."""
        used = np.array(sorted(request.missing_spellings), np.intp)
        require_memory(self._path, self._estimated_rows * request.bytes_per_row)
        blocks = self._checked_blocks(request, READ_BLOCK_BYTES * min(4, 1 + len(used) // 8))
        if len(used) * 4 >= self.header.width:
            yield from starmap(partial(self._convert, request=request), blocks)
            return
        # Few columns are used, so they are cut out of many blocks and converted together.
        texts, rows, size = [], [], 0
        for records, numbers in blocks:
            texts.append(records.extract_columns(used))
            rows.append(numbers)
            size += len(texts[-1])
            if size >= READ_BLOCK_BYTES:
                yield self._convert_narrowed(b"".join(texts), np.concatenate(rows), used, request)
                texts, rows, size = [], [], 0
        if rows:
            yield self._convert_narrowed(b"".join(texts), np.concatenate(rows), used, request)

    def _checked_blocks(self, request: ReadRequest, size: int) -> Iterator[tuple[CsvBlockRowIndex, IndexArray]]:
        """Yield the table's records, padded to the same width, with their row numbers."""
        first = min(self.sample) + 1 if request.skip_units else self.header.row + 2
        for records, rows_before, is_last in self._blocks(size):
            numbers = np.arange(len(records)) + rows_before + 1
            keep = (numbers >= first) & self._is_record(records, request.keep_empty, is_last)
            if is_last:
                keep &= ~np.isin(numbers, self._trailing_rows(records, rows_before, first, request))
                self._require_whole_last_row(records, keep, rows_before + len(records))
            kept = np.flatnonzero(keep)
            for start in range(0, len(kept), MAX_ROWS_PER_BATCH):
                rows = kept[start : start + MAX_ROWS_PER_BATCH]
                yield self._select_and_validate(records, rows, numbers[rows]), numbers[rows]

    def _require_whole_last_row(self, records: CsvBlockRowIndex, keep: Any, number: int) -> None:
        """Refuse a last row without a line break that is shorter than all others. Some programs omit empty last cells."""
        if self._ends_with_line_break or not keep[-1]:
            return
        cells = records.widths[-1]
        if cells < records.widths[keep][:-1].min(initial=self.header.width):
            raise ConfigError(
                f"{self._path} ends in the middle of row {number}, after {cells} of its {self.header.width} cells.",
                "Copy or export the file again. If the row's other cells are really empty, end the file with a line break.",
            )

    def _is_record(self, records: CsvBlockRowIndex, keep_empty: bool, is_last: bool) -> Any:
        filled, has_cells = ~records.blank_rows(), (records.widths > 1) | (records.ends - records.starts == 2)
        if not keep_empty:
            return filled
        if self.header.width > 1:
            return filled | (records.widths > 1)
        # With a single column, an empty line is a missing value unless it only ends the file.
        return np.logical_or.accumulate((filled | has_cells)[::-1])[::-1] | (not is_last)

    def _trailing_rows(
        self, records: CsvBlockRowIndex, rows_before: int, first: int, request: ReadRequest
    ) -> list[int]:
        filled = np.flatnonzero(~records.blank_rows())
        end = int(filled[-1]) + 1 if len(filled) else 0
        rows = range(
            max(0, end - (FOOTER_SEARCH_ROWS if self.header.width < 1000 else 3), first - rows_before - 1), end
        )
        tail = {rows_before + row + 1: records.cells(row) for row in rows}

        def is_value(word: str) -> bool:
            cell = rb'%s"? *(?=[%s\n])' % (re.escape(word.encode()), re.escape(records.separator))
            start = records.starts[max(0, first - rows_before - 1)]
            return normalize_text(word) in request.words or len(re.compile(cell).findall(records.data, start)) > 1

        summaries = header_detection.summary_rows_to_skip(
            header_detection.find_summary_rows(tail, is_value), self._settings.summary_rows, self._path
        )
        return [*summaries, *header_detection.find_footnote_rows(tail, self.header, self._path)]

    def _stray_quote_error(self, row: int) -> ConfigError:
        return ConfigError(
            f"{self._path}, row {row}: a cell starts with a quotation mark that is not closed, so the following "
            f"cells or rows would be read as part of that cell.",
            _STRAY_QUOTE_HINT,
        )

    def _select_and_validate(self, block: CsvBlockRowIndex, rows: IndexArray, numbers: IndexArray) -> CsvBlockRowIndex:
        width = self.header.width
        records = block.select(rows, max(width, 2))  # pandas finds no column if a block starts with an empty line.
        stray = (
            None
            if self._settings.quoting
            else block.first_stray_quote(rows, width, spaced=self._has_space_after_separator)
        )
        if stray is not None:
            raise self._stray_quote_error(numbers[np.searchsorted(rows, stray)])
        if (overfull := records.first_overfull_row(width)) is not None:
            problem = f"{self._path}, row {numbers[overfull]} has more cells than the header row has column names."
            raise ConfigError(problem, _UNQUOTED_SEPARATOR_HINT)
        return records

    def _convert_narrowed(self, data: bytes, numbers: IndexArray, used: IndexArray, request: ReadRequest) -> RowBatch:
        """Parse CSV rows that have been cut down to the columns `used`, and restore those columns' original positions
        in the result.
        """
        records = CsvBlockRowIndex(data, self._separator, quoting=self._quoting)
        narrow = replace(
            request,
            numbers=np.searchsorted(used, request.numbers).tolist(),
            texts=np.searchsorted(used, request.texts).tolist(),
            missing_spellings={
                index: request.missing_spellings[position] for index, position in enumerate(used.tolist())
            },
        )
        piece = self._convert(records, numbers, narrow)
        return replace(
            piece,
            cells={int(used[index]): cells for index, cells in piece.cells.items()},
            converted=used[[*piece.converted]].tolist(),
            integer_columns=used[[*piece.integer_columns]].tolist(),
            decimal_places=lambda columns, mark: records.decimal_places(np.searchsorted(used, columns), mark),
        )

    def _convert(self, records: CsvBlockRowIndex, numbers: IndexArray, request: ReadRequest) -> RowBatch:
        if (
            len(request.numbers) >= WIDE_TABLE_COLUMN_THRESHOLD
            and (values := self._parse_stacked(records, request)) is not None
        ):
            texts = self._parse(records, (), request, numbers[0])
            cells = {position: texts[position].to_numpy(object, na_value="") for position in request.texts}
            return RowBatch(numbers, cells, request.numbers, values, self.mark, records.decimal_places)
        frame = self._parse(records, request.numbers, request, numbers[0])
        is_numeric = np.array([dtype.kind in "iuf" for dtype in frame.dtypes], bool)
        cells = {position: frame[position].to_numpy(object, na_value="") for position in frame.columns[~is_numeric]}
        frame = frame.loc[:, is_numeric]
        integer_columns = {position for position, dtype in frame.dtypes.items() if dtype.kind != "f"}
        values = frame.to_numpy(float)
        return RowBatch(
            numbers, cells, frame.columns.tolist(), values, self.mark, records.decimal_places, integer_columns
        )

    def _parse_stacked(self, records: CsvBlockRowIndex, request: ReadRequest) -> Any:
        """Parse all numbers as a single column, which avoids pandas' per-column cost. Return None if there is text."""
        missing_values = frozenset.intersection(*{request.missing_spellings[position] for position in request.numbers})
        column = self._read_csv(records, b"0\n" + records.stack_columns(request.numbers), na_values=[*missing_values])[
            0
        ]
        is_complete = column.dtype.kind in "iuf" and len(column) == len(records) * len(request.numbers) + 1
        return column.to_numpy(float)[1:].reshape(len(records), -1) if is_complete else None

    def _parse(
        self, records: CsvBlockRowIndex, numbers: Sequence[int], request: ReadRequest, first_row: int
    ) -> pd.DataFrame:
        if not (used := [*numbers, *request.texts]):
            return pd.DataFrame(index=range(len(records)))
        missing_values = {position: request.missing_spellings[position] for position in used}
        frame = self._read_csv(
            records,
            records.data[: records.size],
            usecols=used,
            dtype=dict.fromkeys(request.texts, object) if numbers else object,
            na_values=[*missing_values[used[0]]] if len({*missing_values.values()}) == 1 else missing_values,
        )
        if len(frame) != len(records):
            raise self._stray_quote_error(first_row)
        return frame

    def _read_csv(self, records: CsvBlockRowIndex, data: bytes, **options: Any) -> pd.DataFrame:
        return pd.read_csv(
            io.BytesIO(data),
            sep=self._separator,
            header=None,
            decimal=self.mark,
            quoting=csv.QUOTE_MINIMAL if self._quoting else csv.QUOTE_NONE,
            skipinitialspace=records.has_leading_spaces(),  # The option slows pandas down by half.
            skip_blank_lines=False,
            keep_default_na=False,
            low_memory=False,
            **options,
        )
