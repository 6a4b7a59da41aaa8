"""Detection of project directories, and their dashboard status messages."""

import time
from pathlib import Path

import pytest

from swarmp2p.programs.project_dir import (
    DASHBOARD_MESSAGE_REFRESH_INTERVAL,
    DashboardStatusMessageWriter,
    ProjectDir,
    command_terminated_message,
    read_dashboard_status_messages,
)


@pytest.mark.parametrize(
    ("files", "is_one"),
    [
        ({"draft.toml": 'name = "new"'}, True),
        ({"draft.toml": "name = "}, True),
        ({"draft.toml": 'model.file = "x"\nprogram.folder = "program"'}, True),
        ({"swarm.toml": 'program.files = "bafk"'}, True),
        ({"draft.toml": 'model.file = "x"'}, False),
        ({"swarm.toml": 'name = "of an earlier release"'}, False),
        ({"swarm.toml": 'program.files = "bafk"', "data.toml": ""}, False),
        ({}, False),
    ],
)
def test_train_script_alone_does_not_make_a_project_directory(
    tmp_path: Path, files: dict[str, str], is_one: bool
) -> None:
    (tmp_path / "program").mkdir()
    for name, text in (files | {"program/train.py": ""}).items():
        (tmp_path / name).write_text(text)
    assert (ProjectDir.detect(tmp_path) is not None) == is_one


def test_stale_status_messages_report_that_the_command_was_terminated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    notices = DashboardStatusMessageWriter(tmp_path, "open", "heart")
    assert [notices.show(["It waits."]) for _ in range(2)] == [True, False]
    assert read_dashboard_status_messages(tmp_path)["notices"] == [["It waits."]]
    later = time.time() + 4 * DASHBOARD_MESSAGE_REFRESH_INTERVAL
    monkeypatch.setattr(time, "time", lambda: later)
    assert read_dashboard_status_messages(tmp_path)["notices"] == [command_terminated_message("open")]
    notices.end(["It is over."])
    assert read_dashboard_status_messages(tmp_path)["notices"] == [["It is over."]]


def test_files_that_operating_systems_create_are_not_data(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    for name in ("t.csv", "t.csv:Zone.Identifier", "Thumbs.db", "desktop.ini", "~$t.xlsx", ".DS_Store", "lost+found"):
        (tmp_path / "data" / name).touch()
    assert ProjectDir(tmp_path).own_data == [tmp_path / "data/t.csv"]
