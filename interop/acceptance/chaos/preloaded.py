"""Runs `swarmp2p` commands from the tests' fork server, each with its own network namespace and wall clock."""

import mmap
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from struct import Struct

from interop.support.fork_server.popen import ForkedPopen, ForkServer

OFFSET = Struct("d")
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

    def __init__(self, process: ForkedPopen) -> None:
        self._process = process

    def code(self) -> int | None:
        """The exit code; None while it runs."""
        return self._process.poll()

    def wait(self, seconds: float) -> int | None:
        """Wait for the exit code, and return None on timeout."""
        with suppress(subprocess.TimeoutExpired):
            return self._process.wait(seconds)
        return None

    def send(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    def kill(self) -> None:
        """Kill the process, even if it is suspended."""
        self._process.kill()
        self._process.wait()


class Preloaded:
    """A fork server, and the commands that it starts."""

    def __init__(self) -> None:
        self._server = ForkServer({"OMP_NUM_THREADS": "1", **os.environ}, os.getpgrp(), light=True)
        self._server.ensure_running()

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
        within = ["nsenter", f"--net={network}"] if network else []
        with log.open("ab") as output, open(f"{log}.err", "ab") as errors:
            process = ForkedPopen(
                [*within, sys.executable, "-m", "swarmp2p", *arguments],
                cwd=folder,
                env=self._server.environment | env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
                server=self._server,
                prepare=partial(_prepare_host, clock and clock.file),
            )
        return Process(process)

    def close(self) -> None:
        self._server.close()


def _prepare_host(clock: Path | None) -> None:
    sys.stdout.reconfigure(line_buffering=True)
    if clock is not None:
        real_time = time.time
        with clock.open("rb") as file:
            offset = mmap.mmap(file.fileno(), OFFSET.size, prot=mmap.PROT_READ)
        time.time = lambda: real_time() + OFFSET.unpack(offset[:])[0]
