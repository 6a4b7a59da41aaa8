"""A lock that serves the most recent waiter first."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio


class LifoLock:
    """A last-in, first-out lock for requests whose clients give up after a timeout.

    An overloaded first-in, first-out queue always serves the request that is about to time out, so no client receives a
    response. The newest request has the most time left.
    """

    def __init__(self) -> None:
        self._turns: list[trio.Event] = []
        """One event per task, in order of arrival. Only the holder's event is set."""

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[None]:
        """Wait for the lock, and hold it for the duration of the `async with` block."""
        turn = trio.Event()
        if not self._turns:
            turn.set()
        self._turns.append(turn)
        try:
            await turn.wait()
            yield
        finally:
            self._turns.remove(turn)
            if turn.is_set() and self._turns:
                self._turns[-1].set()
