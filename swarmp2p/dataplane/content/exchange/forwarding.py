"""Serving a file onward while it is still arriving, so that its chunks cross a slow link only once.

Forwarding needs no trust, because the receiver verifies each chunk by its hash. It gives a member nothing that the member
could not fetch from the same store a moment later.
"""

import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial

import trio

from swarmp2p.common.retries import Backoff
from swarmp2p.core.errors import ContentCorrupt, ContentUnavailable
from swarmp2p.core.types import Address, Digest
from swarmp2p.dataplane.content.exchange.server import ArrivalTracker, LiveObject
from swarmp2p.dataplane.content.interface import StoreWithOptionalMethods

MAX_REQUESTS_PER_FORWARDER = 3
"""The number of requests that wait at one forwarder at a time. Each takes a connection, and a thread at both ends."""
MIN_HUB_POLL_INTERVAL, MAX_HUB_POLL_INTERVAL = 0.05, 2.0
"""The range of seconds for which a request that the hub could not answer keeps its turn."""


def forwarded_file_id(digest: Digest) -> Digest:
    """Return the name under which a file is served while it is still arriving (docs/reference/protocol.md, section 5)."""
    return hashlib.sha256(b"swarmp2p file in transit" + digest).digest()


class ForwarderQueue:
    """The requests to one forwarder. Files arrive there from their start, so those for earlier chunks go first."""

    def __init__(self) -> None:
        self._waiting: dict[trio.Event, int] = {}
        self._active = 0
        self.unanswered = 0
        """The number of requests so far during which the forwarder sent nothing."""

    @asynccontextmanager
    async def turn(self, first_chunk: int) -> AsyncIterator[None]:
        granted = trio.Event()
        self._waiting[granted] = first_chunk
        try:
            self._grant()
            await granted.wait()
            yield
        finally:
            self._waiting.pop(granted, None)
            self._active -= granted.is_set()
            self._grant()

    def _grant(self) -> None:
        if self._waiting and self._active < MAX_REQUESTS_PER_FORWARDER:
            granted = min(self._waiting, key=self._waiting.__getitem__)
            del self._waiting[granted]
            self._active += 1
            granted.set()


class HubPoller:
    """The requests for content that the hub is about to have.

    They share a few turns and one backoff, so a slow hub gets fewer requests, however many files a member waits for.
    """

    def __init__(self, find_hub: Callable[[], Address | None]) -> None:
        self._find_hub = find_hub
        self._turns = trio.CapacityLimiter(MAX_REQUESTS_PER_FORWARDER)
        self._backoff = Backoff(MIN_HUB_POLL_INTERVAL, MAX_HUB_POLL_INTERVAL)

    async def poll(self, ask: Callable[[Address], Awaitable[bool]], seconds_left: Callable[[], float]) -> None:
        """Call `ask` with the hub until it returns True, no time is left, or there is no hub."""
        while (seconds := seconds_left()) > 0 and self._find_hub() is not None:
            with trio.move_on_after(seconds):
                async with self._turns:
                    if (hub := self._find_hub()) is None or seconds_left() <= 0:
                        return
                    if await ask(hub):
                        self._backoff.reset()
                        return
                    await trio.sleep(self._backoff.next_delay())


class ArrivingFile(LiveObject):
    """A file whose readers wait for each chunk until a download has stored it."""

    def __init__(self, store: StoreWithOptionalMethods, arrivals: ArrivalTracker, digest: Digest, size: int) -> None:
        super().__init__(size, partial(_read_first_chunk, store, digest))
        self._arrivals = arrivals
        self._digest = digest

    def read_chunks(self, run: range, wait: float) -> bytes | None:
        with self._arrivals.watch_chunk(self._digest, run.start) as arrived:
            data = self._read(run)
            return self._read(run) if data is None and arrived.wait(wait) else data


def _read_first_chunk(store: StoreWithOptionalMethods, digest: Digest, run: range) -> bytes | None:
    try:
        return store.serve_chunk(digest, run.start)
    except (ContentUnavailable, ContentCorrupt):
        return None
