"""A fixture that caps the memory and the CPU time of a test, so that a missing limit fails that test."""

import resource
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

MEMORY_CAP = 1024**3
"""Bytes that a test may allocate. Thread stacks count too. The oversized inputs of the tests need at least twice as much."""
TIME_CAP = 60.0


@pytest.fixture
def capped() -> Iterator[None]:
    status = Path("/proc/self/status").read_text(encoding="utf-8")
    used = int(status.partition("VmData:")[2].split()[0]) * 1024
    before = resource.getrlimit(resource.RLIMIT_DATA)

    def expire(*_: object) -> None:
        pytest.fail(f"the test took longer than {TIME_CAP} CPU seconds")

    assert threading.current_thread() is threading.main_thread()
    handler = signal.signal(signal.SIGPROF, expire)
    signal.setitimer(signal.ITIMER_PROF, TIME_CAP)
    resource.setrlimit(resource.RLIMIT_DATA, (used + MEMORY_CAP, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, before)
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, handler)
