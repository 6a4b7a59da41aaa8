"""Drafting a data dictionary from a table without disclosing individual patients."""

import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from swarmp2p import ConfigError, read_table
from swarmp2p.cli.local import new_command
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.sandbox.data_symlinks import scan_data_directories
from swarmp2p.tables.draft_dictionary import draft_data_dictionary_from_table, draft_dictionary


def patients(folder: Path, rare_ward: str = "general") -> Path:
    rows = [
        f"Patient {at};{20 + at};{at},5;{'yes' if at % 2 else ''};{'Surgery' if at % 3 else 'general'};{at % 2}"
        for at in range(30)
    ]
    path = folder / "mine.csv"
    path.write_text("\n".join(["Our patients", "name;age;chol;smokes;ward;ill", *rows, f"X;104;1;no;{rare_ward};1"]))
    return path


def test_draft_omits_value_ranges_and_rare_categories(tmp_path: Path) -> None:
    text, label = draft_dictionary(patients(tmp_path, "leprosy"))
    assert tomllib.loads(text) == {
        "label": label,
        "unlabeledRows": "skip",
        "fields": [
            {"name": "age", "unit": ""},
            {"name": "chol", "unit": ""},
            {"name": "smokes", "type": "boolean"},
            {"name": "ward", "type": "string", "categories": ["Surgery", "general", "other"], "otherValues": "other"},
            {"name": "ill", "type": "string", "categories": ["0", "1"]},
        ],
    }
    assert label == "ill"
    assert any(
        "'ward'" in note and "'leprosy'" in note
        for note in draft_data_dictionary_from_table(tmp_path / "mine.csv").notes
    )
    assert not any(secret in text for secret in ("Patient 1", "104", "leprosy"))


def test_flag_is_kept_even_if_its_name_suggests_contact_details(tmp_path: Path) -> None:
    rows = "".join(f"{at % 2},{10115 + at % 2},{at % 3 // 2}\n" for at in range(60))
    (tmp_path / "mine.csv").write_text(f"sent_email,zip,ill\n{rows}")
    fields = tomllib.loads(draft_dictionary(tmp_path / "mine.csv")[0])["fields"]
    assert [field["name"] for field in fields] == ["sent_email", "ill"]


def test_new_project_reads_the_table_with_the_drafted_dictionary(tmp_path: Path) -> None:
    folder, path = tmp_path / "new", patients(tmp_path)
    CliRunner().invoke(new_command, [str(folder), "--for", "sklearn", "--data", str(path)], catch_exceptions=False)
    assert read_table(path, folder / "program/data.toml").chol[1] == 1.5
    program = (folder / "program/train.py").read_text()
    assert "patients = read_table(by_patient=True)" in program
    assert (folder / "data/mine.csv").resolve() == path
    assert 'patients.pop("ill")' in program
    assert not (folder / "program/made_up.csv").exists()


@pytest.mark.parametrize(
    ("saved", "says"),
    [
        (None, "The table file .* was not found"),
        ("", "cannot be read as a text file|The table .* (is empty|has no data rows)"),
        ("a,b\n", "has no data rows"),
        ("Meier,58,yes\nKurz,61,no\n", "seems to contain patient data.*'58'"),
        ("Meier,yes\nKurz,no\nLang,yes\n", "seems to contain patient data.*'yes'"),
    ],
)
def test_no_folder_is_made_without_a_table(tmp_path: Path, saved: str | None, says: str) -> None:
    folder, path = tmp_path / "new", tmp_path / "mine.csv"
    if saved is not None:
        path.write_text(saved)
    with pytest.raises(ConfigError, match=says):
        CliRunner().invoke(new_command, [str(folder), "--for", "numpy", "--data", str(path)], catch_exceptions=False)
    assert not folder.exists()


def test_patient_id_column_is_excluded(tmp_path: Path) -> None:
    (tmp_path / "mine.csv").write_text("\n".join(["patient_id,acid,ill", *(f"{at},{at},{at % 2}" for at in range(30))]))
    fields = tomllib.loads(draft_dictionary(tmp_path / "mine.csv")[0])["fields"]
    assert [each["name"] for each in fields] == ["acid", "ill"]


def drafted(folder, header, rows, separator=","):
    """Return the draft of a table, its fields by name, and the table as the draft reads it."""
    path = folder / "mine.csv"
    path.write_text("\n".join([header, *(separator.join(map(str, row)) for row in rows)]), encoding="utf-8")
    draft = draft_data_dictionary_from_table(path)
    (folder / "data.toml").write_text(draft.text, encoding="utf-8")
    return (
        draft,
        {each["name"]: each for each in tomllib.loads(draft.text)["fields"]},
        read_table(path, folder / "data.toml"),
    )


def answer(index):
    return ("no", "yes")[index % 2]


@pytest.mark.parametrize("title", ["", "Export, ward 3, 2025\n\n", "Person;;Findings;;\n", "sep=;\n"])
def test_commas_in_one_row_do_not_make_it_the_header(tmp_path, title):
    drugs = ["aspirin"] * 7 + ["a, b, c, d, e, f"] + ["aspirin"] * 32
    rows = [(f"Doe{at}, Jane", f"01.03.19{40 + at}", f"7{at % 9},5", drugs[at], answer(at)) for at in range(40)]
    draft, fields, frame = drafted(tmp_path, f"{title}Name;Born;Weight;Drugs;Relapse", rows, ";")
    assert ([*fields], draft.label, frame.Weight[1]) == (["Weight", "Drugs", "Relapse"], "Relapse", 71.5)
    assert not any(secret in draft.text for secret in ("Doe", "1947", "a, b"))


@pytest.mark.parametrize("header", [",age,sick", '"","age","sick"', "Unnamed: 0,age,sick", "X,age,sick"])
def test_the_row_names_of_pandas_and_r_are_left_out(tmp_path, header):
    draft, fields, _ = drafted(tmp_path, header, [(at, 40 + at % 7, answer(at)) for at in range(30)])
    assert [*fields] == ["age", "sick"]
    assert "left out" in draft.notes[0]


SURNAMES = ["Abel", "Brandt", "Cruz", "Dahl", "Eze", "Fox", "Gray", "Holm", "Ito", "Jung", "Kaya", "Lund"]


@pytest.mark.parametrize("is_sorted", [True, False])
@pytest.mark.parametrize(
    ("name", "spell"),
    [
        ("name", SURNAMES.__getitem__),
        ("who", SURNAMES.__getitem__),
        ("who", lambda person: f"Erika {SURNAMES[person]}"),
        ("who", "P{}".format),
        ("who", "A-77{:02}".format),
        ("PatientID", "77{:02}".format),
    ],
)
def test_patients_with_many_rows_are_not_listed(tmp_path, name, spell, is_sorted):
    people = [at // 12 if is_sorted else at % 12 for at in range(144)]
    rows = [
        (spell(each), f"19{50 + each}-03-04", 70 - each, "leprosy" if each == 3 else "flu", "FM"[each % 2], answer(at))
        for at, each in enumerate(people)
    ]
    draft, fields, frame = drafted(tmp_path, f"{name},seen,age,diagnosis,sex,sick", rows)
    assert [*fields] == ["age", "diagnosis", "sex", "sick"]
    assert not any(secret in draft.text for secret in (spell(5), "-03-04", "leprosy", "70", "59"))
    assert (len(frame), (frame.diagnosis == "other").sum()) == (144, 12)


def test_one_odd_word_does_not_decide_a_columns_type(tmp_path):
    rows = [
        ("?" if at == 0 else 40 + at % 30, "<5" if at == 9 else at, ("None", "Mild", "Severe")[at % 3], "F",
         at if at > 54 else "", "+-"[at % 2], answer(at))
        for at in range(60)
    ]  # fmt: skip
    draft, fields, frame = drafted(tmp_path, "age,crp,pain,sex,late,test,sick", rows)
    assert frame.isna().sum().to_list() == [1, 0, 0, 0, 55, 0, 0]
    assert (fields["pain"]["categories"], fields["sex"]["categories"]) == (["Mild", "None", "Severe"], ["F", "M"])
    assert frame[["age", "crp", "late"]].max().to_list() == [69, 59, 59]
    assert "<5" not in draft.text
    assert all(word in " ".join(draft.notes) for word in ("'?'", "'<5'", "'None'"))


@pytest.mark.parametrize(
    ("name", "sites"), [("hospital", ["Cleveland"]), ("origin", ["Cleveland"]), ("Center_ID", [1, 2])]
)
def test_site_column_is_excluded(tmp_path, name, sites):
    rows = [(sites[at % len(sites)], 40 + at % 7, answer(at)) for at in range(40)]
    draft, fields, _ = drafted(tmp_path, f"{name},age,sick", rows)
    assert [*fields] == ["age", "sick"]
    assert f"'{name}' is left out" in draft.notes[0]
    assert "site" in draft.notes[0]


def test_draft_handles_units_percentages_ambiguous_numbers_and_unlabeled_rows(tmp_path):
    rows = [
        ("kg", "", "", "", ""),
        *((70 + at, f"{at}%", f"1.{at}5", answer(at) * (at > 10), "A") for at in range(10, 40)),
    ]
    draft, fields, frame = drafted(tmp_path, "weight,ef,density,sick,site", rows)
    assert {name: each.get("unit") for name, each in fields.items()} == {"weight": "kg", "ef": "%", "sick": None}
    assert (draft.label, len(frame), frame.ef[0]) == ("sick", 29, 11)
    assert all(
        part in " ".join(draft.notes)
        for part in ("a decimal separator or a thousands separator", "has no value in 1 rows", "used as the label")
    )


def test_a_measured_label_is_not_listed_even_in_a_small_table(tmp_path):
    draft, fields, _ = drafted(tmp_path, "age,days", [(50, 312), (61, 47), (72, 1290)])
    assert fields["days"] == {"name": "days", "unit": ""}
    assert draft_data_dictionary_from_table(tmp_path / "mine.csv", label="AGE").label == "age"
    assert "312" not in draft.text


def test_a_label_of_free_text_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="'finding' cannot be used as the prediction target, because too many"):
        drafted(tmp_path, "age,finding", [(50, word.lower()) for word in SURNAMES])


def test_remarks_and_names_in_the_last_columns_are_not_the_label(tmp_path):
    rows = [(40 + at % 7, ("smoker", "never")[at % 2], "checked", f"Erika {SURNAMES[at % 12]}") for at in range(288)]
    rows = [(age, smoker if at % 5 else "former\x7f", *rest) for at, (age, smoker, *rest) in enumerate(rows)]
    draft, fields, _ = drafted(tmp_path, "age,smoker,Remarks,who", rows)
    assert ([*fields], draft.label) == (["age", "smoker"], "smoker")
    assert "Erika" not in draft.text


def test_patients_are_counted_by_a_number_that_only_their_first_row_has(tmp_path):
    rows = [("" if at % 12 else at, "leprosy" if at < 12 else ("flu", "cold")[at % 2], answer(at)) for at in range(240)]
    _, fields, _ = drafted(tmp_path, "patient,diagnosis,sick", rows)
    assert fields["diagnosis"]["categories"] == ["cold", "flu", "other"]


def test_a_draft_without_predictors_is_refused_with_the_reasons(tmp_path):
    rows = [(f"7.{at}5", f"8.{at}5", answer(at)) for at in range(10, 40)]
    with pytest.raises(
        ConfigError, match=r"no usable columns from which to predict 'sick'.*'a', 'b' is left out.*decimal ="
    ):
        drafted(tmp_path, "a,b,sick", rows)
    (tmp_path / "own.toml").write_text('decimal = "."')
    assert drafted(tmp_path, "a,b,sick", rows)[2].b[0] == 8.105


@pytest.mark.integration
def test_a_wide_table_is_drafted(tmp_path):
    header = ",".join([*(f"gene{index}" for index in range(7500)), "ill"])
    _, _, frame = drafted(tmp_path, header, [[7.123456789012345 + at] * 7500 + [answer(at)] for at in range(4)])
    assert frame.shape == (4, 7501)


def test_new_prints_the_notes_and_the_sandbox_gets_the_settings_beside_the_table(tmp_path):
    folder, path = tmp_path / "new", patients(tmp_path, "leprosy")
    (tmp_path / "own.toml").write_text("chol.factor = 40")
    result = CliRunner().invoke(
        new_command, [str(folder), "--for", "sklearn", "--data", str(path)], catch_exceptions=False
    )
    assert all(part in result.output for part in ("'name' is left out", "'leprosy'", "own.toml"))
    assert read_table(folder / "data/mine.csv", folder / "program/data.toml").chol[1] == 60
    assert scan_data_directories(ProjectDir(folder), (), (), ()).targets == {str(path), str(tmp_path / "own.toml")}


CATEGORIES = [
    ["Stage I", "Stage II", "Stage III", "Stage IV"],
    ["Current Smoker", "Former Smoker", "Never Smoker"],
    ["Aspirin 100 mg", "Aspirin 300 mg", "Placebo"],
    [f"mRS {score}" for score in range(7)],
    ["1_sens_0-8", "2_mod_8-99", "3_resist_100+"],
]


@pytest.mark.integration
@pytest.mark.parametrize("is_sorted", [True, False])
@pytest.mark.parametrize("key", ["patient_id", "days"])
@pytest.mark.parametrize("words", CATEGORIES)
def test_values_that_many_patients_share_are_categories(tmp_path, words, key, is_sorted):
    levels = [at * len(words) // 84 if is_sorted else at % len(words) for at in range(84)]
    rows = [(at, words[level], level, answer(at // 5)) for at, level in enumerate(levels)]
    assert drafted(tmp_path, f"{key},x,score,sick", rows)[1]["x"]["categories"] == words


@pytest.mark.parametrize("name", ["x", "diagnosis_id", "hospital"])
def test_the_chosen_label_wins(tmp_path, name):
    drafted(tmp_path, f"{name},age,sick", [(f"C50{at % 6}", at, answer(at)) for at in range(90)])
    assert '"C505"' in draft_data_dictionary_from_table(tmp_path / "mine.csv", name).text


def test_a_partner_may_have_a_rare_value_that_the_founder_lacks(tmp_path, caplog):
    drafted(tmp_path, "pituitary,sex,ward,sick", [("f", "f", "ab"[at % 2], answer(at)) for at in range(40)])
    (partner := tmp_path / "partner.csv").write_text("pituitary,sex,ward,sick\nt,m,c,no")
    assert read_table(partner, tmp_path / "data.toml").to_csv(index=False, header=False) == "1.0,M,,no\n"
    assert "'c'" in caplog.text


def test_rare_numbered_answers_are_not_merged_with_other_rare_values(tmp_path):
    rows = [(word, answer(at)) for at, word in enumerate(["0_no"] * 30 + ["1_yes", "ask Meier", "2_77012"])]
    assert drafted(tmp_path, "aspirin,sick", rows)[1]["aspirin"]["categories"] == ["0_no", "1_yes", "other"]


@pytest.mark.parametrize(
    "classes",
    [
        ["survived", "died"],
        ["alive", "dead"],
        ["Not readmitted", "Admitted again"],
        ["normal", "abnormal"],
        ["control", "case"],
        ["left", "right"],
        ["died", "survived", "transferred"],
    ],
)
def test_the_event_is_the_second_of_two_drafted_classes(classes: list[str], tmp_path: Path) -> None:
    rows = "".join(f"{20 + at % 37},{classes[at % len(classes)]}\n" for at in range(90))
    (tmp_path / "mine.csv").write_text(f"age,outcome\n{rows}")
    fields = tomllib.loads(draft_dictionary(tmp_path / "mine.csv")[0])["fields"]
    assert fields[-1]["categories"] == classes
