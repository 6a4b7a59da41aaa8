"""Stored XGBoost models predict as they did, and a swarm with the earlier format names its one step."""

import json

import numpy as np
import pytest
import xgboost

from interop.released.make_xgboost import ARCHIVES, TASKS, X, make_learner
from swarmp2p import ConfigError, SchemaMismatch, load_weights
from swarmp2p.adapters.xgboost import load_booster, swarm_train
from swarmp2p.testing.local_swarm import local_swarm


def assert_predicts_as_before(booster, archive, task):
    expected = json.loads((ARCHIVES / archive / "predictions.json").read_text())[task]
    np.testing.assert_allclose(booster.predict(xgboost.DMatrix(X[:8])), expected, rtol=1e-6)


@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("archive", ["116b3d5b", "intercept-1"])
def test_a_learner_loads_a_stored_model(archive, task):
    learner = make_learner(task, 1)
    learner.set_weights(load_weights(ARCHIVES / archive / f"{task}.safetensors"))
    assert_predicts_as_before(learner.booster, archive, task)
    learner.set_weights(learner.get_weights())
    assert_predicts_as_before(learner.booster, archive, task)


@pytest.mark.parametrize("task", TASKS)
def test_only_a_model_with_a_description_loads_without_a_learner(task):
    assert_predicts_as_before(load_booster(ARCHIVES / f"intercept-1/{task}.safetensors"), "intercept-1", task)
    with pytest.raises(SchemaMismatch, match="Build a TreeLearner"):
        load_booster(ARCHIVES / f"116b3d5b/{task}.safetensors")


def test_a_swarm_with_the_earlier_format_is_told_to_begin_an_experiment(tmp_path, chain_url):
    params, y = TASKS["counts"]
    stored = ARCHIVES / "116b3d5b/counts.safetensors"
    with (
        local_swarm(stored, ["north"], rounds=2, sync_interval=1, folder=tmp_path, rpc=chain_url) as swarm,
        pytest.raises(ConfigError, match=r'no longer trained.*experiment="second"'),
    ):
        swarm_train(
            swarm.manifest, params | {"max_depth": 2}, xgboost.DMatrix(X, y), 4, members=2, **swarm.options("north")
        )
