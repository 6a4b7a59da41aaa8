"""Swarms and CLI commands on CometBFT validators, which run as real evmd processes and are killed."""

import json
import os
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np
import pytest
import trio

from interop.support.cli_lifecycle import Commands, live
from swarmp2p import SwarmPeer
from swarmp2p.common.identity import Key, keccak256, save_key
from swarmp2p.common.journal import CrashRecoveryJournal
from swarmp2p.common.ports import free_ports, require_free_ports
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.transactions import TransactionSender
from swarmp2p.control.devchain.legacy.cometbft import CometNetwork, run_cometbft
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import PortInUse, TransactionFailed
from swarmp2p.ml.merge.tensors import write_weights
from swarmp2p.testing.local_swarm import LocalSwarm, create_local_swarm, local_draft
from tests.peer.swarm_support import Average

MEMBERS = {"alice": 1.0, "bob": 2.0, "carol": 3.0}
ROUNDS = 4
"""The number of rounds to wait for after each change to the validators."""


pytestmark = [
    pytest.mark.long,
    pytest.mark.deprecated_chain,
    pytest.mark.needs("evmd"),
    # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning"),
]


async def until(condition: Callable[[], Awaitable[object]]) -> None:
    while not await condition():
        await trio.sleep(0.1)


def are_free(first: int) -> bool:
    try:
        require_free_ports(range(first, first + 4), "127.0.0.1")
    except (PortInUse, OverflowError):
        return False
    return True


class Chain:
    """`swarmp2p chain --cometbft 4`: the same command each time, as a service manager would call it."""

    def __init__(self, home: Path) -> None:
        self.port = next(filter(are_free, free_ports(20)))
        self.urls = tuple(f"http://127.0.0.1:{self.port + number}" for number in range(4))
        self._words = ["chain", "--cometbft", "4", "--home", str(home), "--port", str(self.port), "--json"]
        self.pids: list[int] = []
        """The process IDs of the validators that are still running."""

    async def start(self) -> None:
        self.command = await trio.lowlevel.open_process(
            [sys.executable, "-m", "swarmp2p", *self._words], stdout=subprocess.PIPE, stderr=subprocess.PIPE
        )
        assert self.command.stdout is not None
        line = await self.command.stdout.receive_some()
        assert line, await self.read_stderr()
        said = json.loads(line)
        assert tuple(said["urls"]) == self.urls
        self.pids = said["pids"]

    def kill(self, count: int) -> None:
        """Kill the first `count` running validators."""
        for _ in range(count):
            os.kill(self.pids.pop(0), signal.SIGKILL)

    async def read_stderr(self) -> str:
        """Wait for the command to exit, and return its stderr."""
        assert self.command.stderr is not None
        await self.command.wait()
        return b"".join([chunk async for chunk in self.command.stderr]).decode()

    async def ports_are_free(self) -> bool:
        return are_free(self.port)


@asynccontextmanager
async def run_chain_command(home: Path) -> AsyncIterator[Chain]:
    chain = Chain(home)
    try:
        await chain.start()
        yield chain
    finally:
        chain.command.terminate()
        with trio.CancelScope(shield=True):
            await chain.command.wait()


class Members:
    """Three peers that are never restarted."""

    def __init__(self, swarm: LocalSwarm) -> None:
        self._swarm = swarm
        self.merged: dict[str, dict[int, str]] = defaultdict(dict)
        """For each member, the model that it had after each round."""

    async def run_learner(self, name: str) -> None:
        learner = Average(MEMBERS[name])
        async with SwarmPeer.open(
            self._swarm.manifest, learner=learner, weight=10, **self._swarm.options(name)
        ) as peer:
            async for round_ in peer.rounds():
                self.merged[name][round_.number] = str(round_.merged)

    async def wait_for_rounds(self, when: str) -> None:
        """Wait until every member has completed `ROUNDS` more rounds."""
        last = max(max(self.merged[name], default=0) for name in MEMBERS)
        times = [time.monotonic()]

        async def have(number: int) -> bool:
            return all(max(self.merged[name], default=0) >= number for name in MEMBERS)

        for number in range(last + 1, last + ROUNDS + 1):
            await until(partial(have, number))
            times.append(time.monotonic())
        usual = median(np.diff(times[1:]))
        print(f"{when}: round {last + 1} after {times[1] - times[0]:.1f} s, then one in {usual:.1f} s")

    async def waiting(self, rpc: RpcClient) -> list[str]:
        """Return the hashes of the members' transactions that are in the node's mempool."""
        found = []
        for name in MEMBERS:
            with closing(CrashRecoveryJournal(self._swarm.home(name) / "journal.sqlite")) as journal:
                hashes = ["0x" + keccak256(entry.raw).hex() for entry in journal.pending()]
            for hash_ in hashes:
                known = await rpc.call("eth_getTransactionByHash", hash_)
                found += [hash_] if known and known["blockNumber"] is None else []
        return found


async def found(folder: Path, urls: tuple[str, ...]) -> LocalSwarm:
    keys = [Key.from_seed(f"cometbft {name}") for name in MEMBERS]
    for name, key in zip(MEMBERS, keys, strict=True):
        save_key(key, folder / name / "key")
    write_weights({"mean": np.zeros(3, np.float32)}, folder / "genesis.safetensors")
    # No round ends by a timeout: that would let the swarm go on without a transaction that was lost.
    draft = local_draft((keys[0].address,), 3, 1000, urls, min_updates=3, collect_timeout=3600, merge_timeout=3600)
    return await create_local_swarm(folder, draft, folder / "genesis.safetensors", list(MEMBERS))


async def test_training_continues_after_one_or_all_validators_are_killed(tmp_path: Path) -> None:
    async with run_chain_command(tmp_path / "chain") as chain, trio.open_nursery() as nursery:
        members = Members(await found(tmp_path, chain.urls))
        for name in MEMBERS:
            nursery.start_soon(members.run_learner, name)
        await members.wait_for_rounds("four validators")

        chain.kill(1)  # All members use this validator's RPC endpoint.
        await members.wait_for_rounds("one killed")

        # Simulate a power failure while transactions exist only in the mempools.
        os.kill(chain.pids[-1], signal.SIGSTOP)
        async with RpcClient(chain.urls[1:2]) as rpc:
            height = await rpc.block_number()
            while height < (height := await rpc.wait_for_block(height, 3.0)):
                pass
            await until(partial(members.waiting, rpc))
        chain.command.kill()
        chain.kill(3)
        assert "validator-1 was killed by signal 9" in await chain.read_stderr()
        await until(chain.ports_are_free)
        await chain.start()
        await members.wait_for_rounds("all killed and started again")

        chain.pids.reverse()
        chain.kill(1)  # The quorum now needs the validator that was killed first.
        await members.wait_for_rounds("one killed again")
        nursery.cancel_scope.cancel()
    await until(chain.ports_are_free)
    models = {(number, head) for own in members.merged.values() for number, head in own.items()}
    assert len(models) == len({number for number, _ in models}) >= 4 * ROUNDS, "one model in each round"


async def test_chain_command_exits_when_validators_lose_quorum(tmp_path: Path) -> None:
    async with run_chain_command(tmp_path) as chain:
        chain.kill(2)
        assert "Only 2 of 4 validators are running" in await chain.read_stderr()
        assert chain.command.returncode != 0
        assert await chain.ports_are_free()


@asynccontextmanager
async def network(folder: Path, **options: int) -> AsyncIterator[CometNetwork]:
    async with trio.open_nursery() as nursery:
        yield await nursery.start(partial(run_cometbft, folder, **options))
        nursery.cancel_scope.cancel()


async def test_cli_lifecycle_works_through_a_non_validator_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No account has funds for gas."""
    async with network(tmp_path / "chain", validators=1, rpc_nodes=1) as net, RpcClient(net.urls[:1]) as rpc:
        monkeypatch.setenv("SWARMP2P_RPC", net.rpc_nodes[0].url)
        manifest = load_manifest(await live(Commands(tmp_path)))
        with pytest.raises(TransactionFailed, match="the blockchain node did not report a reason"):
            await SwarmContract(rpc, manifest.contract, Key.generate().secret).leave()


async def test_two_senders_can_use_one_new_account_concurrently(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    key = Key.generate()
    async with network(tmp_path, validators=1) as net, RpcClient(net.urls) as rpc:
        async with trio.open_nursery() as nursery:
            for place in range(2):
                sender = TransactionSender(rpc, key.secret, load_compiled_contract())
                for number in range(2):
                    nursery.start_soon(sender.send, f"intent {number}", b"\x77" * 20, bytes([place, number]))
        assert await rpc.number("eth_getTransactionCount", f"0x{key.address.hex()}", "latest") == 4
    assert caplog.messages == []


def listens_at(pid: int) -> set[str]:
    """Return the addresses of a process's listening sockets, in the format of /proc/net/tcp."""
    own = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            own.add(os.readlink(descriptor))
    rows = [line.split() for table in Path(f"/proc/{pid}/net").glob("tcp*") for line in table.read_text().splitlines()]
    return {row[1].partition(":")[0] for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in own}


async def test_node_listens_only_on_loopback_and_exposes_no_accounts(tmp_path: Path) -> None:
    async with network(tmp_path, validators=1) as net, RpcClient(net.urls) as rpc:
        (node,) = net.nodes
        await net.kill(node)
        assert node.pid is None
        await net.start(node)
        assert await rpc.call("eth_accounts") == []
        assert listens_at(node.pid or 0) == {"0100007F"}
    assert (tmp_path / "cometbft").stat().st_mode & 0o077 == 0
