"""The limit on the calls that one member sets up through relays at the same time.

In a sparse swarm, the mergers would otherwise call all members at once, and no handshake at the relay would end in time.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from swarmp2p import timeouts

MAX_CONCURRENT_CALLS = 2
TURN_SECONDS = 3.0
"""Seconds after which a call gives way to the next one, because its callee may be dead."""


class CallQueue:
    def __init__(self) -> None:
        self._line = trio.StrictFIFOLock()
        self._deadlines: list[float] = []
        self._ended = trio.Event()

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Wait until few enough calls are being set up, and count the `async with` block as one."""
        async with self._line:
            while len(running := [at for at in self._deadlines if at > trio.current_time()]) >= MAX_CONCURRENT_CALLS:
                self._ended = trio.Event()
                with trio.move_on_at(min(running)):
                    await self._ended.wait()
        deadline = trio.current_time() + timeouts.adapt(TURN_SECONDS)
        self._deadlines.append(deadline)
        try:
            yield
        finally:
            self._deadlines.remove(deadline)
            self._ended.set()
