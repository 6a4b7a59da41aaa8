"""Runs `swarmp2p` commands in this process, or as subprocesses whose output can be read while they run."""

import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, chdir
from pathlib import Path

from click.testing import CliRunner

from swarmp2p.cli import cli

LIMIT = 600.0
"""The seconds after which a wait counts as hung. Scripts and long runs need it, and other tests have a watchdog too."""


def wait_until[ResultT](
    condition: Callable[[], ResultT], describe: Callable[[], str] = str, *, interval: float = 0.05, limit: float = LIMIT
) -> ResultT:
    """Poll `condition`, and return its first true value. Any failure, also the watchdog's, shows `describe()`."""
    deadline = time.monotonic() + limit
    try:
        while not (result := condition()):
            assert time.monotonic() < deadline, f"The condition does not hold after {limit:g} s."
            time.sleep(interval)
    except BaseException as error:
        error.add_note(describe())
        raise
    return result


class Command:
    """A subprocess with captured output."""

    def __init__(self, words: Sequence[str], folder: Path, given: str, variables: dict[str, str]) -> None:
        self._output = tempfile.TemporaryFile()  # noqa: SIM115 - `kill` closes it
        self._said = ""
        self.process = subprocess.Popen(
            words,
            cwd=folder,
            env=variables,
            stdin=subprocess.PIPE,
            stdout=self._output,
            stderr=subprocess.STDOUT,
            text=True,
        )
        assert self.process.stdin is not None
        with self.process.stdin as keys:
            keys.write(given)

    @property
    def said(self) -> str:
        if not self._output.closed:
            self._said = os.pread(self._output.fileno(), 1 << 24, 0).decode(errors="replace")
        return self._said

    def says(self, pattern: str) -> re.Match[str] | None:
        """Wait until the output matches `pattern`. Return None if the process exits without a match."""
        wait_until(
            lambda: self.process.poll() is not None or re.search(pattern, self.said),
            lambda: f"{pattern!r} does not come:\n{self.said}",
        )
        return re.search(pattern, self.said)

    def until(self, pattern: str) -> re.Match[str]:
        found = self.says(pattern)
        assert found is not None, f"it has ended without {pattern!r}:\n{self.said}"
        return found

    def ends(self, code: int = 0) -> str:
        """Wait for the process, assert its exit code, and return its output."""
        wait_until(lambda: self.process.poll() is not None, lambda: self.said)
        assert self.process.returncode == code, self.said
        return self.said

    def interrupt(self) -> str:
        self.process.send_signal(signal.SIGINT)
        return self.ends(130)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        _ = self.said
        self._output.close()


class Site:
    """A user's terminal. Its commands are killed when `stack` closes.

    Args:
        python: The interpreter of the environment in which swarmp2p is installed.
        within: The command prefix that enters the site's host.
    """

    def __init__(
        self, stack: ExitStack, folder: Path, python: Path | str = sys.executable, within: Sequence[str] = ()
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder, self.python, self._stack, self.within = folder, str(python), stack, within
        self.variables = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        self.variables |= {"HOME": str(folder), "XDG_DATA_HOME": str(folder / ".data")}

    def start(self, *words: object, given: str = "") -> Command:
        """Start a swarmp2p command, or Python if the first word is "python"."""
        program = [self.python, *words[1:]] if words[0] == "python" else [self.python, "-m", "swarmp2p", *words]
        command = Command([*self.within, *map(str, program)], self.folder, given, self.variables)
        self._stack.callback(command.kill)
        return command

    def __call__(self, *words: object, given: str = "", code: int = 0) -> str:
        """Run a command to completion and return its output."""
        return self.start(*words, given=given).ends(code)

    def cd(self, name: str) -> Path:
        self.folder /= name
        return self.folder


def use_code(site: Site, code: Path) -> None:
    """Make a site run the package in the directory `code`, and check that it does."""
    site.variables["PYTHONPATH"] = str(code)
    assert str(code) in site("python", "-c", "import swarmp2p; print(swarmp2p.__file__)")


def run_in_process(folder: Path, *words: object) -> str:
    """Run a command that needs no host or environment of its own, and return its stdout. Exceptions propagate."""
    with chdir(folder):
        result = CliRunner().invoke(cli, [*map(str, words)], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def edit(path: Path, old: str, new: str) -> None:
    text = path.read_text()
    assert old in text, f"{path} has no {old!r}"
    path.write_text(text.replace(old, new))


def maximize_accuracy(folder: Path) -> None:
    """Change the metric of a new project from the loss to the accuracy, for a script that replaces the template's."""
    edit(
        folder / "draft.toml", '"loss", direction = "minimize", named_only = true', '"accuracy", direction = "maximize"'
    )


def tickets_of(command: Command, *names: str) -> list[str]:
    """Return the tickets that `swarmp2p open` prints for `names`."""
    return [command.until(rf"{name}:\n  swarmp2p accept (\S+)\n")[1] for name in names]


def complete_draft(folder: Path, rounds: int) -> None:
    """Give a new project's draft a purpose, without which `open` refuses it, and a number of rounds."""
    text = re.sub(r"(?m)^purpose = .*$", 'purpose = "A test."', (folder / "draft.toml").read_text())
    (folder / "draft.toml").write_text(re.sub(r"max_rounds = \d+", f"max_rounds = {rounds}", text))
