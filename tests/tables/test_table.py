"""A table reads the same in every common export format, and ambiguous content is rejected."""

import gzip
import tomllib
import zipfile
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from swarmp2p import ConfigError, read_table

DICTIONARY = """
    label = "sick"
    fields = [
      { name = "age", type = "integer", constraints = { minimum = 0, maximum = 120 } },
      { name = "ward", type = "string", categories = ["cardiology", "Kinderärzte", "surgery"] },
      { name = "chol", unit = "mg/dl", missingValues = ["9999"], constraints = { minimum = 50, maximum = 800 } },
      { name = "smokes", type = "boolean" },
      { name = "sick", type = "string", categories = ["0", "1"] },
    ]
"""
HEADING = ["id", "age", "ward", "chol", "smokes", "sick"]
ROWS = [
    ["a", "63", "cardiology", "1012.5", "yes", "0"],
    ["b", "7", "Kinderärzte", "233.25", "no", "1"],
    ["c", "", "", "9999", "", "1"],
]
EXPECTED = pd.DataFrame(
    {
        "age": [63.0, 7.0, np.nan],
        "ward": pd.Categorical(["cardiology", "Kinderärzte", None], ["cardiology", "Kinderärzte", "surgery"]),
        "chol": [1012.5, 233.25, np.nan],
        "smokes": [1.0, 0.0, np.nan],
        "sick": pd.Categorical(["0", "1", "1"], ["0", "1"]),
    }
)


def text(rows: list[list[str]] = ROWS, heading: list[str] = HEADING, mark: str = ",", end: str = "\n") -> str:
    return end.join(mark.join(row) for row in [heading, *rows]) + end


def changed(**cells: str) -> str:
    """Return the CSV text with the given cells replaced in the first row."""
    first = [cells.get(name, cell) for name, cell in zip(HEADING, ROWS[0], strict=True)]
    return text([first, *ROWS[1:]])


@pytest.fixture
def dictionary(tmp_path: Path) -> Path:
    path = tmp_path / "data.toml"
    path.write_text(DICTIONARY.replace("maximum = 800", "maximum = 2000"), encoding="utf-8")
    return path


GERMAN = [[*row[:3], row[3].replace(".", ","), *row[4:]] for row in ROWS]
SAVED: dict[str, str | bytes] = {
    "as it is": text(),
    "by Excel in Germany": text(GERMAN, mark=";", end="\r\n").replace("1012,5", "1.012,5"),
    "with tabs": text(mark="\t"),
    "with a mark": text().encode("utf-8-sig"),
    "with a title": "Patients of 2025\n\n" + text(),
    "with units": text([["", "years", "", "mg/dl", "", ""], *ROWS]),
    "by pandas, after a gap": text([[*row[:5], f"{row[5]}.0"] for row in ROWS]),
    "shouted": text([[*row[:2], f" {row[2].upper()} ", *row[3:]] for row in ROWS], ["ID", " Age", "WARD", *HEADING[3:]]),
    "with empty rows": text([ROWS[0], [""] * 6, *ROWS[1:], [""] * 6]),
    "with a row of spaces": text().replace("\nb,", "\n   \nb,"),
    "in another order": text([row[::-1] for row in ROWS], HEADING[::-1]),
    "with digits in groups": changed(chol='"1,012.5"'),
    "as a Swiss writes": changed(chol="1'012.5"),
    "with words for gaps": text([*ROWS[:2], ["c", "NA", "n/a", "NaN", "null", "1"]]),
    "by the bar": text(mark="|"),
    "with empty columns": text().replace("\n", ",,,\n"),
    "with empty cells at the ends": text().replace("\n", ",,,\n").replace("sick,,,", "sick"),
}  # fmt: skip


@pytest.mark.parametrize("way", SAVED)
def test_every_export_format_gives_the_same_frame(dictionary: Path, way: str) -> None:
    path, content = dictionary.with_name("patients.csv"), SAVED[way]
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    pd.testing.assert_frame_equal(read_table(path, dictionary), EXPECTED)
    packed = path.with_suffix(".csv.gz")
    packed.write_bytes(gzip.compress(path.read_bytes()))
    if way != "as Unicode text":
        pd.testing.assert_frame_equal(read_table(packed, dictionary), EXPECTED)


@pytest.mark.parametrize("gap", ["-", "unknown"])
def test_first_row_of_placeholders_is_not_mistaken_for_units(dictionary: Path, gap: str) -> None:
    path = dictionary.with_name("patients.csv")
    path.write_text(text([["a", gap, "", gap, "yes", "0"], *ROWS[1:]]), encoding="utf-8")
    with pytest.raises(ConfigError, match=f"row 2, age: '{gap}' is not a number"):
        read_table(path, dictionary)
    path.with_name("own.toml").write_text(f'missingValues = ["{gap}"]', encoding="utf-8")
    assert read_table(path, dictionary).age.isna().to_list() == [True, False, True]


def test_a_long_file_is_read_in_pieces(dictionary: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmp2p.tables.file_formats.MAX_ROWS_PER_BATCH", 7)
    path = dictionary.with_name("patients.csv")
    path.write_text(text(ROWS * 10), encoding="utf-8")
    pd.testing.assert_frame_equal(read_table(path, dictionary), pd.concat([EXPECTED] * 10, ignore_index=True))


REFUSED = {
    "a word": (changed(ward="kardio"), "row 2, ward: 'kardio' is not an allowed value", 'value_map = { "kardio" ='),
    "another unit": (
        text([[*row[:3], "5.2", *row[4:]] for row in ROWS]),
        "row 2, chol: 5.2 is outside the allowed range of 50 to 2000 mg/dl. 100%",
        "factor",
    ),
    "one wrong value": (changed(age="630"), "row 2, age: 630 is outside the allowed range of 0 to "
    "120", 'missing_values = ["630"]'),
    "half a year": (changed(age="6.5"), "row 2, age: 6.5 is not a whole number", "Correct the cell"),
    "only half years": (
        text([[row[0], "6.5", *row[2:]] for row in ROWS]),
        "row 2, age: 6.5 is not a whole number",
        "Correct the cell",
    ),
    "no label": (changed(sick=""), "the label column 'sick' has no value in fewer than 10 of the rows. The first is row "
    "2", "Fill in the missing values"),
    "a decimal comma among commas": (changed(chol="200,5"), "row 2 has more cells", "quotation marks around"),
    "a decimal comma before empty columns": (
        changed(chol="200,5").replace("sick", "sick,,"),
        "row 2 has more cells",
        "quotation marks around",
    ),
    "names of rows by R": (text().replace("id,", ""), "row 2 has more cells", "every column has a name"),
    "a decimal comma among points": (changed(chol='"200,5"'), "row 3, chol: '233.25' does not match the decimal "
    "separator ','", "Correct"),
    "thousands or decimals": (
        text([[*row[:3], "1.012", *row[4:]] for row in ROWS]),
        "row 2, chol: '1.012' is ambiguous, because the '.' could be a decimal separator",
        "decimal =",
    ),
    "a missing column": (text([row[:5] for row in ROWS], HEADING[:5]), "missing the required column 'sick'", "column ="),
    "other names": ("Patienten;;\nAlter;Station\n63;5,2\n", "Its columns are: Alter, Station.", "column ="),
    "a column twice": (text([[*row, "1"] for row in ROWS], [*HEADING, "Sick"]), "more than one column named "
    "'sick'", "Rename one of them"),
    "units of its own": (text([["", "", "", "mmol/l", "", ""], *ROWS]), "gives the unit of chol as mmol/l", "factor"),
    "a date among decimals": (
        text([["d", "", "", "01.02.2025", "", "1"], *GERMAN[1:]], mark=";"),
        "row 2, chol: '01.02.2025' is not a number. Correct",
        "",
    ),
    "no rows": (text([]), "has no data rows", "Use a table that has at least one row"),
}  # fmt: skip


@pytest.mark.parametrize("what", REFUSED)
def test_ambiguous_or_invalid_table_is_rejected_with_a_hint(dictionary: Path, what: str) -> None:
    path = dictionary.with_name("patients.csv")
    content, says, mend = REFUSED[what]
    path.write_text(content, encoding="utf-8")
    with pytest.raises(ConfigError) as refused:
        read_table(path, dictionary)
    assert says in str(refused.value)
    assert mend in str(refused.value)


def test_site_settings_map_columns_units_words_and_missing_values(dictionary: Path) -> None:
    path = dictionary.with_name("patients.csv")
    rows = [["63", "K", "26.18", "ja", "j"], ["7", "P", "6.03", "nein", "n"], ["-9", "-9", "-9", "-9", "n"]]
    path.write_text(text(rows, ["Alter", "Station", "CHOL", "Raucher", "krank"]), encoding="utf-8")
    path.with_name("own.toml").write_text(
        """
        missingValues = ["-9"]
        age = { column = "Alter" }
        ward = { column = "Station", value_map = { K = "cardiology", P = "Kinderärzte" } }
        chol = { factor = 38.67 }
        smokes = { column = "Raucher", value_map = { ja = "yes", nein = "no" } }
        sick = { column = "krank", value_map = { j = "1", n = "0" } }
        """,
        encoding="utf-8",
    )
    read = read_table(path, dictionary)
    assert read.columns.to_list() == EXPECTED.columns.to_list()
    assert read.ward.equals(EXPECTED.ward)
    np.testing.assert_allclose(read.chol, [26.18 * 38.67, 6.03 * 38.67, np.nan])
    assert read.smokes.to_list()[:2] == [1, 0]
    assert read.sick.cat.codes.to_list() == [1, 0, 0]
    own = path.with_name("own.toml").read_text(encoding="utf-8")
    path.with_name("own.toml").write_text(own.replace('"Raucher"', '""'), encoding="utf-8")
    assert read_table(path, dictionary).smokes.isna().all()


def test_all_column_errors_are_reported_together_with_compatible_hints(dictionary: Path) -> None:
    path, own = dictionary.with_name("patients.csv"), dictionary.with_name("own.toml")
    heading = ["id", "Alter", "Station", "chol", "smokes", "sick"]
    path.write_text(text([["a", "63", "K", "6.03", "ja", "0"]], heading), encoding="utf-8")
    with pytest.raises(ConfigError) as refused:
        read_table(path, dictionary)
    names = str(refused.value).split("does not record it:\n")[1]
    own.write_text(names.replace("…", "Alter", 1).replace("…", "Station", 1), encoding="utf-8")
    with pytest.raises(ConfigError) as refused:
        read_table(path, dictionary)
    ward, chol, smokes = str(refused.value).split("\n")
    mends = [
        ward.split("allowed ones, set ")[1].split(" in own.toml")[0].replace("…", "cardiology"),
        chol.split("mg/dl, set ")[1].split(" in the file own.toml next to the table. If")[0].replace("NUMBER", "38.67"),
        smokes.split("allowed ones, set ")[1].split(" in own.toml")[0].replace("…", "yes"),
    ]
    own.write_text("\n".join([own.read_text(encoding="utf-8"), *mends]), encoding="utf-8")
    assert read_table(path, dictionary).astype(str).loc[0].to_list() == [
        "63.0",
        "cardiology",
        str(6.03 * 38.67),
        "1.0",
        "0",
    ]


def spreadsheet(path: Path, **sheets: list[list[str]]) -> None:
    """Write an XLSX file that stores numbers in numeric cells, as Excel does."""
    names = "".join(f'<sheet name="{name}" sheetId="{i}" r:id="r{i}"/>' for i, name in enumerate(sheets, 1))
    kinds = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
    links = "".join(
        f'<Relationship Id="r{i}" Type="{kinds}/worksheet" Target="s{i}.xml"/>' for i in range(1, len(sheets) + 1)
    )
    first = f'<Relationship Id="r0" Type="{kinds}/officeDocument" Target="xl/workbook.xml"/>'
    main = 'xmlns="http://schemas.openxmlformats.org/spreadsheetml/2006/main"'
    package = "http://schemas.openxmlformats.org/package/2006/relationships"
    with zipfile.ZipFile(path, "w") as file:
        file.writestr("xl/workbook.xml", f'<workbook {main} xmlns:r="{kinds}"><sheets>{names}</sheets></workbook>')
        file.writestr("xl/_rels/workbook.xml.rels", f'<Relationships xmlns="{package}">{links}</Relationships>')
        file.writestr("_rels/.rels", f'<Relationships xmlns="{package}">{first}</Relationships>')
        for number, rows in enumerate(sheets.values(), 1):
            cells = ["".join(map(cell, row)) for row in rows]
            inside = "".join(f"<row>{row}</row>" for row in cells)
            file.writestr(f"xl/s{number}.xml", f"<worksheet {main}><sheetData>{inside}</sheetData></worksheet>")


def cell(text: str) -> str:
    is_number = text.replace(".", "", 1).isdecimal()
    return f"<c><v>{text}</v></c>" if is_number else f'<c t="inlineStr"><is><t>{text}</t></is></c>'


def test_spreadsheet_numbers_stored_as_text_are_parsed(dictionary: Path) -> None:
    path = dictionary.with_name("patients.xlsx")
    spreadsheet(path, Patients=[HEADING, *GERMAN])
    pd.testing.assert_frame_equal(read_table(path, dictionary), EXPECTED)
    spreadsheet(path, Patients=[HEADING, [*ROWS[0][:3], "1,012", *ROWS[0][4:]], *ROWS[1:]])
    with pytest.raises(ConfigError, match="'1,012' is ambiguous, because the ',' could be a decimal separator"):
        read_table(path, dictionary)
    path.with_name("own.toml").write_text('decimal = "."', encoding="utf-8")
    assert read_table(path, dictionary).chol[0] == 1012


def test_the_lines_for_missing_columns_can_be_added_to_existing_settings(dictionary: Path) -> None:
    path, settings = dictionary.with_name("patients.csv"), 'chol.column = "Cholesterin"\n'
    path.write_text(text().replace("smokes", "Raucher"), encoding="utf-8")
    path.with_name("own.toml").write_text(settings, encoding="utf-8")
    with pytest.raises(ConfigError, match=r"and sets chol\.column = 'Cholesterin'\. Use your site's") as refusal:
        read_table(path, dictionary)
    added = str(refusal.value).partition("does not record it:")[2]
    assert tomllib.loads(settings + added) == {"chol": {"column": "Cholesterin"}, "smokes": {"column": "…"}}


def test_sheet_is_selected_by_its_columns_or_by_a_setting(dictionary: Path) -> None:
    path = dictionary.with_name("patients.xlsx")
    spreadsheet(path, Notes=[["of 2025"]], Patients=[["Patients"], HEADING, *ROWS])
    pd.testing.assert_frame_equal(read_table(path, dictionary), EXPECTED)
    spreadsheet(path, A=[HEADING, *ROWS], B=[HEADING, *ROWS[:1]])
    with pytest.raises(ConfigError, match="has the required columns in more than one sheet: 'A' and 'B'"):
        read_table(path, dictionary)
    path.with_name("own.toml").write_text('sheet = "B"', encoding="utf-8")
    assert len(read_table(path, dictionary)) == 1


@pytest.mark.parametrize("gap", ["n.b.", "9,99", "1.234.567,5", "1E+05", "<5"])
def test_suggested_missing_value_setting_matches_the_cell_text(dictionary: Path, gap: str) -> None:
    path = dictionary.with_name("patients.csv")
    path.write_text(text([*GERMAN, ["d", "5", "", gap, "", "1"]], mark=";"), encoding="utf-8")
    with pytest.raises(ConfigError) as refused:
        read_table(path, dictionary)
    setting = str(refused.value).split("marks a missing value, set ")[1].split(" in the file own.toml")[0]
    path.with_name("own.toml").write_text(setting, encoding="utf-8")
    assert read_table(path, dictionary).chol.isna().to_list() == [False, False, True, True]


def test_integers_stay_exact_after_unit_conversion(dictionary: Path) -> None:
    dictionary.write_text('fields = [{ name = "height", type = "integer", unit = "cm" }]', encoding="utf-8")
    path = dictionary.with_name("patients.csv")
    path.write_text("id,height\n1,1.13\n2,1.15\n", encoding="utf-8")
    path.with_name("own.toml").write_text("height = { factor = 100 }", encoding="utf-8")
    assert read_table(path, dictionary).height.to_list() == [113, 115]


def test_corrupt_gzip_file_is_rejected(dictionary: Path) -> None:
    path = dictionary.with_name("patients.csv.gz")
    whole = gzip.compress(text(ROWS * 10_000).encode())
    for content, says in [
        (text().encode(), "cannot be read as a text file"),
        (whole[:-20], "is damaged or incomplete"),
    ]:
        path.write_bytes(content)
        with pytest.raises(ConfigError, match=says):
            read_table(path, dictionary)
    with pytest.raises(ConfigError, match="is a directory"):
        read_table(path.parent, dictionary)


def test_hints_are_valid_toml_for_names_with_special_characters(dictionary: Path) -> None:
    """The hint has placeholders, so that pasting it cannot assign a wrong meaning to a word."""
    dictionary.write_text('fields = [{ name = "Raucher/in", type = "boolean" }]', encoding="utf-8")
    path = dictionary.with_name("patients.csv")
    path.write_text('id,Raucher/in\n1,"""ja"""\n2,nein\n', encoding="utf-8")
    with pytest.raises(ConfigError) as refused:
        read_table(path, dictionary)
    mend = str(refused.value).split("allowed ones, set ")[1].split(" in own.toml")[0]
    assert tomllib.loads(mend) == {"Raucher/in": {"value_map": {'"ja"': "…", "nein": "…"}}}


def test_tsv_preserves_non_ascii_names_and_no_break_spaces(dictionary: Path) -> None:
    dictionary.write_text('fields = [{ name = "Größe", type = "string" }]', encoding="utf-8")
    path = dictionary.with_name("patients.csv")
    path.write_text("id\tGröße\n1\tsehr\N{NO-BREAK SPACE}groß\n", encoding="utf-8")
    assert read_table(path, dictionary)["Größe"].to_list() == ["sehr\N{NO-BREAK SPACE}groß"]


def test_unicode_is_normalized(tmp_path: Path) -> None:
    """Covers combining accents from macOS, full-width letters, and the two code points for micro."""
    dictionary, path = tmp_path / "data.toml", tmp_path / "patients.csv"
    dictionary.write_text(
        'fields = [{ name = "crea µmol", unit = "µmol/l" }, { name = "ward", type = "string", categories = ["Café", "AK"] },'
        ' { name = "note", type = "string" }]',
        encoding="utf-8",
    )
    path.write_text(
        "crea \u03bcmol,ward,note\n\u03bcmol/l,,\n80,Cafe\u0301,e\u0301\n90,\uff21\uff2b,\u00e9\n", encoding="utf-8"
    )
    read = read_table(path, dictionary)
    assert read.ward.to_list() == ["Café", "AK"]
    assert read.note.to_list() == ["\u00e9"] * 2


def test_nul_character_is_rejected_with_its_line(dictionary: Path) -> None:
    path = dictionary.with_name("patients.csv")
    path.write_text(text() + "\0", encoding="utf-8")
    with pytest.raises(ConfigError, match=f"line {text().count(chr(10)) + 1} contains a NUL character"):
        read_table(path, dictionary)


def test_numeric_cells_in_a_string_column_become_strings(dictionary: Path) -> None:
    dictionary.write_text('fields = [{ name = "id", type = "string" }]', encoding="utf-8")
    spreadsheet(dictionary.with_name("patients.xlsx"), Patients=[["id"], ["007"], ["b"]])
    assert read_table(dictionary.with_name("patients.xlsx"), dictionary).id.to_list() == ["7", "b"]


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (lambda text: text.replace("fields", "feilds"), "Did you mean 'fields'?"),
        (lambda text: text.replace('"integer"', '"int"'), "Choose from number, integer"),
        (lambda text: text.replace('label = "sick"', 'label = "ill"'), "'ill' is not listed in `fields`"),
        (lambda text: text.replace('["0", "1"]', '["a", " A"]'), "lists the same category twice"),
        (lambda text: text.replace("minimum = 0", 'minimum = "0"'), "The value must be a number"),
        (lambda text: text + "]", "not valid TOML"),
    ],
)
def test_invalid_dictionary_is_rejected_with_the_cause(
    dictionary: Path, change: Callable[[str], str], says: str
) -> None:
    dictionary.write_text(change(DICTIONARY), encoding="utf-8")
    with pytest.raises(ConfigError, match=says.replace("?", r"\?")):
        read_table(dictionary.with_name("patients.csv"), dictionary)


def test_numerically_equal_category_codes_stay_distinct(tmp_path: Path) -> None:
    path = tmp_path / "patients.csv"
    path.write_text("icd\n250.1\n250.10\n251.0\n")
    dictionary = tmp_path / "data.toml"
    dictionary.write_text('fields = [{ name = "icd", type = "string", categories = ["250.1", "250.10", "251"] }]')
    assert read_table(path, dictionary).icd.to_list() == ["250.1", "250.10", "251"]


def test_booleans_in_a_numeric_column_are_rejected(tmp_path: Path) -> None:
    path = tmp_path / "patients.csv"
    path.write_text("age,dose\n1.5,TRUE\n")
    dictionary = tmp_path / "data.toml"
    dictionary.write_text('fields = [{ name = "age" }, { name = "dose" }]')
    with pytest.raises(ConfigError, match="row 2, dose: 'True' is not a number"):
        read_table(path, dictionary)


def test_explicit_settings_file_must_exist(dictionary: Path) -> None:
    """Otherwise its unit conversions would be skipped silently."""
    path = dictionary.with_name("patients.csv")
    path.write_text(text(), encoding="utf-8")
    with pytest.raises(ConfigError, match=r"own-2024\.toml"):
        read_table(path, dictionary, own=dictionary.with_name("own-2024.toml"))


def test_mapped_word_is_not_treated_as_missing(dictionary: Path) -> None:
    path = dictionary.with_name("patients.csv")
    path.write_text(changed(smokes="None"), encoding="utf-8")
    dictionary.with_name("own.toml").write_text('smokes.value_map = { None = "no" }')
    assert read_table(path, dictionary).smokes[0] == 0


@pytest.mark.parametrize("name", ["sheet", "decimal", "where", "found"])
def test_column_may_share_its_name_with_a_settings_key(tmp_path: Path, name: str) -> None:
    (tmp_path / "data.toml").write_text(f'fields = [{{ name = "{name}" }}]')
    (tmp_path / "mine.csv").write_text(f"{name}\n2\n")
    for own, meant in (("missingValues = []", 2.0), (f"{name}.factor = 10", 20.0)):
        (tmp_path / "own.toml").write_text(own)
        assert read_table(tmp_path / "mine.csv", tmp_path / "data.toml")[name].tolist() == [meant]


@pytest.mark.parametrize("label", [None, "", "unknown"])
def test_rows_for_prediction_need_no_label(dictionary: Path, label: str | None) -> None:
    path = dictionary.with_name("new.csv")
    rows = [row[:5] + [label] * (label is not None) for row in [*ROWS, ["d", "", "", "", ""]]]
    path.write_text(text(rows, HEADING[: len(rows[0])]), encoding="utf-8")
    expected = EXPECTED.drop(columns="sick").reindex(range(4))
    pd.testing.assert_frame_equal(read_table(path, dictionary, labeled=False), expected)
