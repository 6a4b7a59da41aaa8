"""The exchange between a script's private output directory and `results/`."""

import mmap
import os
import shutil
from pathlib import Path

import pytest

from swarmp2p.sandbox.output_directory import SyncedResultsDirectoryCopy, recover_script_output_after_crash


@pytest.fixture
def results(tmp_path: Path) -> Path:
    (tmp_path / "heart/results/old").mkdir(parents=True)
    (tmp_path / "heart/results/old/checkpoint").write_text("1")
    return tmp_path / "heart/results"


@pytest.fixture
def output(results: Path) -> SyncedResultsDirectoryCopy:
    return SyncedResultsDirectoryCopy.create(results.with_name("output"), results)


def contents(root: Path) -> dict[str, str | None]:
    return {str(path.relative_to(root)): None if path.is_dir() else path.read_text() for path in root.rglob("*")}


def test_changes_and_deletions_sync_in_both_directions(output: SyncedResultsDirectoryCopy, results: Path) -> None:
    assert contents(output.path) == contents(results)
    shutil.rmtree(output.path / "old")
    (output.path / "log").write_text("a")
    (results / "note").write_text("from the user")
    output.sync(lambda: True)
    assert contents(output.path) == contents(results) == {"log": "a", "note": "from the user"}
    (output.path / "log").unlink()
    (output.path / "log").mkdir()
    (output.path / "log/first").write_text("b")
    (results / "note").unlink()
    output.sync(lambda: True)
    assert contents(output.path) == {"log": None, "log/first": "b"}
    output.close()
    assert contents(results) == {"log": None, "log/first": "b"}


def test_write_through_a_memory_map_is_synced(output: SyncedResultsDirectoryCopy, results: Path) -> None:
    with (output.path / "old/checkpoint").open("r+b") as file, mmap.mmap(file.fileno(), 1) as mapped:
        mapped[:] = b"2"
        output.sync(lambda: True)
        mapped[:] = b"3"
    output.close()
    assert (results / "old/checkpoint").read_text() == "3"


def test_output_beyond_a_limit_is_not_copied(output: SyncedResultsDirectoryCopy, results: Path) -> None:
    (output.path / "large").touch()
    output.sync(lambda: False)
    output.close(export=False)
    assert contents(results) == {"old": None, "old/checkpoint": "1"}


def test_links_are_never_followed(output: SyncedResultsDirectoryCopy, results: Path, tmp_path: Path) -> None:
    (tmp_path / "private").mkdir()
    (output.path / "in").symlink_to(tmp_path / "private")
    (results / "out").symlink_to(tmp_path / "private")
    for directory in (results / "in", output.path / "out"):
        directory.mkdir()
        (directory / "file").touch()
    output.sync(lambda: True)
    output.close()
    assert contents(tmp_path / "private") == {}
    assert (output.path / "out/file").exists(), "output that could not be copied is kept"


def test_the_output_of_a_killed_node_is_recovered_after_a_move(
    output: SyncedResultsDirectoryCopy, tmp_path: Path
) -> None:
    (output.path / "old/checkpoint").rename(output.path / "newest")
    recover_script_output_after_crash(tmp_path / "heart/output")
    assert not (tmp_path / "heart/results/newest").exists(), "a running script is left alone"
    os.close(output._lock)
    (tmp_path / "heart").rename(tmp_path / "moved")
    recover_script_output_after_crash(tmp_path / "moved/output")
    assert contents(tmp_path / "moved/results") == {"old": None, "newest": "1"}
    assert contents(tmp_path / "moved/output") == {}
