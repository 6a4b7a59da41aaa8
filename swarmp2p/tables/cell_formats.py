"""Finds the spreadsheet cells that display something other than the value that calamine returns.

calamine is fast and reads every format, but it drops number formats and returns errors and uncalculated formulas as empty
cells. openpyxl would need three much slower passes to supply them for .xlsx files, so this module makes one over the XML.
"""

import io
import posixpath
import re
import zipfile
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree.ElementTree import Element, fromstring, iterparse

from swarmp2p.tables.number_parsing import Percentage, UnreadableCell

CellPosition = tuple[int, int]
_BUILT_IN_PERCENT_FORMATS_BY_ID = {"9": "0%", "10": "0.00%"}
_FORMAT_LITERAL_PATTERN = re.compile(r'"[^"]*"|[\\_*].|\[[^\]]*\]')
_THOUSANDS_SCALING_PATTERN = re.compile(r"[0#?],+(?![0#?,])")
_AGGREGATE_FORMULA_PATTERN = re.compile(
    r"(?:SUM|SUBTOTAL|AVERAGE|MEDIAN)\((?:\d+[,;])?\[?\.?\$?([A-Z]+)\$?\d+:\.?\$?\1\$?(\d+)\]?\)"
)


@dataclass(slots=True)
class SheetCellMetadata:
    """The details of one sheet that calamine does not report. Rows and columns count from 0.

    Attributes:
        formats: The number formats that change a cell's meaning.
        faults: The cells with an error or an uncalculated formula.
        merged: The first and last cell of each merged range.
        summaries: The rows with a formula that aggregates the cells directly above it.
        hidden: The rows that are hidden or filtered out.
    """

    formats: dict[CellPosition, str] = field(default_factory=dict)
    faults: dict[CellPosition, UnreadableCell] = field(default_factory=dict)
    merged: list[tuple[CellPosition, CellPosition]] = field(default_factory=list)
    summaries: set[int] = field(default_factory=set)
    hidden: set[int] = field(default_factory=set)

    def add_error(self, cell: CellPosition, text: str) -> None:
        """Record a cell that displays an error such as #DIV/0!."""
        self.faults[cell] = UnreadableCell(text, "is a spreadsheet error", "Correct the cell")

    def add_formula(self, cell: CellPosition, formula: str, *, has_value: bool) -> None:
        """Record a spreadsheet formula cell in `faults` if it has no saved result, and its row in `summaries` if the
        formula aggregates the cells above it, as a row of totals does.
        """
        if not has_value:
            hint = "Open the file in a spreadsheet application, such as Excel, and save it again"
            self.faults[cell] = UnreadableCell(f"={formula}", "is a formula without a saved result", hint)
        match = _AGGREGATE_FORMULA_PATTERN.fullmatch(formula)
        if match and _column_letters_to_index(match[1]) == cell[1] and int(match[2]) <= cell[0]:
            self.summaries.add(cell[0])


def apply_number_format(value: float, number_format: str) -> object:
    """Return a number as one of the formats in `SheetCellMetadata.formats` displays it, without rounding."""
    if "%" in number_format:
        return Percentage(float(f"{value * 100:.15g}"))
    if _THOUSANDS_SCALING_PATTERN.search(number_format):
        return UnreadableCell(
            f"{value:.15g}",
            "is in a cell whose number format displays it in thousands",
            "Change the column to a plain number format",
        )
    return f"{int(value):0{len(number_format)}}" if value == int(value) else value


def _extract_scaling_or_padding_format(number_format: str) -> str:
    """Return a number format without its literal text if it shows a percentage, thousands or leading zeros.

    Any other format gives an empty string.
    """
    code = _FORMAT_LITERAL_PATTERN.sub("", number_format).partition(";")[0]
    return code if "%" in code or _THOUSANDS_SCALING_PATTERN.search(code) or re.fullmatch("00+", number_format) else ""


def _column_letters_to_index(letters: str) -> int:
    number = 0
    for letter in letters:
        number = number * 26 + ord(letter) - ord("A") + 1
    return number - 1


def _local_xml_name(name: str) -> str:
    return name.rpartition("}")[2]


def _xml_attributes(element: Element) -> dict[str, str]:
    return {_local_xml_name(name): value for name, value in element.items()}


def read_sheet_cell_metadata(path: Path, sheet: str) -> SheetCellMetadata | None:
    """Read the number formats, errors, formulas and hidden rows of one sheet.

    Returns None for the binary .xlsb format, from which no library reads them.
    """
    if not zipfile.is_zipfile(path):
        return _read_xls_cell_metadata(path, sheet)
    with zipfile.ZipFile(path) as archive:
        if "content.xml" in archive.namelist():
            return _read_ods_cell_metadata(archive, sheet)
        return _read_xlsx_cell_metadata(archive, sheet) if "xl/workbook.xml" in archive.namelist() else None


def _read_xlsx_number_formats(archive: zipfile.ZipFile) -> dict[str, str]:
    """Return the number formats of an .xlsx workbook that change a cell's meaning, such as percentages, by style index."""
    if "xl/styles.xml" not in archive.namelist():
        return {}
    styles = fromstring(archive.read("xl/styles.xml"))
    custom = {element.get("numFmtId", ""): element.get("formatCode", "") for element in styles.iterfind("{*}numFmts/*")}
    codes = (
        (_BUILT_IN_PERCENT_FORMATS_BY_ID | custom).get(element.get("numFmtId", ""), "")
        for element in styles.iterfind("{*}cellXfs/*")
    )
    return {str(index): code for index, code in enumerate(map(_extract_scaling_or_padding_format, codes)) if code}


def _read_xlsx_cell_metadata(archive: zipfile.ZipFile, sheet: str) -> SheetCellMetadata:
    sheets = map(_xml_attributes, fromstring(archive.read("xl/workbook.xml")).iterfind("{*}sheets/*"))
    relationship_id = next(entry["id"] for entry in sheets if entry["name"] == sheet)
    targets = {
        entry.get("Id"): entry.get("Target", "") for entry in fromstring(archive.read("xl/_rels/workbook.xml.rels"))
    }
    target = (
        targets[relationship_id]
        if targets[relationship_id].startswith(("/", "xl/"))
        else f"xl/{targets[relationship_id]}"
    )
    content = archive.read(posixpath.normpath(target).lstrip("/"))
    details, formats, row = SheetCellMetadata(), _read_xlsx_number_formats(archive), -1
    if not formats and not re.search(rb"""[<:]f[ >/]|t=["']e["']|hidden=["'][1t]""", content):
        return details
    for _, element in iterparse(io.BytesIO(content)):
        if not element.tag.endswith("}row"):
            continue
        row, column = int(element.get("r", row + 2)) - 1, -1
        if element.get("hidden") in ("1", "true"):
            details.hidden.add(row)
        for cell in element:
            letters = cell.get("r", "").rstrip("0123456789")
            column = _column_letters_to_index(letters) if letters else column + 1
            if code := formats.get(cell.get("s", "0")):
                details.formats[row, column] = code
            if cell.get("t") == "e":
                details.add_error((row, column), cell.findtext("{*}v") or "#VALUE!")
            elif len(cell) and _local_xml_name(cell[0].tag) == "f":
                value = cell.findtext("{*}v")
                has_value = bool(value) or (value == "" and cell.get("t") == "str") or cell.get("t") == "inlineStr"
                details.add_formula((row, column), cell[0].text or "", has_value=has_value)
        element.clear()
    return details


def _read_ods_cell_metadata(archive: zipfile.ZipFile, sheet: str) -> SheetCellMetadata:
    tables = fromstring(archive.read("content.xml")).iterfind(".//{*}spreadsheet/{*}table")
    table = next(item for item in tables if _xml_attributes(item)["name"] == sheet)
    details, end = SheetCellMetadata(), 0
    for element in table.iterfind(".//{*}table-row"):
        settings = _xml_attributes(element)
        rows = range(end, end := end + int(settings.get("number-rows-repeated", 1)))
        if settings.get("visibility", "visible") != "visible":
            details.hidden.update(rows)
        last = 0
        for cell in element:
            attributes, value_types = (
                _xml_attributes(cell),
                [value for name, value in cell.items() if _local_xml_name(name) == "value-type"],
            )
            columns = range(last, last := last + int(attributes.get("number-columns-repeated", 1)))
            height, width = (int(attributes.get(f"number-{item}-spanned", 1)) for item in ("rows", "columns"))
            if height * width > 1:
                details.merged.append(((rows[0], columns[0]), (rows[0] + height - 1, columns[0] + width - 1)))
            if "formula" not in attributes and not {"percentage", "error"}.intersection(value_types):
                continue
            for position in ((row, column) for row in rows for column in columns):
                if "error" in value_types:
                    details.add_error(position, "".join(cell.itertext()).strip())
                elif "formula" in attributes:
                    details.add_formula(
                        position, attributes["formula"].partition("=")[2], has_value=bool(value_types or len(cell))
                    )
                if "percentage" in value_types:
                    details.formats[position] = "0%"
    return details


def _read_xls_cell_metadata(path: Path, name: str) -> SheetCellMetadata:
    import xlrd

    details = SheetCellMetadata()
    with xlrd.open_workbook(str(path), logfile=io.StringIO(), formatting_info=True, on_demand=True) as book:
        sheet = book.sheet_by_name(name)
        formats = [
            _extract_scaling_or_padding_format(getattr(book.format_map.get(style.format_key), "format_str", "") or "")
            for style in book.xf_list
        ]
        details.hidden = {row for row, info in sheet.rowinfo_map.items() if info.hidden}
        for row in range(sheet.nrows):
            for column, cell in enumerate(sheet.row(row)):
                if cell.ctype == xlrd.XL_CELL_ERROR:
                    details.add_error((row, column), xlrd.error_text_from_code[cell.value])
                elif cell.ctype == xlrd.XL_CELL_NUMBER and formats[cell.xf_index]:
                    details.formats[row, column] = formats[cell.xf_index]
    return details
