"""A persistent bash session that runs the manual's commands."""

import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import IO

LIMIT = 120.0
"""Seconds after which a command is considered stuck. For a typed block, each line of output restarts the wait."""
BLOCK_TIMEOUT = 600.0
"""Seconds after which a typed block is considered stuck even though it still prints output."""
PATIENCE = 20.0
"""Seconds to wait for child processes after SIGTERM."""


class Terminal:
    """A bash process that reads commands from a pipe. All of its output is recorded.

    Args:
        folder: The initial working directory.
        environment: The environment variables.
    """

    def __init__(self, folder: Path, environment: Mapping[str, str]) -> None:
        self._folder = folder
        self._bash = subprocess.Popen(
            ["bash", "--norc", "-eo", "pipefail"], cwd=folder, env=environment, text=True,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True,
        )  # fmt: skip
        assert self._bash.stdin is not None
        assert self._bash.stdout is not None
        self._stdin = self._bash.stdin
        self.said: list[str] = []
        self._new = threading.Condition()
        self._reader = threading.Thread(target=self._read, args=(self._bash.stdout,))
        self._reader.start()
        self._typed = 0
        self._ended = False

    def _read(self, stream: IO[str]) -> None:
        with stream:
            for line in stream:
                with self._new:
                    self.said.append(line.rstrip("\n"))
                    self._new.notify_all()
        with self._new:
            self._ended = True
            self._new.notify_all()

    def type(self, text: str, *, fails: bool = False) -> list[str]:
        """Run commands, wait for them to finish, and return their output.

        Args:
            fails: Whether the last command must exit with an error.
        """
        self._typed += 1
        done = f"--- done {self._typed} ---"
        start = len(self.said)
        script = self._folder / ".typed"
        script.write_text(text, encoding="utf-8")
        command = f"source '{script}' < /dev/null"
        self._send(f"! ( {command} )\necho '{done}'\n" if fails else f"{command}\necho '{done}'\n")
        deadline = time.monotonic() + BLOCK_TIMEOUT
        with self._new:
            while not self._ended and done not in self.said[start:]:
                assert time.monotonic() < deadline, "\n".join(["The block does not finish:", text, *self.said[start:]])
                has_progressed = self._new.wait(LIMIT)
                assert has_progressed, "\n".join([f"No output for {LIMIT:.0f} s:", text, *self.said[start:]])
            shown = self.said[start:]
        assert done in shown, "\n".join(["it should have failed:" if fails else "it failed:", text, *shown])
        return shown[: shown.index(done)]

    def start(self, text: str) -> None:
        """Start long-running commands, and wait for their first output."""
        self._send(text + "exit\n")
        self._stdin.close()
        with self._new:
            self._new.wait_for(lambda: self._ended or self.said, LIMIT)
        assert self.said, f"it said nothing:\n{text}"

    def _send(self, text: str) -> None:
        self._stdin.write(text)
        self._stdin.flush()

    def wait_until(self, enough: Callable[[], bool]) -> None:
        """Wait until `enough()` is true, the output ends, or the time limit passes."""
        with self._new:
            self._new.wait_for(lambda: self._ended or enough(), LIMIT)

    def wait(self) -> int:
        """Wait for the started commands to exit, and return the exit code."""
        code = self._bash.wait(LIMIT)
        self._reader.join()
        return code

    def last(self, beginning: str) -> str:
        """Return the last line of output that starts with `beginning`."""
        return next((line for line in reversed(self.said) if line.startswith(beginning)), "")

    def close(self) -> None:
        """Terminate the shell and its process group."""
        if self._bash.poll() is None:
            os.killpg(self._bash.pid, signal.SIGTERM)
        self._stdin.close()
        self._bash.wait(LIMIT)
        self._reader.join(PATIENCE)
        if self._reader.is_alive():  # A child process has survived SIGTERM.
            os.killpg(self._bash.pid, signal.SIGKILL)
        self._reader.join()
