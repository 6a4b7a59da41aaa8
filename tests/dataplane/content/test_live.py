"""Streaming of live objects, whose chunks are sent in order as they are computed and verified later."""

import threading
from collections.abc import Callable
from itertools import takewhile
from pathlib import Path

import pytest
import trio

from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.exchange import Fetcher, FetchLimits, LiveObject, LiveRegistry
from swarmp2p.dataplane.content.unixfs import (
    CHUNKS_PER_HASH_BATCH,
    HASH_SIZE,
    chunk_range_size_in_bytes,
    each_chunk,
    hash_bytes,
)
from tests.dataplane.content.tls import Join, Nowhere
from tests.dataplane.content.wire import pattern

TOTAL = 9
DATA = pattern(TOTAL * CHUNK_SIZE - 1000)
NAME = bytes(range(32))


def chunk(index: int) -> bytes:
    return DATA[index * CHUNK_SIZE : (index + 1) * CHUNK_SIZE]


def record_indexes(got: list[int]) -> Callable[[int, memoryview], None]:
    """Return a callback that appends the indexes of received chunks to `got`."""
    return lambda first, data: got.extend(index for index, _ in each_chunk(first, data))


class LiveProducer:
    """A live object whose chunks become ready when a test says so."""

    def __init__(self) -> None:
        self.ready: set[int] = set()
        self.object = LiveObject(len(DATA), self._read)

    def _read(self, run: range) -> bytes | None:
        ready = list(takewhile(self.ready.__contains__, run))
        return b"".join(map(chunk, ready)) if ready else None

    def make(self, *indexes: int) -> None:
        self.ready.update(indexes)
        self.object.notify_ready()


def test_read_chunks_returns_only_ready_chunks() -> None:
    producer = LiveProducer()
    producer.make(0, 3, 8)
    assert (producer.object.total, producer.object.length(0), producer.object.length(8)) == (
        9,
        CHUNK_SIZE,
        CHUNK_SIZE - 1000,
    )
    assert [producer.object.read_chunks(range(at, TOTAL), 0) for at in (0, 1, 3, 8)] == [
        chunk(0),
        None,
        chunk(3),
        chunk(8),
    ]
    producer.make(1, 4)
    assert producer.object.read_chunks(range(2), 0) == chunk(0) + chunk(1)
    assert producer.object.read_chunks(range(3, 4), 0) == chunk(3), "and no more than were asked for"


def test_blocked_reader_wakes_when_its_chunk_is_ready() -> None:
    producer, got = LiveProducer(), []
    thread = threading.Thread(target=lambda: got.append(producer.object.read_chunks(range(1), 60)))
    thread.start()
    producer.make(0)
    thread.join(600)
    assert got == [chunk(0)]


def test_registry_waits_for_publication_and_forgets_withdrawn_objects() -> None:
    live, producer, got = LiveRegistry(), LiveProducer(), []
    thread = threading.Thread(target=lambda: got.append(live.get(NAME, 60)))
    thread.start()
    live.publish(NAME, producer.object)
    thread.join(600)
    assert got == [producer.object]
    live.withdraw(NAME)
    live.withdraw(NAME)
    assert live.get(NAME) is None


@pytest.mark.parametrize("already", [0, 4])
async def test_a_follower_takes_each_chunk_when_it_is_ready(join: Join, already: int) -> None:
    leader, mine = join("leader"), join("mine")
    producer, live = LiveProducer(), leader.live
    links = mine.links_to(leader)
    fetcher = Fetcher(mine.store, Nowhere(leader), direct=links)
    part = mine.store.assemble("r1", len(DATA))
    for index in range(already):
        part.write_chunks(index, chunk(index))
    counts: list[int] = []

    def take(first: int, data: memoryview) -> None:
        part.write_chunks(first, data)
        counts.extend(index for index, _ in each_chunk(first, data))
        producer.make(*range(counts[-1] + 1, counts[-1] + 1 + CHUNKS_PER_HASH_BATCH))  # the next ones are made only now

    producer.make(*range(already + CHUNKS_PER_HASH_BATCH))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(fetcher.stream_live, NAME, TOTAL, leader.address, take, range(already, TOTAL))
        await trio.testing.wait_all_tasks_blocked()
        live.publish(NAME, producer.object)
    assert counts == list(range(already, TOTAL))
    assert part.leaf_list(0, TOTAL) == hash_bytes(DATA).leaf_list
    links.close()


async def test_received_chunks_are_kept_when_the_leader_stalls_or_disconnects(join: Join) -> None:
    leader, mine = join("leader"), join("mine")
    producer = LiveProducer()
    producer.make(0, 1, 2)
    leader.live.publish(NAME, producer.object)
    links = mine.links_to(leader)
    fetcher = Fetcher(mine.store, Nowhere(leader), direct=links, limits=FetchLimits(stall_timeout=1.0))
    got: list[int] = []
    assert await fetcher.stream_live(NAME, TOTAL, leader.address, record_indexes(got), range(TOTAL)) == 3
    leader.listener.close()
    assert await fetcher.stream_live(NAME, TOTAL, leader.address, record_indexes(got), range(3, TOTAL)) == 3
    assert got == [0, 1, 2]
    assert fetcher.banned_peers() == set()
    links.close()


@pytest.mark.parametrize("size", [1, len(DATA) - CHUNK_SIZE, len(DATA) - 1, len(DATA) + CHUNK_SIZE])
async def test_leader_is_banned_for_a_slice_of_the_wrong_size(join: Join, size: int) -> None:
    leader, mine = join("leader"), join("mine")
    leader.live.publish(NAME, LiveObject(size, lambda run: bytes(chunk_range_size_in_bytes(run.start, size))))
    links = mine.links_to(leader)
    fetcher = Fetcher(mine.store, Nowhere(leader), direct=links)
    part = mine.store.assemble("r1", len(DATA))
    assert await fetcher.stream_live(NAME, TOTAL, leader.address, part.write_chunks, range(TOTAL)) < TOTAL
    assert fetcher.banned_peers() == {leader.address}
    links.close()


@pytest.mark.parametrize("length", [0, 1, CHUNK_SIZE + 1])
async def test_live_chunk_of_the_wrong_length_is_not_sent(join: Join, length: int) -> None:
    leader, mine = join("leader"), join("mine")
    leader.live.publish(NAME, LiveObject(len(DATA), lambda run: bytes(length) if run.start == 2 else chunk(run.start)))
    links = mine.links_to(leader)
    fetcher = Fetcher(mine.store, Nowhere(leader), direct=links)
    got: list[int] = []
    assert await fetcher.stream_live(NAME, TOTAL, leader.address, record_indexes(got), range(TOTAL)) == 2
    assert got == [0, 1]
    assert fetcher.banned_peers() == set()
    links.close()


def test_streamed_chunk_that_contradicts_the_claim_is_marked_missing(tmp_path: Path) -> None:
    store = EmbeddedStore(tmp_path)
    part = store.assemble("r1", len(DATA))
    for index in range(TOTAL):
        part.write_chunks(index, chunk(index) if index != 5 else bytes(CHUNK_SIZE))
    leaf_list = hash_bytes(DATA).leaf_list
    claimed = leaf_list[3 * HASH_SIZE : 7 * HASH_SIZE]
    name = hash_bytes(claimed).leaf_list
    target = part.target(3, claimed, name)
    assert target.missing() == [2]
    assert store.held(name) == bytes([0b1011]), "what is made up is not passed on"
    target.write_chunks(2, chunk(5))
    assert target.missing() == []
    assert part.seal_slice(3, 7) == name
    store.close()
