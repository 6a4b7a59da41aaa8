"""A running in-memory swarm for tests of votes and invitations."""

import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import trio

from swarmp2p import SwarmPeer
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.errors import NotAMember
from swarmp2p.testing.memory_swarm import SHORT_TIMEOUT_PEER_SETTINGS, MemorySwarm
from tests.peer.memory_swarm_support import NAMES, SEED, SMALL, start
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm

ROUNDS = 1000
"""More rounds than any test reaches."""


class Pausable(Average):
    """Trains only while `may_train` is set."""

    def __init__(self, number: float, may_train: threading.Event) -> None:
        super().__init__(number)
        self._may_train = may_train

    def train(self, interval: int) -> None:
        self._may_train.wait()
        super().train(interval)


class Members:
    """Peers that run until the test or their membership ends."""

    def __init__(self, swarm: MemorySwarm, nursery: trio.Nursery) -> None:
        self.swarm = swarm
        self.peers: dict[str, SwarmPeer] = {}
        self.gone: dict[str, trio.Event] = {name: trio.Event() for name in NAMES}
        self._nursery = nursery
        self._may_train = threading.Event()
        self._may_train.set()

    @contextmanager
    def training_paused(self) -> Iterator[None]:
        """Hold back new rounds, which would use a whole core while the test waits for something else."""
        self._may_train.clear()
        try:
            yield
        finally:
            self._may_train.set()

    async def start(self, *names: str) -> None:
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(self._nursery.start, self._run, name)

    async def _run(self, name: str, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        try:
            with unwrapped():
                async with self.swarm.peer(name, Pausable(NAMES.index(name) + 1, self._may_train)) as peer:
                    self.peers[name] = peer
                    task_status.started()
                    async for _ in peer.rounds():
                        pass
                    await trio.sleep_forever()
        except NotAMember:
            self.gone[name].set()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait for a state of the contract or of what peers have heard."""
        while not condition():
            with trio.move_on_after(0.05):
                await self.swarm.chain.wait_for_block()

    def heads(self, name: str) -> int:
        """Round of the head that this peer sees."""
        return self.peers[name]._ctx.view.head_round

    def includes(self, name: str) -> bool:
        """Whether the head was merged from this member's update too."""
        model = self.swarm.chain.model
        index = model.members[self.swarm.keys[name].address].index
        return bool(model.results[model.head_round].included >> index & 1)

    async def all_sign(self, id_: str, *names: str) -> None:
        for name in names:
            await self.until(lambda name=name: id_ in self.peers[name].proposals())  # type: ignore[misc]
            await self.peers[name].sign(id_)


async def with_members(
    folder: Path,
    test: Callable[[Members], Awaitable[None]],
    rounds: int = ROUNDS,
    keep_rounds: int = ROUNDS,
    sign_invitations: int = 0,
    **overrides: Any,
) -> MemorySwarm:
    # Rounds are short, so retain old models as rollback targets.
    settings = replace(SHORT_TIMEOUT_PEER_SETTINGS, keep_rounds=keep_rounds, sign_invitations=sign_invitations)
    async with open_quick_swarm(
        start(SMALL), NAMES, rounds=rounds, folder=folder, seed=SEED, settings=settings, **overrides
    ) as swarm:
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                members = Members(swarm, nursery)
                await members.start(*NAMES)
                # Round 1 would wait for an expelled initial member until collectTimeout, so let it finish first.
                await members.until(lambda: swarm.chain.model.merged_rounds > 0)
                await test(members)
                nursery.cancel_scope.cancel()
    return swarm
