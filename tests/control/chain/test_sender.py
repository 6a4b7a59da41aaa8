"""Recovery of stuck transactions: underpriced, dropped, replaced, or behind a nonce gap."""

from pathlib import Path
from typing import Any

import httpx
import pytest
import trio
from eth_utils.address import to_checksum_address
from trio.abc import Clock

from swarmp2p import timeouts
from swarmp2p.common.identity import keccak256
from swarmp2p.control.chain.accounts import Transaction, decode_transaction
from swarmp2p.control.chain.fees import GasFeeOffer
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.transactions import (
    MEMPOOL_VISIBILITY_DELAY,
    STUCK_TRANSACTION_CHECK_INTERVAL,
    NonceManager,
)
from swarmp2p.core.errors import ChainUnreachable, TransactionFailed
from tests.control.chain.fake_node import GWEI, Pool, node
from tests.control.chain.sender_support import KEY, TO, left_behind, pending, sender
from tests.control.chain.sender_support import no_threads as no_threads


@pytest.mark.parametrize(
    "fees",
    [GasFeeOffer(None, 0, 0), GasFeeOffer(None, 3 * GWEI, GWEI), GasFeeOffer(0), GasFeeOffer(7 * GWEI)],
    ids=["free", "tip", "zero", "price"],
)
@pytest.mark.parametrize("to", [TO, None])
def test_signed_transaction_round_trips_and_matches_eth_account(fees: GasFeeOffer, to: bytes | None) -> None:
    from eth_account import Account

    transaction = Transaction(7, to, b"data", 90_000, fees)
    raw = transaction.sign(KEY.secret, 5)
    assert decode_transaction(raw) == transaction
    fields = {"nonce": 7, "gas": 90_000, "value": 0, "data": b"data", "chainId": 5, **fees.fields()}
    if to is not None:
        fields["to"] = to_checksum_address(to)
    assert raw == bytes(Account.sign_transaction(fields, KEY.secret).raw_transaction)


@pytest.mark.parametrize("raw", [b"", b"\x02", b"\x02\xc0", b"\xc1\x01", b"\x01\xc0", b"\xff" * 9])
def test_malformed_transaction_is_rejected(raw: bytes) -> None:
    with pytest.raises(ValueError, match="Not a valid signed transaction"):
        decode_transaction(raw)


async def test_a_resumed_transaction_with_too_low_a_tip_is_replaced_at_once(
    tmp_path: Path, autojump_clock: Clock
) -> None:
    pool = Pool(least_tip=GWEI)
    pool.mining = False
    await left_behind(pool, tmp_path, "submit:1")
    pool.least_tip, pool.mining = 50 * GWEI, True
    async with sender(pool, tmp_path) as second:
        await second.resend_pending()
    assert [(t.nonce, t.data) for t in pool.mined] == [(0, b"left behind")]
    assert pending(tmp_path) == []


@pytest.mark.integration
async def test_resumed_transaction_fee_is_bumped_until_mined(tmp_path: Path, autojump_clock: Clock) -> None:
    """The tip that the node suggests is too low."""
    pool = Pool(least_tip=GWEI)
    pool.mining = False
    await left_behind(pool, tmp_path, "submit:1")
    answers, pool.least_tip, pool.mining = with_suggested_tip(pool, tip=GWEI), 3 * GWEI, True
    async with sender(pool, tmp_path, answers) as second:
        begun = trio.current_time()
        await second.send("submit:1", TO, b"anything")
    assert trio.current_time() - begun < timeouts.TRANSACTION
    assert [t.data for t in pool.mined] == [b"left behind"]


def with_suggested_tip(pool: Pool, tip: int) -> Any:
    return lambda host, body: hex(tip) if body["method"] == "eth_maxPriorityFeePerGas" else pool(host, body)


async def test_a_cheap_transaction_of_an_earlier_run_does_not_block_the_next_one(
    tmp_path: Path, autojump_clock: Clock
) -> None:
    """The old transaction is not resumed, but it holds the lower nonce."""
    pool = Pool(least_tip=GWEI)
    pool.mining = False
    await left_behind(pool, tmp_path, "submit:1")
    pool.least_tip, pool.mining = 50 * GWEI, True
    async with sender(pool, tmp_path) as second:
        await second.send("submit:2", TO, b"next")
    assert [(t.nonce, t.data) for t in pool.mined] == [(0, b"left behind"), (1, b"next")]


async def test_mined_original_of_a_replaced_transaction_is_found_after_a_restart(
    tmp_path: Path, autojump_clock: Clock
) -> None:
    pool = Pool()
    pool.mining = False
    async with sender(pool, tmp_path) as first:
        with trio.move_on_after(40.0):
            await first.send("deploy", TO, b"once")
    assert pending(tmp_path) == [("deploy", 0)] * 2
    # The original is mined while its replacement is still propagating.
    pool.blocks.append([pool.sent[0]])
    pool.pool.clear()
    pool.mining = True
    async with sender(pool, tmp_path) as second:
        receipt = await second.send("deploy", TO, b"once")
    assert receipt.hash == keccak256(pool.sent[0])
    assert len(pool.mined) == 1
    assert pending(tmp_path) == []


async def test_journal_keeps_few_unconfirmed_transactions(tmp_path: Path, autojump_clock: Clock) -> None:
    """A peer stops waiting for the receipt once the contract's state shows its update."""
    pool = Pool()
    answers = {"eth_getTransactionReceipt": None}
    rounds = 40
    async with sender(pool, tmp_path, lambda host, body: answers.get(body["method"], ...) and pool(host, body)) as peer:
        for round_ in range(rounds):
            with trio.move_on_after(1.0):
                await peer.send(f"submit:{round_}", TO, b"update")
    assert len(pool.mined) == rounds
    left = pending(tmp_path)
    assert len(left) < 10
    assert (f"submit:{rounds - 1}", rounds - 1) in left


async def test_transaction_dropped_from_the_mempool_is_resent(tmp_path: Path, autojump_clock: Clock) -> None:
    pool = Pool()
    pool.mining = False
    async with sender(pool, tmp_path) as only, trio.open_nursery() as nursery:
        nursery.start_soon(only.send, "submit:1", TO, b"data")
        await trio.sleep(1.0)
        pool.pool.clear()
        pool.mining = True
    assert [t.data for t in pool.mined] == [b"data"]


async def test_send_fails_promptly_when_its_nonce_is_taken(tmp_path: Path, autojump_clock: Clock) -> None:
    pool = Pool()
    pool.mining = False

    async def takes_the_nonce(transaction: Transaction) -> None:

        await trio.sleep(1.0)
        pool.blocks.append([transaction.sign(KEY.secret, 1)])
        pool.pool.clear()

    async with sender(pool, tmp_path) as only, trio.open_nursery() as nursery:
        nursery.start_soon(takes_the_nonce, Transaction(0, TO, b"other", 21_000, GasFeeOffer(None, 9 * GWEI, 9 * GWEI)))
        begun = trio.current_time()
        with pytest.raises(TransactionFailed) as caught:
            await only.send("submit:1", TO, b"data")
        assert caught.value.error == "NonceTaken"
        assert trio.current_time() - begun < 20
        pool.mining = True
        await only.send("submit:1", TO, b"data")
    assert [t.data for t in pool.mined] == [b"other", b"data"]


async def test_sender_that_loses_a_nonce_race_uses_the_next_nonce(tmp_path: Path, autojump_clock: Clock) -> None:
    """A command beside a peer that is quicker each time."""
    pool = Pool()

    def answers(host: str, body: dict[str, Any]) -> Any:
        if body["method"] == "eth_sendRawTransaction" and pool.used < 5:
            quicker = Transaction(pool.used, TO, b"peer", 21_000, GasFeeOffer(None, 9 * GWEI, 9 * GWEI))
            pool.blocks.append([quicker.sign(KEY.secret, 1)])
        return pool(host, body)

    async with sender(pool, tmp_path, answers) as command:
        await command.send("claim", TO, b"command")
    assert [t.data for t in pool.mined] == [b"peer"] * 5 + [b"command"]
    assert pending(tmp_path) == []


async def test_the_nonce_follows_a_reorganisation(tmp_path: Path, autojump_clock: Clock) -> None:
    pool = Pool()
    async with sender(pool, tmp_path) as only:
        for number in range(3):
            await only.send(f"submit:{number}", TO, b"before")
        pool.reorganise()
        pool.reorganise()
        begun = trio.current_time()
        await only.send("submit:1", TO, b"after")
        assert trio.current_time() - begun < 1.0
    assert [(t.nonce, t.data) for t in pool.mined] == [(0, b"before"), (1, b"after")]


async def test_nonce_gap_after_a_reorg_is_filled(tmp_path: Path, autojump_clock: Clock) -> None:
    pool = Pool()
    async with sender(pool, tmp_path) as only, trio.open_nursery() as nursery:
        await only.send("enrol:0", TO, b"first")
        pool.mining = False
        nursery.start_soon(only.send, "submit:1", TO, b"second")
        await trio.sleep(1.0)
        pool.reorganise()
        pool.mining = True
    assert [(t.nonce, t.to, t.data) for t in pool.mined] == [(0, KEY.address, b""), (1, TO, b"second")]


async def test_replacement_by_another_sender_on_the_same_journal_is_recognized(
    tmp_path: Path, autojump_clock: Clock
) -> None:
    """A command and a running peer can end up sending with the same key."""
    pool = Pool()
    pool.mining = False
    async with sender(pool, tmp_path) as one, sender(pool, tmp_path) as other, trio.open_nursery() as nursery:
        nursery.start_soon(one.send, "stake", TO, b"first")
        await trio.sleep(1.0)
        nursery.start_soon(other.send, "submit:1", TO, b"second")
        await trio.sleep(STUCK_TRANSACTION_CHECK_INTERVAL + 1.0)
        pool.mining = True
    assert [(t.nonce, t.data) for t in pool.mined] == [(0, b"first"), (1, b"second")]
    assert len(set(pool.sent)) == 3, "the first was offered again, for more"
    assert pending(tmp_path) == []


async def test_nonce_stays_reserved_while_pending_and_briefly_afterward(autojump_clock: Clock) -> None:
    """The node's count is unreliable, because it may have dropped the transaction."""
    async with RpcClient(["http://a"], transport=node(Pool())) as rpc:
        nonces = NonceManager(rpc, KEY.address)
        with pytest.raises(ZeroDivisionError), nonces.reserve(0):  # noqa: PT012
            await trio.sleep(100.0)
            nonces.mark_submitted(0)
            await trio.sleep(100.0)
            assert await nonces.next_nonce() == 1
            raise ZeroDivisionError
        assert await nonces.next_nonce() == 1
        await trio.sleep(MEMPOOL_VISIBILITY_DELAY)
        assert await nonces.next_nonce() == 0
        with nonces.reserve(0):
            assert nonces.is_reserved(0)
        assert await nonces.next_nonce() == 0


@pytest.mark.parametrize("accepted", [False, True])
async def test_timed_out_send_is_retried_and_mined_once(tmp_path: Path, autojump_clock: Clock, accepted: bool) -> None:
    pool = Pool()
    lost = 7

    def answers(host: str, body: dict[str, Any]) -> Any:
        nonlocal lost
        if body["method"] != "eth_sendRawTransaction" or not lost:
            return pool(host, body)
        lost -= 1
        if accepted:
            pool(host, body)
        return httpx.ReadTimeout("lost")

    async with sender(pool, tmp_path, answers) as only:
        for _ in range(4):
            try:
                await only.send("submit:1", TO, b"data")
                break
            except ChainUnreachable:
                assert pending(tmp_path) == [("submit:1", 0)]
    assert [t.data for t in pool.mined] == [b"data"]
    assert pending(tmp_path) == []


async def test_fees_are_never_bumped_when_gas_is_free(tmp_path: Path, autojump_clock: Clock) -> None:
    pool = Pool(least_tip=0, base_fee=0)
    pool.mining = False
    await left_behind(pool, tmp_path, "submit:1")
    async with sender(pool, tmp_path) as second, trio.open_nursery() as nursery:
        nursery.start_soon(second.send, "submit:1", TO, b"data")
        await trio.sleep(45.0)
        pool.mining = True
    assert [t.fees for t in map(decode_transaction, pool.sent)] == [GasFeeOffer(None, 0, 0)] * len(pool.sent)
    assert len(pool.mined) == 1
