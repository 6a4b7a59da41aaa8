"""Runs a swarm in memory to its end, and has a member export the last model."""

from collections.abc import Mapping
from pathlib import Path

import trio

from swarmp2p.peer.learner import Learner
from swarmp2p.testing.memory_swarm import MemorySwarm, run_all


async def run_and_export(swarm: MemorySwarm, learners: Mapping[str, Learner], exported: Path) -> None:
    """Run all members to completion, and export the head from the first one."""
    first, *others = learners

    async def run_first() -> None:
        async with swarm.peer(first, learners[first]) as peer:
            async for _ in peer.rounds():
                pass
            await peer.export(exported, "head")

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_first)
            nursery.start_soon(run_all, swarm, learners, others)
