"""A home that serves several swarms, one after the other, keeps the models of each."""

from pathlib import Path

import numpy as np
import pytest
import trio

from swarmp2p.testing.memory_swarm import MemorySwarm, open_memory_swarm, run_all
from tests.peer.swarm_support import Average

pytestmark = [  # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

NAMES = ("alice", "bob")
START = {"mean": np.zeros(3, np.float32)}


async def exported(swarm: MemorySwarm, path: Path) -> bytes:
    """The last model, by a member who is alone."""
    async with swarm.peer("alice", None) as peer:
        await peer.export(path, "head")
    return path.read_bytes()


async def test_models_of_a_swarm_outlive_another_one(tmp_path: Path) -> None:
    with trio.fail_after(600):
        async with (
            open_memory_swarm(START, NAMES, rounds=2, folder=tmp_path, real_layers=True, name="first") as first,
            open_memory_swarm(START, NAMES, rounds=2, folder=tmp_path, real_layers=True, name="second") as second,
        ):
            await run_all(first, {name: Average(3.0) for name in NAMES})  # the second's first model is still to be had
            before = await exported(first, tmp_path / "before")
            await run_all(second, {name: Average(5.0) for name in NAMES})
            assert await exported(first, tmp_path / "after") == before
