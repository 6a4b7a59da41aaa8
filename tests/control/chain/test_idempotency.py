"""A command that is interrupted at any point and rerun pays exactly once."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio
from trio.testing import MockClock as Clock

from swarmp2p import timeouts
from swarmp2p.common.identity import Key, keccak256
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.accounts import Transaction
from swarmp2p.control.chain.fees import GasFeeOffer
from swarmp2p.control.chain.idempotency import (
    TRANSACTION_JOURNAL_FILENAME,
    CommandAlreadyDoneError,
    IdempotentCommandInvocation,
    idempotent_command,
)
from swarmp2p.control.chain.interface import Receipt
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.transactions import TransactionSender
from swarmp2p.core.errors import ChainUnreachable, SwarmError, TransactionFailed
from tests.control.chain.fake_node import GWEI, Answers, Pool, node

KEY = Key.from_seed("payer")
TO = b"\x05" * 20
SEND, LOOK = "eth_sendRawTransaction", "eth_getTransactionReceipt"


class KilledError(BaseException):
    """Simulates the process being killed."""


@pytest.fixture(autouse=True)
def no_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Write the journal inline, because the mock clock would jump while a thread runs."""

    async def run_sync[T](function: Callable[..., T], *args: Any) -> T:
        await trio.lowlevel.checkpoint()
        return function(*args)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)


async def pay(answers: Answers, home: Path, what: str = "100", *, again: bool = False) -> Receipt:
    """One call of a command, in a process of its own."""
    command = IdempotentCommandInvocation(home, f"transfer {what}", "transfer", again=again)
    async with process(answers, command) as sender:
        return await sender.send(f"transfer:{what}", TO, what.encode())


@asynccontextmanager
async def process(answers: Answers, command: IdempotentCommandInvocation) -> AsyncIterator[TransactionSender]:
    async with (
        RpcClient(["http://a"], chain_id=1, transport=node(answers)) as rpc,
        idempotent_command(rpc, KEY, command) as journal,
    ):
        yield TransactionSender(rpc, KEY.secret, load_compiled_contract(), journal)


def pool_of(**options: Any) -> Pool:
    return Pool(account=KEY.address, **options)


def paid(pool: Pool) -> list[bytes]:
    return [transaction.data for transaction in pool.mined]


def faulty_node(pool: Pool, method: str, answer: Any, *, delivered: bool = True) -> Answers:
    """Answer `method` with `answer`. The request takes effect only if `delivered`."""

    def answers(host: str, body: dict[str, Any]) -> Any:
        if body["method"] != method:
            return pool(host, body)
        if delivered:
            pool(host, body)
        if isinstance(answer, BaseException) and not isinstance(answer, httpx.HTTPError | JsonRpcResponseError):
            raise answer
        return answer

    return answers


INTERNAL = JsonRpcResponseError("", -32603, "internal error", b"")
INDEXING = JsonRpcResponseError("", -32000, "transaction indexing is in progress", b"")


async def test_repeating_a_completed_command_pays_again(tmp_path: Path) -> None:
    pool = pool_of()
    for _ in range(2):
        await pay(pool, tmp_path)
    assert paid(pool) == [b"100"] * 2


@pytest.mark.integration
@pytest.mark.parametrize(
    ("method", "answer", "delivered"),
    [
        (SEND, KilledError(), False),
        (SEND, KilledError(), True),
        (LOOK, KilledError(), True),
        (SEND, httpx.ReadTimeout("lost"), False),
        (SEND, httpx.ReadTimeout("lost"), True),
        (SEND, INTERNAL, False),
        (SEND, INTERNAL, True),
        (LOOK, INDEXING, True),
        (LOOK, httpx.ConnectError("down"), True),
        (LOOK, None, True),
    ],
    ids=lambda value: getattr(value, "message", None) or str(value or type(value).__name__),
)
@pytest.mark.parametrize("mined_meanwhile", [True, False])
async def test_rerun_after_an_unknown_outcome_pays_once(
    tmp_path: Path, autojump_clock: Clock, method: str, answer: Any, delivered: bool, mined_meanwhile: bool
) -> None:
    pool = pool_of(mining=mined_meanwhile)
    with pytest.raises((KilledError, ChainUnreachable, TransactionFailed)) as cut:
        await pay(faulty_node(pool, method, answer, delivered=delivered), tmp_path)
    pool.mining = True
    with pytest.raises(CommandAlreadyDoneError) as caught:
        await pay(pool, tmp_path)
    assert paid(pool) == [b"100"]
    (raw,) = pool.blocks[-1]
    assert caught.value.receipt.hash == keccak256(raw)
    assert f"0x{keccak256(raw).hex()} is in block 1" in str(caught.value)
    if isinstance(cut.value, SwarmError):
        assert "Run the same command again" in str(cut.value)
        assert any("0x" + keccak256(sent).hex() in str(cut.value) for sent in pool.sent)
    await pay(pool, tmp_path)
    assert paid(pool) == [b"100"] * 2, "having been told, the user means a new payment"


async def test_payment_waits_for_transaction_indexing(tmp_path: Path, autojump_clock: Clock) -> None:
    pool = pool_of()
    left = 30

    def answers(host: str, body: dict[str, Any]) -> Any:
        nonlocal left
        left -= body["method"] == LOOK
        return INDEXING if body["method"] == LOOK and left > 0 else pool(host, body)

    await pay(answers, tmp_path)
    assert paid(pool) == [b"100"]
    await pay(pool, tmp_path)
    assert paid(pool) == [b"100"] * 2


async def leave_pending_payment(pool: Pool, home: Path) -> None:
    pool.mining = False
    with pytest.raises(KilledError):
        await pay(faulty_node(pool, LOOK, KilledError()), home)
    pool.mining = True


async def test_pending_payment_does_not_block_a_different_one(tmp_path: Path) -> None:
    pool = pool_of()
    await leave_pending_payment(pool, tmp_path)
    await pay(pool, tmp_path, "7")
    assert paid(pool) == [b"100", b"7"]


async def test_again_option_pays_a_second_time(tmp_path: Path) -> None:
    pool = pool_of()
    await leave_pending_payment(pool, tmp_path)
    await pay(pool, tmp_path, again=True)
    assert paid(pool) == [b"100"] * 2


async def test_payment_is_resent_if_its_nonce_was_taken(tmp_path: Path, autojump_clock: Clock) -> None:
    pool = pool_of()
    await leave_pending_payment(pool, tmp_path)
    pool.pool = {0: Transaction(0, TO, b"other", 21_000, GasFeeOffer(None, 9 * GWEI, 9 * GWEI)).sign(KEY.secret, 1)}
    await pay(pool, tmp_path)
    assert paid(pool) == [b"other", b"100"]


async def test_reverted_payment_is_resent(tmp_path: Path) -> None:
    pool = pool_of(failing=True)
    with pytest.raises(
        TransactionFailed,
        match=r"rejected the transaction\. .* transaction 0x\w{64} was reverted in block 1, so only its gas fee",
    ):
        await pay(pool, tmp_path)
    await leave_pending_payment(pool, tmp_path)
    pool.mine()

    def answers(host: str, body: dict[str, Any]) -> Any:
        pool.failing = body["method"] == LOOK and pool.used < 3
        return pool(host, body)

    await pay(answers, tmp_path)
    assert paid(pool) == [b"100"] * 3


async def test_journal_entries_of_another_genesis_are_ignored(tmp_path: Path) -> None:
    old, new = pool_of(), pool_of(genesis=b"\x02" * 32)
    await pay(old, tmp_path, "7")
    await leave_pending_payment(old, tmp_path)
    await pay(new, tmp_path)
    assert [(each.nonce, each.data) for each in new.mined] == [(0, b"100")]


async def test_error_after_a_payment_names_the_mined_transaction(tmp_path: Path) -> None:
    pool = pool_of()

    async def reads_afterwards() -> None:
        async with process(pool, IdempotentCommandInvocation(tmp_path, "transfer 100", "transfer")) as sender:
            await sender.send("transfer:100", TO, b"100")
            raise ChainUnreachable("Cannot reach any blockchain node.", "Check it.")

    with pytest.raises(
        ChainUnreachable, match=r"blockchain node\. Check it\. The transaction 0x\w{64} \(transfer\) was mined\."
    ):
        await reads_afterwards()
    with pytest.raises(CommandAlreadyDoneError):
        await pay(pool, tmp_path)
    assert paid(pool) == [b"100"]


async def test_keyboard_interrupt_logs_the_pending_transaction(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    pool = pool_of(mining=False)
    with pytest.raises(KeyboardInterrupt):
        await pay(faulty_node(pool, LOOK, KeyboardInterrupt()), tmp_path)
    assert f"0x{keccak256(pool.sent[0]).hex()} (transfer) was sent." in caplog.text


async def test_unwritable_journal_warns_but_still_pays(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    pool = pool_of()
    await pay(pool, tmp_path / "read-only")
    assert paid(pool) == [b"100"]
    assert "check on the blockchain whether its transaction was mined before" in caplog.text


async def test_interrupted_deployment_resumes_after_completed_steps(tmp_path: Path) -> None:
    pool = pool_of()

    async def deploy(*names: str, then: BaseException | None = None) -> list[bytes]:
        async with process(pool, IdempotentCommandInvocation(tmp_path, "found", steps=("deploy",))) as sender:
            hashes = [(await sender.send(f"deploy:{name}", None, name.encode())).hash for name in names]
            if then is not None:
                raise then
            return hashes

    with pytest.raises(KilledError):
        await deploy("policy", "treasury", then=KilledError())
    made = await deploy("policy", "treasury", "swarm")
    assert paid(pool) == [b"policy", b"treasury", b"swarm"]
    assert made == [keccak256(raw) for raw in pool.sent]
    assert (tmp_path / TRANSACTION_JOURNAL_FILENAME).exists()
    await deploy("policy")
    assert paid(pool)[3:] == [b"policy"]


@pytest.mark.integration
async def test_unmined_payment_times_out(tmp_path: Path, autojump_clock: Clock) -> None:
    with pytest.raises(
        TransactionFailed, match=r"The transaction 0x\w{64} \(transfer:100\) was not mined within 180 seconds"
    ):
        await pay(pool_of(mining=False), tmp_path)
    assert trio.current_time() < timeouts.TRANSACTION + 10


async def test_undeterminable_outcome_requires_the_again_option(tmp_path: Path, autojump_clock: Clock) -> None:
    """The nonce is used; the node has neither receipts nor old states."""
    pool = pool_of()
    await leave_pending_payment(pool, tmp_path)

    def answers(host: str, body: dict[str, Any]) -> Any:
        if body["method"] == "eth_getTransactionCount" and body["params"][1].startswith("0x"):
            return JsonRpcResponseError("", -32000, "missing trie node", b"")
        return None if body["method"] == LOOK and pool.used < 2 else pool(host, body)

    with pytest.raises(TransactionFailed, match=r"cannot determine whether the transaction 0x\w{64} .* --again"):
        await pay(answers, tmp_path)
    assert paid(pool) == [b"100"]
    await pay(answers, tmp_path, again=True)
    assert paid(pool) == [b"100"] * 2
