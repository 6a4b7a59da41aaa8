"""`make accept` on a tiny repository, and its list of this project's targets."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from interop.acceptance.runner.targets import TARGETS_FILE, Target, load_targets

ROOT = Path(__file__).parents[1]
MAKEFILE = """
code manual:
\techo $@$(ARGS)$(LONG) >> ignored/runs
\tif [ -e ignored/$@ ]; then sh ignored/$@; fi
"""


class Repository:
    """A repository with two targets, each of which runs the script `ignored/TARGET` if it exists."""

    def __init__(self, path):
        self.path = path
        self.git("init")
        self.write("Makefile", MAKEFILE)
        self.write(".gitignore", "/.accept/\n/ignored/\n")
        self.write(TARGETS_FILE, 'code.has_long_form = true\nmanual.pages = ["docs/*"]\n')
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
            env=os.environ | {"PYTHONPATH": str(ROOT)} | variables,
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
    return Repository(tmp_path)


@pytest.mark.integration
def test_a_pass_is_valid_until_a_file_that_the_target_depends_on_changes(repository):
    tested = repository.git("rev-parse", "HEAD")[:8]
    assert repository.accept() == ["code", "manual"]
    assert repository.accept() == []
    repository.commit("docs/page.md")
    assert repository.accept() == ["manual"]
    assert re.search(
        rf"\| `code` \| `{tested}` \| 0:00:\d\d \| passed \| `.accept/000001-code.log` \|", repository.table
    )
    repository.git("mv", "source.py", "docs/source.md")
    repository.commit("README.md")
    assert repository.accept() == ["code", "manual"]
    repository.git("commit", "--amend", "--message", "Not a descendant")
    assert repository.accept("--status", status=1) == []


@pytest.mark.parametrize("path", ["swarmp2p/project/templates/README.md", "docs/chains/genesis.json", "Makefile"])
def test_files_that_programs_read_are_not_documentation(path):
    assert Target("code").depends_on(path)


@pytest.mark.integration
def test_a_failure_replaces_a_pass_and_stays_visible(repository):
    assert repository.accept("code") == ["code"]
    repository.write("ignored/code", "echo the cause >&2; exit 1")
    assert repository.accept("--rerun", status=1, MAKEFLAGS="i -- ARGS=x", ARGS="x", LONG="1") == ["code", "manual"]
    assert "the cause" in (repository.path / ".accept/000002-code.log").read_text()
    repository.write("ignored/code", "")
    assert repository.accept() == ["code"]
    assert "passed (earlier failures: 1)" in repository.table


@pytest.mark.integration
def test_a_short_run_does_not_replace_a_long_one(repository):
    repository.accept()
    assert repository.accept("--long") == ["code1"]
    assert "`code LONG=1`" in repository.table


@pytest.mark.integration
def test_an_unknown_target_is_refused(repository):
    assert repository.accept("code", "other", status=2) == []
    assert "Choose from: code, manual" in repository.messages


@pytest.mark.integration
@pytest.mark.parametrize("change", ["echo x > source.py", "touch new.py", "git checkout HEAD~"])
def test_a_checkout_that_changes_during_a_run_gets_no_credit(repository, change):
    repository.commit("second.py")
    commit = repository.git("rev-parse", "HEAD")
    repository.write("ignored/code", change)
    assert repository.accept(status=1) == ["code"]
    repository.git("reset", "--hard", commit)
    repository.git("clean", "--force")
    assert repository.accept("code", "--status", status=1) == []


@pytest.mark.integration
def test_uncommitted_changes_are_refused(repository):
    repository.write("source.py", "changed")
    assert repository.accept(status=1) == []
    assert "M source.py" in repository.messages


@pytest.mark.integration
@pytest.mark.parametrize("stop_signal", [signal.SIGINT, signal.SIGTERM])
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
    assert "| `manual` | | | not run | |" in table
    repository.write("ignored/manual", "")
    assert repository.accept() == ["manual"]


def test_every_acceptance_target_is_listed_with_the_pages_that_its_scripts_name():
    targets = load_targets(ROOT / TARGETS_FILE)
    rules = dict(re.findall(r"^([a-z-]+):(.*\n(?:\t.*\n)*)", (ROOT / "tools/long-runs.mk").read_text(), re.MULTILINE))
    assert targets.keys() == {
        name
        for name, rule in rules.items()
        if (name.startswith("accept-") and "## Subset" not in rule) or "(has bounds)" in rule
    }
    for name, target in targets.items():
        assert target.has_long_form == ("$(LONG)" in rules[name]), name
        for module in re.findall(r"interop.acceptance.(\w+)", rules[name]):
            directory = ROOT / "interop/acceptance"
            for script in [*directory.glob(f"{module}.py"), *directory.glob(f"{module}/*.py")]:
                for page in re.findall(r'"((?:README|docs/\S+|examples/\S+)\.md)"', script.read_text()):
                    assert target.depends_on(page), f"Add {page} to the pages of {name} in {TARGETS_FILE}."
