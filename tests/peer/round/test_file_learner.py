"""Learners that exchange weights as files, as out-of-process learners do."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio
from safetensors.numpy import load_file, save_file

from swarmp2p.peer.state.model_files import ScratchFiles
from swarmp2p.testing.memory_content import MemoryStore
from swarmp2p.testing.memory_swarm import run_all
from tests.peer.memory_swarm_support import SEED, check_agreed
from tests.quick_swarm import open_quick_swarm

NAMES = ("alice", "bob")


class FileLearner:
    """Keeps its weights in a file whose tensor order differs from the swarm's."""

    def __init__(self, path: Path, number: float) -> None:
        self.path, self.number = path, np.float32(number)
        self.got: list[Path] = []
        save_file({"steps": np.zeros(2, np.int64), "mean": np.zeros(3, np.float32)}, path)

    def train(self, interval: int) -> None:
        model = load_file(self.path)
        save_file({"steps": model["steps"] + 1, "mean": model["mean"] + self.number}, self.path)

    def evaluate(self) -> float:
        return float(load_file(self.path)["steps"][0])

    def get_weights(self) -> Path:
        return self.path

    def set_weights(self, weights: Any) -> None:
        assert isinstance(weights, Path)
        self.got.append(weights)
        save_file(load_file(weights), self.path)


@pytest.mark.integration
@pytest.mark.parametrize("rule", ["weighted_mean", "fedavgm"])
@pytest.mark.parametrize("apply", ["replace/1", "elastic/1;alpha=0.5"])
async def test_file_learner_receives_files_with_only_its_own_tensors(tmp_path: Path, rule: str, apply: str) -> None:
    (tmp_path / "models").mkdir()
    made = {name: FileLearner(tmp_path / "models" / name, number) for number, name in enumerate(NAMES, 1)}
    start = {"mean": np.zeros(3, np.float32), "steps": np.zeros(2, np.int64)}
    async with open_quick_swarm(
        start, NAMES, rounds=2, folder=tmp_path / "swarm", seed=SEED, rule=rule, apply=apply
    ) as swarm:
        with trio.fail_after(60):
            heads = await run_all(swarm, made)
        check_agreed(swarm, heads, members=len(NAMES))
        for learner in made.values():
            assert learner.got
            model = load_file(learner.path)
            assert set(model) == {"mean", "steps"}
            assert list(model["steps"]) == [2, 2]
        scratch = swarm.stores["bob"].scratch()
        # What else is there was written out for `path`, under its digest.
        assert not [path for path in scratch.parent.iterdir() if len(path.name) == len(scratch.name)]


def test_scratch_files_are_removed_even_if_written_after_closing(tmp_path: Path) -> None:
    store = MemoryStore()
    with ScratchFiles(store.scratch) as scratch:
        early, late, never = scratch.new_path(), scratch.new_path(), scratch.new_path()
        early.write_bytes(b"early")
        scratch.remove_if_closed()
        assert early.exists()
    assert not early.exists()
    late.write_bytes(b"late")
    scratch.remove_if_closed()
    assert not late.exists()
    assert not never.exists()
    store.close()
