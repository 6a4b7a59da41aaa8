"""Spreadsheet cells are read as they are displayed, or refused."""

import datetime
import shutil
import zipfile
from pathlib import Path

import openpyxl
import pytest

from swarmp2p import ConfigError
from tests.tables.reader import read, values

EF, WARD, RATIO = '{ name = "ef", unit = "%" }', '{ name = "ward", type = "string" }', '{ name = "ratio" }'


def workbook(folder, rows, formats=None, merged=(), hidden=()):
    book = openpyxl.Workbook()
    for row in rows:
        book.active.append(row)
    for cell, code in (formats or {}).items():
        book.active[cell].number_format = code
    for cells in merged:
        book.active.merge_cells(cells)
    for row in hidden:
        book.active.row_dimensions[row].hidden = True
    book.save(folder / "t.xlsx")


def test_number_formats_are_respected(tmp_path):
    formats = {"A2": "0%", "A3": "0.000%", "A4": '0"%"', "B2": "00000"}
    workbook(tmp_path, [["ef", "ward"], [0.55, 123], [0.12345, True], [60, 1]], formats)
    frame = read(tmp_path, None, f"{EF}, {WARD}", name="t.xlsx")
    assert frame.to_dict("list") == {"ef": [55, 12.345, 60], "ward": ["00123", "True", "1"]}


@pytest.mark.parametrize(
    ("cell", "code", "cause"),
    [
        ("#REF!", "General", "'#REF!' is a spreadsheet error"),
        ("=50+5", "General", "is a formula without a saved result"),
        (55000, "#,##0,", "number format displays it in thousands"),
        (datetime.date(2024, 5, 1), "d.m", "'2024-05-01.*' is not a number"),
        (True, "General", "'True' is not a number"),
    ],
)
def test_a_cell_without_a_number_is_refused(tmp_path, cell, code, cause):
    workbook(tmp_path, [["ef"], [1], [cell]], {"A3": code})
    with pytest.raises(ConfigError, match=f"row 3, ef: .*{cause}"):
        read(tmp_path, None, EF, name="t.xlsx")


def test_errors_can_be_missing_values_and_do_not_matter_in_unused_columns(tmp_path):
    workbook(tmp_path, [["ef", "ward"], ["#N/A", "#REF!"], ["#DIV/0!", "a"], [5, "=A1"]])
    assert values(read(tmp_path, None, EF, 'ef.missingValues = ["#DIV/0!"]', name="t.xlsx").ef) == [None, None, 5]


def test_merged_cells_belong_to_each_row_but_not_to_other_columns(tmp_path):
    rows = [["Patients"], ["ward", "ef", "ratio"], ["surgery", 50, 1], [None, 60, None]]
    workbook(tmp_path, rows, merged=["A1:C1", "A3:A4", "B4:C4"])
    assert values(read(tmp_path, None, WARD, name="t.xlsx").ward) == ["surgery"] * 2
    with pytest.raises(ConfigError, match="row 4, ratio: '60' is in a cell that is merged across columns"):
        read(tmp_path, None, RATIO, name="t.xlsx")


@pytest.mark.parametrize("last", [["Total", 110], [None, "=SUM(B2:B3)"]])
def test_a_row_of_totals_is_not_a_patient(tmp_path, last):
    workbook(tmp_path, [["id", "ef"], ["a", 50], ["b", 60], last])
    with pytest.raises(ConfigError, match="row 4 seems to be a total"):
        read(tmp_path, None, EF, name="t.xlsx")
    assert values(read(tmp_path, None, EF, 'summary_rows = "skip"', name="t.xlsx").ef) == [50, 60]


def test_hidden_rows_are_read_with_a_warning(tmp_path, caplog):
    workbook(tmp_path, [["ef"], [50], [60]], hidden=[3])
    assert len(read(tmp_path, None, EF, name="t.xlsx")) == 2
    assert "has 1 hidden rows, which are included in the data. The first is row 3" in caplog.text


def write_ods(path):
    def text(word, attributes=""):
        return f'<table:table-cell office:value-type="string" {attributes}><text:p>{word}</text:p></table:table-cell>'

    def number(value, kind):
        return f'<table:table-cell office:value-type="{kind}" office:value="{value}"/>'

    error = text("#DIV/0!", 'table:formula="of:=1/0" office:string-value="" calcext:value-type="error"')
    rows = [
        text("ef") + text("ward") + text("ratio"),
        number(0.55, "percentage") + text("surgery", 'table:number-rows-spanned="2"') + number(1.5, "float"),
        number(0.605, "percentage") + "<table:covered-table-cell/>" + error,
    ]
    prefixes = ("office", "table", "text", "calcext")
    spaces = " ".join(f'xmlns:{name}="urn:oasis:names:tc:opendocument:xmlns:{name}:1.0"' for name in prefixes)
    table = "".join(f"<table:table-row>{row}</table:table-row>" for row in rows)
    body = f'<office:spreadsheet><table:table table:name="Patients">{table}</table:table></office:spreadsheet>'
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        archive.writestr("META-INF/manifest.xml", "<manifest/>")
        document = f"<office:document-content {spaces}><office:body>{body}</office:body></office:document-content>"
        archive.writestr("content.xml", document)


@pytest.mark.parametrize("name", ["t.xls", "t.ods"])
def test_other_formats_show_percentages_merged_cells_and_errors(tmp_path, name):
    shutil.copy(Path(__file__).with_name("formats.xls"), tmp_path / "t.xls")
    write_ods(tmp_path / "t.ods")
    frame = read(tmp_path, None, f"{EF}, {WARD}", name=name)
    assert frame.to_dict("list") == {"ef": [55, 60.5], "ward": ["surgery"] * 2}
    with pytest.raises(ConfigError, match="row 3, ratio: '#DIV/0!' is a spreadsheet error"):
        read(tmp_path, None, RATIO, name=name)
