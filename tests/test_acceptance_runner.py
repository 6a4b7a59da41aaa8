"""`make accept` on a tiny repository."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from interop.acceptance.runner.targets import TARGETS_FILE

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[1]
MAKEFILE = """
.PHONY: extra
code manual extra:
\techo $@$(ARGS)$(LONG) >> ignored/runs
\tif [ -e ignored/$@ ]; then sh ignored/$@; fi
"""
TARGETS = """
code = { inputs = ["source.py"], release = true, has_long_form = true }
manual = { inputs = ["docs/*"], release = true }
extra = { inputs = ["extra/*"] }
"""


class Repository:
    """A repository with three targets, each of which runs the script `ignored/TARGET` if it exists."""

    def __init__(self, path, cache):
        self.path = path
        self.cache = cache
        self.record = cache / "swarmp2p-dev/acceptance"
        path.mkdir()
        self.git("init")
        self.write("Makefile", MAKEFILE)
        self.write(".gitignore", "/ignored/\n")
        self.write(TARGETS_FILE, TARGETS)
        self.commit("source.py")

    def git(self, *arguments):
        options = "-c", "user.name=Test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"
        return subprocess.check_output(["git", *options, *arguments], cwd=self.path, text=True).strip()

    def write(self, name, text):
        (self.path / name).parent.mkdir(parents=True, exist_ok=True)
        (self.path / name).write_text(text)

    def commit(self, name):
        self.write(name, name)
        self.git("add", "--all")
        self.git("commit", "--message", name)

    def start(self, *arguments, **variables):
        self.write("ignored/runs", "")
        return subprocess.Popen(
            [sys.executable, "-P", "-m", "interop.acceptance.runner", *arguments],
            cwd=self.path,
            env=os.environ | {"PYTHONPATH": str(ROOT), "XDG_CACHE_HOME": str(self.cache)} | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def accept(self, *arguments, status=0, **variables):
        """Return the targets that the runner ran."""
        with self.start(*arguments, **variables) as runner:
            self.table, self.messages = runner.communicate()
        assert runner.returncode == status, self.messages
        return (self.path / "ignored/runs").read_text().split()


@pytest.fixture
def repository(tmp_path):
    return Repository(tmp_path / "clone", tmp_path / "cache")


def test_a_pass_is_valid_until_an_input_changes(repository):
    tested = repository.git("rev-parse", "HEAD")[:8]
    assert repository.accept() == ["code", "manual"]
    repository.commit("unrelated.py")
    assert repository.accept() == []
    repository.commit("docs/page.md")
    repository.accept("--status", status=1)
    assert f"due: `docs/page.md` changed since `{tested}`" in repository.table
    assert repository.accept() == ["manual"]
    assert re.search(rf"\| `code` \| `{tested}` \| 0:00:\d\d \| passed \| `code/\w+/0001.log` \|", repository.table)
    repository.git("rm", "docs/page.md")
    (repository.path / "source.py").chmod(0o755)
    repository.commit("other.py")
    assert repository.accept() == ["code"], "The manual's inputs are again those of its first pass."


def test_a_pass_is_valid_in_another_clone_with_another_history(repository, tmp_path):
    repository.accept()
    other = Repository(tmp_path / "other", repository.cache)
    other.git("commit", "--amend", "--message", "Another history")
    assert other.accept() == []


def test_two_clones_run_at_once_and_keep_both_results(repository, tmp_path):
    other = Repository(tmp_path / "other", repository.cache)
    repository.write("ignored/code", "cat ignored/pipe; exit 1")
    os.mkfifo(repository.path / "ignored/pipe")
    with repository.start("code") as runner:
        with (repository.path / "ignored/pipe").open("w"):
            assert other.accept("code") == ["code"]
        table, _ = runner.communicate()
    assert "passed (earlier failures: 1)" in table


@pytest.mark.parametrize(
    "damage",
    [
        lambda data: data[:-9],
        lambda data: b"\xff\0",
        lambda data: b'{"outcome": "passed"}',
        lambda data: data.replace(b"source.py", b"other.py"),
    ],
    ids=["truncated", "binary", "incomplete", "other inputs"],
)
def test_a_damaged_result_is_no_pass_and_uncovers_none(repository, damage):
    repository.accept("code")
    repository.accept("code", "--rerun")
    (path,) = repository.record.glob("code/*/0002.json")
    path.write_bytes(damage(path.read_bytes()))
    repository.accept("code", "--status", status=1)
    assert "damaged" in repository.table
    assert repository.accept("code") == ["code"]


def test_only_the_release_set_runs_by_default(repository):
    assert repository.accept() == ["code", "manual"]
    assert "extra" not in repository.table
    assert repository.accept("--all") == ["extra"]


def test_since_skips_unchanged_targets_but_hides_no_failure(repository):
    repository.commit("extra/new.py")
    assert repository.accept("--since", "HEAD~") == ["extra"]
    assert "unchanged since" in repository.table
    repository.accept("code", "--status", status=1)
    assert "no pass is recorded" in repository.table
    repository.write("ignored/code", "exit 1")
    repository.accept("code", status=1)
    assert repository.accept("--since", "HEAD~", status=1) == ["code"]


def test_the_status_includes_uncommitted_changes(repository):
    repository.accept()
    repository.accept("--status")
    repository.write("source.py", "changed")
    repository.accept("--status", status=1)
    assert "due: `source.py` changed" in repository.table


def test_a_failure_replaces_a_pass_and_stays_visible(repository):
    assert repository.accept("code") == ["code"]
    repository.write("ignored/code", "echo the cause >&2; exit 1")
    assert repository.accept("--rerun", status=1, MAKEFLAGS="i -- ARGS=x", ARGS="x", LONG="1") == ["code", "manual"]
    (log,) = repository.record.glob("code/*/0002.log")
    assert "the cause" in log.read_text()
    repository.write("ignored/code", "")
    assert repository.accept() == ["code"]
    assert "passed (earlier failures: 1)" in repository.table


def test_a_short_run_does_not_replace_a_long_one(repository):
    repository.accept()
    assert repository.accept("--long") == ["code1"]
    assert "`code LONG=1`" in repository.table


@pytest.mark.parametrize(
    ("arguments", "named"),
    [("code other", "Choose from: code, manual"), ("--since 0.0.1", "'0.0.1'"), ("--all code", "either --all")],
)
def test_invalid_arguments_are_refused(repository, arguments, named):
    assert repository.accept(*arguments.split(), status=2) == []
    assert named in repository.messages


@pytest.mark.parametrize("change", ["echo x > source.py", "touch new.py", "git checkout HEAD~"])
def test_a_checkout_that_changes_during_a_run_gets_no_credit(repository, change):
    repository.commit("second.py")
    commit = repository.git("rev-parse", "HEAD")
    repository.write("ignored/code", change)
    assert repository.accept(status=1) == ["code"]
    repository.git("reset", "--hard", commit)
    repository.git("clean", "--force")
    assert repository.accept("code", "--status", status=1) == []


def test_uncommitted_changes_are_refused(repository):
    repository.write("source.py", "changed")
    assert repository.accept(status=1) == []
    assert "M source.py" in repository.messages


@pytest.mark.parametrize("stop_signal", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.real_start
def test_an_interrupted_run_stops_detached_processes_and_resumes(repository, stop_signal):
    repository.write("ignored/manual", "(setsid sh -c 'echo $$ > ignored/pid; exec sleep 600' &)\nexec sleep 600")
    os.mkfifo(repository.path / "ignored/pid")
    with repository.start() as runner:
        try:
            daemon = psutil.Process(int((repository.path / "ignored/pid").read_text()))
            assert repository.accept(status=1) == []
            assert "already running" in repository.messages
        finally:
            runner.send_signal(stop_signal)
        table, _ = runner.communicate()
    assert runner.returncode == 130
    assert not daemon.is_running()
    assert "| `manual` |  |  | due: no pass is recorded |  |" in table
    repository.write("ignored/manual", "")
    assert repository.accept() == ["manual"]
