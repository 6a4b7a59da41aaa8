"""Concurrent callers share one greeting and one dial per member, even if some are cancelled."""

import socket

import pytest
import trio
import trio.testing
from trio.testing import MockClock

from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange import Endpoint, TlsConnectionPool
from swarmp2p.dataplane.content.exchange.tls_client import (
    MAX_REDIAL_DELAY,
    SLOW_DIAL_FAILURE_SECONDS,
)
from swarmp2p.dataplane.dialing.dialer import Route
from tests.dataplane.content.tls import Join


class SlowPeer:
    """A connection pool to a member that answers greetings only after `answers` is set."""

    def __init__(self, join: Join) -> None:
        self.mine, self.other = join("mine"), join("other")
        self.now = 100.0
        self.answers = trio.Event()
        self.ways: list[Route] | None = None
        """Overrides the routes. None selects direct TCP."""
        self.greeted = self.dialled = 0
        self._routes = self.mine.dialer._routes
        self.mine.dialer._routes = self._ways
        self.links = TlsConnectionPool(self.mine.dialer, self._greet, clock=lambda: self.now)

    async def _greet(self, _: Address) -> Endpoint:
        self.greeted += 1
        await self.answers.wait()
        self.other.pins.pin(self.mine.address, self.mine.certificate)
        return self.other.endpoint

    def _ways(self, *args: object) -> list[Route]:
        self.dialled += 1
        return self._routes(*args) if self.ways is None else self.ways

    async def tell(self, message: bytes) -> bool | None:
        return await self.links.send_message(self.other.address, "round", message, 30)


async def test_dial_continues_after_the_sender_is_cancelled(join: Join) -> None:
    slow = SlowPeer(join)
    for _ in range(3):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(slow.tell, b"given up")
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
    slow.answers.set()
    assert await slow.tell(b"told")
    assert slow.other.heard == [(slow.mine.address, "round", b"told")]
    assert (slow.greeted, slow.dialled) == (1, 1)
    slow.links.close()


async def test_waiting_messages_share_one_connection(join: Join, mock_clock: MockClock) -> None:
    slow = SlowPeer(join)
    messages = [bytes([number]) for number in range(20)]
    async with trio.open_nursery() as nursery:  # the clock is frozen, so nothing times out
        for message in messages:
            nursery.start_soon(slow.tell, message)
        await trio.testing.wait_all_tasks_blocked()
        slow.answers.set()
    assert sorted(message for _, _, message in slow.other.heard) == messages
    assert (slow.greeted, slow.dialled) == (1, 1)
    slow.links.close()


async def test_close_idle_keeps_the_most_recently_used_connections(join: Join) -> None:
    mine, others = join("mine"), {(each := join(name)).address: each for name in "abc"}
    dialled: list[Address] = []

    async def greet(peer: Address) -> Endpoint:
        others[peer].pins.pin(mine.address, mine.certificate)
        return others[peer].endpoint

    def ways(peer: Address, *args: object) -> list[Route]:
        dialled.append(peer)
        return routes(peer, *args)

    routes = mine.dialer._routes
    mine.dialer._routes = ways
    links, (a, b, c) = TlsConnectionPool(mine.dialer, greet), others
    for peer in (a, b, c, a):
        assert await links.send_message(peer, "round", b"before", 30)
    links.close_idle(2)
    for peer in (a, b, c):
        assert await links.send_message(peer, "round", b"after", 30)
    assert dialled == [a, b, c, b]
    links.close_idle_except(b)
    for peer in (a, b, c):
        assert await links.send_message(peer, "round", b"at last", 30)
    assert dialled[4:] == [a, c]
    links.close()


@pytest.mark.exact_timeouts
async def test_redial_after_a_slow_failure_does_not_block_callers(join: Join) -> None:
    slow = SlowPeer(join)

    async def leads_nowhere() -> socket.socket:
        slow.now += 2 * SLOW_DIAL_FAILURE_SECONDS
        raise TimeoutError

    slow.answers.set()
    slow.ways = [Route("nowhere", leads_nowhere)]
    assert await slow.tell(b"in vain") is None
    slow.ways, slow.answers, slow.now = None, trio.Event(), slow.now + MAX_REDIAL_DELAY
    assert await slow.tell(b"at once") is None
    assert await slow.links.connect(slow.other.address) is None
    slow.answers.set()
    while not await slow.tell(b"told"):
        await trio.sleep(0.001)
    assert [message for _, _, message in slow.other.heard] == [b"told"]
    assert slow.greeted == 2
    slow.links.close()


async def test_failed_endpoint_is_not_redialled_if_the_greeting_returns_it_again(join: Join) -> None:
    slow = SlowPeer(join)
    slow.answers.set()
    slow.ways = []
    slow.links.update_endpoint(slow.other.address, slow.other.endpoint)
    assert await slow.links.connect(slow.other.address) is None
    assert (slow.greeted, slow.dialled) == (1, 1)
    slow.links.close()
