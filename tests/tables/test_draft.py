"""A dictionary that is drafted from a member's table tells nothing of single patients."""

import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from swarmp2p import ConfigError, table
from swarmp2p.cli.trying import new_command
from swarmp2p.tables.draft import draft_dictionary


def patients(folder: Path, rare_ward: str = "general") -> Path:
    rows = [
        f"Patient {at};{20 + at};{at},5;{'yes' if at % 2 else ''};{'Surgery' if at % 3 else 'general'};{at % 2}"
        for at in range(30)
    ]
    path = folder / "mine.csv"
    path.write_text("\n".join(["Our patients", "name;age;chol;smokes;ward;ill", *rows, f"X;104;1;no;{rare_ward};1"]))
    return path


def test_it_has_no_limits_and_no_rare_words(tmp_path: Path) -> None:
    text, label = draft_dictionary(patients(tmp_path, "leprosy"))
    assert tomllib.loads(text) == {
        "label": label,
        "fields": [
            {"name": "age", "unit": ""},
            {"name": "chol", "unit": ""},
            {"name": "smokes", "type": "boolean"},
            {"name": "ward", "type": "string", "categories": ["Surgery", "general"]},
            {"name": "ill", "type": "string", "categories": ["0", "1"]},
        ],
    }
    assert label == "ill"
    assert "and words of fewer than 10 rows" in text
    assert not any(secret in text for secret in ("Patient 1", "104", "leprosy"))


def test_a_new_folder_reads_the_table_by_it(tmp_path: Path) -> None:
    folder, path = tmp_path / "new", patients(tmp_path)
    CliRunner().invoke(new_command, [str(folder), "--for", "sklearn", "--data", str(path)], catch_exceptions=False)
    assert table(path, folder / "program/data.toml").chol[1] == 1.5
    program = (folder / "program/train.py").read_text()
    assert "patients = table()" in program
    assert (folder / "data/mine.csv").resolve() == path
    assert 'patients.drop(columns="ill"), patients["ill"]' in program
    assert not (folder / "program/made_up.csv").exists()


@pytest.mark.parametrize(
    ("saved", "says"),
    [
        (None, "There is no file"),
        ("", "no text|no rows"),
        ("a,b\n", "has no rows"),
        ("Meier,58,yes\nKurz,61,no\n", "seems to begin with a patient.*'58'"),
        ("Meier,yes\nKurz,no\nLang,yes\n", "seems to begin with a patient.*'yes'"),
    ],
)
def test_no_folder_is_made_without_a_table(tmp_path: Path, saved: str | None, says: str) -> None:
    folder, path = tmp_path / "new", tmp_path / "mine.csv"
    if saved is not None:
        path.write_text(saved)
    with pytest.raises(ConfigError, match=says):
        CliRunner().invoke(new_command, [str(folder), "--for", "numpy", "--data", str(path)], catch_exceptions=False)
    assert not folder.exists()


def test_the_patients_numbers_are_not_learnt_from(tmp_path: Path) -> None:
    (tmp_path / "mine.csv").write_text("\n".join(["patient_id,acid,ill", *(f"{at},{at},{at % 2}" for at in range(30))]))
    fields = tomllib.loads(draft_dictionary(tmp_path / "mine.csv")[0])["fields"]
    assert [each["name"] for each in fields] == ["acid", "ill"]
