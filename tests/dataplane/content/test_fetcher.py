import contextlib
import logging
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from swarmp2p.core.config import MAX_PEERS_FOR_FULL_MESH
from swarmp2p.core.errors import ContentUnavailable, QuotaExceeded
from swarmp2p.core.types import CHUNK_SIZE, Address, Digest
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.exchange import ContentServer, Fetcher, FetchLimits
from swarmp2p.dataplane.content.exchange.io import run_in_trio_thread
from swarmp2p.dataplane.content.interface import ContentStore, Stream
from swarmp2p.dataplane.content.unixfs import HASH_SIZE, Hashed, hash_bytes
from tests.dataplane.content.wire import ORIGIN, OTHER, THIRD, Memory, Serve, pattern, silent, tampered

DATA = pattern(9 * CHUNK_SIZE + 1000)
QUICK = FetchLimits(hedge_delay=0.1, window=4, chunks_per_request=2)
Make = Callable[[str], EmbeddedStore]


@pytest.fixture
def make(tmp_path: Path) -> Make:
    return lambda name: EmbeddedStore(tmp_path / name)


def holder(store: ContentStore, data: bytes = DATA) -> tuple[Serve, Hashed]:
    return ContentServer(store).serve, store.put(data)


def partial_holder(store: ContentStore, indexes: list[int]) -> Serve:
    hashed = hash_bytes(DATA)
    part = store.begin(hashed.digest, hashed.size, hashed.leaf_list)
    for i in indexes:
        part.write_chunks(i, DATA[i * CHUNK_SIZE : (i + 1) * CHUNK_SIZE])
    return ContentServer(store).serve


def corrupt_chunk_on_disk(store: EmbeddedStore, digest: Digest, index: int) -> None:
    with store.path(digest).open("r+b") as raw:
        raw.seek(index * CHUNK_SIZE)
        raw.write(b"rot")


def sent_chunk(data: bytes) -> bool:
    return not data.startswith(b"HTTP/") and len(data) >= 1000


def sent_leaf_list(data: bytes) -> bool:
    return len(data) == HASH_SIZE * 10


MANY = [bytes([100 + number]) * 20 for number in range(4 * MAX_PEERS_FOR_FULL_MESH)]


async def test_large_swarm_fetch_samples_few_peers_and_eventually_finds_the_holder(
    make: Make, nursery: trio.Nursery
) -> None:
    serve, file = holder(make("origin"), b"small")
    carrier = Memory(nursery, dict.fromkeys(MANY, ContentServer(make("empty")).serve))
    fetcher = Fetcher(make("mine"), carrier)
    with pytest.raises(ContentUnavailable):
        await fetcher.fetch_file(file.digest, file.size)
    assert len(carrier.opened) == MAX_PEERS_FOR_FULL_MESH
    carrier.peers[next(each for each in MANY if each not in carrier.opened)] = serve
    for _ in range(200):  # each sample includes the holder with probability 1/4
        with contextlib.suppress(ContentUnavailable):
            await fetcher.fetch_file(file.digest, file.size)
            return
    pytest.fail("it is never asked")


async def test_large_swarm_fetch_does_not_hedge_a_slightly_slow_origin(
    make: Make, nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    serve, file = holder(make("origin"))

    async def slowly(stream: Stream, peer: Address) -> None:
        await trio.sleep(2 * FetchLimits().hedge_delay)
        await serve(stream, peer)

    carrier = Memory(nursery, {**dict.fromkeys(MANY, silent), ORIGIN: slowly})
    autojump_clock.autojump_threshold = 0.1  # the server reads in threads
    await Fetcher(make("mine"), carrier, offload=run_in_trio_thread).fetch_file(file.digest, file.size, prefer=[ORIGIN])
    assert set(carrier.opened) == {ORIGIN}


@pytest.mark.parametrize("origin_has_it", [True, False])
async def test_overloaded_source_causes_no_probe_and_the_hub_is_its_only_substitute(
    make: Make, nursery: trio.Nursery, autojump_clock: MockClock, origin_has_it: bool
) -> None:
    full = make("full")
    file = full.put(DATA)

    def slowly(store: ContentStore) -> Serve:
        async def serve(stream: Stream, peer: Address) -> None:
            await trio.sleep(0.9 * FetchLimits().stall_timeout)
            await ContentServer(store, offload=run_in_trio_thread).serve(stream, peer)

        return serve

    origin = slowly(full if origin_has_it else make("empty"))
    carrier = Memory(nursery, {OTHER: slowly(full), THIRD: slowly(full), ORIGIN: origin})
    fetcher = Fetcher(make("mine"), carrier, offload=run_in_trio_thread)
    fetcher.avoids_probing = lambda: True
    fetcher.find_hub = lambda: THIRD
    await fetcher.fetch_file(file.digest, file.size, prefer=[ORIGIN])
    assert set(carrier.opened) == ({ORIGIN} if origin_has_it else {ORIGIN, THIRD})
    assert sum(fetcher.received.values()) == len(DATA)


@pytest.mark.parametrize(("patience", "is_only_source"), [(0, False), (10, False), (150, True)])
async def test_source_on_slow_links_stays_the_only_one_while_it_delivers_in_time(
    make, nursery, autojump_clock, patience, is_only_source
):
    full = make("full")
    file = full.put(DATA)
    server = ContentServer(full, offload=run_in_trio_thread)

    async def slowly(stream, peer):
        async def send_all(data):
            await trio.sleep(2 * len(data) / CHUNK_SIZE)
            await stream.send_all(data)

        await server.serve(
            SimpleNamespace(send_all=send_all, receive_some=stream.receive_some, aclose=stream.aclose), peer
        )

    carrier = Memory(nursery, {ORIGIN: slowly, OTHER: server.serve})
    fetcher = Fetcher(make("mine"), carrier, offload=run_in_trio_thread, limits=FetchLimits(chunks_per_request=1))
    fetcher.patience_on_slow_links = lambda: patience
    await fetcher.fetch_file(file.digest, file.size, prefer=[ORIGIN])
    assert (OTHER not in carrier.opened) == is_only_source
    assert trio.current_time() < patience + 2
    if is_only_source:
        assert sum(fetcher.received.values()) == len(DATA)


@pytest.mark.parametrize("hub_has_it_after", [100, 1000])
async def test_nobody_else_is_asked_while_the_hub_has_time(make, nursery, autojump_clock, hub_has_it_after):
    full = make("full")
    file = full.put(DATA)
    empty = make("empty")

    async def hub(stream, peer):
        if trio.current_time() < 50:
            await silent(stream, peer)
        store = full if trio.current_time() > hub_has_it_after else empty
        await ContentServer(store, offload=run_in_trio_thread).serve(stream, peer)

    carrier = Memory(nursery, {THIRD: hub, ORIGIN: ContentServer(full, offload=run_in_trio_thread).serve})
    fetcher = Fetcher(make("mine"), carrier, offload=run_in_trio_thread)
    fetcher.avoids_probing = lambda: True
    fetcher.find_hub = lambda: THIRD
    fetcher.seconds_left_for_hub = lambda name: 150 - trio.current_time()
    await fetcher.fetch_file(file.digest, file.size, prefer=[ORIGIN])
    assert set(fetcher.received) - {THIRD} == (set() if hub_has_it_after < 150 else {ORIGIN})
    assert (ORIGIN in carrier.opened) == (hub_has_it_after > 150)
    assert len(carrier.opened) < 100
    assert trio.current_time() < min(hub_has_it_after, 150) + 5


async def test_concurrent_fetches_share_one_download(make: Make, nursery: trio.Nursery) -> None:
    serve, file = holder(make("origin"))
    mine, carrier = make("mine"), Memory(nursery, {ORIGIN: serve})
    fetcher = Fetcher(mine, carrier, limits=QUICK)
    async with trio.open_nursery() as waiters:
        for _ in range(5):
            waiters.start_soon(fetcher.fetch_file, file.digest, file.size)
    assert mine.read(file.digest) == DATA
    assert carrier.opened == [ORIGIN, ORIGIN]  # leaf list, chunks
    await fetcher.fetch_file(file.digest, file.size)
    assert len(carrier.opened) == 2


@pytest.mark.parametrize("size", [0, 1, CHUNK_SIZE, CHUNK_SIZE + 1])
async def test_empty_and_small_files_are_fetched(make: Make, nursery: trio.Nursery, size: int) -> None:
    serve, file = holder(make("origin"), pattern(size))
    mine = make("mine")
    await Fetcher(mine, Memory(nursery, {ORIGIN: serve})).fetch_file(file.digest, size)
    assert mine.read(file.digest) == pattern(size)


async def test_only_the_preferred_source_is_used_if_it_has_the_whole_file(make: Make, nursery: trio.Nursery) -> None:
    serve, file = holder(make("origin"))
    other, _ = holder(make("other"))
    mine, carrier = make("mine"), Memory(nursery, {ORIGIN: serve, OTHER: other})
    fetcher = Fetcher(mine, carrier, limits=FetchLimits(hedge_delay=60, fan_out_interval=60))
    await fetcher.fetch_file(file.digest, file.size, prefer=[ORIGIN])
    assert mine.read(file.digest) == DATA
    assert carrier.opened == [ORIGIN, ORIGIN]  # for the leaf list, and for the chunks


async def test_other_sources_supply_chunks_that_the_preferred_source_lacks(make: Make, nursery: trio.Nursery) -> None:
    serve, file = holder(make("origin"))
    part = partial_holder(make("other"), [0, 5])
    mine, carrier = make("mine"), Memory(nursery, {ORIGIN: serve, OTHER: part})
    fetcher = Fetcher(mine, carrier, limits=FetchLimits(hedge_delay=60, fan_out_interval=60))
    await fetcher.fetch_file(file.digest, file.size, prefer=[OTHER])
    assert mine.read(file.digest) == DATA
    assert fetcher.received[ORIGIN] > 0
    assert fetcher.received[OTHER] > 0
    assert fetcher.banned_peers() == set()


async def test_file_is_assembled_from_partial_sources(make: Make, nursery: trio.Nursery) -> None:
    sources = {
        ORIGIN: partial_holder(make("a"), [0, 2, 4, 6, 8]),
        OTHER: partial_holder(make("b"), [1, 3, 5]),
        THIRD: partial_holder(make("c"), [7, 9]),
    }
    mine, file = make("mine"), hash_bytes(DATA)
    await Fetcher(mine, Memory(nursery, sources), limits=QUICK).fetch_file(file.digest, file.size)
    assert mine.read(file.digest) == DATA


async def test_chunks_of_a_partial_file_are_served_to_other_peers(make: Make, nursery: trio.Nursery) -> None:
    serve, file = holder(make("origin"))
    middle, mine = make("middle"), make("mine")
    fetcher = Fetcher(middle, Memory(nursery, {ORIGIN: serve}), limits=QUICK)
    leaf_list = await fetcher.fetch_leaf_list(file.digest, file.size)
    part = middle.begin(file.digest, file.size, leaf_list)
    await fetcher.fetch_chunks(part.target(0, leaf_list, file.digest), 3, 5)
    assert part.missing() == [0, 1, 2, 5, 6, 7, 8, 9]

    onward = Fetcher(mine, Memory(nursery, {OTHER: ContentServer(middle).serve}), limits=QUICK)
    got = mine.begin(file.digest, file.size, await onward.fetch_leaf_list(file.digest, file.size))
    target = got.target(0, leaf_list, file.digest)
    await onward.fetch_chunks(target, 3, 5)
    assert got.read_chunk(4) == DATA[4 * CHUNK_SIZE : 5 * CHUNK_SIZE]
    with pytest.raises(ContentUnavailable, match=f"1 chunk of the file {file.digest.hex()}.*0x{OTHER.hex()}"):
        await onward.fetch_chunks(target, 5, 6)


async def test_slice_is_fetched_from_an_unfinished_assembly(make: Make, nursery: trio.Nursery) -> None:
    theirs, mine = make("theirs"), make("mine")
    source = theirs.assemble("r1", len(DATA))
    for i in range(4, 7):
        source.write_chunks(i, DATA[i * CHUNK_SIZE : (i + 1) * CHUNK_SIZE])
    name = source.seal_slice(4, 7)
    fetcher = Fetcher(mine, Memory(nursery, {ORIGIN: ContentServer(theirs).serve}), limits=QUICK)
    leaf_list = await fetcher.fetch_leaf_list(name)
    part = mine.assemble("r1", len(DATA))
    await fetcher.fetch_chunks(part.target(4, leaf_list, name))
    assert part.missing() == [0, 1, 2, 3, 7, 8, 9]
    assert part.read_chunk(6) == source.read_chunk(6)
    assert mine.held(name) == b"\x07"


async def test_fetch_fails_over_when_a_source_dies_mid_file(make: Make, nursery: trio.Nursery) -> None:
    serve, file = holder(make("origin"))
    other, _ = holder(make("other"))
    chunks = 0

    def die(data: bytes) -> bytes | None:
        nonlocal chunks
        chunks += sent_chunk(data)
        return None if chunks > 3 else data

    mine = make("mine")
    carrier = Memory(nursery, {ORIGIN: tampered(serve, die), OTHER: other})
    fetcher = Fetcher(mine, carrier, limits=FetchLimits(window=4, chunks_per_request=2, max_sources=1))
    await fetcher.fetch_file(file.digest, file.size, prefer=[ORIGIN])
    assert mine.read(file.digest) == DATA
    assert carrier.opened[:2] == [ORIGIN, ORIGIN]
    assert carrier.opened[-1] == OTHER


async def test_source_killed_mid_response_is_not_banned(make: Make, nursery: trio.Nursery) -> None:
    """After its restart it may be the only source of the files that it published."""
    serve, file = holder(make("origin"))
    killed = False

    def kill(data: bytes) -> bytes | None:
        nonlocal killed
        if killed or not sent_chunk(data):
            return None if killed else data
        killed = True
        return data[:1000]

    mine = make("mine")
    carrier = Memory(nursery, {ORIGIN: tampered(serve, kill)})
    fetcher = Fetcher(mine, carrier, limits=QUICK)
    with pytest.raises(ContentUnavailable, match="ended in the middle of the HTTP body"):
        await fetcher.fetch_file(file.digest, file.size)
    assert fetcher.banned_peers() == set()
    carrier.peers[ORIGIN] = serve
    await fetcher.fetch_file(file.digest, file.size)
    assert mine.read(file.digest) == DATA


@pytest.mark.parametrize("bent", [sent_chunk, sent_leaf_list])
async def test_source_of_corrupt_data_is_logged_and_banned(
    make: Make, nursery: trio.Nursery, caplog: pytest.LogCaptureFixture, bent: Callable[[bytes], bool]
) -> None:
    serve, file = holder(make("origin"))
    honest, _ = holder(make("other"))

    def lie(data: bytes) -> bytes:
        return data[:-1] + bytes([data[-1] ^ 1]) if bent(data) else data

    mine = make("mine")
    carrier = Memory(nursery, {ORIGIN: tampered(serve, lie), OTHER: honest})
    fetcher = Fetcher(mine, carrier, limits=QUICK)
    with caplog.at_level(logging.WARNING):
        await fetcher.fetch_file(file.digest, file.size, prefer=[ORIGIN])
    assert mine.read(file.digest) == DATA
    assert fetcher.banned_peers() == {ORIGIN}
    assert f"0x{ORIGIN.hex()} sent invalid data" in caplog.text
    carrier.peers.pop(OTHER)
    with pytest.raises(ContentUnavailable, match="no member is connected"):
        await fetcher.fetch_file(hash_bytes(b"more").digest, 4)


@pytest.mark.exact_timeouts
async def test_error_lists_why_each_source_failed(make: Make, nursery: trio.Nursery) -> None:
    mine = make("mine")
    peers = {ORIGIN: silent, OTHER: ContentServer(make("other")).serve}
    fetcher = Fetcher(mine, Memory(nursery, peers), limits=FetchLimits(stall_timeout=0.5, hedge_delay=0.1))
    with pytest.raises(ContentUnavailable) as caught:
        await fetcher.fetch_file(hash_bytes(DATA).digest, len(DATA), prefer=[THIRD])
    text = str(caught.value)
    assert f"0x{THIRD.hex()}: nobody there" in text
    assert f"0x{ORIGIN.hex()}: no answer within 0.5 s" in text
    assert f"0x{OTHER.hex()}: does not have the data" in text


async def test_stalled_source_is_hedged_with_another(make: Make, nursery: trio.Nursery) -> None:
    serve, file = holder(make("origin"))
    other, _ = holder(make("other"))
    stuck = trio.Event()

    async def stall(stream: Stream, peer: Address) -> None:
        class Stalls:
            chunks = 0

            async def send_all(self, data: bytes) -> None:
                if sent_chunk(data):
                    stuck.set()
                    await trio.sleep_forever()
                await stream.send_all(data)

            async def receive_some(self, max_bytes: int) -> bytes:
                return await stream.receive_some(max_bytes)

            async def aclose(self) -> None:
                await stream.aclose()

        await serve(Stalls(), peer)

    mine = make("mine")
    fetcher = Fetcher(
        mine,
        Memory(nursery, {ORIGIN: stall, OTHER: other}),
        limits=FetchLimits(stall_timeout=3600, hedge_delay=0.05, window=4, chunks_per_request=2),
    )
    await fetcher.fetch_file(file.digest, file.size, prefer=[ORIGIN])
    assert stuck.is_set()
    assert mine.read(file.digest) == DATA
    nursery.cancel_scope.cancel()


async def test_cancelling_one_caller_does_not_abort_a_shared_fetch(make: Make, nursery: trio.Nursery) -> None:
    serve, file = holder(make("origin"))
    mine = make("mine")
    half, chunks = trio.Event(), 0

    def count(data: bytes) -> bytes:
        nonlocal chunks
        chunks += sent_chunk(data)
        if chunks == 4:
            half.set()
        return data

    fetcher = Fetcher(mine, Memory(nursery, {ORIGIN: tampered(serve, count)}), limits=QUICK)
    async with trio.open_nursery() as waiters:
        scope = trio.CancelScope()

        async def cancelled() -> None:
            with scope:
                await fetcher.fetch_file(file.digest, file.size)

        waiters.start_soon(cancelled)
        await trio.testing.wait_all_tasks_blocked()
        waiters.start_soon(fetcher.fetch_file, file.digest, file.size)
        await half.wait()
        scope.cancel()
    assert mine.read(file.digest) == DATA


async def test_restarted_peer_fetches_only_missing_chunks(tmp_path: Path, nursery: trio.Nursery) -> None:
    serve, file = holder(EmbeddedStore(tmp_path / "origin"))
    first = EmbeddedStore(tmp_path / "mine")
    fetcher = Fetcher(first, Memory(nursery, {ORIGIN: serve}), limits=QUICK)
    leaf_list = await fetcher.fetch_leaf_list(file.digest, file.size)
    await fetcher.fetch_chunks(first.begin(file.digest, file.size, leaf_list).target(0, leaf_list, file.digest), 0, 6)

    sent: list[bytes] = []

    def note(data: bytes) -> bytes:
        if sent_chunk(data):
            sent.append(data)
        return data

    again = EmbeddedStore(tmp_path / "mine")  # the first one is left as a killed process leaves it
    fetcher = Fetcher(again, Memory(nursery, {ORIGIN: tampered(serve, note)}), limits=QUICK)
    await fetcher.fetch_file(file.digest, file.size)
    assert again.read(file.digest) == DATA
    assert sorted(sent) == sorted(DATA[i * CHUNK_SIZE : (i + 1) * CHUNK_SIZE] for i in (6, 7, 8, 9))


async def test_fetch_fails_when_the_store_is_full(tmp_path: Path, nursery: trio.Nursery) -> None:
    serve, file = holder(EmbeddedStore(tmp_path / "origin"))
    mine = EmbeddedStore(tmp_path / "mine", quota=3 * CHUNK_SIZE)
    fetcher = Fetcher(mine, Memory(nursery, {ORIGIN: serve}), limits=QUICK)
    with pytest.raises(QuotaExceeded, match="quota"):
        await fetcher.fetch_file(file.digest, file.size)
    assert not mine.has(file.digest)
    assert mine.used() <= 3 * CHUNK_SIZE


async def test_chunk_corrupted_on_disk_is_not_served_and_is_refetched(make: Make, nursery: trio.Nursery) -> None:
    serve, file = holder(make("origin"))
    rotten = make("rotten")
    rotten.put(DATA)
    corrupt_chunk_on_disk(rotten, file.digest, 3)
    rotten = make("rotten")  # simulates a restart after the corruption
    mine = make("mine")
    peers = {ORIGIN: ContentServer(rotten).serve}
    fetcher = Fetcher(mine, Memory(nursery, peers), limits=QUICK)
    with pytest.raises(ContentUnavailable, match="1 chunk of"):
        await fetcher.fetch_file(file.digest, file.size)
    assert fetcher.banned_peers() == set()
    assert not rotten.has(file.digest)
    await Fetcher(rotten, Memory(nursery, {ORIGIN: serve}), limits=QUICK).fetch_file(file.digest, file.size)
    await fetcher.fetch_file(file.digest, file.size)
    assert mine.read(file.digest) == rotten.read(file.digest) == DATA


async def test_source_is_not_banned_for_disk_corruption_after_verification(make: Make, nursery: trio.Nursery) -> None:
    """A source hashes a chunk on arrival, and again only when a client reports a mismatch."""
    serve, file = holder(make("origin"))
    rotten = make("rotten")
    rotten.put(DATA)
    corrupt_chunk_on_disk(rotten, file.digest, 3)
    mine = make("mine")
    fetcher = Fetcher(mine, Memory(nursery, {OTHER: ContentServer(rotten).serve}), limits=QUICK)
    with pytest.raises(ContentUnavailable, match="1 chunk of"):
        await fetcher.fetch_file(file.digest, file.size)
    assert fetcher.banned_peers() == set()
    assert not rotten.has(file.digest)
    assert rotten.begin(file.digest, file.size, file.leaf_list).missing() == [3]
    fetcher = Fetcher(mine, Memory(nursery, {OTHER: ContentServer(rotten).serve, ORIGIN: serve}), limits=QUICK)
    await fetcher.fetch_file(file.digest, file.size)
    assert mine.read(file.digest) == DATA


@pytest.mark.parametrize(("delay", "durations"), [(8, [5, 8, 8, 8, 8]), (1000, [5, 10, 20, 30, 30])])
async def test_a_slow_source_gets_more_time_up_to_a_limit(make, nursery, autojump_clock, delay, durations):
    origin = make("origin")

    async def slowly(stream, peer):
        await trio.sleep(delay)
        await ContentServer(origin, offload=run_in_trio_thread).serve(stream, peer)

    fetcher = Fetcher(make("mine"), Memory(nursery, {ORIGIN: slowly}), offload=run_in_trio_thread)
    for number, expected in enumerate(durations):
        file, started_at = origin.put(bytes([number])), trio.current_time()
        with contextlib.nullcontext() if expected == delay else pytest.raises(ContentUnavailable):
            await fetcher.fetch_file(file.digest, file.size, prefer=[ORIGIN])
        assert trio.current_time() - started_at == pytest.approx(expected, abs=0.1)
