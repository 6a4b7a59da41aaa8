"""The libp2p host on loopback: gossip, streams, the connection gate and malformed input.

All hosts of a test share one event loop. When every task is blocked, no data is in flight, so the mock clock can skip
py-libp2p's many short sleeps.
"""

import random
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
import trio
from multiaddr import Multiaddr
from trio.abc import Clock

from swarmp2p.core.errors import ConfigError, PeerUnreachable, PortInUse
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.gossip_router import HEARTBEAT_INTERVAL
from swarmp2p.dataplane.network.host import Libp2pHost, open_host
from swarmp2p.dataplane.network.interface import Stream
from swarmp2p.dataplane.network.peer_ids import account_address_from_peer_id, peer_id_of
from swarmp2p.testing.network_checks import check_host
from tests.dataplane.network.host_support import SEED, TOPIC, converse, echo, hosts, key


@pytest.mark.integration
async def test_libp2p_host_passes_the_conformance_check(autojump_clock: Clock) -> None:
    await check_host(open_host)


async def test_gossip_reaches_all_with_its_author(autojump_clock: Clock) -> None:
    async with hosts(3) as (a, b, c):
        inboxes = {host: host.subscribe(TOPIC, lambda author, data: data != b"refuse me") for host in (a, b, c)}
        await a.wait_subscribers(TOPIC, [b.address, c.address])
        await b.wait_subscribers(TOPIC, [a.address])
        await b.publish(TOPIC, b"hello")
        assert await inboxes[a].receive() == (b.address, b"hello")
        assert await inboxes[c].receive() == (b.address, b"hello")
        await c.wait_subscribers(TOPIC, [a.address])
        await c.publish(TOPIC, b"refuse me")
        await c.publish(TOPIC, b"and then this")
        assert await inboxes[a].receive() == (c.address, b"and then this")
        with pytest.raises(ValueError, match="exceeds the limit"):
            await a.publish(TOPIC, bytes(40_000))


@pytest.mark.integration
async def test_large_full_duplex_streams_arrive_intact(autojump_clock: Clock) -> None:
    print("seed", SEED)
    data = [random.Random(SEED + i).randbytes(4 << 20) for i in range(2)]
    async with hosts(2) as (a, b):
        a.handle("/test/echo", echo)
        b.handle("/test/echo", echo)
        answers: dict[int, bytes] = {}

        async def talk(number: int, host: Libp2pHost, peer: Address) -> None:
            answers[number] = await converse(host, peer, data[number])

        async with trio.open_nursery() as nursery:
            nursery.start_soon(talk, 0, a, b.address)
            nursery.start_soon(talk, 1, b, a.address)
        assert [answers[0], answers[1]] == data


async def test_a_handler_that_fails_ends_only_its_stream(autojump_clock: Clock) -> None:
    async with hosts(2) as (a, b):
        a.handle("/test/echo", echo)

        async def fail(stream: Stream, _: Address) -> None:
            raise RuntimeError("a bug")

        a.handle("/test/bug", fail)
        stream = await b.open_stream(a.address, "/test/bug")
        with suppress(trio.BrokenResourceError):
            assert await stream.receive_some(1) == b""
        await stream.aclose()
        assert await converse(b, a.address, b"still there?") == b"still there?"
        with pytest.raises(PeerUnreachable):
            await b.open_stream(a.address, "/test/unknown")
        with pytest.raises(PeerUnreachable, match="not connected"):
            await b.open_stream(bytes(20), "/test/echo")


@pytest.mark.integration
@pytest.mark.parametrize("protocol", ["/meshsub/1.2.0", "/meshsub/1.0.0", "/ipfs/id/1.0.0", "/ipfs/ping/1.0.0"])
async def test_garbage_on_a_protocol_leaves_the_host_alive(protocol: str, autojump_clock: Clock) -> None:
    print("seed", SEED)
    rng = random.Random(SEED)
    async with hosts(3) as (a, b, c):
        inbox = a.subscribe(TOPIC, lambda author, data: True)
        c.subscribe(TOPIC, lambda author, data: True)
        a.handle("/test/echo", echo)
        for garbage in (
            b"\x05hello",
            b"\xff" * 64,
            rng.randbytes(2_000),
            b"\x80\x80\x80\x80\x80\x80\x01" + bytes(99),
        ):
            try:
                stream = await b.open_stream(a.address, protocol)
                await stream.send_all(garbage)
                await stream.aclose()
            except (PeerUnreachable, trio.BrokenResourceError):
                pass
        assert await converse(c, a.address, b"alive") == b"alive"
        await c.wait_subscribers(TOPIC, [a.address])
        await c.publish(TOPIC, b"gossip too")
        assert await inbox.receive() == (c.address, b"gossip too")


async def test_garbage_on_the_port_leaves_the_host_alive(autojump_clock: Clock) -> None:
    print("seed", SEED)
    rng = random.Random(SEED)
    async with hosts(2) as (a, b):
        a.handle("/test/echo", echo)
        port = int(str(Multiaddr(a.multiaddrs()[0]).value_for_protocol("tcp")))
        for _ in range(50):
            stream = await trio.open_tcp_stream("127.0.0.1", port)
            with suppress(trio.BrokenResourceError):
                await stream.send_all(rng.randbytes(rng.randrange(1, 300)))
            await stream.aclose()
        assert await converse(b, a.address, b"alive") == b"alive"


@pytest.mark.enforces("Only members receive model updates")
async def test_gate_rejects_non_members_and_disconnects_expelled_members(autojump_clock: Clock) -> None:
    async with hosts(2) as (a, b):
        member = frozenset([b.address])
        a.set_members(member)
        async with open_host(key("stranger").secret) as stranger:
            stranger.know(a.multiaddrs())
            while not a.status().refused:
                await trio.lowlevel.checkpoint()
                with trio.move_on_after(0.05):
                    await trio.sleep_forever()
            assert stranger.address not in a.connected()
        assert b.address in a.connected()
        a.set_members(frozenset())
        await a.wait_disconnected(b.address)


async def test_a_peer_that_starts_later_is_found(autojump_clock: Clock) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    late = key("late")
    where = f"/ip4/127.0.0.1/tcp/{port}"
    with trio.fail_after(40):
        async with open_host(key("early").secret) as early:
            early.know([f"{where}/p2p/{peer_id_of(late.public)}"])
            while not early.status().targets[0].attempts:
                with trio.move_on_after(0.05):
                    await trio.sleep_forever()
            assert early.status().targets[0].problem
            async with open_host(late.secret, [where]):
                await early.wait_connected([late.address])


async def test_dns_multiaddr_is_resolved_through_the_hosts_file(autojump_clock: Clock) -> None:
    for protocol in ("dns", "dns4"):
        async with open_host(key("a").secret) as a, open_host(key("b").secret) as b:
            b.know([a.multiaddrs()[0].replace("/ip4/127.0.0.1/", f"/{protocol}/localhost/")])
            with trio.fail_after(10_000):  # this clock does not wait for the thread that looks up the name
                await b.wait_connected([a.address])


async def test_plaintext_transport_is_not_negotiated(autojump_clock: Clock) -> None:
    async with hosts(2) as (a, _):
        port = int(str(Multiaddr(a.multiaddrs()[0]).value_for_protocol("tcp")))
        stream = await trio.open_tcp_stream("127.0.0.1", port)
        for line in (b"/multistream/1.0.0\n", b"/plaintext/2.0.0\n"):
            await stream.send_all(bytes([len(line)]) + line)
        heard = b""
        while b"\n" not in heard[20:] and (piece := await stream.receive_some(100)):
            heard += piece
        assert b"/multistream/1.0.0" in heard
        assert b"plaintext" not in heard
        await stream.aclose()


async def test_invalid_or_occupied_addresses_are_rejected(autojump_clock: Clock) -> None:
    for listen in ("", "node.example:4001", "/ip4/127.0.0.1/udp/1/quic-v1", "/ip4/192.0.2.7/tcp/0"):
        with pytest.raises(ConfigError):
            async with open_host(key("x").secret, [listen]):
                raise AssertionError
    async with open_host(key("x").secret) as host:
        taken = host.multiaddrs()[0].split("/p2p/", maxsplit=1)[0]
        with pytest.raises(PortInUse, match="in use"):
            async with open_host(key("y").secret, [taken]):
                raise AssertionError
        for wrong in (
            "nonsense",
            "/ip4/127.0.0.1/tcp/1",
            "/ip4/127.0.0.1/tcp/1/p2p/12D3KooWD3eckifWpRn9wQpMG9R9hX3sD158z7EqHWmweQAJU5SA",
        ):
            with pytest.raises(ConfigError):
                host.know([wrong])


async def test_cancelling_leaves_the_host_usable(autojump_clock: Clock) -> None:
    async with hosts(2) as (a, b):
        a.handle("/test/echo", echo)
        work: list[Callable[[], Awaitable[object]]] = [
            lambda: b.open_stream(a.address, "/test/echo"),
            lambda: b.publish(TOPIC, b"x"),
            lambda: converse(b, a.address, bytes(100_000)),
        ]
        for job in work:
            with trio.CancelScope() as scope:
                scope.cancel()
                await job()
        assert await converse(b, a.address, b"alive") == b"alive"


def test_account_address_is_derived_from_the_peer_id() -> None:
    secret = key("a")
    assert account_address_from_peer_id(peer_id_of(secret.public)) == secret.address
    assert secret.peer_id == str(peer_id_of(secret.public))


async def test_gossip_keeps_no_timestamp_per_message(autojump_clock: Clock) -> None:
    async with hosts(1) as (host,):
        await host._gossip.pubsub.publish(TOPIC, b"message")
        assert host._gossip.router.recent_message_deliveries
        await trio.sleep(2 * HEARTBEAT_INTERVAL)
        assert not host._gossip.router.recent_message_deliveries
