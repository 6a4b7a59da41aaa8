"""When a slow update download counts as failed."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from swarmp2p.core.errors import ContentUnavailable, NobodyAnswers
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.interface import Target
from swarmp2p.dataplane.content.unixfs import hash_bytes
from swarmp2p.ml.merge.mean_rules import WeightedMean
from swarmp2p.peer.round.fetch_updates import ModelUpdateFetcher
from swarmp2p.testing.memory_content import MemoryStore
from tests.core.builders import CONFIG, T0, a_store, in_round, member, merging
from tests.dataplane.content.wire import pattern

DATA = pattern(4 * CHUNK_SIZE)
FILE = hash_bytes(DATA)


class Source:
    """Delivers `chunks` chunks per call, taking `seconds` for each, and raises `end` if any are still missing."""

    def __init__(self, chunks: int, seconds: float = 0.0, end: type[ContentUnavailable] = ContentUnavailable) -> None:
        self.chunks, self.seconds, self.end = chunks, seconds, end

    async def fetch_chunks(self, target: Target, first: int, end: int, **_: Any) -> None:
        for index in target.missing(first, end)[: self.chunks]:
            await trio.sleep(self.seconds)
            target.write_chunks(index, DATA[index * CHUNK_SIZE : (index + 1) * CHUNK_SIZE])
        if target.missing(first, end):
            raise self.end("The connection broke.")


@asynccontextmanager
async def at_once(*_: Any, **__: Any) -> AsyncIterator[None]:
    yield


@pytest.fixture
def content() -> Iterator[MemoryStore]:
    store = MemoryStore()
    yield store
    store.close()


async def fetch(content: MemoryStore, source: Source, times: int, members: int = 4) -> dict[int, float]:
    """Try `times` downloads, ten seconds apart. Return when each member's update began to fail."""
    store = a_store()
    current = in_round(merging(), store)
    current.members = tuple(member(index) for index in range(members))
    content.begin(FILE.digest, FILE.size, FILE.leaf_list)
    peer: Any = SimpleNamespace(
        config=replace(CONFIG, update_size=FILE.size),
        store=store,
        content=content,
        fetcher=source,
        rule=WeightedMean(),
        downloads=SimpleNamespace(transfer_turn=at_once, direct_fetch_chunks=lambda _: None),
        plan=SimpleNamespace(forwarded_members=lambda: 0),
        run_in_thread=trio.to_thread.run_sync,
        monotonic_time=lambda: T0 + trio.current_time(),
        record_outcome=lambda outcome, *facts, **named: outcome(*facts, **named),
    )
    updates = ModelUpdateFetcher(peer)
    for _ in range(times):
        with pytest.raises(ContentUnavailable):
            await updates.fetch_chunks(current, member(1, digest=FILE.digest), range(4))
        await trio.sleep(10)
    return current.failing_since


async def test_download_that_makes_progress_is_not_marked_as_failing(
    content: MemoryStore, autojump_clock: MockClock
) -> None:
    assert await fetch(content, Source(1), 3) == {}


async def test_download_without_progress_is_marked_as_failing(content: MemoryStore, autojump_clock: MockClock) -> None:
    assert await fetch(content, Source(0), 3) == {1: T0}


async def test_slow_download_fails_after_half_the_merge_timeout(
    content: MemoryStore, autojump_clock: MockClock
) -> None:
    half = CONFIG.merge_timeout / 2
    assert await fetch(content, Source(4, seconds=half / 2 - 1), 2) == {1: T0 + half + 10}


async def test_isolated_peer_blames_no_member_unless_there_is_only_one_other(
    content: MemoryStore, autojump_clock: MockClock
) -> None:
    """Otherwise a relay outage would make all members object to each other and abort the round."""
    assert await fetch(content, Source(0, end=NobodyAnswers), 3) == {}
    assert await fetch(content, Source(0, end=NobodyAnswers), 3, members=2) == {1: T0 + 30}
