"""CSV files keep all of their rows, whatever their width and encoding."""

import gzip
import tracemalloc

import numpy as np
import pytest

from swarmp2p import ConfigError
from tests.tables.reader import read, values

AGE, TOWN = '{ name = "age" }', '{ name = "age" }, { name = "town", type = "string" }'


@pytest.fixture(params=[False, True], ids=["one block", "many blocks"])
def _blocks(request, monkeypatch):
    if request.param:
        monkeypatch.setattr("swarmp2p.tables.file_formats.READ_BLOCK_BYTES", 200)
        monkeypatch.setattr("swarmp2p.tables.encodings.READ_CHUNK_CHARACTERS", 101)


def with_notes(notes, separator=",", position=2):
    rows = [["age", "chol"], *([str(20 + row), "200"] for row in range(100))]
    for row, cells in enumerate(rows):
        cells.insert(position, notes.get(row, "fine") if row else "note")
    return "".join(separator.join(cells) + "\r\n" for cells in rows)


@pytest.mark.integration
@pytest.mark.usefixtures("_blocks")
@pytest.mark.parametrize(("separator", "position"), [("\t", 2), (",", 0), (";", 1)])
@pytest.mark.parametrize(
    "notes",
    [
        {11: '"pressure', 91: 'said "better" today'},
        {11: '"', 12: '"'},
        {11: '"', 60: '"'},
        {11: '"a', 13: 'b"'},
        {11: '"a'},
    ],
)
def test_a_stray_quotation_mark_is_refused_with_its_row(tmp_path, notes, separator, position):
    with pytest.raises(ConfigError, match="row 12: a cell starts with a quotation mark"):
        read(tmp_path, with_notes(notes, separator, position), AGE)
    assert values(read(tmp_path, None, AGE, 'quoting = "none"').age) == [*range(20, 120)]


@pytest.mark.usefixtures("_blocks")
@pytest.mark.parametrize(
    "note", ['"Dear Sir,\nwe saw, again, a\n\nfall, then, more"', '5" tall', '"a ""b"", c"', '"a" b']
)
def test_quoted_prose_and_inch_marks_are_not_stray(tmp_path, note):
    assert values(read(tmp_path, with_notes({11: note, 50: note}), AGE).age) == [*range(20, 120)]


def test_a_stray_quotation_mark_is_found_in_the_header_and_among_padded_numbers(tmp_path):
    with pytest.raises(ConfigError, match="row 1: a cell starts with a quotation mark"):
        read(tmp_path, with_notes({40: '"'}).replace("note", '"note'), AGE)
    with pytest.raises(ConfigError, match="row 6: a cell starts with a quotation mark"):
        read(tmp_path, with_notes({5: '"', 6: '"'}).replace(",200", ", 200"), AGE)


def test_spaces_may_precede_quoted_cells(tmp_path):
    assert read(tmp_path, 'town, age\n "a, b", 50 \nc, "60"\n', TOWN).to_dict("list") == {
        "age": [50, 60],
        "town": ["a, b", "c"],
    }


def test_a_site_can_confirm_a_cell_that_looks_like_rows(tmp_path):
    assert len(read(tmp_path, with_notes({5: '"1,2,3\n4,5,6"'}), AGE, 'quoting = "standard"')) == 100


@pytest.mark.usefixtures("_blocks")
def test_surplus_cells_are_found_in_unused_columns_of_late_rows(tmp_path):
    with pytest.raises(ConfigError, match="row 91 has more cells"):
        read(tmp_path, with_notes({90: "a,b"}), AGE)


def test_rows_without_values_are_kept_or_refused(tmp_path, caplog):
    assert values(read(tmp_path, 'age\n1\n\n3\n""\n\n', AGE).age) == [1, None, 3, None]
    content, fields = "id,age,y\n1,50,1\n2,,\n,,\n\n4,60,0\n", f'{AGE}, {{ name = "y" }}'
    assert values(read(tmp_path, content, fields, head='label = "y"', labeled=False).age) == [50, None, None, 60]
    with pytest.raises(
        ConfigError, match=r"label column 'y' has no value in fewer than 10 of the rows\. The first is row 3"
    ):
        read(tmp_path, content, fields, head='label = "y"')
    assert len(read(tmp_path, content, fields, head='label = "y"\nunlabeledRows = "skip"')) == 2
    assert "These rows are skipped" in caplog.text


def test_totals_and_footnotes_are_not_patients(tmp_path, caplog):
    content = "id,age,Total dose\na,50,1\nb,60,1\nTotal,110,2\n\nSource: the registry,,\n"
    with pytest.raises(ConfigError, match="row 4 seems to be a total"):
        read(tmp_path, content, AGE)
    assert values(read(tmp_path, content, AGE, 'summary_rows = "skip"').age) == [50, 60]
    assert "from row 6 to the end looks like a footnote" in caplog.text
    assert len(read(tmp_path, content, AGE, 'summary_rows = "read"')) == 3


def test_total_may_be_an_ordinary_value(tmp_path):
    assert len(read(tmp_path, "resection,age\ntotal,50\npartial,60\ntotal,70\n", AGE)) == 3


@pytest.mark.integration
@pytest.mark.parametrize(("used", "odd"), [(3, "7"), (20_000, "7"), (300, "1 000")])
def test_a_table_of_20000_columns_is_read(tmp_path, used, odd):
    names, numbers = [f"ENSG{index:011}" for index in range(20_000)], np.arange(60_000).reshape(3, -1) / 4
    lines = [",".join(["id", *names]), *(",".join(['"a,b"', *map(str, row)]) for row in numbers.tolist())]
    lines[1], numbers[0, 0] = lines[1].replace("0.0", odd, 1), float(odd.replace(" ", ""))
    frame = read(tmp_path, "\n".join(lines), ",".join(f'{{ name = "{name}" }}' for name in names[:used]))
    np.testing.assert_array_equal(frame, numbers[:, :used])


@pytest.mark.integration
def test_memory_follows_the_used_columns(tmp_path):
    with (tmp_path / "t.csv").open("w") as file:
        print(*(f"g{index}" for index in range(1000)), sep=",", file=file)
        file.writelines(f"{row}" + ",123456" * 999 + "\n" for row in range(6000))
    tracemalloc.start()
    try:
        frame = read(tmp_path, None, '{ name = "g0" }, { name = "g999" }')
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert frame.g0.to_list() == [*range(6000)]
    assert peak < (tmp_path / "t.csv").stat().st_size / 2


@pytest.mark.parametrize(
    ("town", "encoding"),
    [("Łódź", "cp1250"), ("Wrocław", "cp1250"), ("Třebíč", "cp1250"), ("Москва", "cp1251"), ("Уфа", "cp1251"),
     ("Muğla", "cp1254"), ("Αθήνα", "cp1253"), ("東京", "cp932"), ("北京", "gbk"), ("Gießen", "cp1252"),
     ("São Paulo", "cp1252"), ("Göttingen", "mac_roman"), ("Köln", "cp850")],
)  # fmt: skip
def test_a_code_page_has_to_be_named_and_then_refuses_utf8(tmp_path, town, encoding):
    text = f"age;town\n50;{town}\n"
    with pytest.raises(ConfigError, match=r't.csv is not in the text encoding UTF-8.*"CSV UTF-8".*encoding ='):
        read(tmp_path, text.encode(encoding), TOWN)
    assert read(tmp_path, None, TOWN, f'encoding = "{encoding}"').town[0] == town
    assert read(tmp_path, "age;town\n50;Rome\n", TOWN).town[0] == "Rome"
    for saved_again in ("utf-8", "utf-8-sig"):
        with pytest.raises(ConfigError, match=f'text encoding .*{encoding}.* set encodings."t.csv" = "utf-8"'):
            read(tmp_path, text.encode(saved_again), TOWN)
    assert read(tmp_path, None, TOWN, f'encoding = "{encoding}"\nencodings."t.csv" = "utf-8"').town[0] == town


@pytest.mark.integration
@pytest.mark.usefixtures("_blocks")
def test_a_wrong_byte_in_the_last_row_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="not in the text encoding UTF-8"):
        read(tmp_path, ("age;town\n" + "50;Rome\n" * 5000 + "50;Köln\n").encode("cp1252"), TOWN)


@pytest.mark.parametrize("own", ["", 'encoding = "utf-8"'])
def test_the_mark_of_excels_utf8_is_no_part_of_the_first_name(tmp_path, own):
    assert read(tmp_path, "age;town\r\n50;Köln\r\n".encode("utf-8-sig"), TOWN, own).town[0] == "Köln"


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_a_wide_encoding_has_to_be_named_also_in_a_compressed_file(tmp_path, encoding):
    content = gzip.compress("age\ttown\r\n50\tŁódź\r\n".encode(encoding))
    with pytest.raises(ConfigError, match=r'"CSV UTF-8".*"utf-16'):
        read(tmp_path, content, TOWN, name="t.csv.gz")
    assert read(tmp_path, None, TOWN, f'encoding = "{encoding}"', name="t.csv.gz").town[0] == "Łódź"


@pytest.mark.parametrize("name", ["t.zip", "t.csv.xz", "t.csv.bz2", "t.tar", "t.xlsx", "t.xls", "t.ods"])
def test_a_damaged_file_is_named(tmp_path, name):
    with pytest.raises(
        ConfigError, match=f"{name} cannot be read as a text file|Could not read the spreadsheet .*{name}:"
    ):
        read(tmp_path, "PK this is no archive", AGE, name=name)
