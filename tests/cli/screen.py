"""A terminal emulator for the escape sequences that `swarmp2p run` uses, and a pseudo-terminal runner."""

import contextlib
import fcntl
import io
import os
import pty
import re
import struct
import subprocess
import termios
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

_TOKENS = re.compile(r"\x1b\[([?\d;]*)([A-Za-z])|\x1b([78DM])|([\r\n])|([^\x1b\r\n]+)")


class Screen(io.StringIO):
    """A thread-safe, scrolling text screen."""

    encoding = "utf-8"

    def __init__(self, rows: int = 6, columns: int = 40) -> None:
        super().__init__()
        self._rows, self._columns = rows, columns
        self._lines = [""] * rows
        self._row = self._column = 0
        self._saved = (0, 0)
        self._wraps = True
        self._changed = threading.Condition()

    def isatty(self) -> bool:
        return True

    def write(self, text: str) -> int:
        with self._changed:
            assert "".join(found[0] for found in _TOKENS.finditer(text)) == text, f"no terminal knows {text!r}"
            for found in _TOKENS.finditer(text):
                self._take(*found.groups())
            self._changed.notify_all()
        return len(text)

    def _take(self, argument: str | None, code: str | None, short: str | None, move: str | None, text: str) -> None:
        match code or short or move:
            case "\r":
                self._column = 0
            case "\n":
                self._column = 0
                self._down()
            case "D":
                self._down()
            case "M":
                self._row -= 1
            case "B":
                self._row = min(self._row + 1, self._rows - 1)
            case "7":
                self._saved = (self._row, self._column)
            case "8":
                self._row, self._column = self._saved
            case "J":
                self._lines[self._row] = self._lines[self._row][: self._column]
                self._lines[self._row + 1 :] = [""] * (self._rows - self._row - 1)
            case "l" | "h":
                assert argument == "?7"
                self._wraps = code == "h"
            case "m":
                pass
            case _:
                self._print(text)

    def _down(self) -> None:
        if self._row < self._rows - 1:
            self._row += 1
        else:
            self._lines = [*self._lines[1:], ""]

    def _print(self, text: str) -> None:
        for character in text:
            if self._column == self._columns:
                if self._wraps:
                    self._column = 0
                    self._down()
                else:
                    self._column -= 1
            line = self._lines[self._row].ljust(self._column)
            self._lines[self._row] = line[: self._column] + character + line[self._column + 1 :]
            self._column += 1

    @property
    def shown(self) -> list[str]:
        """The visible rows, without trailing empty ones."""
        lines = [line.rstrip() for line in self._lines]
        while lines and not lines[-1]:
            lines.pop()
        return lines

    def wait_until(self, right: Callable[[list[str]], bool]) -> None:
        """Block until the visible rows satisfy the predicate."""
        with self._changed:
            assert self._changed.wait_for(lambda: right(self.shown), 30), self.shown


def on_a_terminal(command: Sequence[object], folder: Path, **environment: str) -> Screen:
    """Run a command on a pseudo-terminal and return the final screen."""
    mine, theirs = pty.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("4H", 30, 120, 0, 0))
    variables = {key: value for key, value in os.environ.items() if key != "NO_COLOR"} | {"TERM": "xterm"} | environment
    process = subprocess.Popen([*map(str, command)], cwd=folder, stdout=theirs, stderr=theirs, env=variables)
    os.close(theirs)
    said = b""
    with contextlib.suppress(OSError):  # EIO: the other end is closed
        while data := os.read(mine, 65536):
            said += data
    os.close(mine)
    assert process.wait(600) == 0, said
    screen = Screen(30, 120)
    screen.write(said.decode())
    return screen
