"""With secure aggregation, no file in a member's home ever holds its unmasked weights."""

import os
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
import trio
from safetensors.numpy import load_file

from swarmp2p.ml.merge.tensors import write_weights
from tests.quick_swarm import open_quick_swarm

pytestmark = pytest.mark.integration

SIZE = 5000
NAMES = ("alice", "bob", "carol")


class Fixed:
    """Trains to the same recognizable weights in every round, and returns them as arrays or as a file."""

    def __init__(self, number, file=None):
        self.trained = np.linspace(number, number + 1, SIZE, dtype=np.float32) ** 2 / 4
        self.weights, self.file = np.zeros(SIZE, np.float32), file

    def train(self, interval):
        self.weights = self.trained

    def evaluate(self):
        return None

    def get_weights(self):
        if self.file is None:
            return {"w": self.weights}
        write_weights({"w": self.weights}, self.file)
        return self.file

    def set_weights(self, weights):
        self.weights = np.zeros(SIZE, np.float32)


@pytest.mark.parametrize("as_file", [False, True], ids=["arrays", "file"])
async def test_a_kill_at_any_step_would_leave_no_unmasked_weights(tmp_path, as_file):
    homes = tmp_path / "homes"
    learners = {name: Fixed(number, tmp_path / name if as_file else None) for number, name in enumerate(NAMES)}
    secret, steps, found = learners["carol"].trained[100:200].tobytes(), set(), []

    def inspect(step, *_):
        steps.add(step)
        # Unlike Path.rglob, os.walk skips a directory that the running peer has just removed.
        for path in (Path(parent, name) for parent, _, names in os.walk(homes / "carol") for name in names):
            with suppress(FileNotFoundError):
                if secret in path.read_bytes():
                    found.append((step, path))

    async def run_learner(swarm, name):
        async with swarm.peer(name, learners[name], on_step=inspect if name == "carol" else None) as peer:
            async for _ in peer.rounds():
                pass
            await peer.export(tmp_path / f"{name}.safetensors", "head")

    rule = "weighted_mean;wire=masked"
    async with open_quick_swarm({"w": np.zeros(SIZE, np.float32)}, NAMES, rounds=2, folder=homes, rule=rule) as swarm:
        swarm.stores.pop("carol").close()  # Her content is now in her home.
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for name in NAMES:
                    nursery.start_soon(run_learner, swarm, name)
    assert steps >= {"train", "publish", "mask"}
    assert found == []
    mean = np.mean([learner.trained for learner in learners.values()], axis=0)
    assert load_file(tmp_path / "alice.safetensors")["w"] == pytest.approx(mean, abs=1e-5)
