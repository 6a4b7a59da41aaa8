"""The method `auto` with running variances that it cannot recognize by their names."""

from pathlib import Path

import numpy as np
import pytest

from swarmp2p import simulate
from swarmp2p.adapters.numpy import NumpyLearner
from swarmp2p.ml.auto_method.drift import correct_drift
from swarmp2p.ml.auto_method.floor import find_floors
from swarmp2p.ml.auto_method.model_files import add_method_tensors, match_recipe_version
from swarmp2p.ml.merge.method_tensors import FLOOR_METADATA_KEY, without_method_tensors
from swarmp2p.ml.merge.tensors import copy_tensors, memory_map_model_file, read_schema, read_weights, write_weights

ARCHIVE = Path(__file__).parents[2] / "interop/released/auto_method/floor.safetensors"


def save(path, spread=(1, 0.5), w=(1, -1), *, has_floor=True):
    weights = NumpyLearner({"spread": np.float64(spread), "w": np.float64(w)}, print, method="auto").get_weights()
    if not has_floor:
        del weights.metadata[FLOOR_METADATA_KEY]
    write_weights(weights, path)
    return path


def train(**options):
    """Return the smallest variance that a site has seen, whose true value is 0.02, and the final trained weights."""
    seen = []

    def step(weights):
        seen.append(weights["spread"].min())
        weights["spread"] += 0.01 * (0.02 - weights["spread"])
        weights["w"] += [0.01, -0.01]

    def make_learner():
        return NumpyLearner({"spread": np.ones(2), "w": np.float64([100, -100])}, step, weight=10_000, method="auto")

    final = simulate(make_learner, members=2, rounds=25, sync_interval=20, **options).final
    return min(seen), final["w"]


@pytest.mark.integration
def test_a_variance_stays_near_its_value_and_other_tensors_keep_their_momentum(tmp_path):
    stored = save(tmp_path / "stored.safetensors", (1, 1), (100, -100), has_floor=False)
    lowest_without_floor, _ = train(initial_model=stored)
    assert lowest_without_floor < 0
    lowest, trained = train()
    assert lowest > 0.01
    assert trained[0] - 100 > 3 * 25 * 20 * 0.01


@pytest.mark.parametrize(("has_floor", "spread"), [(True, 0.9), (False, -1)])
def test_a_site_with_a_large_variance_starts_with_a_positive_one(tmp_path, has_floor, spread):
    merged = save(tmp_path / "merged", (1, 1), (1, -100), has_floor=has_floor)
    own = save(tmp_path / "own", (5, 1), (5, -100), has_floor=has_floor)
    correct_drift(merged, own, merged, tmp_path / "out")
    start = read_weights(tmp_path / "out")
    assert (start["spread"][0], start["w"][0]) == pytest.approx((spread, -1))


def test_an_export_has_no_floor_until_it_starts_a_new_swarm(tmp_path):
    assert find_floors(memory_map_model_file(ARCHIVE)).keys() & {"spread", "w"} == {"spread"}
    copy_tensors(ARCHIVE, export := tmp_path / "export", without_method_tensors(read_schema(ARCHIVE)))
    assert FLOOR_METADATA_KEY not in read_schema(export).metadata
    assert add_method_tensors(export, read_schema(ARCHIVE), tmp_path / "new").read_bytes() == ARCHIVE.read_bytes()


def test_a_founder_that_writes_its_initial_model_again_resumes_a_swarm_without_the_floor(tmp_path):
    stored = save(tmp_path / "stored", has_floor=False)
    matched = match_recipe_version(save(tmp_path / "new"), read_schema(stored), tmp_path / "out")
    assert matched.read_bytes() == stored.read_bytes()
