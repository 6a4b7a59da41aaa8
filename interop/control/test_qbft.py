"""Swarms on an emulation of Besu with QBFT and free gas. See support/qbft_node.py."""

from pathlib import Path

import httpx
import pytest
import trio

from interop.support.cli_lifecycle import Commands, live
from interop.support.contract_lifecycle import SETTINGS, whole_life
from interop.support.qbft_node import EMPTY_PERIOD, qbft_chain
from interop.support.swarm_on_anvil import needs_anvil
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.json_rpc import to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.transactions import TransactionSender
from swarmp2p.core.types import Phase
from swarmp2p.testing.chain_checks import check_chain
from tests.control.chain.paid_swarm import found_paid
from tests.control.chain.swarm_on_chain import Wall
from tests.peer.on_chain import NAMES, peers_on

pytestmark = [
    needs_anvil,  # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


async def test_qbft_passes_the_conformance_check() -> None:
    async with qbft_chain() as node:
        await check_chain(node.url, node.chain_id)


async def test_cli_lifecycle_works_on_qbft(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with qbft_chain() as node:
        monkeypatch.setenv("SWARMP2P_RPC", node.url)
        await live(Commands(tmp_path))
        print(f"refused {node.refused}, replaced {node.replaced}")


@pytest.mark.long
async def test_contract_lifecycle_works_with_unfunded_accounts(tmp_path: Path) -> None:
    async with qbft_chain() as node, RpcClient([node.url], chain_id=node.chain_id) as rpc:

        async def later(seconds: int) -> None:
            async with RpcClient([node.behind]) as anvil:
                await anvil.call("evm_increaseTime", seconds)
                await anvil.call("evm_mine")

        swarm = await found_paid(rpc, tmp_path, 5, Wall(), **SETTINGS)
        await whole_life(swarm, later)
        for key in swarm.keys:
            assert await rpc.number("eth_getBalance", f"0x{key.address.hex()}", "latest") == 0


async def test_deadlines_pass_between_empty_blocks(tmp_path: Path) -> None:
    """While one member stalls, no block is due for a minute. The others must continue long before that."""
    async with (
        qbft_chain() as node,
        peers_on(node.url, tmp_path, rounds=3, collect_timeout=6, grace=2, min_updates=3) as swarm,
    ):
        missing = swarm.learners[NAMES[-1]]
        missing.hold_at = 2
        async with swarm.running():
            await swarm.until(lambda view: view.round == 2 and view.count == 3)
            begun = trio.current_time()
            await swarm.until(lambda view: view.phase is Phase.MERGING or view.round == 3)
            assert trio.current_time() - begun < EMPTY_PERIOD / 2
            missing.go_on.set()
        await swarm.check_ended(3)


class NoPendingTransport(httpx.AsyncHTTPTransport):
    """A transport that makes the node appear to have no pending transactions."""

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        content = (await request.aread()).replace(b'"pending"', b'"latest"')
        return await super().handle_async_request(httpx.Request("POST", request.url, content=content))


async def test_transaction_replaced_by_another_sender_with_the_same_key_is_resent() -> None:
    key, to = Key.generate(), b"\x05" * 20
    async with (
        qbft_chain() as node,
        RpcClient([node.url]) as rpc,
        RpcClient([node.url], transport=NoPendingTransport()) as deaf,
    ):
        peer, command = (TransactionSender(each, key.secret, load_compiled_contract()) for each in (rpc, deaf))
        node.rests = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(peer.send, "submit:1", to, b"peer")
            while await rpc.number("eth_getTransactionCount", to_hex(key.address), "pending") == 0:
                await trio.sleep(0.01)
            nursery.start_soon(command.send, "vote:1", to, b"command")
            while not node.replaced:
                await trio.sleep(0.01)
            node.rests = False
        assert node.replaced == 1
        assert await rpc.number("eth_getTransactionCount", to_hex(key.address), "latest") == 2
