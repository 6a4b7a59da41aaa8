"""Regression tests for failures of an unpatched py-libp2p host (see libp2p_patches.py)."""

import logging
import random
import socket
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing
from libp2p.io.trio import TrioTCPStream
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.peer.id import ID
from libp2p.pubsub.pb import rpc_pb2
from libp2p.tools.anyio_service import Service
from trio.abc import Clock

from swarmp2p import timeouts
from swarmp2p.common.identity import Key
from swarmp2p.core.config import MAX_PEERS_FOR_FULL_MESH
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.bootstrap import (
    MAX_CONCURRENT_DIALS,
    MIN_DIAL_SLOT_HANDSHAKE_SECONDS,
    UNANSWERED_DIAL_SLOT_TIMEOUT,
)
from swarmp2p.dataplane.network.gossip_router import HEARTBEAT_INTERVAL
from swarmp2p.dataplane.network.host import Libp2pHost, open_host
from swarmp2p.dataplane.network.interface import Stream
from swarmp2p.dataplane.network.libp2p_patches import (
    CONNECTION_CLEANUP_GRACE_SECONDS,
    ConnectionGate,
    run_service_isolating_task_errors,
)
from swarmp2p.dataplane.network.peer_ids import account_address_from_peer_id, peer_id_of
from swarmp2p.dataplane.network.sessions import NoRouteError, SessionRequest
from swarmp2p.dataplane.network.tcp import KEEPALIVE_OPTIONS
from swarmp2p.peer.connections.transfers import open_tls_connection_manager
from tests.dataplane.network.host_support import SEED, TOPIC, converse, echo, hosts, key


async def reconnect(a: Libp2pHost, b: Libp2pHost) -> None:
    """Cut b's connections and wait until it has dialled again."""
    a.set_members(frozenset())
    await a.wait_disconnected(b.address)
    await b.wait_disconnected(a.address)
    a.set_members(None)
    await b.wait_connected([a.address])
    await a.wait_connected([b.address])


async def test_every_address_of_a_member_is_tried(autojump_clock: Clock) -> None:
    for step in (1, -1):
        async with open_host(key("a").secret) as a, open_host(key("b").secret) as b:
            where, _, peer = a.multiaddrs()[0].rpartition("/p2p/")
            nowhere = f"/ip4/127.0.0.2/tcp/{where.rpartition('/')[2]}/p2p/{peer}"
            b.know([nowhere, a.multiaddrs()[0]][::step])
            with trio.fail_after(10):
                await b.wait_connected([a.address])


async def test_the_address_that_a_member_names_first_is_tried_first(
    autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last address may belong to a network that is internal to the member's machine."""
    dialled: list[str] = []

    async def note(host: str, port: int, timeout: float) -> None:
        dialled.append(f"/ip4/{host}/tcp/{port}")
        raise OSError("nobody there")

    monkeypatch.setattr("swarmp2p.dataplane.dialing.dialer.dial", note)
    async with open_host(key("b").secret) as b, open_tls_connection_manager(b, key("b").secret):
        addresses = [f"/ip4/127.0.0.{number}/tcp/1" for number in (1, 2)]
        b.know([f"{each}/p2p/{peer_id_of(key('a').public)}" for each in addresses])
        with trio.fail_after(10):
            while len(dialled) < 2:
                await trio.sleep(0.01)
    assert dialled[:2] == addresses


async def test_a_members_address_without_a_port_is_refused() -> None:
    async with open_host(key("b").secret) as b:
        with pytest.raises(ConfigError, match="TCP port"):
            b.know([f"/ip4/127.0.0.1/p2p/{peer_id_of(key('a').public)}"])


def placeholder_addresses(count: int) -> list[str]:
    """Return placeholder addresses for tests that mock dialling."""
    return [f"/ip4/127.0.0.1/tcp/1/p2p/{peer_id_of(key(f'member {number}').public)}" for number in range(count)]


async def connect_at_once(request: SessionRequest) -> None:
    with suppress(OSError):
        await request.handshake(trio.testing.memory_stream_pair()[0])
    raise NoRouteError({})


async def test_slow_handshakes_are_limited_in_concurrency_but_not_aborted(autojump_clock: Clock) -> None:
    begun: list[Address | None] = []
    ended, most = [], 0

    async def shake_hands(_: object, peer_id: ID) -> None:
        nonlocal most
        begun.append(account_address_from_peer_id(peer_id))
        most = max(most, len(begun) - len(ended))
        await trio.sleep(timeouts.DIAL + 1)
        ended.append(peer_id)
        raise OSError("and yet in vain")

    async with open_host(key("b").secret) as b:
        b._network.upgrade_outbound_raw_conn = shake_hands
        b.bootstrap.connector = SimpleNamespace(open_session=connect_at_once)
        b.know(placeholder_addresses(4 * MAX_PEERS_FOR_FULL_MESH))
        while len(ended) < 4 * MAX_PEERS_FOR_FULL_MESH:
            await trio.sleep(timeouts.DIAL)
        around = sorted((each.address for each in b.status().targets), key=lambda each: (each < b.address, each))
    assert most == MAX_CONCURRENT_DIALS
    assert set(begun[: 2 * MAX_PEERS_FOR_FULL_MESH]) == set(around[: 2 * MAX_PEERS_FOR_FULL_MESH]), (
        "the other half dials this one"
    )
    assert set(begun[: 4 * MAX_PEERS_FOR_FULL_MESH]) == set(around), "nobody twice before everybody once"


@pytest.mark.parametrize(
    ("answers", "holds"),
    [(False, UNANSWERED_DIAL_SLOT_TIMEOUT), (True, UNANSWERED_DIAL_SLOT_TIMEOUT + MIN_DIAL_SLOT_HANDSHAKE_SECONDS)],
)
async def test_silent_or_stalled_peer_releases_its_dial_slot(
    autojump_clock: Clock, answers: bool, holds: float
) -> None:
    begun: list[float] = []

    async def hang(*_: object) -> None:
        begun.append(trio.current_time())
        await trio.sleep_forever()

    async with open_host(key("b").secret) as b:
        b._network.upgrade_outbound_raw_conn = hang
        b.bootstrap.connector = SimpleNamespace(open_session=connect_at_once if answers else hang)
        b.know(placeholder_addresses(2 * MAX_CONCURRENT_DIALS))
        await trio.sleep(timeouts.DIAL - 1)
    assert [at - begun[0] for at in begun] == pytest.approx([0] * MAX_CONCURRENT_DIALS + [holds] * MAX_CONCURRENT_DIALS)


async def test_inbound_connection_limit_fits_the_largest_swarm() -> None:
    async with open_host(key("a").secret) as a:
        assert a._network._inbound_limiter.total_tokens >= 3 * 255


async def test_status_reports_why_a_dial_failed(autojump_clock: Clock) -> None:
    async with open_host(key("a").secret) as a, open_host(key("b").secret) as b:
        b.know([a.multiaddrs()[0].replace("127.0.0.1", "127.0.0.3")])
        with trio.fail_after(10):
            while not (problem := b.status().targets[0].problem):
                await trio.sleep(0.01)
        assert "refused" in problem.lower() or "connect" in problem.lower()


async def test_closed_inbound_connections_release_their_permits(autojump_clock: Clock) -> None:
    async with hosts(2) as (a, b):
        for _ in range(4):
            await reconnect(a, b)
        permits = a._network._inbound_limiter
        with trio.fail_after(CONNECTION_CLEANUP_GRACE_SECONDS + 10):
            while permits.borrowed_tokens > 1:
                await trio.sleep(0.05)


@pytest.mark.integration
async def test_cancelled_write_affects_only_its_stream() -> None:
    print("seed", SEED)
    rng = random.Random(SEED)
    async with hosts(2) as (a, b):
        a.handle("/test/echo", echo)
        witness = await b.open_stream(a.address, "/test/echo")  # lives as long as the connection does
        for _ in range(25):
            with trio.move_on_after(rng.uniform(0.001, 0.03)):
                await converse(b, a.address, bytes(8 << 20))
        await witness.send_all(b"still the same connection")
        assert await witness.receive_some(100) == b"still the same connection"


async def test_a_reader_that_pauses_long_loses_nothing(autojump_clock: Clock) -> None:
    async with hosts(2) as (a, b):
        heard: list[int] = []
        done = trio.Event()

        async def hesitate(stream: Stream, _: Address) -> None:
            await trio.sleep(5.5)  # py-libp2p gives up after 5 seconds
            while data := await stream.receive_some(65_536):
                heard.append(len(data))
            done.set()

        a.handle("/test/slow", hesitate)
        stream = await b.open_stream(a.address, "/test/slow")
        await stream.send_all(bytes(3 << 20))
        await stream.send_eof()
        await done.wait()
        assert sum(heard) == 3 << 20


async def test_exception_propagates_unwrapped_from_open_host(autojump_clock: Clock) -> None:
    with pytest.raises(KeyError, match="mine"):
        async with open_host(key("a").secret):
            raise KeyError("mine")


async def test_a_peer_that_restarts_is_found_again_at_once(autojump_clock: Clock) -> None:
    secret = Key.from_seed("restarts").secret
    with trio.fail_after(30):
        async with open_host(key("b").secret) as b:
            async with open_host(secret) as a:
                where = a.multiaddrs()[0].rpartition("/p2p/")[0]
                b.know(a.multiaddrs())
                await b.wait_connected([a.address])
            await b.wait_disconnected(a.address)
            began = trio.current_time()
            async with open_host(secret, [where]) as again:
                again.handle("/test/echo", echo)
                await b.wait_connected([again.address])
                print(f"reconnected after {trio.current_time() - began:.2f} s")
                assert await converse(b, again.address, b"hello again") == b"hello again"


@pytest.mark.integration
async def test_cancelled_host_closes_its_connections(autojump_clock: Clock) -> None:
    """Otherwise peers keep the dead connections and prefer them to new ones after the host restarts."""
    async with open_host(key("a").secret) as a:
        b_address = key("b").address
        for _ in range(8):
            with trio.fail_after(10), trio.CancelScope() as scope:
                async with open_host(key("b").secret) as b:
                    b.know(a.multiaddrs())
                    await a.wait_connected([b_address])
                    await b.wait_connected([a.address])
                    scope.cancel()
                    await trio.sleep_forever()
            with trio.fail_after(5):
                await a.wait_disconnected(b_address)


async def test_tcp_keepalive_is_enabled(autojump_clock: Clock) -> None:
    class Upgrader:
        async def upgrade_security(self, raw_conn: Any, is_initiator: bool, peer_id: ID | None = None) -> Any:
            return SimpleNamespace(get_remote_peer=lambda: peer_id_of(key("a").public))

    upgrader = Upgrader()
    ConnectionGate().install(upgrader)
    listener = (await trio.open_tcp_listeners(0, host="127.0.0.1"))[0]
    stream = await trio.open_tcp_stream("127.0.0.1", listener.socket.getsockname()[1])
    async with listener, stream:
        await upgrader.upgrade_security(RawConnection(TrioTCPStream(stream), initiator=True), True)
        assert stream.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        for name, value in KEEPALIVE_OPTIONS.items():
            if hasattr(socket, name):
                assert stream.getsockopt(socket.IPPROTO_TCP, getattr(socket, name)) == value


async def test_failing_background_task_does_not_stop_the_service(autojump_clock: Clock) -> None:
    beats: list[int] = []
    second = trio.Event()

    class Fragile(Service):
        async def run(self) -> None:
            self.manager.run_task(self.fail)
            self.manager.run_daemon_task(self.beat)
            await self.manager.wait_finished()

        async def fail(self) -> None:
            raise LookupError("a bug")

        async def beat(self) -> None:
            beats.append(1)
            if len(beats) == 1:
                raise LookupError("a bug in a daemon")
            second.set()
            await trio.sleep_forever()

    with trio.fail_after(10):
        async with run_service_isolating_task_errors(Fragile()):
            await second.wait()


@pytest.mark.integration
async def test_a_star_of_many_peers_loses_no_message(autojump_clock: Clock) -> None:
    async with hosts(14) as peers:
        hub, *leaves = peers
        inboxes = [host.subscribe(TOPIC, lambda author, data: True) for host in peers]
        await hub.wait_subscribers(TOPIC, [leaf.address for leaf in leaves])
        for leaf in leaves:
            await leaf.wait_subscribers(TOPIC, [hub.address])
        await trio.sleep(2.5 * HEARTBEAT_INTERVAL)  # gossipsub prunes links at its heartbeats, which have no event
        await leaves[0].publish(TOPIC, b"from a leaf")
        with trio.fail_after(10):
            for host, inbox in zip(peers, inboxes, strict=True):
                if host is not leaves[0]:
                    assert await inbox.receive() == (leaves[0].address, b"from a leaf")


async def test_gossip_authored_by_a_non_member_is_not_forwarded(autojump_clock: Clock) -> None:
    async with open_host(key("a").secret) as a:
        stranger, member = key("stranger"), key("member")
        check = a._gossip._wrap_validator(lambda author, data: True)
        a.set_members(frozenset([member.address]))
        forwarder = peer_id_of(member.public)
        for author, accepted in ((stranger, False), (member, True)):
            message = rpc_pb2.Message(from_id=peer_id_of(author.public).to_bytes(), data=b"x", topicIDs=[TOPIC])
            assert check(forwarder, message) is accepted
        assert stranger.address not in a._gossip._free_at


async def test_host_does_not_configure_root_logging(monkeypatch: pytest.MonkeyPatch, autojump_clock: Clock) -> None:
    configured: list[object] = []
    monkeypatch.setattr(logging, "basicConfig", lambda **options: configured.append(options))
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    async with hosts(2) as (a, b):
        await reconnect(a, b)
    assert not configured
