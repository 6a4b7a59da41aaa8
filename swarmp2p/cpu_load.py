"""How much this process is slowed down by waiting for a CPU, from the statistics of Linux's scheduler."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

TOLERATED_SLOWDOWN = 3.0
"""The slowdown for which timeouts already have a margin."""
MAX_LOAD_FACTOR = 16.0
"""The limit that keeps every timeout finite, even if another member causes the load."""
SAMPLE_INTERVAL, HALF_LIFE = 0.25, 10.0
MIN_CPU_SECONDS = 0.05
"""The CPU time that is added to the measurement, so that a few late wake-ups of an idle process count for little."""
_blocks_ignoring_load: list[None] = []


@contextmanager
def ignore_load() -> Iterator[None]:
    """Keep this process's timeouts from growing with its load within the `with` block, as virtual time requires."""
    _blocks_ignoring_load.append(None)
    try:
        yield
    finally:
        _blocks_ignoring_load.pop()


def is_load_ignored() -> bool:
    """Return whether any thread is within an `ignore_load` block."""
    return bool(_blocks_ignoring_load)


def read_scheduler_times() -> tuple[float, float]:
    """Return the seconds for which the calling thread has run and has waited for a CPU, or zeros if they are unknown."""
    try:
        running, waiting, _ = Path("/proc/thread-self/schedstat").read_bytes().split()
        return int(running) / 1e9, int(waiting) / 1e9
    except (OSError, ValueError):
        return 0.0, 0.0


def is_another_thread_runnable() -> bool:
    """Return whether another thread of this process runs, or waits for a CPU or the disk. Outside Linux, return False."""
    own_id = str(threading.get_native_id())
    for thread in Path("/proc/self/task").glob("*"):
        try:
            state = (thread / "stat").read_bytes().rpartition(b") ")[2][:1]
        except OSError:  # The thread has ended.
            continue
        if state in (b"R", b"D") and thread.name != own_id:
            return True
    return False


class LoadMeter:
    """A moving average of the scheduling delay of the threads that ask for it. It needs no background task."""

    def __init__(
        self,
        read_times: Callable[[], tuple[float, float]] = read_scheduler_times,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._read_times, self._clock = read_times, clock
        self._thread = threading.local()
        self._average = (clock(), 0.0, 0.0)
        """The time of the last sample, and the seconds running and waiting. A race between threads only loses a sample."""

    def factor(self) -> float:
        """Return the factor by which timeouts should be lengthened, from 1 to `MAX_LOAD_FACTOR`."""
        now, (sampled_at, running, waiting) = self._clock(), self._average
        if now >= sampled_at + SAMPLE_INTERVAL:
            before = getattr(self._thread, "times", (0.0, 0.0))
            after = self._thread.times = self._read_times()
            decay = 0.5 ** ((now - sampled_at) / HALF_LIFE)
            running = decay * running + max(0.0, after[0] - before[0])  # The counters restart after a fork.
            waiting = decay * waiting + max(0.0, after[1] - before[1])
            self._average = (now, running, waiting)
        slowdown = 1 + waiting / (running + MIN_CPU_SECONDS)
        return min(max(1.0, slowdown / TOLERATED_SLOWDOWN), MAX_LOAD_FACTOR)
