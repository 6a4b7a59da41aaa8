"""An account that has used up its test currency continues on the embedded chain, whichever side has been upgraded."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import httpx
import pytest

from swarmp2p.common.identity import Key
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.accounts import Transaction
from swarmp2p.control.chain.fees import GWEI, GasFeeOffer
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.transactions import TransactionSender
from swarmp2p.control.devchain.embedded import evm
from swarmp2p.control.devchain.embedded.evm import EmbeddedChain
from swarmp2p.control.devchain.embedded.rpc_methods import RpcDispatcher
from swarmp2p.core.errors import TransactionFailed
from swarmp2p.dataplane.relay.rpc_proxy import RpcProxy

MEMBER, OTHER = Key.from_seed("member"), Key.from_seed("other")
GAS, PRICE = 21_000, 2 * GWEI


@pytest.fixture
def chain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[EmbeddedChain]:
    monkeypatch.setattr(evm, "INITIAL_BASE_FEE", 7)  # As on any chain with a few hundred blocks.
    with closing(EmbeddedChain(tmp_path)) as opened:
        yield opened


def sign_transfer(chain: EmbeddedChain, key: Key, wei: int = 0, price: int = PRICE) -> bytes:
    transaction = Transaction(chain.nonce(key.address), b"\x11" * 20, b"", GAS, GasFeeOffer(price), wei)
    return transaction.sign(key.secret, chain.chain_id)


def spend_down_to(chain: EmbeddedChain, wei: int) -> None:
    chain.send([sign_transfer(chain, MEMBER, chain.balance(MEMBER.address) - GAS * PRICE - wei)])
    assert chain.balance(MEMBER.address) == wei


class ProxiedNode(httpx.AsyncBaseTransport):
    """The chain behind a member's RPC proxy."""

    def __init__(self, chain: EmbeddedChain) -> None:
        self.methods: list[str] = []
        self._dispatcher = RpcDispatcher(chain)
        self._proxy = RpcProxy(self._forward)
        self.rpc = RpcClient(["http://127.0.0.1"], chain_id=chain.chain_id, transport=self)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        status, headers, body = await self._proxy.answer(MEMBER.address, await request.aread())
        return httpx.Response(status, headers=dict(headers), content=body)

    async def _forward(self, body: bytes) -> tuple[int, bytes]:
        request = json.loads(body)
        self.methods.append(request["method"])
        return 200, json.dumps(await self._dispatcher.dispatch(request)).encode()

    async def send(self, count: int = 1) -> None:
        sender = TransactionSender(self.rpc, MEMBER.secret, load_compiled_contract())
        for _ in range(count):
            await sender.send("vote", OTHER.address, b"")


def test_the_chain_refills_an_empty_account_without_being_asked(chain: EmbeddedChain) -> None:
    for key in (MEMBER, OTHER):
        chain.fund(key.address)
    for _ in range(2):
        spend_down_to(chain, 0)
        outcomes = chain.send([sign_transfer(chain, OTHER), sign_transfer(chain, MEMBER)])
        assert [type(outcome) for outcome in outcomes] == [bytes, bytes]


def test_the_chain_refills_neither_strangers_nor_transfers_nor_absurd_prices(chain: EmbeddedChain) -> None:
    chain.fund(MEMBER.address)
    spend_down_to(chain, 10**18)
    for raw in (sign_transfer(chain, OTHER), sign_transfer(chain, MEMBER, wei=2 * 10**18)):
        assert "insufficient funds" in str(chain.send([raw])[0])
    assert (chain.balance(OTHER.address), chain.balance(MEMBER.address)) == (0, 10**18)
    before = chain.blocks.head.block_number
    for _ in range(3):
        assert "insufficient funds" in str(chain.send([sign_transfer(chain, MEMBER, price=10**18)])[0])
    assert chain.blocks.head.block_number == before + 1


async def test_an_account_that_the_chain_does_not_refill_is_named(chain: EmbeddedChain) -> None:
    node = ProxiedNode(chain)
    with pytest.raises(TransactionFailed, match=MEMBER.address.hex()) as caught:
        await node.send()
    assert caught.value.error == "InsufficientFunds"
    assert "swarm_faucet" not in node.methods
