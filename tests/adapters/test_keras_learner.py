"""`KerasLearner` in a simulation, on the backend that KERAS_BACKEND selects."""

import os

os.environ.setdefault("KERAS_BACKEND", "torch")

import keras
import numpy as np
import pytest

from swarmp2p import simulate
from swarmp2p.adapters.keras_learner import KerasLearner
from swarmp2p.core.errors import ConfigError, SchemaMismatch

pytestmark = pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning")  # From torch.

X = np.random.default_rng(0).normal(size=(400, 4)).astype(np.float32)
Y = (X[:, 0] > 0).astype(np.int64)


def make_learner(x: np.ndarray, y: np.ndarray) -> KerasLearner:
    layers = [keras.Input((4,)), keras.layers.BatchNormalization(), keras.layers.Dropout(0.1), keras.layers.Dense(2)]
    model = keras.Sequential(layers)
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(keras.optimizers.SGD(0.3), loss, metrics=["accuracy"])
    return KerasLearner(model, x, y, batch_size=16, validation_data=(X, Y))


def test_keras_simulation_learns_and_is_reproducible() -> None:
    settings = {"members": 3, "rounds": 3, "sync_interval": 4, "partition": "by_label;alpha=0.5", "rule": "fedavgm"}
    history, again = (simulate(make_learner, (X, Y), **settings) for _ in range(2))
    assert list(history.rounds[0].metrics) == ["accuracy", "loss"]
    assert history.metric is not None
    assert history.metric > 0.8
    assert [each.merged for each in history.rounds] == [each.merged for each in again.rounds]


def test_empty_training_data_is_rejected() -> None:
    with pytest.raises(ConfigError, match="The training data passed to KerasLearner is empty"):
        make_learner(X[:0], Y[:0])


def test_another_models_weights_are_refused() -> None:
    mine = make_learner(X, Y)
    weights = mine.get_weights()
    with pytest.raises(
        SchemaMismatch, match=r"004\.dense\.kernel has the shape \(4, 1\), but the local model expects \(4, 2\)"
    ):
        mine.set_weights(weights | {"004.dense.kernel": np.ones((4, 1))})
    with pytest.raises(SchemaMismatch, match=r"the tensor 000\S* is missing"):
        mine.set_weights({})
