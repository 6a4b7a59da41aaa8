"""A fork server that runs many `swarmp2p` commands at the cost of one import.

Each command can have its own network namespace and an adjustable wall clock.
"""

import contextlib
import ctypes
import importlib
import json
import mmap
import os
import pkgutil
import runpy
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from struct import Struct
from typing import Any

OFFSET = Struct("d")
SUBREAPER = 36
"""PR_SET_CHILD_SUBREAPER, which lets this process adopt and wait for its orphaned descendants."""
TICK = 0.05


class Clock:
    """A host's wall clock. Monotonic clocks are not moved."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.set(0)

    def set(self, seconds: float) -> None:
        """Set the clock's offset, which also affects running processes."""
        with self.file.open("r+b" if self.file.exists() else "wb") as file:
            file.write(OFFSET.pack(seconds))


class Process:
    """A forked command."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._code: int | None = None

    def code(self) -> int | None:
        """The exit code; None while it runs."""
        if self._code is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self._code = os.waitstatus_to_exitcode(status)
        return self._code

    def wait(self, seconds: float) -> int | None:
        """Wait for the exit code, and return None on timeout."""
        end = time.monotonic() + seconds
        while self.code() is None and time.monotonic() < end:
            time.sleep(TICK)
        return self.code()

    def send(self, number: signal.Signals) -> None:
        if self.code() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """Kill the process, even if it is suspended."""
        self.send(signal.SIGKILL)
        while self.code() is None:
            time.sleep(TICK / 10)


class Preloaded:
    """The client of the fork server."""

    def __init__(self) -> None:
        ctypes.CDLL(None).prctl(SUBREAPER, 1, 0, 0, 0)
        command = [sys.executable, "-m", "interop.acceptance.chaos.preloaded"]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._lock = threading.Lock()
        self._answer()

    def _answer(self) -> str:
        assert self._process.stdout is not None
        if line := self._process.stdout.readline():
            return line
        raise SystemExit("the process that forks the others has ended")

    def run(
        self,
        *arguments: str,
        folder: Path,
        log: Path,
        network: Path | None = None,
        clock: Clock | None = None,
        **env: str,
    ) -> Process:
        """Run `swarmp2p` with these arguments.

        Args:
            folder: The working directory.
            log: The file to which stdout is appended. Stderr goes to the same path plus ".err".
            network: The path of the host's network namespace.
        """
        assert self._process.stdin is not None
        wanted = {
            "arguments": arguments, "folder": str(folder), "log": str(log), "env": env,
            "network": network and str(network), "clock": clock and str(clock.file),
        }  # fmt: skip
        with self._lock:
            self._process.stdin.write(json.dumps(wanted) + "\n")
            self._process.stdin.flush()
            return Process(int(self._answer()))

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()


def _fork(wanted: dict[str, Any]) -> int:
    """Start a command with a double fork, and return its process ID."""
    read, write = os.pipe()
    between = os.fork()
    if not between:
        if pid := os.fork():
            os.write(write, str(pid).encode())
            os._exit(0)
        code = 1
        with contextlib.suppress(SystemExit):
            code = _run_command(wanted)
        os._exit(code)
    os.close(write)
    os.waitpid(between, 0)
    with open(read) as answer:
        return int(answer.read())


def _run_command(wanted: dict[str, Any]) -> int:
    """Run the command in this process, and return its exit code."""
    if wanted["network"]:
        with open(wanted["network"]) as network:
            if ctypes.CDLL(None, use_errno=True).setns(network.fileno(), 0):
                raise OSError(ctypes.get_errno(), "cannot enter a network namespace")
    if wanted["clock"]:
        _patch_wall_clock(Path(wanted["clock"]))
    os.environ.update(wanted["env"])
    os.chdir(wanted["folder"])
    sys.path.insert(0, "")
    sys.argv = ["swarmp2p", *wanted["arguments"]]
    places = [("/dev/null", os.O_RDONLY), *((wanted["log"] + end, os.O_WRONLY) for end in ("", ".err"))]
    for number, (path, how) in enumerate(places):
        os.dup2(os.open(path, how | os.O_CREAT | os.O_APPEND), number)
    os.closerange(3, 64)
    sys.stdin, sys.stdout, sys.stderr = os.fdopen(0), os.fdopen(1, "w", 1), os.fdopen(2, "w", 1)
    code: Any = 0
    try:
        runpy.run_module("swarmp2p", run_name="__main__")
    except SystemExit as end:
        code = end.code
    except BaseException:
        sys.excepthook(*sys.exc_info())
        code = 1
    sys.stdout.flush()
    sys.stderr.flush()
    return code if isinstance(code, int) else int(code is not None)


def _patch_wall_clock(clock: Path) -> None:
    right = time.time
    with clock.open("rb") as file:
        offset = mmap.mmap(file.fileno(), OFFSET.size, prot=mmap.PROT_READ)
    time.time = lambda: right() + OFFSET.unpack(offset[:])[0]


def main() -> None:
    """Fork a process for each line of stdin."""
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # a process with threads cannot be forked safely
    for package in (
        "swarmp2p.cli",
        "swarmp2p.control.devchain.embedded",
        "swarmp2p.peer",
        "swarmp2p.control.audit",
        "swarmp2p.project",
        "swarmp2p.project.founding",
        "swarmp2p.project.diagnostics",
    ):
        for module in pkgutil.iter_modules(importlib.import_module(package).__path__, package + "."):
            with contextlib.suppress(ImportError):  # The module needs an extra that is not installed.
                importlib.import_module(module.name)
    print("ready", flush=True)
    for line in sys.stdin:
        print(_fork(json.loads(line)), flush=True)


if __name__ == "__main__":
    main()
