"""What visitors, which are not members, can access."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from trio.abc import Clock

from swarmp2p.core.errors import ConfigError, ContentUnavailable, PeerUnreachable
from swarmp2p.core.types import CHUNK_SIZE, Address
from swarmp2p.dataplane.content.unixfs import cid
from swarmp2p.dataplane.network.host import Libp2pHost, open_host
from swarmp2p.dataplane.network.interface import Stream
from swarmp2p.peer.connections.ipfs import run_bitswap_service
from swarmp2p.testing.memory_content import MemoryStore
from tests.dataplane.content.wire import pattern
from tests.dataplane.network.host_support import TOPIC, echo, key

OPEN, CLOSED = "/test/open", "/test/echo"


@asynccontextmanager
async def host(name: str) -> AsyncIterator[Libp2pHost]:
    async with open_host(key(name).secret) as opened:
        yield opened


@asynccontextmanager
async def members() -> AsyncIterator[tuple[Libp2pHost, Libp2pHost]]:
    """Two members, connected; the first serves an open and a closed protocol."""
    with trio.fail_after(60):
        async with host("a") as a, host("b") as b:
            for one in (a, b):
                one.set_members(frozenset({a.address, b.address}))
            b.know(a.multiaddrs())
            await a.wait_connected([b.address])
            await b.wait_connected([a.address])

            async def greet(stream: Stream, peer_id: str) -> None:
                await stream.send_all(f"hello {peer_id}".encode())

            a.neighbours.handle(OPEN, greet)
            a.handle(CLOSED, echo)
            yield a, b


async def read_to_end(stream: Stream) -> bytes:
    """Read until EOF or a reset."""
    data = b""
    try:
        while piece := await stream.receive_some(1000):
            data += piece
    except trio.BrokenResourceError:
        return data
    return data


async def test_visitors_are_admitted_only_if_enabled_and_up_to_the_limit(autojump_clock: Clock) -> None:
    async with members() as (a, _), host("s") as s, host("t") as t:
        for stranger in (s, t):
            with pytest.raises(PeerUnreachable):
                await stranger.neighbours.visit(a.multiaddrs()[0])
        assert a.status().refused >= 2
        a.neighbours.admit_visitors(1)
        await s.neighbours.visit(a.multiaddrs()[0])
        stream = await s.neighbours.open_stream(a.peer_id, OPEN)
        assert await read_to_end(stream) == f"hello {s.peer_id}".encode()
        assert s.peer_id in a.neighbours.connected()
        assert s.address not in a.connected()
        with pytest.raises(PeerUnreachable):
            await t.neighbours.visit(a.multiaddrs()[0])


async def test_departing_visitor_frees_its_slot(autojump_clock: Clock) -> None:
    async with members() as (a, _), host("t") as t:
        a.neighbours.admit_visitors(1)
        async with host("s") as s:
            await s.neighbours.visit(a.multiaddrs()[0])
            await read_to_end(await s.neighbours.open_stream(a.peer_id, OPEN))
        await a.wait_disconnected(s.address)
        await t.neighbours.visit(a.multiaddrs()[0])
        assert await read_to_end(await t.neighbours.open_stream(a.peer_id, OPEN)) == f"hello {t.peer_id}".encode()


async def test_visitors_that_have_left_are_forgotten(autojump_clock: Clock) -> None:
    async with members() as (a, _):
        a.neighbours.admit_visitors(1)
        for name in ("c", "d"):
            async with host(name) as visitor:
                await visitor.neighbours.visit(a.multiaddrs()[0])
            await a.wait_disconnected(visitor.address)
        assert len(a._gate.inbound_peers) == 2, "b, and the last visitor"


async def test_visitor_cannot_use_member_protocols(autojump_clock: Clock) -> None:
    async with members() as (a, b), host("s") as s:
        served: list[Address] = []

        async def serve(stream: Stream, peer: Address) -> None:
            served.append(peer)
            await stream.send_all(b"for members")

        a.handle(CLOSED, serve)
        a.neighbours.admit_visitors(1)
        await s.neighbours.visit(a.multiaddrs()[0])
        stream = await s.neighbours.open_stream(a.peer_id, CLOSED)
        assert await read_to_end(stream) == b""
        assert await read_to_end(await b.open_stream(a.address, CLOSED)) == b"for members"
        assert served == [b.address]
        with pytest.raises(PeerUnreachable):
            await a.open_stream(s.address, OPEN)


async def test_visitor_can_neither_receive_nor_publish_gossip(autojump_clock: Clock) -> None:
    async with members() as (a, b), host("s") as s:
        inboxes = {one: one.subscribe(TOPIC, lambda author, data: True) for one in (a, b, s)}
        await a.wait_subscribers(TOPIC, [b.address])
        await b.wait_subscribers(TOPIC, [a.address])
        a.neighbours.admit_visitors(1)
        await s.neighbours.visit(a.multiaddrs()[0])
        await read_to_end(await s.neighbours.open_stream(a.peer_id, OPEN))
        await s.publish(TOPIC, b"from a stranger")
        await b.publish(TOPIC, b"from a member")
        assert await inboxes[a].receive() == (b.address, b"from a member")
        await a.publish(TOPIC, b"for members")
        assert await inboxes[b].receive() == (a.address, b"for members")
        # After one round trip, any message in flight would have arrived.
        await read_to_end(await s.neighbours.open_stream(a.peer_id, OPEN))
        for one in inboxes.values():
            with pytest.raises(trio.WouldBlock):
                one.receive_nowait()


async def test_visitor_receives_gossip_after_becoming_a_member(autojump_clock: Clock) -> None:
    async with members() as (a, b), host("s") as s:
        inbox = s.subscribe(TOPIC, lambda author, data: True)
        a.neighbours.admit_visitors(1)
        await s.neighbours.visit(a.multiaddrs()[0])
        a.set_members(frozenset({a.address, b.address, s.address}))
        await a.wait_connected([s.address])
        await a.wait_subscribers(TOPIC, [s.address])
        await a.publish(TOPIC, b"welcome")
        assert await inbox.receive() == (a.address, b"welcome")


async def test_visit_rejects_invalid_multiaddrs(autojump_clock: Clock) -> None:
    async with host("a") as a:
        for text in ("", "/ip4/127.0.0.1/tcp/1", f"/p2p/{a.peer_id}", "somewhere"):
            with pytest.raises(ConfigError):
                await a.neighbours.visit(text)


@pytest.mark.integration
async def test_bitswap_serves_all_files_to_members_and_only_public_ones_to_visitors(tmp_path: Path) -> None:
    source = MemoryStore()
    size = 3 * CHUNK_SIZE + 1
    shown, hidden = (source.put(pattern(size, seed)) for seed in (1, 2))
    async with (
        members() as (a, b),
        host("s") as s,
        run_bitswap_service(a, source, max_ipfs_peers=1, public=lambda: {shown.digest}),
    ):
        for asking, files in ((b, [shown, hidden]), (s, [shown])):
            sink = MemoryStore()
            async with run_bitswap_service(asking, sink, max_ipfs_peers=0, public=frozenset) as fetch:
                assert fetch is not None
                for file in files:
                    await fetch(cid(file.digest, size), a.multiaddrs()[0])
                    assert sink.read(file.digest) == source.read(file.digest)
                if asking is s:
                    with pytest.raises(ContentUnavailable, match="does not have the block"):
                        await fetch(cid(hidden.digest, size), a.multiaddrs()[0])
            sink.close()
    source.close()
