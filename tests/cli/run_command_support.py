"""Helpers that `test_run_command.py` shares with other tests."""

import contextlib
import fcntl
import os
import pty
import struct
import subprocess
import termios
from collections.abc import Sequence
from pathlib import Path

from tests.cli.screen import Screen


def on_a_terminal(command: Sequence[object], folder: Path, **environment: str) -> Screen:
    """What a terminal shows when the command has ended."""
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
