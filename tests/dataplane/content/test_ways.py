"""Dialling a member over several routes: the first to succeed is used and the others are closed."""

import contextlib
import socket
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack

import pytest
import trio
from trio.testing import MockClock

from swarmp2p.common.happy_eyeballs import CONNECTION_ATTEMPT_DELAY
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange import Endpoint, TlsConnectionPool
from swarmp2p.dataplane.content.exchange.client import post_message
from swarmp2p.dataplane.dialing.dialer import HANDSHAKE_WAIT_BEFORE_NEXT_DIAL, Route
from swarmp2p.dataplane.dialing.sockets import dial
from tests.dataplane.content.tls import LOCAL, Join, Member

SocketDialer = Callable[[], Awaitable[socket.socket]]


class Silent:
    """A listener that never responds."""

    def __init__(self) -> None:
        self._listening = socket.create_server((LOCAL, 0))
        self._listening.settimeout(600)
        self.port = self._listening.getsockname()[1]

    def hung_up(self) -> bool:
        """Block until the client closes the oldest connection."""
        with self._listening.accept()[0] as sock:
            sock.settimeout(600)
            with contextlib.suppress(ConnectionError):
                while sock.recv(1000):
                    continue
            return True

    def close(self) -> None:
        self._listening.close()


@pytest.fixture
def silent() -> Iterator[Silent]:
    with contextlib.closing(Silent()) as listener:
        yield listener


def pool_with_dialers(mine: Member, other: Member, *ways: SocketDialer) -> TlsConnectionPool:
    """Return a connection pool that uses the given dialers."""
    asked = []

    async def greet(_: Address) -> Endpoint:
        other.pins.pin(mine.address, mine.certificate)
        return other.endpoint

    def given(peer: Address, addresses: Sequence[tuple[str, int]], _: object) -> list[Route]:
        asked.append((peer, addresses))
        assert asked == [(other.address, other.endpoint.addresses)]
        return [Route(str(way), way) for way in ways]

    mine.dialer._routes = given
    return TlsConnectionPool(mine.dialer, greet)


async def test_next_route_is_tried_if_one_fails_or_reaches_the_wrong_peer(join: Join) -> None:
    mine, other, third = join("mine"), join("other"), join("third")
    third.pins.pin(mine.address, mine.certificate)
    mine.pins.pin(third.address, third.certificate)

    async def fails() -> socket.socket:
        raise ConnectionRefusedError("the relay does not know it")

    async def to_third() -> socket.socket:
        return await dial(LOCAL, third.listener.port)

    async def right() -> socket.socket:
        return await dial(LOCAL, other.listener.port)

    links = pool_with_dialers(mine, other, fails, to_third, right)
    assert await links.send_message(other.address, "round", b"hello", 30)
    assert other.heard == [(mine.address, "round", b"hello")]
    assert third.heard == []
    links.close()


async def test_stalled_route_is_closed_when_another_succeeds(
    join: Join, silent: Silent, autojump_clock: MockClock
) -> None:
    """A handshake gets extra time: it is slow on a busy machine, where a second one would add load."""
    mine, other = join("mine"), join("other")
    begun: list[float] = []

    def way(port: int) -> SocketDialer:
        async def connect() -> socket.socket:
            begun.append(trio.current_time())
            return socket.create_connection((LOCAL, port))

        return connect

    links = pool_with_dialers(mine, other, way(silent.port), way(other.listener.port))
    link = await links.connect(other.address)
    assert link is not None
    assert await link.run(lambda pipe: post_message(pipe, "round", b"hello", 30))
    assert begun[1] - begun[0] == pytest.approx(CONNECTION_ATTEMPT_DELAY + HANDSHAKE_WAIT_BEFORE_NEXT_DIAL)
    assert await trio.to_thread.run_sync(silent.hung_up)
    await link.release(reusable=True)
    links.close()


@pytest.mark.parametrize("end", [TlsConnectionPool.close, lambda links: links.retain(frozenset())])
@pytest.mark.parametrize("waits_for_thread", [False, True])
async def test_pending_dial_is_aborted_when_the_pool_closes_or_drops_the_member(
    join: Join,
    silent: Silent,
    end: Callable[[TlsConnectionPool], None],
    waits_for_thread: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("swarmp2p.timeouts.HANDSHAKE", 60.0)
    mine, other = join("mine"), join("other")

    async def hangs() -> socket.socket:
        return await dial(LOCAL, silent.port)

    links = pool_with_dialers(mine, other, hangs)
    found: list[object] = []

    async def connect() -> None:
        found.append(await links.connect(other.address))

    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        if waits_for_thread:
            mine.dialer._threads.total_tokens = 1
            await stack.enter_async_context(mine.dialer._threads)
        nursery.start_soon(connect)
        threads = mine.dialer._threads.statistics
        while not (threads().tasks_waiting if waits_for_thread else threads().borrowed_tokens):
            await trio.sleep(0.001)
        end(links)
        assert await trio.to_thread.run_sync(silent.hung_up)
    assert found == [None]
    links.close()


async def test_dial_timeout_names_the_port(silent: Silent, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmp2p.timeouts.CONNECT", 0.0)
    with pytest.raises(TimeoutError, match=f"port {silent.port} within 0 seconds"):
        await dial(LOCAL, silent.port)


async def test_refused_dial_names_host_and_port(silent: Silent) -> None:
    silent.close()
    with pytest.raises(ConnectionError, match=f"^{LOCAL} port {silent.port}: Connection refused$"):
        await dial(LOCAL, silent.port)
