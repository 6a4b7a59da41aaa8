"""A simulation produces the same model CID as real peers in every round."""

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio

from swarmp2p import BlockingSwarmPeer, simulate
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import load_key
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.peer import Round
from swarmp2p.testing.local_swarm import local_swarm
from swarmp2p.testing.memory_swarm import MemorySwarm
from tests.long_runs import long_cases
from tests.peer.memory_swarm_support import PATIENT
from tests.quick_swarm import open_quick_swarm

pytestmark = pytest.mark.integration

NAMES = ("alice", "bob", "carol")
ROUNDS = 3
SIZE = CHUNK_SIZE // 4
"""Elements of a float32 tensor that takes a little more than a chunk."""


class Noisy:
    """A random-walk learner with a per-member seed and weight, a batch counter and a running variance."""

    def __init__(self, member: int) -> None:
        self.weight = 3 + 7 * member
        self.chance = np.random.default_rng(member)
        self.weights = start()

    def train(self, interval: int) -> None:
        own = self.weights
        own["layer"] = own["layer"] + self.chance.normal(0, 1e-2, own["layer"].shape).astype(np.float32)
        own["half"] = own["half"] + self.chance.normal(0, 1e-2, own["half"].shape).astype(np.float16)
        own["variance"] = np.abs(self.chance.normal(0, 1, 3).astype(np.float32))
        own["batches"] = own["batches"] + interval

    def evaluate(self) -> float:
        return float(self.weights["layer"][0].sum(dtype=np.float64)) + self.weight

    def get_weights(self) -> Mapping[str, Any]:
        return self.weights

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self.weights = dict(weights)


def start() -> dict[str, Any]:
    return {
        "layer": np.ones((256, SIZE // 256), np.float32),
        "half": np.zeros((5, 7), np.float16),
        "variance": np.ones(3, np.float32),
        "batches": np.zeros((), np.int64),
    }


async def rounds_of_peers(swarm: MemorySwarm, names: Sequence[str]) -> dict[str, list[Round]]:
    """Run peers with the simulation's learners, in the order of `names`, and return each peer's rounds."""
    told: dict[str, list[Round]] = {name: [] for name in names}

    async def run_learner(number: int, name: str) -> None:
        learner = Noisy(number)
        async with swarm.peer(name, learner, weight=learner.weight) as peer:
            async for each in peer.rounds():
                told[name].append(each)

    async with trio.open_nursery() as nursery:
        for number, name in enumerate(names):
            nursery.start_soon(run_learner, number, name)
    return told


@pytest.mark.parametrize(
    "settings",
    [
        {"rule": "fedadam;wire=bf16"},
        {"rule": "geometric_median", "apply": "elastic;alpha=0.3"},
        {"rule": "weighted_mean", "apply": "nesterov;momentum=0.8"},
        {"rule": "coordinate_median;wire=int4", "apply": "nesterov"},
        *long_cases({"rule": rule} for rule in ("weighted_mean", "weighted_mean;wire=int8", "fedavgm;momentum=0.7")),
    ],
    ids=lambda settings: " ".join(settings.values()),
)
async def test_simulation_matches_in_memory_peers(tmp_path: Path, settings: Mapping[str, Any]) -> None:
    async with open_quick_swarm(
        start(), NAMES, rounds=ROUNDS, folder=tmp_path, min_updates=3, settings=PATIENT, **settings
    ) as swarm:
        names = sorted(NAMES, key=lambda name: swarm.keys[name].address)
        with trio.fail_after(120):
            told = await rounds_of_peers(swarm, names)
    await trio.to_thread.run_sync(partial(compare, told, **settings))


async def test_simulation_matches_peers_with_masks_of_16_bits(tmp_path: Path) -> None:
    """The members round at random, and still give the same bytes."""
    rule = "weighted_mean;codec=masked;mask_bits=16"
    async with open_quick_swarm(
        start(), NAMES, rounds=ROUNDS, folder=tmp_path, min_updates=3, settings=PATIENT, rule=rule
    ) as swarm:
        with trio.fail_after(120):
            told = await rounds_of_peers(swarm, NAMES)
    preview = partial(simulate, Noisy, members=3, rounds=ROUNDS, sync_interval=1, metric="accuracy", rule=rule)
    history = await trio.to_thread.run_sync(preview)
    for rounds in told.values():
        assert [str(each.merged) for each in rounds] == [each.merged for each in history.rounds]


def compare(told: Mapping[str, Sequence[Round]], **settings: Any) -> None:
    """Assert that a simulation reproduces the peers' rounds. The peers must be ordered by address."""
    history = simulate(Noisy, members=list(told), rounds=ROUNDS, sync_interval=1, metric="accuracy", **settings)
    assert len({each.merged for each in history.rounds}) == ROUNDS
    for name, rounds in told.items():
        assert [(each.number, str(each.merged), each.included) for each in rounds] == [
            (each.number, each.merged, each.included) for each in history.rounds
        ]
        assert [each.metric for each in rounds] == [each.members[name]["metric"] for each in history.rounds]


def test_simulation_matches_peers_on_a_real_chain_and_network(tmp_path: Path, chain_url: str) -> None:
    settings = {"rule": "fedavgm;momentum=0.5;wire=int8"}
    with local_swarm(
        start(), NAMES, folder=tmp_path, rpc=chain_url, rounds=ROUNDS, min_updates=3, metric="accuracy", **settings
    ) as swarm:
        names = sorted(NAMES, key=lambda name: load_key(swarm.home(name) / KEY_FILE).address)

        def run_learner(number: int) -> list[Round]:
            learner, options = Noisy(number), swarm.options(names[number])
            with BlockingSwarmPeer.open(swarm.manifest, learner=learner, weight=learner.weight, **options) as peer:
                return list(peer.rounds())

        with ThreadPoolExecutor(3) as threads:
            told = dict(zip(names, threads.map(run_learner, range(3)), strict=True))
    compare(told, **settings)
