"""Buffers are no larger than a small model, because the C allocator keeps freed memory separately for each thread."""

from pathlib import Path

import numpy as np
import pytest
import trio

from swarmp2p.dataplane.content.exchange import client
from swarmp2p.ml.merge import tensors
from swarmp2p.peer.round import merge
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm

pytestmark = pytest.mark.integration


async def test_a_round_of_a_small_model_allocates_small_buffers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes: dict[str, list[int]] = {}
    for module in (client, tensors, merge):

        def allocate(source: int | bytes = 0, name: str = module.__name__) -> bytearray:
            sizes.setdefault(name, []).append(len(buffer := bytearray(source)))
            return buffer

        monkeypatch.setattr(module, "bytearray", allocate, raising=False)

    async def run_learner(name: str, number: float) -> None:
        async with swarm.peer(name, Average(number)) as peer:
            async for _ in peer.rounds():
                pass

    start = {"mean": np.zeros(3, np.float32)}
    async with (
        open_quick_swarm(start, ("alice", "bob"), rounds=1, folder=tmp_path, seed=3) as swarm,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(run_learner, "alice", 1.0)
        nursery.start_soon(run_learner, "bob", 4.0)
    assert len(sizes) == 3
    assert max(map(max, sizes.values())) < 10_000, sizes
