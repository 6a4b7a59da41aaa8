"""Serving a file onward while it is still arriving, so that its chunks cross a slow link only once.

Forwarding needs no trust, because the receiver verifies each chunk by its hash. It gives a member nothing that the member
could not fetch from the same store a moment later.
"""

import hashlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import trio

from swarmp2p.core.errors import ContentCorrupt, ContentUnavailable
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.exchange.server import ArrivalTracker, LiveObject
from swarmp2p.dataplane.content.interface import StoreWithOptionalMethods

MAX_REQUESTS_PER_FORWARDER = 3
"""The number of requests that wait at one forwarder at a time. Each takes a connection, and a thread at both ends."""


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
