"""`split_patients`, and the patients that `read_table` and a drafted dictionary find."""

import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmp2p import ConfigError, read_table, split_patients
from swarmp2p.tables.draft_dictionary import draft_data_dictionary_from_table

IDENTIFIERS = st.integers(-(2**63), 2**63 - 1) | st.text("abAB-0123 é", min_size=1, max_size=6)
ROWS = st.tuples(st.floats(-1e6, 1e6) | st.just(np.nan), st.sampled_from(["a", "b", None]))
OPTIONS = st.sampled_from([{}, {"validation": 0.3}, {"fold": 1, "folds": 3, "validation": 0.2}])


def sides(patients, **options):
    found = np.full(len(patients), -1)
    for side, rows in enumerate(split_patients(patients, **options)):
        assert (found[rows] == -1).all()
        found[rows] = side
    return found.tolist()


@pytest.mark.integration
@settings(max_examples=100)
@given(before=st.lists(IDENTIFIERS, min_size=1), added=st.lists(IDENTIFIERS), options=OPTIONS, data=st.data())
def test_no_patient_changes_sides_under_any_edit_of_the_other_rows(before, added, options, data):
    after = data.draw(st.permutations(data.draw(st.lists(st.sampled_from(before), min_size=1)) + added))
    seen = {}
    for patients in (before, after):
        for patient, side in zip(patients, sides(pd.Series(patients), **options), strict=True):
            assert seen.setdefault(patient, side) == side != -1


@pytest.mark.integration
@settings(max_examples=60)
@given(
    rows=st.lists(ROWS, min_size=2, unique_by=lambda row: (f"{row[0] + 0:.6g}", row[1])),
    options=OPTIONS,
    data=st.data(),
)
def test_without_identifiers_no_row_changes_sides(rows, options, data):
    table = pd.DataFrame(rows, columns=["age", "ward"]).astype({"ward": "category"})
    kept = data.draw(st.lists(st.sampled_from(range(len(rows))), min_size=1, unique=True))
    edited = table.iloc[kept][["ward", "age"]].astype({"ward": pd.CategoricalDtype(["c", "b", "a"])}).assign(new=np.nan)
    assert sides(edited, **options) == np.take(sides(table, **options), kept).tolist()


def test_the_assignment_is_that_of_every_release():
    assert sides([*range(12)], validation=0.3) == [0, 0, 0, 1, 0, 0, 1, 0, 2, 0, 0, 1]
    assert sides([f"P-{number}" for number in range(12)], validation=0.3) == [2, 0, 0, 0, 0, 1, 0, 0, 2, 0, 1, 1]
    assert sides(pd.DataFrame({"age": np.arange(12) / 3, "ward": [*"abc"] * 4}), validation=0.3) == [
        2,
        0,
        0,
        2,
        0,
        1,
        0,
        0,
        0,
        1,
        0,
        1,
    ]


def test_a_spreadsheet_may_rewrite_the_identifiers():
    numbers = np.arange(200)
    assert sides(numbers) == sides(numbers * 1.0) == sides([f" {number:05}" for number in numbers])


def test_parts_have_their_sizes_even_if_most_rows_are_equal():
    for patients in (np.arange(8000), pd.DataFrame({"smokes": np.arange(8000) % 2})):
        assert np.bincount(sides(patients, validation=0.2)) / 8000 == pytest.approx([0.6, 0.15, 0.25], abs=0.015)


def test_one_test_row_is_any_visit_of_each_test_patient():
    patients = np.repeat(np.arange(400), 5)
    rows = split_patients(patients, one_test_row=True).test
    assert patients[rows].tolist() == np.unique(patients[split_patients(patients).test]).tolist()
    assert np.bincount(rows % 5).min() > 5


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"patients": [1, None]}, "`patients`"),
        ({"test": 25}, "`test`"),
        ({"fold": 5}, "`fold`"),
        ({"patients": 3}, "shape"),
    ],
)
def test_invalid_input_is_named(options, named):
    with pytest.raises(ConfigError, match=named):
        split_patients(**{"patients": [1, 2], **options})


def visits(identifier="patient_id"):
    rng = np.random.default_rng(0)
    table = pd.DataFrame({identifier: np.repeat(np.arange(1000, 1060), 3), "ph": rng.normal(7.4, 0.07, 180).round(2)})
    return table.assign(died=rng.choice(["no", "yes"], 180))


def draft(folder, table):
    table.to_csv(folder / "founder.csv", index=False)
    drafted = draft_data_dictionary_from_table(folder / "founder.csv")
    (folder / "data.toml").write_text(drafted.text)
    return " ".join(drafted.notes)


def read(folder, table):
    table.to_csv(folder / "site.csv", index=False)
    return read_table(folder / "site.csv", folder / "data.toml", by_patient=True)


@pytest.mark.parametrize("identifier", ["patient_id", "MRN", "record_id"])
def test_a_draft_names_the_identifier_and_reports_repeats(tmp_path, identifier, caplog):
    assert "180 rows belong to 60 patients" in draft(tmp_path, visits(identifier))
    table = read(tmp_path, visits(identifier))
    assert ([*table], [*table.index]) == (["ph", "died"], [*visits().patient_id])
    assert not caplog.text


def test_a_draft_points_to_a_repeated_column_that_may_identify_patients(tmp_path):
    table = visits("name").assign(name=lambda table: "Ann Lee" + table["name"].map(chr))
    assert "The values of 'name' repeat" in draft(tmp_path, table)


@pytest.mark.parametrize("agreed", ["patient_id", None])
def test_a_partners_own_identifier_is_found(tmp_path, agreed, caplog):
    draft(tmp_path, visits() if agreed else visits().drop(columns="patient_id"))
    assert read(tmp_path, visits("MRN")).index.nunique() == 60
    assert not caplog.text


def test_a_partner_without_the_identifier_is_warned_until_it_decides(tmp_path, caplog):
    draft(tmp_path, visits())
    assert read(tmp_path, visits("key")).index.nunique() == 180
    assert "patient_id.column" in caplog.text
    caplog.clear()
    for column, patients in (("key", 60), ("", 180)):
        (tmp_path / "own.toml").write_text(f'patient_id.column = "{column}"')
        assert read(tmp_path, visits("key")).index.nunique() == patients
    assert not caplog.text


def test_gaps_in_the_identifier_leave_the_other_patients_as_they_were(tmp_path, caplog):
    draft(tmp_path, visits())
    table = visits().assign(patient_id=lambda table: table.patient_id.mask(table.index < 3))
    assert [*read(tmp_path, table).index[3:]] == [*visits().patient_id[3:]]
    assert "no value in fewer than 10 of the rows" in caplog.text


def test_a_site_sees_its_mistyped_cell_with_its_row(tmp_path, caplog):
    table = visits()
    table.loc[[0, 7], ["ph", "died"]] = [[7.4, None], [735, "no"]]
    assert "column 'ph' has a value far from this site's others: 735." in draft(tmp_path, table)
    assert "735" not in (tmp_path / "data.toml").read_text()
    assert read(tmp_path, table).ph.max() == 735
    assert "735 in row 9" in caplog.text
