"""Transactions on a fake node that is based on CometBFT, such as evmd."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.abc import Clock

from swarmp2p import timeouts
from swarmp2p.control.chain.accounts import Transaction, decode_transaction
from swarmp2p.control.chain.faucet import transfer_native_currency
from swarmp2p.control.chain.fees import GasFeeOffer
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.errors import ChainUnreachable, TransactionFailed
from tests.control.chain.fake_node import Pool, node
from tests.control.chain.sender_support import KEY, TO, left_behind, no_threads, pending, sender  # noqa: F401

pytestmark = pytest.mark.usefixtures("no_threads")

NOT_FOUND = "GetTxByEthHash 0x12: ethereum tx not found"
NO_RECEIPT = [NOT_FOUND, "GetTxByEthHash 0x12: invalid ethereum tx", "tx not found, hash: 0x12"]
IN_FLIGHT = "in-flight transaction limit reached for delegated accounts"


def error(message: str) -> JsonRpcResponseError:
    return JsonRpcResponseError("", -32000, message, b"")


@dataclass
class Evmd(Pool):
    """Free gas, no replacements, no nonce gaps. `one_at_a_time` allows one pending transaction, as in 0.7.3."""

    least_tip: int = 0
    base_fee: int = 0
    mining: bool = False
    account: bytes = KEY.address
    no_receipt: str = NOT_FOUND
    has_it: str = ": tx already in mempool"
    one_at_a_time: bool = False

    def _eth_getTransactionReceipt(self, hash_: str) -> Any:  # noqa: N802
        return super()._eth_getTransactionReceipt(hash_) or error(self.no_receipt)

    def _eth_sendRawTransaction(self, text: str) -> Any:  # noqa: N802
        raw, expected = bytes.fromhex(text[2:]), self.used + len(self.pool)
        if raw in self.pool.values():
            return error(self.has_it)
        if (nonce := decode_transaction(raw).nonce) != expected:
            return error(f"invalid nonce; got {nonce}, expected {expected}: invalid sequence")
        return error(IN_FLIGHT) if self.one_at_a_time and self.pool else super()._eth_sendRawTransaction(text)


@pytest.mark.parametrize("no_receipt", NO_RECEIPT)
async def test_transaction_lost_from_the_mempool_is_resent(
    no_receipt: str, tmp_path: Path, autojump_clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    chain = Evmd(no_receipt=no_receipt)
    async with sender(chain, tmp_path) as only, trio.open_nursery() as nursery:
        nursery.start_soon(only.send, "submit:1", TO, b"data")
        await trio.sleep(1.0)
        chain.pool.clear()
        chain.mining = True
    assert [each.data for each in chain.mined] == [b"data"]
    assert caplog.messages == []


@pytest.mark.parametrize("is_taken", [False, True], ids=["lost", "its nonce is taken"])
async def test_lost_transaction_is_resent_after_a_restart(
    is_taken: bool, tmp_path: Path, autojump_clock: Clock
) -> None:
    chain = Evmd()
    await left_behind(chain, tmp_path, "deploy", b"data")
    chain.pool.clear()
    if is_taken:
        chain.blocks.append([Transaction(0, TO, b"other", 21_000, GasFeeOffer(None)).sign(KEY.secret, 1)])
    chain.mining = True
    async with sender(chain, tmp_path) as again:
        await again.send("deploy", TO, b"data")
    assert [each.data for each in chain.mined] == [b"other"] * is_taken + [b"data"]


async def test_missing_block_leaves_the_transaction_outcome_unknown(tmp_path: Path, autojump_clock: Clock) -> None:
    async with sender(Evmd(no_receipt="block not found at height 7"), tmp_path) as only:
        with pytest.raises(ChainUnreachable, match="cannot determine whether"):
            await only.send("submit:1", TO, b"data")


async def test_transfer_waits_for_its_receipt(autojump_clock: Clock) -> None:
    chain = Evmd()

    def answers(host: str, body: dict[str, Any]) -> Any:
        if body["method"] == "swarm_waitForBlock":
            chain.mine()
            return error("the method does not exist")
        return chain(host, body)

    async with RpcClient(["http://a"], transport=node(answers)) as rpc:
        await transfer_native_currency(rpc, KEY, TO, 5)
    assert len(chain.mined) == 1


@pytest.mark.parametrize("has_it", [": tx already in mempool", "tx already exists in cache"])
async def test_already_in_mempool_is_not_a_rejection(has_it: str, tmp_path: Path, autojump_clock: Clock) -> None:
    chain = Evmd(has_it=has_it, mining=True)

    def twice(host: str, body: dict[str, Any]) -> Any:
        if body["method"] == "eth_sendRawTransaction":
            chain._eth_sendRawTransaction(*body["params"])
        return chain(host, body)

    async with sender(chain, tmp_path, twice) as only:
        await only.send("submit:1", TO, b"data")
    assert len(chain.mined) == 1


@pytest.mark.integration
@pytest.mark.parametrize("is_lost", [False, True], ids=["one at a time", "behind a lost one"])
async def test_second_transaction_waits_for_the_first(is_lost: bool, tmp_path: Path, autojump_clock: Clock) -> None:
    chain = Evmd(one_at_a_time=not is_lost)
    async with sender(chain, tmp_path) as only, trio.open_nursery() as nursery:
        nursery.start_soon(only.send, "ready", TO, b"first")
        await trio.sleep(1.0)
        if is_lost:
            chain.pool.clear()
        nursery.start_soon(only.send, "submit:1", TO, b"second")
        await trio.sleep(20.0)
        chain.mining = True
    assert [each.data for each in chain.mined] == [b"first", b"second"]
    assert pending(tmp_path) == []


async def test_waiting_for_an_earlier_transaction_times_out(
    tmp_path: Path, autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timeouts, "TRANSACTION", 10.0)
    chain = Evmd(one_at_a_time=True)
    await left_behind(chain, tmp_path, "ready")
    async with sender(chain, tmp_path) as only:
        with pytest.raises(TransactionFailed, match="requires an earlier transaction") as caught:
            await only.send("submit:1", TO, b"second")
    assert "is producing blocks" in caught.value.hint
    assert pending(tmp_path) == [("ready", 0)]


async def test_revert_without_a_reason_suggests_the_status_command(tmp_path: Path, autojump_clock: Clock) -> None:
    chain = Evmd()

    def reverts(host: str, body: dict[str, Any]) -> Any:
        return error("execution reverted") if body["method"] == "eth_estimateGas" else chain(host, body)

    async with sender(chain, tmp_path, reverts) as only:
        with pytest.raises(
            TransactionFailed, match="The contract rejected the call, and the blockchain node did not report a reason"
        ) as caught:
            await only.send("leave", TO, b"data")
    assert "swarmp2p status" in caught.value.hint
