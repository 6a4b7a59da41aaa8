"""Handling of responses in which Besu 26.8 differs from geth."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import httpx
import pytest
import trio
from trio.abc import Clock

from swarmp2p.common.identity import Key
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.accounts import Transaction
from swarmp2p.control.chain.fees import GasFeeOffer
from swarmp2p.control.chain.history import decode_direct_contract_call, read_logs
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.transactions import TransactionSender
from swarmp2p.core.errors import ChainUnreachable, TransactionFailed
from tests.control.chain.fake_node import Pool, node

KEY, TO = Key.from_seed("besu"), b"\x05" * 20
NOT_IN_SYNC = "Transaction pool not enabled. (Either txpool explicitly disabled, or node not yet in sync)."


@asynccontextmanager
async def sender(answers: Any, *hosts: str) -> AsyncIterator[TransactionSender]:
    async with RpcClient([f"http://{host}" for host in hosts or "a"], chain_id=1, transport=node(answers)) as rpc:
        yield TransactionSender(rpc, KEY.secret, load_compiled_contract())


def refusing(pool: Pool, *refused: Any, method: str = "eth_sendRawTransaction") -> Callable[[str, Any], Any]:
    """Wrap `pool` so that node "a" first answers `method` with the given errors."""
    left = list(refused)

    def answers(host: str, body: dict[str, Any]) -> Any:
        return left.pop(0) if left and (host, body["method"]) == ("a", method) else pool(host, body)

    return answers


def free_pool() -> Pool:
    return Pool(least_tip=0, base_fee=0, account=KEY.address)


async def test_gas_is_estimated_at_the_latest_block() -> None:
    """Besu would take the pending one, whose time is 12 seconds after the latest: deadlines were over too early."""
    pool, asked = free_pool(), []

    def answers(host: str, body: dict[str, Any]) -> Any:
        if body["method"] == "eth_estimateGas":
            asked.append(body["params"])
            return "0x5208"
        return pool(host, body)

    async with sender(answers) as only:
        await only.send("submit:1", TO, b"data")
    assert [params[1:] for params in asked] == [["latest"]]


async def test_new_chain_falls_back_to_estimating_gas_at_the_next_block() -> None:
    """A constructor cannot read the hash of the genesis block's parent."""
    pool, revert = free_pool(), JsonRpcResponseError("", 3, "Execution reverted", b"")
    async with sender(refusing(pool, revert, method="eth_estimateGas")) as only:
        await only.send("deploy", None, b"code")
        assert len(pool.mined) == 1
    pool.blocks += [[] for _ in range(10)]
    async with sender(refusing(pool, revert, method="eth_estimateGas")) as only:
        with pytest.raises(TransactionFailed):
            await only.send("deploy", None, b"code")
    assert len(pool.mined) == 1


@pytest.mark.parametrize(
    ("code", "message", "name", "mend"),
    [
        (-32004, "Upfront cost exceeds account balance", "InsufficientFunds", "Transfer funds to the account"),
        (-32007, "Sender account not authorized to send transactions", "NotAuthorized", "allow the account"),
        (-32000, "Wrong chainId", "Wrong chainId", ""),
        (-32000, "Transaction fee cap exceeded", "Transaction fee cap exceeded", ""),
    ],
)
async def test_rejected_transaction_fails_without_retry(code: int, message: str, name: str, mend: str) -> None:
    pool = free_pool()
    async with sender(refusing(pool, JsonRpcResponseError("", code, message, b""))) as only:
        with pytest.raises(TransactionFailed) as caught:
            await only.send("submit:1", TO, b"data")
    assert caught.value.error == name
    assert mend in caught.value.hint
    assert "may have been accepted" not in str(caught.value)
    assert not pool.mined


@pytest.mark.parametrize("message", [NOT_IN_SYNC, "Initial sync is still in progress"])
async def test_syncing_node_is_skipped_or_waited_for(message: str, autojump_clock: Clock) -> None:
    for hosts in ("ab", "a"):
        pool, later = free_pool(), JsonRpcResponseError("", -32002, message, b"")
        async with sender(refusing(pool, later, later), *hosts) as only:
            await only.send("submit:1", TO, b"data")
        assert [t.data for t in pool.mined] == [b"data"]


async def test_host_allowlist_error_is_reported(autojump_clock: Clock) -> None:
    refusal = httpx.Response(403, json={"message": "Host not authorized."})
    async with RpcClient(["http://a"], transport=node(lambda *_: refusal)) as rpc:
        with pytest.raises(ChainUnreachable, match="HTTP 403: Host not authorized"):
            await rpc.block_number()


async def test_replaced_transaction_is_resent_when_gas_is_free(autojump_clock: Clock) -> None:
    """Besu accepts any replacement with the same nonce, since a 10% bump of a zero fee is zero."""
    pool = free_pool()
    pool.mining = False

    async def of_another_process() -> None:
        await trio.sleep(1.0)
        pool.pool.clear()
        pool.blocks.append([Transaction(0, TO, b"other", 21_000, GasFeeOffer(None)).sign(KEY.secret, 1)])
        pool.mining = True

    async with sender(pool) as only, trio.open_nursery() as nursery:
        nursery.start_soon(of_another_process)
        receipt = await only.send("submit:1", TO, b"data")
    assert [t.data for t in pool.mined] == [b"other", b"data"]
    assert receipt.block_number == 2


@pytest.mark.parametrize("message", ["Invalid params", "block range extends beyond current head block"])
async def test_log_query_waits_for_a_lagging_node(message: str, autojump_clock: Clock) -> None:
    """The messages are those of Besu and geth."""
    begun, spans = trio.current_time(), []

    def lagging(host: str, body: dict[str, Any]) -> Any:
        head = 7 if trio.current_time() < begun + 2 else 9
        if body["method"] == "eth_blockNumber":
            return hex(head)
        spans.append(tuple(int(body["params"][0][name], 16) for name in ("fromBlock", "toBlock")))
        return JsonRpcResponseError("", -32602, message, b"") if spans[-1][1] > head else []

    async with RpcClient(["http://a"], transport=node(lagging)) as rpc:
        assert await read_logs(rpc, TO, [b"\x02" * 32], 0, 9) == []
        assert spans == [(0, 9), (0, 9)]
        assert rpc.blocks_at_once > 10


def test_deployment_without_a_to_field_is_not_a_contract_call() -> None:
    """Besu before 26.10 omits the field instead of returning null."""
    assert decode_direct_contract_call("enrol", {"from": "0x" + "01" * 20, "input": "0x"}, TO) is None
