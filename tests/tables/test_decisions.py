"""Storing what a site has decided about codes, or what earlier releases guessed."""

import sys

import click
import pytest

from swarmp2p import ConfigError
from swarmp2p.cli.table_codes import ask_about_codes
from swarmp2p.ml.tabular.site_schema import read_site_file
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.sandbox.table_codes import find_undecided_codes
from swarmp2p.sandbox.table_migration import migrate_tables
from swarmp2p.tables.decisions import store_decision
from swarmp2p.tables.reader import table


@pytest.mark.parametrize(
    "text",
    [
        'a.missingValues = ["0"]  # ours\nsheet = "x"\na.factor = 2',
        "a = { missing_values = [0], factor = 2 }  # ours",
        '# ours\n[a]\nfactor = 2\nmissingValues = [\n"0",\n]\n[a.words]\n[b]\nfactor = 3',
        '\ufeffa.factor = 2\r\na.missingValues = ["0"]\r\n[b]  # ours\r\nfactor = 3\r\n',
    ],
)
def test_a_decision_keeps_the_rest_of_the_file(tmp_path, text):
    (file := tmp_path / "own.toml").write_bytes(text.encode())
    file.chmod(0o640)
    store_decision(file, "a", ["999"], are_missing=True)
    store_decision(file, "a", ["99.9"], are_missing=False)
    assert read_site_file(file).columns["a"] == {
        "factor": 2,
        "missing_values": ["0", "999"],
        "value_map": {"99.9": 99.9},
    }
    assert "# ours" in file.read_text()
    assert file.stat().st_mode & 0o777 == 0o640


def create_project(path):
    for name in ("data", "program", "me"):
        (path / name).mkdir(parents=True)
    (path / "program/data.toml").write_text('fields = [{ name = "a" }]')
    (path / "data/t.csv").write_text("\n".join(map(str, ["a", *range(40, 80), 998, 999])))
    return ProjectDir(path)


def read_maximum(folder):
    migrate_tables(folder, folder / "me")
    return table(folder / "data/t.csv", folder / "program/data.toml", tolerates_codes=True).a.max()


def test_answers_in_a_terminal_are_stored(tmp_path, monkeypatch):
    folder = create_project(tmp_path)
    answers = iter(["real", "missing"])
    monkeypatch.setattr(click.termui, "visible_prompt_func", lambda _: next(answers))
    for stream in (sys.stdin, sys.stdout):
        monkeypatch.setattr(stream, "isatty", lambda: True)
    ask_about_codes(folder)
    assert read_maximum(folder) == 998
    assert find_undecided_codes(folder) == []


def test_nothing_is_guessed_for_a_new_project(tmp_path):
    folder = create_project(tmp_path)
    assert read_maximum(folder) == 999
    (folder / "me/invitation.json").touch()
    assert read_maximum(folder) == 999


def test_a_migration_waits_for_the_table_and_for_a_writable_file_and_happens_once(tmp_path):
    folder = create_project(tmp_path)
    (folder / "me/invitation.json").touch()
    unmounted = (folder / "data").rename(tmp_path / "elsewhere")
    migrate_tables(folder, folder / "me")
    unmounted.rename(folder / "data")
    (own := folder / "data/own.toml").touch(0o444)
    with pytest.raises(ConfigError, match=r"998 and 999 to a\.missing_values"):
        read_maximum(folder)
    own.unlink()
    assert read_maximum(folder) == 79
    own.unlink()
    assert read_maximum(folder) == 999


def test_an_interrupted_migration_does_not_take_the_next_largest_number_for_a_code(tmp_path):
    folder = create_project(tmp_path)
    (folder / "data/t.csv").write_text("\n".join(map(str, ["a", *range(40, 80), 999, 99999])))
    (folder / "data/own.toml").write_text('a.missing_values = ["99999"]')
    (folder / "me/table_codes.json").write_text('{"version": 1, "pending": ["."], "planned": [["a", "99999"]]}')
    assert read_maximum(folder) == 999
    (folder / "me/table_codes.json").write_text('{"version": 1, "pending": ["."]}')
    assert read_maximum(folder) == 79


def test_only_the_datasets_of_approved_studies_are_migrated(tmp_path):
    approved, proposed = (create_project(tmp_path / "studies" / name) for name in "ab")
    (tmp_path / "me/studies/1").mkdir(parents=True)
    for name in ("swarm.toml", "me/studies/1/approval.json", "studies/b/me/accepted.json"):
        (tmp_path / name).touch()
    assert (read_maximum(proposed), read_maximum(approved)) == (999, 79)


def create_used_project(path, **encoding_by_table):
    """Return a project whose script release 0.6.0 has run."""
    folder = create_project(path)
    (path / "program/data.toml").write_text('fields = [{ name = "town", type = "string", categories = ["Köln"] }]')
    (path / "data/t.csv").unlink()
    for name, encoding in encoding_by_table.items():
        (path / f"data/{name}.csv").write_bytes("town,age\r\nKöln,50\r\n".encode(encoding))
    (path / "me/table_codes.json").write_text('{"version": 1, "pending": []}')
    return folder


def read_town(folder, name="t"):
    migrate_tables(folder, folder / "me")
    return table(folder / f"data/{name}.csv", folder / "program/data.toml").town[0]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "cp1252", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_a_used_project_keeps_the_encoding_that_was_guessed(tmp_path, encoding):
    folder = create_used_project(tmp_path, t=encoding)
    assert read_town(folder) == "Köln"
    expected = None if encoding.startswith("utf-8") else f'encodings."t.csv" = "{encoding}"\n'
    own = folder / "data/own.toml"
    assert (own.read_text() if own.exists() else None) == expected


def test_no_encoding_is_guessed_for_a_new_project_or_a_later_table(tmp_path):
    new = create_used_project(tmp_path / "new", t="cp1252")
    (new / "me/table_codes.json").unlink()
    used = create_used_project(tmp_path / "used", t="utf-8")
    assert read_town(used) == "Köln"
    (used / "data/t.csv").write_bytes((new / "data/t.csv").read_bytes())
    for folder in (new, used):
        with pytest.raises(ConfigError, match="not in the text encoding UTF-8"):
            read_town(folder)


def test_a_guessed_encoding_applies_only_to_its_table(tmp_path):
    folder = create_used_project(tmp_path, t="cp1252", wide="utf-16", other="utf-8")
    assert [read_town(folder, name) for name in ("t", "wide", "other")] == ["Köln"] * 3
    (folder / "data/new.csv").write_text("town\nKöln\n", encoding="utf-8-sig")
    assert read_town(folder, "new") == "Köln"
