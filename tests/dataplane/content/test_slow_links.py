"""Fetching from slow sources."""

import math
from collections.abc import Awaitable, Callable
from functools import partial

import pytest
import trio

from swarmp2p.core.errors import ContentUnavailable
from swarmp2p.core.types import CHUNK_SIZE, Address
from swarmp2p.dataplane.content.exchange import ContentServer, Fetcher, FetchLimits
from swarmp2p.dataplane.content.exchange.client import ChunkDownloadScheduler
from swarmp2p.dataplane.content.exchange.fetcher import striped_chunks_for_receiver
from swarmp2p.dataplane.content.exchange.io import run_in_trio_thread
from swarmp2p.dataplane.content.exchange.server import LiveRegistry
from swarmp2p.dataplane.content.interface import Stream
from swarmp2p.dataplane.content.unixfs import hash_bytes
from swarmp2p.testing.memory_content import MemoryStore
from tests.dataplane.content.wire import ORIGIN, THIRD, Memory, Serve, pattern

PIECE = 16 * 1024
STALL = 1.0
DATA = pattern(3 * CHUNK_SIZE + 1000)


def slowed(serve: Serve, pause: float) -> Serve:
    """Throttle a server to 16 KiB per `pause` seconds."""

    class Slow:
        def __init__(self, stream: Stream) -> None:
            self._stream = stream

        async def send_all(self, data: bytes) -> None:
            for at in range(0, len(data), PIECE):
                await trio.sleep(pause * min(1, (len(data) - at) / PIECE))
                await self._stream.send_all(data[at : at + PIECE])

        async def receive_some(self, max_bytes: int) -> bytes:
            return await self._stream.receive_some(max_bytes)

        async def aclose(self) -> None:
            await self._stream.aclose()

    async def serve_slowly(stream: Stream, peer: Address) -> None:
        await serve(Slow(stream), peer)

    return serve_slowly


@pytest.mark.parametrize(("pause", "comes"), [(0.9 * STALL, True), (1.5 * STALL, False)])
async def test_slow_source_times_out_only_if_a_pause_exceeds_the_stall_timeout(
    pause: float, comes: bool, nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    theirs, mine = MemoryStore(), MemoryStore()
    file = theirs.put(DATA)
    carrier = Memory(nursery, {ORIGIN: slowed(ContentServer(theirs, offload=run_in_trio_thread).serve, pause)})
    fetcher = Fetcher(mine, carrier, limits=FetchLimits(stall_timeout=STALL), offload=run_in_trio_thread)
    if comes:
        await fetcher.fetch_file(file.digest, file.size)
        assert mine.read(file.digest) == DATA
    else:
        with pytest.raises(ContentUnavailable, match="no answer within 1 s"):
            await fetcher.fetch_file(file.digest, file.size)
    for store in (theirs, mine):
        store.close()


@pytest.mark.integration
async def test_two_fetchers_download_each_chunk_of_a_slow_source_once(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    """Each fetches its share from the source and the rest from the other fetcher."""
    data, before = pattern(40 * CHUNK_SIZE, seed=1), pattern(4 * CHUNK_SIZE, seed=2)
    theirs, quick, stores = MemoryStore(), MemoryStore(), [MemoryStore(), MemoryStore()]
    file, earlier = theirs.put(data), theirs.put(before)
    quick.put(before)
    peers = {
        ORIGIN: slowed(ContentServer(theirs, offload=run_in_trio_thread).serve, 0.1),
        THIRD: ContentServer(quick, offload=run_in_trio_thread).serve,
    }
    fetchers = []
    for number, store in enumerate(stores):
        others = {
            bytes([10 + i]) * 20: ContentServer(other, offload=run_in_trio_thread).serve
            for i, other in enumerate(stores)
            if i != number
        }
        fetchers.append(
            Fetcher(
                store, Memory(nursery, peers | others), limits=FetchLimits(max_sources=1), offload=run_in_trio_thread
            )
        )

    async def part_of(number: int) -> list[int]:
        return striped_chunks_for_receiver(range(40), number, 2)

    async def fetch(number: int, share: Callable[[], Awaitable[list[int]]]) -> None:
        store, fetcher = stores[number], fetchers[number]
        part = store.begin(file.digest, file.size, file.leaf_list)
        await fetcher.fetch_chunks(part.target(0, file.leaf_list, file.digest), prefer=[ORIGIN], get_share=share)
        part.finish(file.digest)

    for fetcher, store in zip(fetchers, stores, strict=True):  # let each measure the speed of the sources
        for source in (ORIGIN, THIRD):
            part = store.begin(earlier.digest, earlier.size, earlier.leaf_list)
            await fetcher.fetch_chunks(part.target(0, earlier.leaf_list, earlier.digest), prefer=[source])
            part.discard()
    known = [fetcher.received[ORIGIN] for fetcher in fetchers]
    async with trio.open_nursery() as both:
        for number in range(2):
            both.start_soon(fetch, number, partial(part_of, number))
    assert all(store.read(file.digest) == data for store in stores)
    taken = [fetcher.received[ORIGIN] - size for fetcher, size in zip(fetchers, known, strict=True)]
    assert sum(taken) == len(data)
    for store in (theirs, quick, *stores):
        store.close()


def test_chunk_overdue_from_two_sources_is_assigned_to_a_third() -> None:
    store, now = MemoryStore(), 0.0
    file = hash_bytes(DATA)
    part = store.begin(file.digest, file.size, file.leaf_list)
    pull = ChunkDownloadScheduler(part.target(0, file.leaf_list, file.digest), [0], lambda: now)

    def take(mine: set[int]) -> list[int]:
        return list(pull.assign({0}, mine, 8, hedge_delay=1.0))

    assert take(set()) == [0]
    assert take(set()) == []
    now = 1.0
    assert take({0}) == [], "it owes it already"
    assert take(set()) == [0]
    now = 20.0
    assert take(set()) == []
    now = 21.0
    assert take(set()) == [0]
    store.close()


async def test_serving_chunks_resets_the_idle_time(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    """A peer delays its shutdown while others still fetch from it."""
    theirs, mine = MemoryStore(), MemoryStore()
    file, live = theirs.put(DATA), LiveRegistry(trio.current_time)
    fetcher = Fetcher(
        mine,
        Memory(nursery, {ORIGIN: ContentServer(theirs, live=live, offload=run_in_trio_thread).serve}),
        offload=run_in_trio_thread,
    )
    await fetcher.fetch_leaf_list(file.digest, file.size)
    assert live.idle_time() == math.inf
    await trio.sleep(10)
    await fetcher.fetch_file(file.digest, file.size)
    await trio.sleep(7)
    assert 7 <= live.idle_time() < 8
    assert live.bytes_sent >= file.size
    for store in (theirs, mine):
        store.close()
