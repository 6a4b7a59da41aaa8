"""Peers in one trio loop with an in-memory network, on a real chain that a test may stop or reorganize."""

import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import trio

from swarmp2p import SwarmPeer
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import PeerSettings
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm
from swarmp2p.testing.memory_network import MemoryNetwork, open_memory_network
from tests.peer.swarm_support import Average

PEER_SETTINGS = PeerSettings(
    leader_timeout=1.0, fetch_timeout=1.0, slack=0.5, stagger=0.1, announce_interval=0.3, linger=5.0
)
NAMES = ("alice", "bob", "carol", "dave")


class Held(Average):
    """A learner that blocks in interval `hold_at` until `go_on` is set."""

    intervals = hold_at = 0

    def __init__(self, number: float, size: int = 3) -> None:
        super().__init__(number, size)
        self.go_on = threading.Event()

    def train(self, interval: int) -> None:
        self.intervals += 1
        if self.intervals == self.hold_at:
            self.go_on.wait()
        super().train(interval)


@dataclass
class Peers:
    """The members of a founded swarm.

    Attributes:
        rpc, contract: the test's own view of the chain.
        heads: of each member, once it has ended.
    """

    founded: LocalSwarm
    rpc: RpcClient
    contract: SwarmContract
    network: MemoryNetwork
    learners: dict[str, Held]
    heads: dict[str, bytes] = field(default_factory=dict)
    open: dict[str, SwarmPeer] = field(default_factory=dict)

    async def run(self, name: str, **options: Any) -> None:
        """Run one member until the swarm stops."""
        options = {"learner": self.learners[name], "weight": 10, **self.founded.options(name), **options}
        async with SwarmPeer.open(self.founded.manifest, network=self.network.open_host, **options) as peer:
            self.open[name] = peer
            async for _ in peer.rounds():
                pass
            self.heads[name] = bytes(peer.head.raw_digest)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run all members in the background, and wait for them on exit."""
        try:
            async with trio.open_nursery() as nursery:
                for name in NAMES:
                    nursery.start_soon(self.run, name)
                yield
        finally:
            for learner in self.learners.values():
                learner.go_on.set()

    async def until(self, condition: Callable[[View], bool]) -> View:
        """The contract's state as soon as it fulfils the condition."""
        while not condition(view := await self.contract.state()):
            await self.rpc.wait_for_block(view.block_number, 5.0)
        return view

    async def check_ended(self, rounds: int) -> None:
        """Assert that all members finished with the contract's head after `rounds` merges."""
        view = await self.contract.state()
        assert view.merged_rounds == rounds
        assert self.heads == dict.fromkeys(NAMES, view.head)


@asynccontextmanager
async def peers_of(founded: LocalSwarm, learners: dict[str, Held]) -> AsyncIterator[Peers]:
    async with RpcClient([founded.rpc], poll_interval=0.02) as rpc, open_memory_network() as network:
        contract = SwarmContract(rpc, load_manifest(founded.manifest).contract, Key.generate().secret)
        yield Peers(founded, rpc, contract, network, learners)


@asynccontextmanager
async def peers_on(
    url: str, folder: Path, *, settings: PeerSettings = PEER_SETTINGS, **overrides: Any
) -> AsyncIterator[Peers]:
    """Found a swarm for NAMES on a chain that runs; `settings` as for `local_swarm`."""
    overrides.setdefault("metric", "accuracy")
    async with AsyncExitStack() as stack:
        founding = local_swarm(
            {"mean": np.zeros(3, np.float32)}, NAMES, folder=folder, rpc=url, settings=settings, **overrides
        )
        founded = await trio.to_thread.run_sync(lambda: stack.enter_context(founding))  # it runs a trio of its own
        learners = {name: Held(float(number)) for number, name in enumerate(NAMES, 1)}
        yield await stack.enter_async_context(peers_of(founded, learners))
