"""A home that serves several swarms, one after the other, keeps the models of each."""

from pathlib import Path

import numpy as np
import pytest

from swarmp2p.testing.memory_swarm import MemorySwarm, run_all
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm

pytestmark = [
    pytest.mark.integration,
    # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

NAMES = ("alice", "bob")
START = {"mean": np.zeros(3, np.float32)}


async def exported(swarm: MemorySwarm, path: Path) -> bytes:
    """Export the final model while no other peer is running."""
    async with swarm.peer("alice", None) as peer:
        await peer.export(path, "head")
    return path.read_bytes()


async def test_running_a_second_swarm_keeps_the_models_of_the_first(tmp_path: Path) -> None:
    async with (
        open_quick_swarm(START, NAMES, rounds=2, folder=tmp_path, real_layers=True, name="first") as first,
        open_quick_swarm(START, NAMES, rounds=2, folder=tmp_path, real_layers=True, name="second") as second,
    ):
        await run_all(first, {name: Average(3.0) for name in NAMES})  # must keep the second's initial model
        before = await exported(first, tmp_path / "before")
        await run_all(second, {name: Average(5.0) for name in NAMES})
        assert await exported(first, tmp_path / "after") == before
