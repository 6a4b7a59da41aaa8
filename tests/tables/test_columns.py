"""Missing-value codes, words, decimal marks and percent signs belong to one column."""

import re

import pytest

from swarmp2p import ConfigError, read_table
from tests.tables.reader import read, values

AB = '{ name = "a" }, { name = "b" }'


def test_the_advised_missing_value_code_affects_only_its_column(tmp_path, caplog):
    content = "chol,peak,smokes\n230,0,0\n0,1.5,1\n250,0,0\n"
    fields = (
        '{ name = "chol", constraints = { minimum = 50 } }, { name = "peak" }, { name = "smokes", type = "boolean" }'
    )
    with pytest.raises(ConfigError) as refused:
        read(tmp_path, content, fields)
    advice = re.search(r"\S+missing_values = \[.*?\]", str(refused.value))[0]
    assert read(tmp_path, content, fields, advice).isna().sum().to_list() == [1, 0, 0]
    assert not caplog.text
    assert read(tmp_path, content, fields, 'missingValues = ["0"]').isna().sum().to_list() == [1, 2, 2]
    assert "valid yes/no values in smokes are treated as missing" in caplog.text


@pytest.mark.parametrize("spelling", ["{}", "{}.0", "{},0", "0{}"])
def test_codes_are_matched_however_a_program_spells_the_number(tmp_path, spelling):
    content = "smokes;stage\n" + "".join(f"{spelling.format(code)};{spelling.format(code)}\n" for code in (1, 2, 9))
    fields = '{ name = "smokes", type = "boolean" }, { name = "stage", type = "string", categories = ["1", "2", "9"] }'
    own = """smokes = { value_map = { 1 = "no", 2 = "yes" }, missingValues = [9] }
        stage = { value_map = { 1 = "2", 2 = "1" }, missingValues = ["9"] }"""
    frame = read(tmp_path, content, fields, own)
    assert (values(frame.smokes), values(frame.stage)) == ([0, 1, None], ["2", "1", None])


@pytest.mark.parametrize(
    ("rows", "a", "b"),
    [
        ("22.1;72,5\n27.3;1,125", [22.1, 27.3], [72.5, 1.125]),
        ("22.1;1.015\n27.3;1.020", [22.1, 27.3], [1.015, 1.02]),
        ("1.125;1.125\n2.5;1.300,5", [1.125, 2.5], [1125, 1300.5]),
        ("1.000;1,000\n1.000.000;2,0", [1000, 1000000], [1, 2]),
        ("1.125;1 125\n1.55e1;-0,125", [1.125, 15.5], [1125, -0.125]),
    ],
)
@pytest.mark.parametrize("rows_per_piece", [1, 100])
def test_each_column_has_its_own_decimal_mark(tmp_path, monkeypatch, rows, a, b, rows_per_piece):
    monkeypatch.setattr("swarmp2p.tables.file_formats.MAX_ROWS_PER_BATCH", rows_per_piece)
    assert read(tmp_path, f"a;b\n{rows}\n", AB).to_dict("list") == {"a": a, "b": b}


@pytest.mark.parametrize(("a", "b"), [("22.1", "1,125"), ("72,5", "1.125"), ("7", '"1.125"'), ("7", "1.125 ")])
def test_another_column_never_turns_decimals_into_thousands(tmp_path, a, b):
    content, mark = f"a;b\n{a};{b}\n{a};\n", re.search("[.,]", b)[0]
    with pytest.raises(
        ConfigError,
        match=r"row 2, b: '1.125' is ambiguous, because the '[.,]' could be a decimal separator.* b\.decimal =",
    ):
        read(tmp_path, content, AB)
    assert read(tmp_path, content, AB, f'b.decimal = "{mark}"').b[0] == 1.125
    assert read(tmp_path, content, AB, f'b.decimal = "{".,".replace(mark, "")}"').b[0] == 1125


def test_the_other_columns_mark_is_borrowed_only_if_the_column_agrees(tmp_path, caplog):
    assert read(tmp_path, "a;b\n22.1;1.015\n27.3;1\n", AB).b[0] == 1.015
    assert "'1.015' is read as a decimal number, not as thousands, to match the other columns" in caplog.text
    with pytest.raises(ConfigError, match="could be a decimal separator or a thousands separator"):
        read(tmp_path, "a;b\n22.1;1.015\n27.3;950\n", AB)
    assert read(tmp_path, "a;b\n22,1;1.015\n", '{ name = "a" }, { name = "b", type = "integer" }').b[0] == 1015


def test_a_value_below_the_detection_limit_can_be_given_a_number(tmp_path):
    with pytest.raises(ConfigError, match=r'a\.value_map = \{ "<5" = 5 \}'):
        read(tmp_path, "a,b\n<5,1\n7,2\n", '{ name = "a", acceptLimits = false }')
    assert values(read(tmp_path, None, AB, 'a.value_map = { "<5" = 2.5 }').a) == [2.5, 7]


@pytest.mark.parametrize("cell", ["inf", "-Infinity", "1e999", "0x10", "1_000", "2024-01-02", "1.2.3"])
def test_cell_that_is_not_a_finite_number_is_rejected(tmp_path, cell):
    with pytest.raises(ConfigError, match=r"row 3, a: .* is not a number"):
        read(tmp_path, f"a,b\n1,2\n{cell},2\n", AB)


@pytest.mark.parametrize(
    ("keys", "own", "expected"),
    [
        ('unit = "%"', "", 55),
        ('unit = "%"', "ef.factor = 100", 55),
        ("constraints = { maximum = 1 }", "", 0.55),
        ('unit = ""', 'ef.percent = "points"', 55),
        ('unit = ""', 'ef.percent = "fraction"', 0.55),
        ('unit = ""', "", None),
    ],
)
def test_a_percentage_follows_the_unit_or_is_refused(tmp_path, keys, own, expected):
    arguments = tmp_path, "ef\n55%\n", f'{{ name = "ef", {keys} }}', own
    if expected is None:
        with pytest.raises(
            ConfigError, match=r"55% is ambiguous, because it could be read as 55 or as 0\.55.*ef\.percent"
        ):
            read(*arguments)
    else:
        assert read(*arguments).ef[0] == pytest.approx(expected)


def test_other_values_absorb_rare_words_but_not_another_spelling(tmp_path, caplog):
    fields = '{ name = "ward", type = "string", categories = ["surgery", "other"], otherValues = "other" }'
    assert values(read(tmp_path, "ward\nsurgery\nurology\n", fields).ward) == ["surgery", "other"]
    assert "'urology'" in caplog.text
    with pytest.raises(ConfigError, match=r"'Chirurgie' is not an allowed value.*added to data\.toml"):
        read(tmp_path, "ward\n" + "surgery\n" * 60 + "Chirurgie\n" * 10, fields)


def test_two_fields_may_read_one_column(tmp_path):
    fields = f'{AB}, {{ name = "c", type = "string" }}'
    frame = read(
        tmp_path, "a\n2\n9\n", fields, 'b = { column = "a", factor = 10, missingValues = [9] }\nc.column = "a"'
    )
    assert [values(frame[name]) for name in "abc"] == [[2, 9], [20, None], ["2", "9"]]


def test_settings_beside_the_target_of_a_link_are_used(tmp_path):
    (tmp_path / "export").mkdir()
    (tmp_path / "t.csv").symlink_to(tmp_path / "export/t.csv")
    (tmp_path / "export/own.toml").write_text("a.factor = 40")
    assert read(tmp_path, "a,b\n5,1\n", AB).a[0] == 200
    assert read(tmp_path, None, AB, "a.factor = 2").a[0] == 10


def test_misnamed_or_unreachable_settings_are_not_ignored(tmp_path):
    (tmp_path / "own.toml.txt").write_text("a.factor = 40")
    with pytest.raises(
        ConfigError, match=r"own\.toml\.txt looks like a settings file .* wrong name and would be ignored"
    ):
        read(tmp_path, "a,b\n5,1\n", AB)
    (tmp_path / "own.toml").symlink_to("gone.toml")
    with pytest.raises(ConfigError, match=r"Cannot read .*own\.toml:"):
        read_table(tmp_path / "t.csv", tmp_path / "data.toml")


@pytest.mark.parametrize(
    ("own", "hint"),
    [
        ('encoding = "hex"', "Set `encoding` to"),
        ('quoting = "x"', 'must be "standard" or "none"'),
        ('a.decimal = ";"', r'must be "\." or ","'),
        ('a.value_map = { x = "1" }', "Map the word to a number"),
    ],
)
def test_invalid_settings_are_named(tmp_path, own, hint):
    with pytest.raises(ConfigError, match=rf"own\.toml.* {hint}"):
        read(tmp_path, "a,b\n5,1\n", AB, own)


@pytest.mark.parametrize(
    ("own", "age", "warning"),
    [
        ('chol.factor = 38.67\nldl.column = ""', 50, ""),
        ("AGE.factor = 2", 100, ""),
        ("weight.factor = 2", 50, "'weight'"),
        ('years = { column = "age", factor = 2 }', 50, "'years'"),
    ],
)
def test_settings_may_describe_columns_that_the_dictionary_omits(tmp_path, caplog, own, age, warning):
    assert values(read(tmp_path, "age,chol\n50,5\n", '{ name = "age" }', own).age) == [age]
    assert [warning in message for message in caplog.messages] == [True] * bool(warning)


def test_a_misspelled_column_in_the_settings_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="Did you mean 'chol'"):
        read(tmp_path, "age,chol\n50,5\n", '{ name = "chol" }', "chl.factor = 38.67")


def test_a_frequent_other_value_is_accepted_only_beside_all_agreed_categories(tmp_path, caplog):
    fields = '{ name = "cell", type = "string", categories = ["adeno", "small", "other"], otherValues = "other" }'
    assert values(read(tmp_path, "cell\n" + "adeno\nsmall\nlarge\n" * 12, fields).cell)[2] == "other"
    assert "'large'" in caplog.text
    with pytest.raises(ConfigError, match="'klein'"):
        read(tmp_path, "cell\n" + "adeno\nadeno\nklein\n" * 12, fields)
