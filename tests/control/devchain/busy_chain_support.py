"""An embedded chain that records calls, and functions to send it concurrent requests."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from eth_account import Account
from eth_account.signers.local import LocalAccount

from swarmp2p.control.devchain.embedded.evm import EmbeddedChain, EthCallParameters
from swarmp2p.control.devchain.embedded.rpc_methods import RpcDispatcher
from swarmp2p.testing.chain_checks import COUNTER_CREATION_CODE

ECHO = {"to": "0x" + "00" * 19 + "04", "data": "0x1234"}


class Counting(EmbeddedChain):
    """Records the calls that it executes."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.runs: list[EthCallParameters] = []

    def call(self, call: EthCallParameters, number: int | None = None, *, pending: bool = False) -> bytes:
        self.runs.append(call)
        return super().call(call, number, pending=pending)


@pytest.fixture
def chain(tmp_path: Path) -> Iterator[Counting]:
    running = Counting(tmp_path)
    yield running
    running.close()


async def together(methods: RpcDispatcher, requests: list[tuple[str, list[Any]]]) -> list[dict[str, Any]]:
    """Dispatch the requests concurrently and return the responses in order."""
    answers: dict[int, dict[str, Any]] = {}

    async def ask(at: int, method: str, params: list[Any]) -> None:
        answers[at] = await methods.dispatch({"jsonrpc": "2.0", "id": at, "method": method, "params": params})

    async with trio.open_nursery() as nursery:
        for at, (method, params) in enumerate(requests):
            nursery.start_soon(ask, at, method, params)
    return [answers[at] for at in range(len(requests))]


def funded(chain: EmbeddedChain, count: int) -> list[LocalAccount]:
    accounts = [Account.from_key(bytes([7]) * 31 + bytes([at])) for at in range(count)]
    for account in accounts:
        chain.fund(bytes.fromhex(account.address[2:]))
    return accounts


def deployment(
    account: LocalAccount, nonce: int = 0, gas: int = 200_000, code: str = COUNTER_CREATION_CODE
) -> tuple[str, list[Any]]:
    fields = {
        "nonce": nonce,
        "gas": gas,
        "gasPrice": 10**10,
        "value": 0,
        "data": code,
        "chainId": 31415,
    }
    return "eth_sendRawTransaction", ["0x" + bytes(account.sign_transaction(fields).raw_transaction).hex()]
