"""Runs a Make target so that none of its processes outlives it."""

import ctypes
import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

import psutil

CLEANUP_TIMEOUT = 30.0
"""Seconds that an interrupted target has to remove its containers and files. A second interruption ends the wait."""
PR_SET_CHILD_SUBREAPER = 36
IGNORED_VARIABLES = ("MAKEFLAGS", "GNUMAKEFLAGS", "MFLAGS", "MAKELEVEL", "ARGS", "LONG", "PYTEST_ADDOPTS", "PYTHONPATH")
"""Environment variables that could make a target skip tests, ignore errors or test another checkout."""


def supervise_descendants() -> None:
    """Adopt orphaned descendants, so that they can be found, and treat every request to stop like Ctrl-C."""
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "Could not become the parent of orphaned test processes")
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # Respect nohup.
        signal.signal(signal.SIGHUP, signal.default_int_handler)


def run_make(target: str, log: Path, *, long: bool) -> bool:
    """Run a target with its output in `log`, and return whether it succeeded."""
    try:
        with log.open("wb") as output:
            make = subprocess.Popen(
                ["make", target, *(["LONG=1"] if long else [])],
                env={name: value for name, value in os.environ.items() if name not in IGNORED_VARIABLES},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        return _wait_or_interrupt(make) == 0
    finally:
        _kill_descendants()


def _wait_or_interrupt(make: subprocess.Popen[bytes]) -> int:
    try:
        # Reap adopted processes at once, as init does, because tests wait for killed processes to disappear.
        while (ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)) and ended.si_pid != make.pid:
            os.waitpid(ended.si_pid, 0)
    except KeyboardInterrupt:
        with suppress(ProcessLookupError, subprocess.TimeoutExpired):
            os.killpg(make.pid, signal.SIGINT)
            make.wait(CLEANUP_TIMEOUT)
        raise
    return make.wait()


def _kill_descendants() -> None:
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM, signal.SIGHUP})
    try:
        while children := psutil.Process().children():  # A killed child's own children are adopted in turn.
            for child in children:
                child.kill()
            os.wait()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
