"""Tests of the embedded chain when requests arrive faster than it can execute them."""

import json
import re
import threading
from contextlib import asynccontextmanager, closing

import pytest
import trio
from trio.testing import memory_stream_pair, wait_all_tasks_blocked

from swarmp2p.control.devchain.embedded import rpc_methods, server
from swarmp2p.control.devchain.embedded.evm import EmbeddedChain
from swarmp2p.control.devchain.embedded.rpc_methods import RpcDispatcher
from tests.control.devchain.busy_chain_support import ECHO, deployment, funded, together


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
    monkeypatch.setattr(server, "ABANDONED_REQUEST_GRACE_SECONDS", 0)
    with closing(BlockedChain(tmp_path)) as chain:
        yield chain


def labeled(label):
    return [ECHO | {"data": "0x" + label.encode().hex()}]


@asynccontextmanager
async def overloaded(chain):
    """Yield a function that sends a request to a busy chain. On exit, the chain works through its queue."""
    http = server._JsonRpcHttpServer(RpcDispatcher(chain), {"localhost"})

    async def send(method, *params, client=None, connection="close"):
        if client is None:
            client, server_end = memory_stream_pair()
            nursery.start_soon(http.serve, server_end)
        batch = [{"id": id_, "method": method, "params": each} for id_, each in enumerate(params)]
        body = json.dumps(batch if len(batch) > 1 else batch[0])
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


async def test_a_client_that_only_stopped_sending_receives_its_response(chain):
    async with overloaded(chain) as send:
        client = await send("eth_call", labeled("waiting"))
        await client.send_eof()
    assert chain.executed == ["running", "waiting"]
    assert (await client.receive_some()).startswith(b"HTTP/1.1 200 ")


async def test_reads_alternate_with_estimates_and_the_newest_estimate_runs_first(chain):
    async with overloaded(chain) as send:
        await send("eth_estimateGas", labeled("older"))
        await send("eth_estimateGas", labeled("newer"))
        await send("eth_call", labeled("first read"))
        await send("eth_call", labeled("second read"))
        await send("eth_call", labeled("third read"))
    assert [label for label in chain.executed if "read" not in label] == ["running", "newer", "older"]
    assert chain.executed.index("first read") < chain.executed.index("newer") < chain.executed.index("third read")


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


async def test_the_calls_of_a_batch_queue_together_up_to_a_limit(chain):
    labels = [str(number) for number in range(20)]
    async with overloaded(chain) as send:
        client = await send("eth_call", *map(labeled, labels))
        await send("eth_call", labeled("other client"))
    assert chain.executed.index("other client") == 1 + 16
    responses = json.loads((await client.receive_some()).partition(b"\r\n\r\n")[2])
    assert [bytes.fromhex(response["result"][2:]).decode() for response in responses] == labels


def emit_log(account, nonce):
    """Return a transaction that emits one log, whose topic is the nonce."""
    return deployment(account, nonce, code=f"0x60{nonce:02x}60006000a1")


async def test_recent_blocks_are_read_without_the_lock_and_equal_the_stored_ones(chain, monkeypatch):
    monkeypatch.setattr(rpc_methods, "_MAX_RECENT_ENTRIES", 2)
    accounts, dispatcher = funded(chain, 2), RpcDispatcher(chain)
    for nonce in range(3):
        await together(dispatcher, [emit_log(account, nonce) for account in accounts])
    assert list(dispatcher._recent_blocks) == [4, 5]
    recent = [
        ("eth_getLogs", [{"fromBlock": "0x4"}]),
        ("eth_getLogs", [{"fromBlock": "0x4", "toBlock": "0x9", "topics": [f"0x{1:064x}"]}]),
        ("eth_getLogs", [{"address": accounts[0].address}]),
        ("eth_getBlockByNumber", ["0x4", False]),
        ("eth_getBlockByNumber", ["latest", False]),
        ("eth_gasPrice", []),
    ]
    others = [
        ("eth_getLogs", [{"fromBlock": "0x3"}]),
        ("eth_getLogs", [{"blockHash": "0x" + bytes(chain.blocks.header(4).hash).hex()}]),
        ("eth_getLogs", [None]),
        *(("eth_getBlockByNumber", params) for params in (["earliest", False], ["0x6", False], ["latest", True])),
    ]
    stored = await together(RpcDispatcher(chain), recent + others)
    assert [len(response["result"]) for response in stored[:3]] == [4, 2, 0]
    assert await together(dispatcher, recent + others) == stored
    monkeypatch.delattr(dispatcher, "_chain_lock")
    assert await together(dispatcher, recent) == stored[: len(recent)]


@pytest.mark.integration
async def test_a_member_that_reads_several_rounds_late_does_not_queue_for_the_chain(chain, monkeypatch):
    monkeypatch.setattr(rpc_methods, "_RECENT_ENTRIES_PER_SENDER", 3)
    monkeypatch.setattr(rpc_methods, "BLOCKS_PER_LOG_SCAN_BATCH", 1)
    accounts, dispatcher, lookups = funded(chain, 4), RpcDispatcher(chain), []
    chain.pop_newly_mined()
    for nonce in range(7):
        sent = await together(dispatcher, [emit_log(account, nonce) for account in accounts])
        lookups += [("eth_getTransactionByHash", [response["result"]]) for response in sent]
        first_block = chain.blocks.head.block_number - min(nonce, 2)
        reads = [*lookups[-12:], ("eth_getLogs", [{"fromBlock": hex(first_block)}])]
        stored = await together(RpcDispatcher(chain), reads)
        assert all(response["result"] for response in stored)
        with monkeypatch.context() as patch:
            patch.delattr(dispatcher, "_chain_lock")
            assert await together(dispatcher, reads) == stored
    assert len(dispatcher._recent_transactions) == 12

    await together(dispatcher, [deployment(accounts[0], 7, code="0x" + "00" * 20_000)])
    assert len(dispatcher._recent_transactions) == len(dispatcher._recent_blocks) == 3


async def test_waiting_readers_share_a_result_although_a_transaction_is_mined_next(chain):
    (account,) = funded(chain, 1)
    dispatcher, read = RpcDispatcher(chain), ("eth_call", labeled("state"))
    responses = []

    async def request(*requests):
        responses.extend(await together(dispatcher, list(requests)))

    async with trio.open_nursery() as nursery:
        for requests in ([read], [deployment(account)], [read, read]):
            nursery.start_soon(request, *requests)
            await wait_all_tasks_blocked()
        chain.released.set()
    assert chain.executed == ["state"]
    assert [response["result"] for response in responses].count("0x" + b"state".hex()) == 3
    await request(read)
    assert chain.executed == ["state", "state"], "A read that arrives after the block must see the new state."


@pytest.mark.parametrize("is_full", [False, True])
async def test_reads_are_told_when_to_come_back_if_the_queue_is_slow_or_full(chain, mock_clock, monkeypatch, is_full):
    async with overloaded(chain) as send:
        await send("eth_call", labeled("queued"))
        if is_full:
            monkeypatch.setattr(rpc_methods, "MAX_QUEUED_READS", 1)
        else:
            mock_clock.jump(6)
        async with await send("eth_call", labeled("refused")) as client:
            response = await client.receive_some()
        await send("eth_estimateGas", labeled("finalize"))
    assert response.startswith(b"HTTP/1.1 503")
    assert 5 <= int(re.search(rb"retry-after: (\d+)", response)[1]) <= 12
    assert sorted(chain.executed) == ["finalize", "queued", "running"]
