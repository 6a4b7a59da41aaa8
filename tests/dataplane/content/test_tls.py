"""Content exchange over TLS: transfers, messages, connection reuse and reconnection."""

import socket
import sys
import threading

import pytest
import trio

from swarmp2p.core.errors import ContentUnavailable
from swarmp2p.core.types import CHUNK_SIZE, Address
from swarmp2p.dataplane.content.exchange import ContentServer, Endpoint, Fetcher, FetchLimits, TlsConnectionPool
from swarmp2p.dataplane.content.exchange.tls import SMALL_SEND_BUFFER_BYTES
from swarmp2p.dataplane.content.unixfs import hash_bytes
from tests.dataplane.content.tls import LOCAL, REFUSED, Join, Member, Nowhere
from tests.dataplane.content.wire import Memory, Serve, pattern
from tests.harness.clocks import WATCHDOG_SECONDS

DATA = pattern(40 * CHUNK_SIZE + 1000)


async def test_file_is_fetched_over_tls_and_the_connection_is_reused(join: Join) -> None:
    origin, mine = join("origin"), join("mine")
    file = origin.put(DATA)
    links = mine.links_to(origin)
    fetcher = Fetcher(mine.store, Nowhere(origin), direct=links)
    await fetcher.fetch_file(file.digest, file.size)
    assert mine.store.read(file.digest) == DATA
    first = await links.connect(origin.address)
    assert first is not None
    await first.release(reusable=True)
    again = await links.connect(origin.address)
    assert again is first
    await again.release(reusable=False)
    assert mine.greeted == [origin.address]
    links.close()


async def test_fetch_combines_tls_and_stream_sources(join: Join, nursery: trio.Nursery) -> None:
    one, two, mine = join("one"), join("two"), join("mine")
    file = one.put(DATA)
    half = two.store.begin(file.digest, file.size, file.leaf_list)
    for index in range(0, 41, 2):
        half.write_chunks(index, DATA[index * CHUNK_SIZE : (index + 1) * CHUNK_SIZE])
    streams: dict[Address, Serve] = {
        one.address: ContentServer(one.store).serve,
        two.address: ContentServer(two.store).serve,
    }
    links = mine.links_to(one, two)
    one.listener.close()  # `one` is now reachable only over a stream
    fetcher = Fetcher(
        mine.store, Memory(nursery, streams), direct=links, limits=FetchLimits(chunks_per_request=2, window=4)
    )
    await fetcher.fetch_file(file.digest, file.size)
    assert mine.store.read(file.digest) == DATA
    assert fetcher.received[one.address] > 0
    assert fetcher.received[two.address] > 0
    links.close()


async def test_undiallable_peer_falls_back_to_streams_without_an_immediate_redial(
    join: Join, nursery: trio.Nursery
) -> None:
    origin, mine = join("origin"), join("mine")
    file = origin.put(DATA)
    links = mine.links_to(origin, listening=False)
    carrier = Memory(nursery, {origin.address: ContentServer(origin.store).serve})
    await Fetcher(mine.store, carrier, direct=links).fetch_file(file.digest, file.size)
    assert mine.store.read(file.digest) == DATA
    assert mine.greeted == [origin.address]


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="other systems are left to choose")
async def test_send_buffer_is_small_only_on_slow_links(join: Join) -> None:
    origin, mine = join("origin"), join("mine")
    file = origin.put(DATA)
    links = mine.links_to(origin)

    async def served(fast: bool) -> list[int]:
        """Fetch the file and return the send buffer sizes of the server's sockets."""
        origin.listener.set_link_speed(fast=fast)
        mine.store.collect(())
        await Fetcher(mine.store, Nowhere(origin), direct=links).fetch_file(file.digest, file.size)
        assert mine.store.read(file.digest) == DATA
        return [sock.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) for sock in origin.listener._sockets]

    little = [2 * SMALL_SEND_BUFFER_BYTES]  # Linux doubles it
    assert await served(fast=False) == little
    assert await served(fast=True) > little
    assert await served(fast=False) == little
    origin.listener.set_uplink_speed(fast=True)
    assert await served(fast=False) > little
    links.close()


async def test_a_restarted_member_is_found_again(join: Join) -> None:
    origin, mine = join("origin"), join("mine")
    file = origin.put(DATA)
    links = mine.links_to(origin)
    fetcher = Fetcher(mine.store, Nowhere(origin), direct=links)
    leaf_list = await fetcher.fetch_leaf_list(file.digest, file.size)
    origin.listener.close()
    origin.start()
    part = mine.store.begin(file.digest, file.size, leaf_list)
    await fetcher.fetch_chunks(part.target(0, leaf_list, file.digest))
    assert part.missing() == []
    assert mine.greeted == [origin.address] * 2
    links.close()


async def test_fetch_falls_back_to_streams_if_the_peer_rejects_our_certificate(
    join: Join, nursery: trio.Nursery
) -> None:
    origin, mine = join("origin"), join("mine")
    file = origin.put(DATA)

    async def greet(peer: Address) -> Endpoint:
        return origin.endpoint  # and origin pins nothing

    links = TlsConnectionPool(mine.dialer, greet)
    fetcher = Fetcher(
        mine.store,
        Memory(nursery, {origin.address: ContentServer(origin.store).serve}),
        direct=links,
        limits=FetchLimits(hedge_delay=0.1),
    )
    for _ in range(2):
        with pytest.raises(ContentUnavailable):
            await fetcher.fetch_leaf_list(file.digest, file.size)
    await fetcher.fetch_file(file.digest, file.size)
    assert mine.store.read(file.digest) == DATA
    links.close()


@pytest.mark.exact_timeouts
@pytest.mark.usefixtures("no_jitter")
async def test_redial_uses_exponential_backoff(join: Join) -> None:
    """The first retry is quick, because in a new swarm the peer may not have seen our membership yet."""
    other, mine = join("other"), join("mine")
    now, tries = 100.0, 0
    lets_in = False

    async def greet(peer: Address) -> Endpoint | None:
        nonlocal tries
        tries += 1
        other.pins.pin(mine.address, mine.certificate)
        return other.endpoint if lets_in else None

    links = TlsConnectionPool(mine.dialer, greet, clock=lambda: now)
    waits = []
    for _ in range(6):
        before, since = tries, now
        while tries == before:
            assert await links.connect(other.address) is None
            now += 0.5
        waits.append(now - since)
    assert waits == [0.5, 1, 2, 4, 8, 8]
    lets_in, now = True, now + 60
    link = await links.connect(other.address)
    assert link is not None
    await link.release(reusable=True)
    other.listener.close()
    lets_in = False
    assert await links.connect(other.address) is None
    before, now = tries, now + 1
    assert await links.connect(other.address) is None
    assert tries == before + 1, "after a success the pauses begin anew"
    links.close()


async def test_peer_that_unpinned_our_certificate_is_greeted_again(join: Join) -> None:
    """This happens when the peer's view of the chain lags behind ours."""
    origin, mine = join("origin"), join("mine")
    file = origin.put(DATA)
    links = mine.links_to(origin)
    fetcher = Fetcher(mine.store, Nowhere(origin), direct=links)
    leaf_list = await fetcher.fetch_leaf_list(file.digest, file.size)
    origin.pins.retain([])
    origin.listener.retain(frozenset())
    links.close()
    links = mine.links_to(origin)
    links.update_endpoint(origin.address, origin.endpoint)
    fetcher = Fetcher(mine.store, Nowhere(origin), direct=links)
    part = mine.store.begin(file.digest, file.size, leaf_list)
    target = part.target(0, leaf_list, file.digest)
    with pytest.raises(ContentUnavailable):
        await fetcher.fetch_chunks(target)
    await fetcher.fetch_chunks(target)
    assert part.missing() == []
    links.close()


async def test_cancelled_fetch_stops_its_thread_and_keeps_received_chunks(join: Join) -> None:
    origin, mine = join("origin"), join("mine")
    file = origin.put(DATA)
    links = mine.links_to(origin)
    came = trio.Event()
    token = trio.lowlevel.current_trio_token()

    fetcher = Fetcher(mine.store, Nowhere(origin), direct=links)
    leaf_list = await fetcher.fetch_leaf_list(file.digest, file.size)
    part = mine.store.begin(file.digest, file.size, leaf_list)
    target = part.target(0, leaf_list, file.digest)
    gate = threading.Event()

    class Gated:
        object = target.object
        leaf_list = target.leaf_list
        missing = staticmethod(target.missing)

        @staticmethod
        def write_chunks(index: int, data: bytes | memoryview) -> None:
            target.write_chunks(index, data)
            if index >= 4:
                token.run_sync_soon(came.set)
                gate.wait(WATCHDOG_SECONDS)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(fetcher.fetch_chunks, Gated)
        await came.wait()
        nursery.cancel_scope.cancel()
    gate.set()
    assert set(range(5)).isdisjoint(part.missing())
    await fetcher.fetch_chunks(target)
    assert part.missing() == []
    links.close()


async def test_unavailable_file_error_names_the_queried_peer(join: Join) -> None:
    origin, mine = join("origin"), join("mine")
    links = mine.links_to(origin)
    with pytest.raises(ContentUnavailable, match=f"0x{origin.address.hex()}: does not have the data"):
        await Fetcher(mine.store, Nowhere(origin), direct=links).fetch_file(hash_bytes(DATA).digest, len(DATA))
    links.close()


async def test_send_message_distinguishes_accepted_rejected_and_undelivered(join: Join) -> None:
    other, mine = join("other"), join("mine")
    links = mine.links_to(other)
    sent = [b"\0", bytes(range(256)) * 128, REFUSED, b"again"]
    taken = [await links.send_message(other.address, "round", message, 5.0) for message in sent]
    assert taken == [True, True, False, True]
    assert other.heard == [(mine.address, "round", message) for message in sent]
    file = other.put(DATA)  # the connection remains usable for transfers
    fetcher = Fetcher(mine.store, Nowhere(other), direct=links)
    await fetcher.fetch_file(file.digest, file.size)
    assert mine.greeted == [other.address]
    other.listener.close()
    assert await links.send_message(other.address, "round", b"gone", 5.0) is None
    links.close()


async def test_sending_to_a_slow_receiver_can_time_out_or_be_cancelled(
    join: Join, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Messages are sent on the event loop, so a blocking send would stall every task."""
    token, hearing, go_on = trio.lowlevel.current_trio_token(), trio.Event(), threading.Event()
    hear = Member.hear

    def slow(self: Member, member: Address, topic: str, message: bytes) -> bool:
        if message == b"given up":
            token.run_sync_soon(hearing.set)
        return go_on.wait(WATCHDOG_SECONDS) and hear(self, member, topic, message)

    monkeypatch.setattr(Member, "hear", slow)
    other, mine = join("other"), join("mine")
    links = mine.links_to(other)
    assert await links.send_message(other.address, "round", b"too late", 0.1) is None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(links.send_message, other.address, "round", b"given up", 60.0)
        await hearing.wait()
        nursery.cancel_scope.cancel()
    go_on.set()
    assert await links.send_message(other.address, "round", b"heard", 60.0)
    assert other.heard[-1] == (mine.address, "round", b"heard")
    links.close()


@pytest.mark.parametrize(
    "request_",
    [
        b"POST /swarmp2p/1/messages/round HTTP/1.1\r\nHost: x\r\nContent-Length: 32769\r\n\r\n",
        b"POST /swarmp2p/1/messages/round HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"POST /swarmp2p/1/messages/Round HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nx",
        b"PUT /swarmp2p/1/messages/round HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nx",
    ],
)
def test_invalid_message_request_closes_the_connection(join: Join, request_: bytes) -> None:
    other, mine = join("other"), join("mine")
    other.pins.pin(mine.address, mine.certificate)
    mine.pins.pin(other.address, other.certificate)
    raw = socket.create_connection((LOCAL, other.listener.port))
    with mine.pins.wrap_socket(raw, server=False, timeout=600) as secure:
        secure.send_all(request_, 10)
        assert secure.receive(10) == b""
    assert other.heard == []
