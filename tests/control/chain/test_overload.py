"""Clients slow down for an overloaded node instead of multiplying their requests."""

import json
import random
from unittest.mock import patch

import httpx
import pytest
import trio
import trio.testing

from swarmp2p.common import retries
from swarmp2p.common.retries import RetryPolicy
from swarmp2p.control.chain.failover import retry_while_overloaded
from swarmp2p.control.chain.rpc import RpcClient, passing_on
from swarmp2p.core.errors import ChainUnreachable

CLIENTS, INTERVAL, CAPACITY = 10, 4, 4.0
USUAL = CLIENTS * 60 // INTERVAL


class QueueingNode(httpx.AsyncBaseTransport):
    """The worst kind of server: it refuses nothing, and also works on requests that their clients have abandoned."""

    def __init__(self, minutes):
        self.requests, self._free_at = [0] * minutes, 0.0

    async def handle_async_request(self, request):
        now = trio.current_time()
        self.requests[int(now // 60)] += 1
        start = max(now, self._free_at)
        self._free_at = start + (10 if 60 <= start < 120 else 1) / CAPACITY
        with trio.move_on_after(request.extensions["timeout"]["read"]):
            await trio.sleep_until(self._free_at)
            return httpx.Response(200, json={"id": json.loads(request.content)["id"], "result": "0x1"})
        raise httpx.ReadTimeout("")


def simulate(minutes):
    """Return the requests and the finished operations per minute. Operations begin whether or not others have ended."""
    node, finished = QueueingNode(minutes), [0] * minutes

    async def operation(rpc):
        await retry_while_overloaded(rpc.block_number)
        finished[int(trio.current_time() // 60)] += 1

    async def main():
        clients = [RpcClient(["http://node.test"], chain_id=1, transport=node) for _ in range(CLIENTS)]
        async with trio.open_nursery() as nursery:
            for index in range(USUAL * minutes):
                await trio.sleep_until(index * 60 / USUAL)
                nursery.start_soon(operation, clients[index % CLIENTS])
            await trio.sleep(1.2 / CAPACITY)
            nursery.cancel_scope.cancel()

    with patch.object(retries, "_rng", random.Random(0)):
        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    return node.requests, finished


@pytest.mark.integration
def test_a_minute_at_a_tenth_of_the_capacity_causes_no_retry_storm():
    requests, finished = simulate(6)
    assert finished[1] < USUAL / 5
    # The count runs from the drop, because the minute after it also carries the postponed operations.
    assert all(sum(requests[1 : 1 + minutes]) <= 1.5 * USUAL * minutes for minutes in range(1, 6))
    assert requests[-1] == finished[-1] == USUAL
    assert sum(finished) == USUAL * 6


@pytest.mark.integration
def test_the_node_does_not_recover_if_timeouts_are_fixed_and_free(monkeypatch):
    monkeypatch.setattr(RetryPolicy, "record_timeout", lambda *_: None)
    monkeypatch.setattr(RetryPolicy, "record_response", lambda *_: None)
    requests, finished = simulate(3)
    assert requests[-1] > 3 * USUAL
    assert finished[-1] == 0


async def test_waiting_outlasts_an_overloaded_node_but_not_a_stopped_one(autojump_clock, caplog):
    def respond(request):
        if trio.current_time() > 1000:
            raise httpx.ConnectError("connection refused")
        if trio.current_time() < 900:
            return httpx.Response(503, headers={"retry-after": "30"})
        return httpx.Response(200, json={"id": json.loads(request.content)["id"], "result": "0x7"})

    rpc = RpcClient(["http://node.test"], transport=httpx.MockTransport(respond))
    assert await retry_while_overloaded(rpc.block_number) == 7
    assert "Waiting for the blockchain node" in caplog.text
    await trio.sleep(200)
    with pytest.raises(ChainUnreachable, match="connection refused"):
        await retry_while_overloaded(rpc.block_number)


async def test_waiting_for_a_node_that_stays_busy_ends(autojump_clock):
    rpc = RpcClient(["http://node.test"], transport=httpx.MockTransport(lambda _: httpx.Response(503)))
    with pytest.raises(ChainUnreachable, match="may be overloaded"):
        await retry_while_overloaded(rpc.block_number)
    assert 1800 <= trio.current_time() < 2000


async def test_a_members_proxy_learns_to_wait_for_a_slow_node(autojump_clock):
    async def respond(request):
        await trio.sleep(9)
        return httpx.Response(200, json={"id": 1, "result": "0x7"})

    forward = passing_on(RpcClient(["http://node.test"], transport=httpx.MockTransport(respond)))
    request = b'{"id": 1, "method": "eth_blockNumber", "params": []}'
    assert [(await forward(request))[0] for _ in range(20)] == [503] + [200] * 19
