"""The time that a closing peer still gives to other machines and services.

Cancellation ends most waits at once. The few that are shielded from it take their limit from this module.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import trio

from swarmp2p import timeouts

CLOSING_TIMEOUT, MAX_CLOSING_TIMEOUT = 4.0, 10.0
"""Seconds that a closing peer waits for one response. Load and latency lengthen this, up to the maximum."""


def closing_timeout() -> float:
    """Return the seconds that a closing peer waits for one response."""
    return min(timeouts.adapt(CLOSING_TIMEOUT), MAX_CLOSING_TIMEOUT)


class ClosingDeadline:
    """The owner of one peer's shielded waits, which shortens them all when the peer starts to close."""

    def __init__(self) -> None:
        self._has_started = False
        self._scopes: set[trio.CancelScope] = set()

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Apply this deadline to the current task, and to the tasks that it starts, during a `with` block."""
        previous = _current_deadline.get()
        _current_deadline.set(self)
        try:
            yield
        finally:
            _current_deadline.set(previous)  # Unlike `reset`, this also works while a generator is garbage collected.

    def start(self) -> None:
        """Limit each current and future wait to `closing_timeout`."""
        self._has_started = True
        for scope in self._scopes:
            scope.deadline = min(scope.deadline, trio.current_time() + closing_timeout())

    @contextmanager
    def _shield(self, seconds: float) -> Iterator[trio.CancelScope]:
        limit = closing_timeout() if self._has_started else math.inf
        with trio.move_on_after(min(seconds, limit), shield=True) as scope:
            self._scopes.add(scope)
            try:
                yield scope
            finally:
                self._scopes.remove(scope)


_current_deadline: ContextVar[ClosingDeadline | None] = ContextVar("closing deadline", default=None)


@contextmanager
def shield_until_closing(seconds: float) -> Iterator[trio.CancelScope]:
    """Act like `trio.move_on_after(seconds, shield=True)`, but end early if the peer is closing."""
    deadline = _current_deadline.get()
    with trio.move_on_after(seconds, shield=True) if deadline is None else deadline._shield(seconds) as scope:
        yield scope
