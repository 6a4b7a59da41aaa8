"""A three-member swarm with a multi-chunk model, for tests of slice streaming."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import trio

from swarmp2p.core.types import CHUNK_SIZE
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm

SIZE = 6 * CHUNK_SIZE // 4
MEMBERS = {"alice": 1.0, "bob": 3.0, "carol": 8.0}


class Wide(Average):
    """Seven chunks, so that each of three leaders has some."""

    def __init__(self, number: float) -> None:
        super().__init__(number, SIZE)

    def get_weights(self) -> Mapping[str, Any]:
        return {"mean": self.mean.copy()}


async def check_agreed(folder: Path, f: int = 0, **options: Any) -> None:
    """Run two rounds, and assert that all members have the same head and can export it."""
    heads: set[str] = set()

    async def run_learner(name: str, number: float) -> None:
        async with swarm.peer(name, Wide(number)) as peer:
            async for _ in peer.rounds():
                pass
            heads.add(str(peer.head))
            model = await peer.export(folder / f"{name}.safetensors", "head")
            assert model.stat().st_size > SIZE * 4

    start = {"mean": np.zeros(SIZE, np.float32)}
    async with (
        open_quick_swarm(start, [*MEMBERS], rounds=2, folder=folder, real_layers=True, f=f, **options) as swarm,
        trio.open_nursery() as nursery,
    ):
        for name, number in MEMBERS.items():
            nursery.start_soon(run_learner, name, number)
    assert len(heads) == 1
