"""tools/build_cache.py builds once for each set of inputs, and no state of the cache breaks a build."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tools import build_cache
from tools.build_cache import MAX_ENTRIES_PER_NAME, build_once

BUILD = 'echo built >> "$BUILD_LOG"; cp source/main.go "$0/program"; chmod +x "$0/program"'


class Workspace:
    """Clones of a tiny project, whose build copies its source and logs that it ran."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.cache = root / "cache/swarmp2p-dev/builds"
        self.log = root / "log"

    def clone(self, name: str, source: str = "first") -> Path:
        (self.root / name / "source").mkdir(parents=True, exist_ok=True)
        (self.root / name / "source/main.go").write_text(source)
        return self.root / name

    def build(self, clone: Path, script: str = BUILD) -> str:
        command = ["sh", "-c", script, "{out}"]
        (program,) = build_once("tiny", clone / "bin", [clone / "source"], command, go=True, cwd=clone)
        assert program == clone / "bin/program"
        assert os.access(program, os.X_OK)
        return program.read_text()

    def start_build(self, clone: Path, script: str) -> subprocess.Popen[str]:
        tool = [sys.executable, build_cache.__file__, "tiny", "bin", "--go", "--input", "source"]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        return subprocess.Popen([*tool, "--", "sh", "-c", script, "{out}"], cwd=clone, text=True, **pipes)

    @property
    def build_count(self) -> int:
        return len(self.log.read_text().split())


@pytest.fixture
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Workspace:
    go = tmp_path / "go"
    go.write_text('#!/bin/sh\necho "$FAKE_GO_VERSION"\n')
    go.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setenv("BUILD_LOG", str(tmp_path / "log"))
    return Workspace(tmp_path)


def test_a_second_clone_gets_the_program_without_a_build(workspace: Workspace) -> None:
    assert workspace.build(workspace.clone("a")) == "first"
    assert workspace.build(workspace.clone("b")) == "first"
    assert workspace.build_count == 1


@pytest.mark.parametrize("change", ["source", "new file", "renamed file", "command", "go", "platform"])
def test_a_changed_input_is_built_again(workspace: Workspace, change: str, monkeypatch: pytest.MonkeyPatch) -> None:
    clone = workspace.clone("a")
    (clone / "source/go.sum").touch()
    workspace.build(clone)
    if change == "source":
        workspace.clone("a", "other")
    elif change == "new file":
        (clone / "source/package").mkdir()
        (clone / "source/package/more.go").touch()
    elif change == "renamed file":
        (clone / "source/go.sum").rename(clone / "source/go.work")
    elif change == "go":
        monkeypatch.setenv("FAKE_GO_VERSION", "go2")
    elif change == "platform":
        monkeypatch.setattr("platform.machine", lambda: "vax")
    program = workspace.build(clone, f"{BUILD}; true" if change == "command" else BUILD)
    assert program == (clone / "source/main.go").read_text()
    assert workspace.build_count == 2


@pytest.mark.parametrize("damage", [lambda data: data.replace(b"first", b"wrong"), lambda data: data[:600]])
def test_a_damaged_entry_is_replaced(workspace: Workspace, damage) -> None:
    workspace.build(workspace.clone("a"))
    (entry,) = workspace.cache.glob("*.tar")
    entry.write_bytes(damage(entry.read_bytes()))
    assert workspace.build(workspace.clone("b")) == "first"
    assert workspace.build(workspace.clone("c")) == "first"
    assert workspace.build_count == 2
    assert len([*workspace.cache.glob("*.tar")]) == 1


@pytest.mark.parametrize("problem", ["no home", "no directory", "cannot store"])
def test_a_build_works_without_a_cache(
    workspace: Workspace, problem: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    if problem == "no home":
        monkeypatch.setenv("XDG_CACHE_HOME", "")
        monkeypatch.setenv("HOME", str(workspace.root / "missing"))
    elif problem == "no directory":  # Permissions would not stop root.
        (workspace.root / "cache").touch()
    else:
        (workspace.cache / "tiny.partial").mkdir(parents=True)
    assert workspace.build(workspace.clone("a")) == "first"
    assert "Cannot cache tiny" in capfd.readouterr().err
    assert not (workspace.root / "missing").exists()


@pytest.mark.parametrize("script", [f"{BUILD}; exit 1", "true"], ids=["fails", "writes nothing"])
def test_a_failed_build_is_neither_stored_nor_installed(workspace: Workspace, script: str) -> None:
    with pytest.raises((subprocess.CalledProcessError, FileNotFoundError)):
        workspace.build(workspace.clone("a"), script)
    assert not [*workspace.cache.glob("*.tar")]
    assert not (workspace.root / "a/bin").exists()


def test_a_build_whose_source_was_edited_meanwhile_is_not_stored(workspace: Workspace) -> None:
    workspace.build(workspace.clone("a"), f"echo edited > source/main.go; {BUILD}")
    assert not [*workspace.cache.glob("*.tar")]


@pytest.mark.real_start
@pytest.mark.parametrize("is_killed", [False, True], ids=["finishes", "is killed"])
def test_a_second_clone_waits_for_a_running_build(workspace: Workspace, is_killed: bool) -> None:
    script = f"{BUILD}; echo paused; read line || true"
    with workspace.start_build(workspace.clone("a"), script) as first:
        assert "paused\n" in first.stderr
        with workspace.start_build(workspace.clone("b"), script) as second:
            assert "Waiting for another build" in second.stderr.readline()
            if is_killed:
                first.kill()
            first.stdin.close()
            assert second.communicate()[0] == "bin/program\n"
    assert (workspace.root / "b/bin/program").read_text() == "first"
    assert workspace.build_count == (2 if is_killed else 1)


def test_only_the_most_recently_used_entries_are_kept(workspace: Workspace) -> None:
    def build_later(source: str) -> None:
        for entry in workspace.cache.glob("*.tar"):
            earlier = entry.stat().st_mtime - 60
            os.utime(entry, (earlier, earlier))
        workspace.build(workspace.clone("a", source))

    for number in range(MAX_ENTRIES_PER_NAME + 1):
        build_later("in use")
        build_later(str(number))
    assert len([*workspace.cache.glob("*.tar")]) == MAX_ENTRIES_PER_NAME
    assert workspace.build_count == MAX_ENTRIES_PER_NAME + 2


def test_long_unused_files_of_other_programs_are_removed(workspace: Workspace) -> None:
    workspace.cache.mkdir(parents=True)
    for name in ("retired.key.checksum.tar", "retired.partial"):
        (workspace.cache / name).touch()
        os.utime(workspace.cache / name, (1, 1))
    (workspace.cache / "recent.key.checksum.tar").touch()
    workspace.build(workspace.clone("a"))
    assert {path.name.partition(".")[0] for path in workspace.cache.iterdir()} == {"recent", "tiny"}


def test_the_cache_may_be_deleted_during_a_build(workspace: Workspace) -> None:
    assert workspace.build(workspace.clone("a"), f'rm -r "$XDG_CACHE_HOME"; {BUILD}') == "first"
