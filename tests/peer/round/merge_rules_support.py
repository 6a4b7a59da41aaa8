"""A multi-chunk learner and a swarm for tests of merge rules."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import trio
from multiformats import CID

from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.testing.memory_swarm import MemorySwarm, run_all
from tests.peer.memory_swarm_support import PATIENT
from tests.quick_swarm import open_quick_swarm

SEED = 20_261_127
NAMES = ("alice", "bob", "carol", "dave", "erin")
SIZE = 3 * CHUNK_SIZE // 4 - 64
"""Elements of a float32 tensor that takes three chunks."""


class Drift:
    """Moves half-way to its own number at each interval, and counts intervals in an integer tensor."""

    def __init__(self, number: float) -> None:
        self.number = np.float32(number)
        self.weights = start()
        self.seen: list[set[str]] = []

    def train(self, interval: int) -> None:
        ramp = np.linspace(0, 1, SIZE, dtype=np.float32)
        self.weights["mean"] += np.float32(0.5) * (self.number * ramp - self.weights["mean"])
        self.weights["seen"] += 1

    def evaluate(self) -> float:
        """Prefer later models, so that the learner ends with the latest one."""
        return float(self.weights["seen"][0])

    def get_weights(self) -> Mapping[str, Any]:
        return self.weights

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self.seen.append(set(weights))
        self.weights = dict(weights)


def start() -> dict[str, Any]:
    return {"mean": np.zeros(SIZE, np.float32), "seen": np.zeros(3, np.int64)}


async def run(tmp_path: Path, rule: str, members: int = 3, **settings: Any) -> tuple[MemorySwarm, dict[str, Drift]]:
    """Run a swarm with this rule, and assert that all members finish with the contract's head."""
    names = NAMES[:members]
    learners = {name: Drift(number) for name, number in zip(names, np.linspace(1, 5, members), strict=True)}
    async with open_quick_swarm(
        start(),
        names,
        rounds=3,
        folder=tmp_path,
        seed=SEED,
        rule=rule,
        min_updates=members,
        settings=PATIENT,
        **settings,
    ) as swarm:
        with trio.fail_after(120):
            heads = await run_all(swarm, learners)
        head = swarm.chain.model.state().head
        assert {bytes(CID.decode(text).raw_digest) for text in heads.values()} == {head}
        assert set(heads) == set(names)
        for store in swarm.stores.values():
            store.export(head, tmp_path / "head.safetensors")
        return swarm, learners
