"""A peer's event channels for asyncio programs."""

import asyncio
import os
from collections.abc import Iterable
from typing import Self

import trio

from swarmp2p.common.forks import require_same_process
from swarmp2p.peer.events import Event, EventBroadcaster


class AsyncioEventBroadcaster:
    """A fan-out of events to subscribers in one asyncio event loop. Call its methods in the thread of that loop."""

    def __init__(self) -> None:
        # A trio channel works without a trio event loop for as long as nothing waits on it.
        self._buffers = EventBroadcaster()
        self._changed = asyncio.Event()
        self._is_closed = False

    def subscribe(self) -> "AsyncioEventChannel":
        """Return a channel that receives all events from now on."""
        channel = AsyncioEventChannel(self._buffers.subscribe(), self)
        if self._is_closed:
            self._buffers.close()
        return channel

    def send(self, events: Iterable[Event]) -> None:
        """Send events to all subscribers without blocking."""
        for event in events:
            self._buffers.send(event)
        self.wake_receivers()

    def close(self) -> None:
        """End each subscriber's iteration once it has read its buffered events."""
        self._is_closed = True
        self._buffers.close()
        self.wake_receivers()

    def wake_receivers(self) -> None:
        """Make all waiting receivers check their channels."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def wait_for_change(self) -> None:
        """Wait until an event has been sent or a channel has been closed."""
        await self._changed.wait()


class AsyncioEventChannel:
    """A channel of events with the methods and exceptions of `trio.MemoryReceiveChannel`, which waits in asyncio."""

    def __init__(self, buffer: trio.MemoryReceiveChannel[Event], source: AsyncioEventBroadcaster) -> None:
        self._buffer, self._source = buffer, source
        self._owner = os.getpid()

    async def receive(self) -> Event:
        """Wait for the next event. A cancelled call consumes none. Raise `trio.EndOfChannel` after the last event."""
        await asyncio.sleep(0)
        while True:
            try:
                return self.receive_nowait()
            except trio.WouldBlock:
                pass
            await self._source.wait_for_change()

    def receive_nowait(self) -> Event:
        """Return the next event, or raise `trio.WouldBlock` if there is none yet."""
        require_same_process(self._owner)
        return self._buffer.receive_nowait()

    def clone(self) -> "AsyncioEventChannel":
        """Return another handle to this channel. Each event goes to only one of the handles."""
        return AsyncioEventChannel(self._buffer.clone(), self._source)

    def statistics(self) -> trio.MemoryChannelStatistics:
        """Return the state of the channel, such as the number of buffered events."""
        return self._buffer.statistics()

    def close(self) -> None:
        """Close this handle. A waiting `receive` raises `trio.ClosedResourceError`."""
        self._buffer.close()
        self._source.wake_receivers()

    async def aclose(self) -> None:
        """Close this handle, as `close` does."""
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        try:
            return await self.receive()
        except trio.EndOfChannel:
            raise StopAsyncIteration from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
