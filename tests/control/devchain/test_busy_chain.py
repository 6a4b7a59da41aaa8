"""Concurrent requests to the embedded chain: equal calls run once, and transactions share a block."""

import threading
from collections.abc import Sequence
from functools import partial
from typing import Any

import pytest
import trio
import trio.testing
from eth_account import Account

from swarmp2p.control.devchain.embedded import rpc_methods as methods_module
from swarmp2p.control.devchain.embedded.blocks import BlockHistory, ChainRequestRefusedError
from swarmp2p.control.devchain.embedded.evm import BLOCK_GAS_LIMIT
from swarmp2p.control.devchain.embedded.rpc_methods import RpcDispatcher
from tests.control.devchain.busy_chain_support import ECHO, Counting, deployment, funded, together
from tests.control.devchain.busy_chain_support import chain as chain


async def test_equal_calls_are_run_once_between_blocks(chain: Counting) -> None:
    methods = RpcDispatcher(chain)
    for runs in (1, 2):
        for block in ("latest", hex(chain.blocks.head.block_number)):
            answers = await together(methods, [("eth_call", [ECHO, block])] * 5)
            assert [answer["result"] for answer in answers] == ["0x1234"] * 5
        assert len(chain.runs) == runs
        await methods.dispatch({"id": 1, "method": "swarm_faucet", "params": ["0x" + "11" * 19 + f"{runs:02x}"]})


async def test_filtered_long_poll_delays_unrelated_blocks(chain: Counting) -> None:
    methods, (own, other) = RpcDispatcher(chain), funded(chain, 2)
    await together(methods, [deployment(other)])
    seen, told = chain.blocks.head.block_number, {}

    async def wait(seconds: float) -> None:
        only = {"seconds": seconds, "topics": ["0x" + "77" * 32], "from": own.address}
        (answer,) = await together(methods, [("swarm_waitForBlock", [seen, 30, only])])
        told[seconds] = int(answer["result"], 16)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait, 30)
        await together(methods, [deployment(other, 1)])
        await wait(0.01)
        await together(methods, [deployment(own)])
    assert told == {0.01: seen + 1, 30: seen + 2}
    for wrong in ([], {}, {"seconds": -1}, {"seconds": 1, "topics": ["0x12"]}):
        (answer,) = await together(methods, [("swarm_waitForBlock", [seen, 1, wrong])])
        assert answer["error"]["code"] == methods_module.INVALID_PARAMS


async def test_block_is_decoded_once_for_concurrent_log_queries(
    chain: Counting, monkeypatch: pytest.MonkeyPatch
) -> None:
    methods, (account,) = RpcDispatcher(chain), funded(chain, 1)
    await together(methods, [deployment(account)])
    decoded, block = [], chain.blocks.block
    monkeypatch.setattr(chain.blocks, "block", lambda number: decoded.append(number) or block(number))
    await together(methods, [("eth_getLogs", [{"fromBlock": hex(first)}]) for first in range(3)])
    assert sorted(decoded) == [0, 1, 2]


async def test_transactions_share_a_block_and_each_has_its_own_answer(chain: Counting) -> None:
    methods, accounts = RpcDispatcher(chain), funded(chain, 3)
    before = chain.blocks.head.block_number
    answers = await together(
        methods, [deployment(accounts[0]), deployment(accounts[1], nonce=5), deployment(accounts[2])]
    )
    assert chain.blocks.head.block_number == before + 1
    assert "nonce too high" in answers[1]["error"]["message"]
    hashes = [("eth_getTransactionReceipt", [answers[at]["result"]]) for at in (0, 2)]
    receipts = [answer["result"] for answer in await together(methods, hashes)]
    first, second = sorted(receipts, key=lambda receipt: receipt["transactionIndex"])
    assert (first["status"], first["transactionIndex"]) == ("0x1", "0x0")
    assert (second["status"], second["transactionIndex"]) == ("0x1", "0x1")
    assert int(second["cumulativeGasUsed"], 16) == int(first["gasUsed"], 16) + int(second["gasUsed"], 16)


async def test_invalid_transaction_does_not_affect_concurrent_ones(chain: Counting) -> None:
    methods, accounts = RpcDispatcher(chain), funded(chain, 2)
    poor = Account.from_key("0x" + "09" * 32)
    answers = await together(methods, [deployment(account) for account in (accounts[0], poor, accounts[1])])
    assert ["error" in answer for answer in answers] == [False, True, False]
    assert "insufficient funds" in answers[1]["error"]["message"]


def test_transactions_of_one_account_follow_each_other_in_a_block(chain: Counting) -> None:
    (account,) = funded(chain, 1)
    before = chain.blocks.head.block_number
    raws = [bytes.fromhex(deployment(account, nonce)[1][0][2:]) for nonce in range(3)]
    assert all(isinstance(outcome, bytes) for outcome in chain.send(raws))
    assert (chain.blocks.head.block_number, len(chain.blocks.block(None).transactions)) == (before + 1, 3)


def test_transactions_over_the_block_gas_limit_go_into_later_blocks(chain: Counting) -> None:
    before = chain.blocks.head.block_number + 3
    raws = [bytes.fromhex(deployment(account, gas=BLOCK_GAS_LIMIT)[1][0][2:]) for account in funded(chain, 3)]
    assert all(isinstance(outcome, bytes) for outcome in chain.send(raws))
    assert chain.blocks.head.block_number == before + 3


async def test_queued_read_sees_transactions_sent_while_it_waited(
    chain: Counting, monkeypatch: pytest.MonkeyPatch
) -> None:
    methods, (first, second, third) = RpcDispatcher(chain), funded(chain, 3)
    await together(methods, [deployment(third)])
    send, go_on = chain.send, threading.Event()

    def slowly(raws: Sequence[bytes]) -> list[bytes | ChainRequestRefusedError]:
        assert go_on.wait(600)
        return send(raws)

    monkeypatch.setattr(chain, "send", slowly)
    counted: list[Any] = []

    async def count() -> None:
        asked = ("eth_getTransactionCount", ["0x" + second.address[2:], "latest"])
        counted.extend(await together(methods, [asked]))

    async with trio.open_nursery() as nursery:
        for step in (
            partial(together, methods, [deployment(first)]),
            count,
            partial(together, methods, [deployment(second)]),
        ):
            nursery.start_soon(step)
            await trio.testing.wait_all_tasks_blocked()
        # An account without queued transactions gets its nonce immediately.
        (nonce,) = await together(methods, [("eth_getTransactionCount", ["0x" + third.address[2:], "pending"])])
        assert nonce["result"] == "0x1"
        go_on.set()
    assert [answer["result"] for answer in counted] == ["0x1"]


async def test_cached_receipts_and_nonces_match_the_stored_ones(chain: Counting) -> None:
    methods, accounts = RpcDispatcher(chain), funded(chain, 2)
    sent = await together(methods, [deployment(accounts[0]), deployment(accounts[1], gas=60_000)])
    questions: list[tuple[str, list[Any]]] = [("eth_getTransactionReceipt", [answer["result"]]) for answer in sent]
    questions += [("eth_getTransactionCount", ["0x" + each.address[2:], "latest"]) for each in accounts]
    known = await together(methods, questions)
    assert known == await together(RpcDispatcher(chain), questions)
    assert [answer["result"]["status"] for answer in known[:2]] == ["0x1", "0x0"]


async def test_internal_mining_error_is_reported_to_senders(chain: Counting, monkeypatch: pytest.MonkeyPatch) -> None:
    methods, accounts = RpcDispatcher(chain), funded(chain, 1)

    def broken(_: Any) -> Any:
        raise OSError("the disk is gone")

    with monkeypatch.context() as patched:
        patched.setattr(chain, "send", broken)
        call, sent = await together(methods, [("eth_call", [ECHO, "latest"]), deployment(accounts[0])])
    assert call["result"] == "0x1234"
    assert "see the chain's log" in sent["error"]["message"]
    (again,) = await together(methods, [deployment(accounts[0])])
    assert "result" in again


async def test_long_log_scan_does_not_block_other_requests(chain: Counting, monkeypatch: pytest.MonkeyPatch) -> None:
    """Training must continue while a dashboard reads the swarm's whole history."""
    monkeypatch.setattr(methods_module, "BLOCKS_PER_LOG_SCAN_BATCH", 2)
    monkeypatch.setattr(methods_module, "_MAX_RECENT_ENTRIES", 2)
    methods, begun, others_wait = RpcDispatcher(chain), trio.Event(), threading.Event()
    account = funded(chain, 1)[0]
    for nonce in range(6):
        await together(methods, [deployment(account, nonce)])
    token, logs_of, looked, looked_before = (
        trio.lowlevel.current_trio_token(),
        methods_module._iter_block_logs_matching_filter,
        [],
        [],
    )

    def slowly(blocks: BlockHistory, number: int, wanted: Any) -> Any:
        token.run_sync_soon(begun.set)
        others_wait.wait()
        looked.append(number)
        return logs_of(blocks, number, wanted)

    def call(*_: Any, **__: Any) -> bytes:
        looked_before.extend(looked)
        return b""

    monkeypatch.setattr(methods_module, "_iter_block_logs_matching_filter", slowly)
    monkeypatch.setattr(chain, "call", call)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(together, methods, [("eth_getLogs", [{"fromBlock": "0x1"}])])
        await begun.wait()
        nursery.start_soon(together, methods, [("eth_call", [ECHO, "latest"])])
        await trio.testing.wait_all_tasks_blocked()
        others_wait.set()
    assert looked_before == [1, 2]
    assert looked == list(range(1, chain.blocks.head.block_number + 1))


async def test_lookups_of_recent_transactions_do_not_queue_for_the_chain(chain, monkeypatch):
    accounts = funded(chain, 3)
    methods, turns = RpcDispatcher(chain), []
    hashes = [answer["result"] for answer in await together(methods, [deployment(account) for account in accounts])]
    batch = [
        {"id": id_, "method": "eth_getTransactionByHash", "params": [hash_]}
        for id_, hash_ in enumerate([*hashes, "0x" + "00" * 32, "invalid"])
    ]
    expected = [await methods.dispatch(request) for request in batch]
    assert [answer["result"]["hash"] for answer in expected[:3]] == hashes
    assert await methods.dispatch(batch) == expected
    run_locked = methods._run_locked
    monkeypatch.setattr(methods, "_run_locked", lambda function: turns.append(function) or run_locked(function))
    assert await methods.dispatch(batch[:-1]) == expected[:-1]
    assert len(turns) == 1  # Only the unknown hash needs the chain.


async def test_a_failed_lookup_in_a_batch_affects_only_its_own_response(chain, monkeypatch):
    def find_transaction(hash_):
        if any(hash_):
            raise OSError("The database is damaged.")

    monkeypatch.setattr(chain.blocks, "find_transaction", find_transaction)
    batch = [{"id": id_, "method": "eth_getTransactionByHash", "params": [f"0x{id_:064x}"]} for id_ in range(2)]
    unknown, failed = await RpcDispatcher(chain).dispatch(batch)
    assert unknown == {"jsonrpc": "2.0", "id": 0, "result": None}
    assert (failed["id"], failed["error"]["code"]) == (1, -32603)
