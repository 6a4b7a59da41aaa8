"""Reads a sheet of a workbook as a spreadsheet application displays it."""

import logging
import zipfile
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from python_calamine import CalamineSheet, CalamineWorkbook, SheetTypeEnum, SheetVisibleEnum

from swarmp2p.common.toml_output import toml_string
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import SiteSettings, normalize_text
from swarmp2p.tables import header_detection
from swarmp2p.tables.cell_formats import (
    CellPosition,
    SheetCellMetadata,
    apply_number_format,
    read_sheet_cell_metadata,
)
from swarmp2p.tables.header_detection import FOOTER_SEARCH_ROWS, HEADER_SEARCH_ROWS, Row
from swarmp2p.tables.number_parsing import UnreadableCell, cell_text
from swarmp2p.tables.reader_interface import ColumnMetadata, ReadRequest, RowBatch, require_memory

log = logging.getLogger(__name__)

SPREADSHEET_SUFFIXES = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")


class Spreadsheet:
    """A `TableSource` for a workbook. `names` gives each field's column name, or is None to read all columns."""

    mark = "."
    chosen_sheet = ""

    def __init__(self, path: Path, names: Mapping[str, str] | None, settings: SiteSettings) -> None:
        self._path, self._settings = path, settings
        self.metadata: Mapping[int, ColumnMetadata] = {}
        self._is_ods = False  # calamine does not read the merged cells of this format.
        try:
            if path.suffix.lower() != ".xls" and zipfile.is_zipfile(path):
                with zipfile.ZipFile(path) as archive:
                    require_memory(path, sum(entry.file_size for entry in archive.infolist()))
                    self._is_ods = "content.xml" in archive.namelist()
            with CalamineWorkbook.from_path(path) as book:
                sheet = self._choose_sheet(book, names)
                self._rows: list[list[Any]] = sheet.to_python(skip_empty_area=False)
                details = read_sheet_cell_metadata(path, sheet.name)
                merged = [] if self._is_ods else sheet.merged_cell_ranges or []
        except ConfigError:
            raise
        except Exception as error:  # The errors of calamine, xlrd and the XML parser have no common base class.
            raise ConfigError(
                f"Could not read the spreadsheet {path}: {error}.", "Save the table again as .xlsx or .csv."
            ) from None
        self.hides_formats = details is None
        if details is None:
            log.warning(
                "%s: in this file format, cells with errors such as #DIV/0! are read as empty. Save the table "
                "as .xlsx so that such cells are reported.",
                path,
            )
        self._details = details or SheetCellMetadata()
        self._apply_details()
        self.header = header_detection.find_header_and_column_positions(
            [*map(_row_texts, self._rows[:HEADER_SEARCH_ROWS])], names, path
        )
        for first, last in [*merged, *self._details.merged]:
            self._fill_merged(first, last)
        below = enumerate(map(_row_texts, self._rows[self.header.row + 1 : HEADER_SEARCH_ROWS]), self.header.row + 2)
        self.sample = {number: row for number, row in below if any(row)}

    def _choose_sheet(self, book: CalamineWorkbook, names: Mapping[str, str] | None) -> CalamineSheet:
        load_sheet = partial(book.get_sheet_by_name, load_merged_cells=not self._is_ods)
        if self._settings.sheet:
            if self._settings.sheet not in book.sheet_names:
                problem = f"{self._path} has no sheet {self._settings.sheet!r}."
                raise ConfigError(problem, f"Set `sheet` in own.toml to one of: {', '.join(book.sheet_names)}.")
            return load_sheet(self._settings.sheet)
        listed = [candidate for candidate in book.sheets_metadata if candidate.typ == SheetTypeEnum.WorkSheet]
        sheets = [load_sheet(candidate.name) for candidate in listed]
        visible = {candidate.name for candidate in listed if candidate.visible == SheetVisibleEnum.Visible}
        wanted = {normalize_text(name) for name in (names or {}).values()}
        matches = {
            sheet.name: header_detection.best_header_match(
                [*map(_row_texts, sheet.to_python(nrows=HEADER_SEARCH_ROWS))], wanted
            )[0]
            for sheet in sheets
        }
        best = max(
            sheets,
            key=lambda candidate: (
                matches[candidate.name],
                candidate.name in visible,
                candidate.height * candidate.width,
            ),
        )
        if len(same := [name for name, count in matches.items() if count == matches[best.name] > 0]) > 1:
            raise ConfigError(
                f"{self._path} has the required columns in more than one sheet: {same[0]!r} and {same[1]!r}.",
                f"Choose a sheet in the file own.toml next to the spreadsheet, for example sheet = {toml_string(same[0])}.",
            )
        self.chosen_sheet = best.name if sum(sheet.height > 0 for sheet in sheets) > 1 else ""
        return best

    def _apply_details(self) -> None:
        rows, faults = self._rows, self._details.faults
        # calamine's range ends at the last cell with a value, and an uncalculated formula has none.
        width = max([len(rows[0]) if rows else 0, *(column + 1 for _, column in faults)])
        rows += [[] for _ in range(len(rows), max((row + 1 for row, _ in faults), default=0))]
        for cells in rows:
            cells += [""] * (width - len(cells))
        for (row, column), code in self._details.formats.items():
            if row < len(rows) and column < width and type(rows[row][column]) in (int, float):
                rows[row][column] = apply_number_format(rows[row][column], code)
        for (row, column), fault in faults.items():
            rows[row][column] = fault

    def _fill_merged(self, first: CellPosition, last: CellPosition) -> None:
        """Give a merged cell's value to each of its rows. A value cannot belong to several columns."""
        if not self.header.row < first[0] < len(self._rows) or first[1] >= len(self._rows[0]):
            return
        value = self._rows[first[0]][first[1]]
        spread = UnreadableCell(cell_text(value), "is in a cell that is merged across columns", "Unmerge the cell")
        for cells in self._rows[first[0] : last[0] + 1]:
            # A lone text across the table is a footnote or a subheading, whose other cells stay empty.
            is_note = isinstance(value, str) and sum(cell != "" for cell in cells) <= 1
            count = 0 if is_note or value == "" else len(cells[first[1] + 1 : last[1] + 1])
            cells[first[1] : first[1] + count + 1] = [value, *[spread] * count]

    def read_batches(self, request: ReadRequest) -> Iterator[RowBatch]:
        """Yield all rows below the header as one batch. Raise `ConfigError` for a row of totals, unless the site's
        `summary_rows` setting says how to treat such rows.
        """
        first = min(self.sample) + 1 if request.skip_units else self.header.row + 2
        filled = [number for number in range(first, len(self._rows) + 1) if _has_nonempty_cells(self._rows[number - 1])]
        if not filled:
            return
        skipped = self._rows_to_skip(range(first, filled[-1] + 1), request)
        filled = [number for number in filled if number not in skipped]
        numbers = range(first, max(filled, default=0) + 1) if request.keep_empty else filled
        kept = [number for number in numbers if number not in skipped]
        if hidden := [number for number in filled if number - 1 in self._details.hidden]:
            log.warning(
                "%s has %d hidden rows, which are included in the data. The first is row %d.",
                self._path,
                len(hidden),
                hidden[0],
            )
        cells = {
            position: np.array([_bool_to_text(self._rows[number - 1][position]) for number in kept], object)
            for position in (*request.numbers, *request.texts)
        }
        yield RowBatch(np.array(kept, np.intp), cells)

    def _rows_to_skip(self, numbers: range, request: ReadRequest) -> set[int]:
        tail = {number: _row_texts(self._rows[number - 1]) for number in numbers[-FOOTER_SEARCH_ROWS:]}

        def is_value(word: str) -> bool:
            return (
                normalize_text(word) in request.words
                or sum(word in self._rows[row_number - 1] for row_number in numbers) > 1
            )

        formulas = (row + 1 for row in self._details.summaries if row + 1 in numbers)
        summaries = sorted({*header_detection.find_summary_rows(tail, is_value), *formulas})
        footnotes = header_detection.find_footnote_rows(tail, self.header, self._path)
        return {*header_detection.summary_rows_to_skip(summaries, self._settings.summary_rows, self._path), *footnotes}


def _has_nonempty_cells(cells: list[Any]) -> bool:
    return any(not isinstance(cell, str) or cell.strip() for cell in cells)


def _bool_to_text(cell: Any) -> Any:
    """Turn booleans into text, because they would otherwise equal the numbers 0 and 1."""
    return str(cell) if isinstance(cell, bool) else cell


def _row_texts(cells: list[Any]) -> Row:
    return [*map(cell_text, cells)]
