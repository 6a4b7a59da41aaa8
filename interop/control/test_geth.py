"""Conformance, node failures and the swarm contract on a geth Clique network.

With six nodes, each has the five peers that make geth sync immediately instead of every 10 s.
"""

import json
import re
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median

import pytest
import trio

from interop.control.geth_support import network
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.contract import SwarmContract, deploy_swarm_contract
from swarmp2p.control.chain.faucet import TOP_UP_TARGET_BALANCE_WEI
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.devchain.legacy.geth import GethNode
from swarmp2p.core.errors import ChainUnreachable
from swarmp2p.core.types import Phase, ValidationReportFlag
from swarmp2p.testing.chain_checks import check_chain
from tests.control.chain.swarm_on_chain import Swarm, Wall, config

CONFIRMATIONS = 3
"""The depth at which a block is final with four validators: floor(4 / 2) + 1."""
POLL_SECONDS = 30.0


pytestmark = [pytest.mark.long, pytest.mark.deprecated_chain, pytest.mark.needs("geth")]


async def height(node: GethNode) -> int:
    async with RpcClient([node.url]) as rpc:
        return await rpc.block_number()


async def wait_for_height(number: int, *nodes: GethNode) -> None:
    """Wait until all nodes have block `number`."""
    for node in nodes:
        async with RpcClient([node.url]) as rpc:
            while await rpc.wait_for_block(number - 1, POLL_SECONDS) < number:
                pass


async def assert_same_block(number: int, *nodes: GethNode) -> None:
    hashes = set()
    for node in nodes:
        async with RpcClient([node.url]) as rpc:
            hashes.add((await rpc.call("eth_getBlockByNumber", hex(number), False))["hash"])
    assert len(hashes) == 1, f"block {number} is not the same everywhere"


async def signs_again(node: GethNode, since: int) -> None:
    """Wait until a validator has made a block above `since`."""
    assert node.signer is not None
    while True:
        since += 1
        await wait_for_height(since, node)
        if await node.ipc_call("clique_getSigner", hex(since)) == "0x" + node.signer.hex():
            return


async def test_geth_conforms_and_makes_a_block_each_second(tmp_path: Path) -> None:
    async with network(tmp_path) as net:
        first = await height(net.rpc_nodes[0])
        await check_chain(net.urls[0], net.chain_id, purse=net.purse)
        async with RpcClient([net.urls[0]]) as rpc:
            for method in ("admin_peers", "miner_stop", "clique_discard", "personal_listAccounts", "debug_setHead"):
                with pytest.raises(JsonRpcResponseError, match="does not exist"):
                    await rpc.call(method)
            last = await rpc.block_number()
            blocks = await rpc.batch([("eth_getBlockByNumber", [hex(n), False]) for n in range(first, last + 1)])
        times = [int(block["timestamp"], 16) for block in blocks]
        assert len(times) > 8
        assert median(after - before for before, after in pairwise(times)) == 1


async def test_chain_continues_and_killed_nodes_catch_up(tmp_path: Path) -> None:
    async with network(tmp_path) as net:
        start = await height(net.nodes[0])
        await wait_for_height(start + CONFIRMATIONS, *net.nodes)
        await assert_same_block(start, *net.nodes)

        for victim in (net.validators[0], net.rpc_nodes[0]):
            others = [node for node in net.nodes if node is not victim]
            await net.kill(victim)
            assert victim.pid is None
            killed_at = await height(others[0])
            await wait_for_height(killed_at + 4, *others)
            await net.start(victim)
            head = await height(others[0])
            await wait_for_height(head + CONFIRMATIONS, *net.nodes)
            await assert_same_block(head, *net.nodes)
            if victim.signer is not None:
                await signs_again(victim, head)


async def test_network_converges_after_a_partition_stalls_both_forks(tmp_path: Path) -> None:
    """Each half produces as many blocks as Clique allows, and then stalls."""
    async with network(tmp_path) as net:
        halves = [(*net.rpc_nodes[:1], *net.validators[:2]), (*net.rpc_nodes[1:], *net.validators[2:])]
        for half, others in (halves, reversed(halves)):
            for node in half:
                for other in others:
                    await node.ipc_call("admin_removePeer", other.enode)
        apart = await height(net.nodes[0])
        await wait_for_height(apart + 2 * CONFIRMATIONS, *net.nodes)
        await assert_same_block(apart + CONFIRMATIONS, *net.nodes)


async def test_round_completes_after_an_rpc_node_is_killed(tmp_path: Path) -> None:
    keys = [Key.from_seed(f"geth {number}") for number in range(2)]
    async with network(tmp_path) as net, RpcClient(net.urls, chain_id=net.chain_id) as rpc:
        for key in keys:
            assert await net.fund(key.address)
            assert not await net.fund(key.address)
        settings = config([keys[0].address])
        address = (await deploy_swarm_contract(rpc, keys[0].secret, settings)).address
        contracts = [SwarmContract(rpc, address, key.secret) for key in keys]
        domain = await contracts[0].domain()
        swarm = Swarm(rpc, Wall(time.time()), keys, settings, address, domain, net.chain_id)
        await _run_concurrently(partial(swarm.enrol, member, contract) for member, contract in enumerate(contracts))
        await net.kill(net.rpc_nodes[0])
        await _run_concurrently(
            partial(contract.submit_update, 1, bytes([member + 1]) * 32, 10, 0, ValidationReportFlag(0))
            for member, contract in enumerate(contracts)
        )
        view = await contracts[0].state()
        # The latest state can lag one block behind the receipts.
        while view.phase is Phase.COLLECTING:
            view = await contracts[0].wait_for_change(view, POLL_SECONDS)
        assert view.phase is Phase.MERGING
        merged = b"\x09" * 32
        slices = [bytes([number]) * 32 for number in range(view.k)]
        receipt = await contracts[1].finalize(1, 0, merged, slices, swarm.attest(view, merged, slices, [0, 1]))
        await wait_for_height(receipt.block_number, *net.validators)
        async with RpcClient([net.validators[3].url]) as other:
            view = await SwarmContract(other, address, keys[0].secret).state()
        assert (view.round, view.head) == (2, merged)


async def _run_concurrently(actions: Iterable[Callable[[], Awaitable[object]]]) -> None:
    async with trio.open_nursery() as nursery:
        for action in actions:
            nursery.start_soon(action)


def test_command_keeps_the_chain_over_restarts(tmp_path: Path) -> None:
    account = Key.from_seed("geth command").address
    command = [
        "nohup", sys.executable, "-m", "swarmp2p", "chain", "--validators", "4", "--home", str(tmp_path), "--port", "0",
        "--fund", f"0x{account.hex()}", "--json",
    ]  # fmt: skip
    reached = 0
    for ending, code in ((signal.SIGINT, 130), (signal.SIGTERM, 0)):
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            said = json.loads(process.stdout.readline())
            assert len(said["urls"]) == len(said["validators"]) == 4
            assert said["purse"] == str(tmp_path / "purse")
            height_now, balance = trio.run(_read_height_and_balance, said["urls"], account)
            process.send_signal(signal.SIGHUP)
            assert _ignores(process, signal.SIGHUP)
            process.send_signal(ending)
            assert process.wait() == code
        with pytest.raises(ChainUnreachable):
            trio.run(_read_height_and_balance, said["urls"], account)
        assert balance == TOP_UP_TARGET_BALANCE_WEI
        assert height_now > reached
        reached = height_now


def _ignores(process: "subprocess.Popen[str]", number: signal.Signals) -> bool:
    ignored = re.search(r"^SigIgn:\s*(\w+)", Path(f"/proc/{process.pid}/status").read_text(), re.MULTILINE)
    assert ignored is not None
    return bool(int(ignored[1], 16) >> (number - 1) & 1)


async def _read_height_and_balance(urls: list[str], account: bytes) -> tuple[int, int]:
    async with RpcClient(urls) as rpc:
        balance = await rpc.call("eth_getBalance", "0x" + account.hex(), "latest")
        return await rpc.block_number(), int(balance, 16)
