"""A `TransactionSender` on a fake mempool, and access to its journal."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from swarmp2p.common.identity import Key
from swarmp2p.common.journal import CrashRecoveryJournal
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.transactions import (
    TransactionSender,
)
from tests.control.chain.fake_node import Pool, node

KEY = Key.from_seed("sender")
TO = b"\x05" * 20


@pytest.fixture(autouse=True)
def no_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Write the journal inline, because the mock clock would jump while a thread runs."""

    async def run_sync[T](function: Callable[..., T], *args: Any) -> T:
        await trio.lowlevel.checkpoint()
        return function(*args)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)


@asynccontextmanager
async def sender(pool: Pool, path: Path, answers: Any = None) -> AsyncIterator[TransactionSender]:
    """Open a sender. Reopening the same path simulates a restart."""
    journal = CrashRecoveryJournal(path / "journal.sqlite")
    async with RpcClient(["http://a"], chain_id=1, transport=node(answers or pool)) as rpc:
        yield TransactionSender(rpc, KEY.secret, load_compiled_contract(), journal)
    journal.close()


def pending(path: Path) -> list[tuple[str, int]]:
    journal = CrashRecoveryJournal(path / "journal.sqlite")
    found = [(entry.intent, entry.nonce) for entry in journal.pending()]
    journal.close()
    return found


async def left_behind(pool: Pool, path: Path, intent: str, data: bytes = b"left behind") -> None:
    """Simulate a process that sends a transaction and exits before it is mined."""
    async with sender(pool, path) as first:
        with trio.move_on_after(1.0):
            await first.send(intent, TO, data)
    assert pending(path)
