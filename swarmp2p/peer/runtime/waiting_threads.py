"""The worker threads that only wait for the event loop. A test's virtual clock may jump while they do."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import trio

_counters: trio.lowlevel.RunVar[list[Callable[[], int]]] = trio.lowlevel.RunVar("waiting threads")


@contextmanager
def reporting_waiting_threads(count: Callable[[], int]) -> Iterator[None]:
    """Add the result of `count` to that of `count_waiting_threads` during the block. Call this in the event loop."""
    counters = _counters.get([])
    _counters.set(counters)
    counters.append(count)
    try:
        yield
    finally:
        counters.remove(count)


def count_waiting_threads() -> int:
    """Return how many of trio's active threads cannot proceed until a task of this event loop does."""
    return sum(count() for count in _counters.get([]))
