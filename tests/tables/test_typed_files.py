"""Parquet, SPSS, Stata and SAS files."""

import datetime
import os
import struct
import sys
from decimal import Decimal

import numpy as np
import pandas as pd
import pytest

from swarmp2p import ConfigError, read_table
from swarmp2p.tables import parquet
from tests.tables.reader import SUFFIXES, draft_fields, read, save, values

RNG = np.random.default_rng(0)
PATIENTS = pd.DataFrame(
    {
        "id": np.arange(120),
        "seen": [datetime.date(2020, 1, 1 + at % 28) for at in range(120)],
        "age": RNG.integers(30, 90, 120),
        "density": np.where(RNG.random(120) < 0.1, np.nan, RNG.normal(1, 0.1, 120).round(3)),
        "egfr": RNG.choice([">90", "45", "61.5", "70", ""], 120),
        "race": RNG.choice([1, 2, 3, np.nan], 120),
        "ward": RNG.choice(["süd", "None", "north", ""], 120),
        "smokes": RNG.random(120) < 0.3,
        "ill": RNG.choice([0, 1, 1, np.nan], 120),
    }
)
SEX = '{ name = "a", type = "string", categories = ["male", "female"], codes = { 1 = "male", 2 = "female" } }'


@pytest.mark.integration
@pytest.mark.parametrize("suffix", SUFFIXES[1:])
def test_every_format_gives_the_draft_and_the_model_input_of_the_csv_file(tmp_path, suffix):
    expected_fields, _, expected = draft_fields(save(PATIENTS, tmp_path / "t.csv"))
    fields, _, frame = draft_fields(save(PATIENTS, tmp_path / f"t.{suffix}"))
    assert fields == expected_fields
    assert [*fields] == [*PATIENTS][2:]
    pd.testing.assert_frame_equal(frame, expected, check_exact=True)


@pytest.mark.parametrize("suffix", SUFFIXES[1:])
def test_a_truncated_file_is_refused(tmp_path, suffix):
    content = save(PATIENTS[["age", "ill"]], tmp_path / f"t.{suffix}").read_bytes()
    for size in (0, 40, len(content) // 2, -80, -7):
        with pytest.raises(ConfigError, match=r"(?s)not read the .* again"):
            read(tmp_path, content[:size], '{ name = "age" }', name=f"t.{suffix}")


def test_a_transport_file_without_a_row_count_must_end_after_a_row_of_its_only_table(tmp_path):
    content = save(PATIENTS[["id", "age", "ill"]], tmp_path / "t.xpt", file_format_version=5).read_bytes()
    assert len(read(tmp_path, content, '{ name = "age" }', name="t.xpt")) == 120
    for damaged, problem in ((content[:-80], "its end is missing"), (content + content[240:], "several tables")):
        with pytest.raises(ConfigError, match=problem):
            read(tmp_path, damaged, '{ name = "age" }', name="t.xpt")


@pytest.mark.parametrize("last_row", ["4,5", "4"])
def test_a_csv_file_that_ends_within_a_row_is_refused(tmp_path, last_row):
    with pytest.raises(ConfigError, match=r"ends in the middle of row 3.* end the file with a line break"):
        read(tmp_path, f"a,b,c\n1,20,3\n{last_row}", '{ name = "a" }')
    assert values(read(tmp_path, f"a,b,c\n1,20,3\n{last_row}\n", '{ name = "a" }').a) == [1, 4]


@pytest.mark.parametrize(
    "rows", ["1,20,3\n4,5,6", "1,20,3\n4,5,", "1,20\n4,5", "1,20,3\r\n4,5,6\r", "1,20,3\n4,5,6\n\nExported on Monday"]
)
def test_a_complete_csv_file_needs_no_final_line_break(tmp_path, rows):
    assert values(read(tmp_path, f"a,b,c\n{rows}", '{ name = "b" }').b) == [20, 5]


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_a_table_larger_than_the_memory_is_refused(tmp_path, suffix, monkeypatch):
    path = save(PATIENTS, tmp_path / f"t.{suffix}")
    monkeypatch.setattr(os, "sysconf", lambda _: 30)
    with pytest.raises(ConfigError, match=r"too large.*fewer rows"):
        read(tmp_path, None, '{ name = "age" }', name=path.name)


def test_an_absurd_row_count_is_refused_before_reading(tmp_path):
    content = bytearray(save(pd.DataFrame(np.ones((1, 500))).add_prefix("c"), path := tmp_path / "t.sav").read_bytes())
    struct.pack_into("<i", content, 80, 10**9)
    path.write_bytes(content)
    with pytest.raises(ConfigError, match="too large"):
        draft_fields(path)


@pytest.mark.parametrize(
    ("suffix", "name"), [("parquet", "Parquet"), ("sav", "SPSS"), ("dta", "Stata"), ("xpt", "SAS")]
)
def test_without_the_extra_the_error_names_the_format_whatever_the_suffix(tmp_path, suffix, name, monkeypatch):
    content = save(PATIENTS, tmp_path / f"t.{suffix}").read_bytes()
    monkeypatch.setitem(sys.modules, "pyarrow" if suffix == "parquet" else "pyreadstat", None)
    with pytest.raises(ConfigError, match=rf"the {name} .*swarmp2p\[formats\]"):
        read(tmp_path, content, '{ name = "age" }')


def test_labels_and_declared_missing_codes_are_drafted_and_fit_a_partners_bare_codes(tmp_path):
    rows = pd.DataFrame({"q1": [1, 2, 3, 9] * 15, "q2": [1, 2] * 30, "pain": [*range(11), 98] * 5, "ill": [0, 1] * 30})
    labels = {
        "q1": {1: "never", 2: "former", 3: "daily", 9: "refused"},
        "q2": {1: "No", 2: "Yes"},
        "pain": {10: "worst"},
    }
    missing = {"q1": [9], "pain": [{"lo": 97, "hi": 99}]}
    options = {"variable_value_labels": labels, "missing_ranges": missing, "column_labels": {"q1": "Smoking"}}
    fields, _, frame = draft_fields(save(rows, tmp_path / "t.sav", **options))
    assert fields["q1"] == {
        "title": "Smoking",
        "type": "string",
        "categories": ["never", "former", "daily"],
        "codes": {"1": "never", "2": "former", "3": "daily"},
        "otherValues": "missing",
        "missingValues": ["9", "refused"],
    }
    assert fields["pain"] == {"unit": "", "missingValues": ["97", "98", "99"]}
    assert (values(frame.q1[:4]), values(frame.q2[:2])) == (["never", "former", "daily", None], [0, 1])
    for name in ("partner.csv", "partner.parquet"):
        pd.testing.assert_frame_equal(read_table(save(rows, tmp_path / name), tmp_path / "data.toml"), frame)
    with pytest.raises(ConfigError, match="q2: '0' is not an allowed value"):
        read_table(save(rows.assign(q2=rows.q2 - 1), tmp_path / "partner.csv"), tmp_path / "data.toml")


def test_rare_value_labels_stay_out_of_the_draft(tmp_path):
    rows = pd.DataFrame({"a": [3] + [1, 2, 2] * 13, "ill": [0, 1] * 20})
    path = save(rows, tmp_path / "t.dta", variable_value_labels={"a": {1: "flu", 2: "cold", 3: "leprosy"}})
    assert values(draft_fields(path)[2].a[:3]) == ["other", "flu", "cold"]
    assert "leprosy" not in (tmp_path / "data.toml").read_text()


def read_labeled(folder, labels, field, own=""):
    save(pd.DataFrame({"a": [1, 2]}), folder / "t.dta", variable_value_labels={"a": dict(enumerate(labels, 1))})
    return values(read(folder, None, field, own, name="t.dta").a)


@pytest.mark.parametrize(
    ("labels", "field", "own", "expected"),
    [
        (["Female", "Male"], SEX, "", ["female", "male"]),
        (["w", "m"], SEX, 'a.value_map = { w = "female", m = "male" }', ["female", "male"]),
        (["w", "m"], SEX, 'a.value_map = { 1 = "female", 2 = "male" }', ["female", "male"]),
        (["w", "m"], '{ name = "a", type = "string", categories = [1, 2] }', "", ["1", "2"]),
        (["no", "yes"], '{ name = "a", type = "boolean" }', "", [0, 1]),
        (["0", "5"], '{ name = "a" }', "", [0, 5]),
    ],
)
def test_a_files_own_labels_decide_what_its_codes_mean(tmp_path, labels, field, own, expected):
    assert read_labeled(tmp_path, labels, field, own) == expected


def test_unknown_labels_are_not_replaced_by_another_sites_codes(tmp_path):
    with pytest.raises(ConfigError, match=r"row 1, a: 'w' is not an allowed value.*a\.value_map"):
        read_labeled(tmp_path, ["w", "m"], SEX)


@pytest.mark.parametrize("setting", ['codes = { 1 = "maybe" }', "codes = { 1 = [] }", "acceptLimits = true"])
def test_codes_and_limits_must_fit_the_columns_type(tmp_path, setting):
    with pytest.raises(ConfigError, match=setting.split()[0]):
        read(tmp_path, "a\n1", f'{{ name = "a", type = "boolean", {setting} }}')


def test_parquet_types_are_read_exactly(tmp_path):
    rows = {"a": np.float32([1.1]), "b": [Decimal("1.012")], "c": [2**60 + 1], "d": [pd.Timedelta(days=1)], "e": [[1]]}
    save(pd.DataFrame(rows), tmp_path / "t.parquet")
    fields = '{ name = "a" }, { name = "b" }, { name = "c", type = "string" }'
    assert [*read(tmp_path, None, fields, 'decimal = ","', name="t.parquet").iloc[0]] == [1.1, 1.012, str(2**60 + 1)]
    with pytest.raises(ConfigError, match=r"(?s)d: .*unsupported column type.*e: .*unsupported column type"):
        read(tmp_path, None, '{ name = "d" }, { name = "e" }', name="t.parquet")


def test_parquet_rows_are_numbered_across_batches(tmp_path, monkeypatch):
    monkeypatch.setattr(parquet, "_CELLS_PER_BATCH", 1)
    save(pd.DataFrame({"a": [1.0] * 2500 + [np.inf]}), tmp_path / "t.parquet", row_group_size=700)
    with pytest.raises(ConfigError, match="row 2501, a: 'inf' is not a number"):
        read(tmp_path, None, '{ name = "a" }', name="t.parquet")


@pytest.mark.parametrize(
    ("labels", "declared", "expected", "warns"),
    [
        ({99: "Unknown", 1: "None"}, [], [1, 2, None], False),
        ({99: "Inconnu"}, [], [1, 2, 99], True),
        ({1: "0", 2: "5", 99: "lost"}, [99], [0, 5, None], False),
        ({1: "0,5", 2: "99", 99: "unknown"}, [], [0.5, 99, None], False),
        ({1: "0", 2: "1 or more"}, [99], [1, 2, None], True),
    ],
)
def test_labels_apply_to_a_numeric_column(tmp_path, caplog, labels, declared, expected, warns):
    options = {"variable_value_labels": {"a": labels}, "missing_ranges": {"a": declared}}
    save(pd.DataFrame({"a": [1.0, 2, 99]}), tmp_path / "t.sav", **options)
    assert values(read(tmp_path, None, '{ name = "a" }', name="t.sav").a) == expected
    assert ("a.value_map" in caplog.text) == warns


def test_a_code_that_the_founder_labels_unknown_stays_out_of_the_dictionary(tmp_path):
    rows = pd.DataFrame({"age": [50.0, 61, 99] * 20, "smokes": [0.0, 1, 99] * 20, "ill": [0, 1] * 30})
    labels = {name: {99: "Unknown"} for name in ("age", "smokes")}
    fields, _, frame = draft_fields(save(rows, tmp_path / "t.sav", variable_value_labels=labels))
    assert values(frame.iloc[2]) == [None, None, "0"]
    assert "99" not in str(fields)


def test_an_impossible_date_affects_only_its_column(tmp_path):
    rows = pd.DataFrame({"admitted": [1.37e10] * 59 + [5.8e11], "age": range(60), "ill": [0, 1] * 30})
    fields, notes, _ = draft_fields(save(rows, tmp_path / "t.sav", variable_format={"admitted": "DATE11"}))
    assert [*fields] == ["age", "ill"]
    assert "'admitted' has a date" in notes


def test_ordered_parquet_categories_keep_their_order(tmp_path):
    levels = ["low", "medium", "high"]
    rows = pd.DataFrame(
        {"risk": pd.Categorical(["medium"] * 60 + levels * 10, levels, ordered=True), "ill": [0, 1] * 45}
    )
    assert draft_fields(save(rows, tmp_path / "t.parquet"))[0]["risk"]["categories"] == levels


def test_an_spss_portable_file_is_named_as_unsupported(tmp_path):
    with pytest.raises(ConfigError, match="portable"):
        read(tmp_path, "SPSS PORT FILE", '{ name = "a" }', name="t.por")
