"""Tests of the embedded chain when requests arrive faster than it can execute them."""

import json
import threading
from contextlib import asynccontextmanager, closing

import pytest
import trio
from trio.testing import memory_stream_pair, wait_all_tasks_blocked

from swarmp2p.control.devchain.embedded import server
from swarmp2p.control.devchain.embedded.evm import EmbeddedChain
from swarmp2p.control.devchain.embedded.rpc_methods import RpcDispatcher
from tests.control.devchain.test_busy_chain import ECHO, deployment, funded


class BlockedChain(EmbeddedChain):
    """A chain that executes no call or estimate until it is released, and records their order."""

    def __init__(self, folder):
        super().__init__(folder)
        self.released = threading.Event()
        self.executed = []

    def _simulate(self, call, header):
        self.released.wait()
        self.executed.append(call.data.decode())
        return super()._simulate(call, header)


@pytest.fixture
def chain(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "ABANDONED_REQUEST_GRACE", 0)
    with closing(BlockedChain(tmp_path)) as chain:
        yield chain


def labeled(label):
    return [ECHO | {"data": "0x" + label.encode().hex()}]


@asynccontextmanager
async def overloaded(chain):
    """Yield a function that sends a request to a busy chain. On exit, the chain works through its queue."""
    http = server._JsonRpcHttpServer(RpcDispatcher(chain), {"localhost"})

    async def send(method, params, *, client=None, connection="close"):
        if client is None:
            client, server_end = memory_stream_pair()
            nursery.start_soon(http.serve, server_end)
        body = json.dumps({"id": 1, "method": method, "params": params})
        await client.send_all(
            f"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nConnection: {connection}\r\n"
            f"Content-Length: {len(body)}\r\n\r\n{body}".encode()
        )
        await wait_all_tasks_blocked()
        return client

    async with trio.open_nursery() as nursery:
        try:
            await send("eth_estimateGas", labeled("running"))
            yield send
            await wait_all_tasks_blocked()
        finally:
            chain.released.set()


@pytest.mark.parametrize("method", ["eth_call", "eth_estimateGas"])
async def test_requests_of_clients_that_gave_up_are_not_executed(chain, method):
    async with overloaded(chain) as send:
        abandoned = await send(method, labeled("abandoned"))
        retry = await send(method, labeled("retry"))
        await abandoned.aclose()
    assert chain.executed == ["running", "retry"]
    assert b'"result"' in await retry.receive_some()


async def test_reads_overtake_estimates_and_the_newest_estimate_runs_first(chain):
    async with overloaded(chain) as send:
        await send("eth_estimateGas", labeled("older"))
        await send("eth_estimateGas", labeled("newer"))
        await send("eth_call", labeled("read"))
    assert chain.executed == ["running", "read", "newer", "older"]


async def test_a_transaction_is_mined_although_its_client_gave_up(chain):
    (account,) = funded(chain, 1)
    async with overloaded(chain) as send:
        client = await send(*deployment(account))
        await client.aclose()
    assert chain.nonce(bytes.fromhex(account.address[2:])) == 1


async def test_a_canceled_read_does_not_lose_the_transactions_that_it_was_about_to_mine(chain, monkeypatch):
    (account,) = funded(chain, 1)
    dispatch, mine, scopes = RpcDispatcher.dispatch, RpcDispatcher._mine, {}

    async def cancelable_dispatch(self, request):
        with trio.CancelScope() as scopes[request["method"]]:
            return await dispatch(self, request)

    async def cancel_and_mine(self, function):
        scopes["eth_call"].cancel()
        return await mine(self, function)

    monkeypatch.setattr(RpcDispatcher, "dispatch", cancelable_dispatch)
    monkeypatch.setattr(RpcDispatcher, "_mine", cancel_and_mine)
    async with overloaded(chain) as send:
        await send("eth_call", labeled("canceled"))
        sender = await send(*deployment(account))
    assert chain.executed == ["running"]
    assert b'"result"' in await sender.receive_some()


async def test_a_request_that_is_pipelined_behind_a_slow_one_is_answered(chain):
    async with overloaded(chain) as send:
        client = await send("eth_call", labeled("first"), connection="keep-alive")
        await send("eth_call", labeled("second"), client=client)
    assert chain.executed == ["running", "first", "second"]
    assert (await client.receive_some()).count(b'"result"') == 2
