"""`KerasLearner` in a simulation, on the backend that KERAS_BACKEND selects."""

import os

os.environ.setdefault("KERAS_BACKEND", "torch")

import keras
import numpy as np
import pandas as pd
import pytest

from swarmp2p import simulate
from swarmp2p.adapters.keras_learner import KerasLearner, _shuffled_batches
from swarmp2p.core.errors import ConfigError, LearnerFailed, SchemaMismatch
from swarmp2p.ml.merge.tensors import infer_weights_schema, require_weights_match_schema
from swarmp2p.testing.memory_swarm import run_memory_swarm

pytestmark = pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning")  # From torch.

X = np.random.default_rng(0).normal(size=(400, 4)).astype(np.float32)
Y = (X[:, 0] > 0).astype(np.int64)


def make_learner(x: np.ndarray, y: np.ndarray) -> KerasLearner:
    layers = [keras.Input((4,)), keras.layers.BatchNormalization(), keras.layers.Dropout(0.1), keras.layers.Dense(2)]
    model = keras.Sequential(layers)
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(keras.optimizers.SGD(0.3), loss, metrics=["accuracy"])
    return KerasLearner(model, x, y, batch_size=16, validation_data=(X, Y))


def test_peers_cannot_share_a_trained_layer() -> None:
    def run(make_layer):
        learners = {}
        for name, rows in (("north", slice(0, 100)), ("south", slice(100, 400))):
            model = keras.Sequential([keras.Input((4,)), make_layer(), keras.layers.Dense(1)])
            model.compile(keras.optimizers.SGD(0.1), "mse")
            learners[name] = KerasLearner(model, X[rows], Y[rows])
        return run_memory_swarm(learners, rounds=2, sync_interval=1)

    frozen, trained = keras.layers.Dense(4, trainable=False), keras.layers.Dense(4)
    assert run(lambda: frozen).rounds == 2
    with pytest.raises(LearnerFailed, match="same weights in memory"):
        run(lambda: trained)


def test_keras_simulation_learns_and_is_reproducible() -> None:
    settings = {"members": 3, "rounds": 3, "sync_interval": 4, "partition": "by_label;alpha=0.5", "rule": "fedavgm"}
    history, again = (simulate(make_learner, (X, Y), **settings) for _ in range(2))
    assert list(history.rounds[0].metrics) == ["accuracy", "loss"]
    assert history.metric is not None
    assert history.metric > 0.8
    assert [each.merged for each in history.rounds] == [each.merged for each in again.rounds]


def test_an_interval_counts_the_steps_of_an_optimizer_that_accumulates() -> None:
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
    model.compile(keras.optimizers.SGD(0.1, gradient_accumulation_steps=3), "mse")
    learner = KerasLearner(model, X, Y)
    learner.train(2)
    assert int(model.optimizer.iterations) == 2
    assert [learner.count_batch(0) for _ in range(6)] == [0, 0, 1] * 2  # This is how a callback counts.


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


@pytest.mark.parametrize("size", [8, 40])
def test_resized_arrays_are_followed(size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    x, y, drawn = np.zeros((32, 4), np.float32), np.arange(32), list[int]()
    learner = make_learner(x, y)
    monkeypatch.setattr(learner.model, "train_on_batch", lambda _, targets: drawn.extend(targets))
    learner.train(1)
    x.resize((size, 4), refcheck=False)
    y.resize(size, refcheck=False)
    y[:] = range(size)
    drawn.clear()
    learner.train(-(-size // 16))
    assert sorted(drawn) == [*range(size)]
    assert learner.weight == size


def on_frozen_base(seed: int, share: str = "trainable") -> KerasLearner:
    keras.utils.set_random_seed(seed)
    base = [keras.layers.Dense(4, trainable=False), keras.layers.BatchNormalization(trainable=False)]
    model = keras.Sequential([keras.Input((4,)), *base, keras.layers.SpectralNormalization(keras.layers.Dense(1))])
    model.compile(keras.optimizers.SGD(0.1), "mse")
    return KerasLearner(model, X, X[:, :1], share=share)


def test_spectral_normalization_trains_on_a_frozen_base(caplog: pytest.LogCaptureFixture) -> None:
    learner = on_frozen_base(0)
    learner.set_weights(before := learner.get_weights())
    learner.train(2)
    after = learner.get_weights()
    assert [name.rpartition(".")[2] for name in after] == ["kernel", "bias"]
    assert not any(np.array_equal(after[name], before[name]) for name in after)
    assert not learner.model.layers[1].moving_mean.numpy().any()
    assert not caplog.records


def test_another_frozen_base_is_refused_unless_it_is_personal() -> None:
    def join(seed: int, share: str) -> None:
        schema = infer_weights_schema(on_frozen_base(0, share).get_weights())
        require_weights_match_schema(schema, on_frozen_base(seed, share).get_weights())

    join(0, "trainable")
    join(1, "!000.*")
    with pytest.raises(SchemaMismatch, match=r"constant tensor 000\.dense\.kernel"):
        join(1, "trainable")


class Projection(keras.layers.Layer):
    def __init__(self, matrix):
        super().__init__()
        self.matrix = matrix

    def call(self, x):
        return keras.ops.matmul(x, self.matrix)


@pytest.mark.parametrize("convert", [np.array, keras.ops.convert_to_tensor])
def test_another_array_in_a_plain_attribute_is_refused(convert) -> None:
    def make_weights(matrix, rows):
        normalization = keras.layers.Normalization()
        model = keras.Sequential([keras.Input((4,)), Projection(convert(matrix)), normalization, keras.layers.Dense(1)])
        normalization.adapt(rows)
        model.compile("sgd", "mse")
        return KerasLearner(model, X, Y).get_weights()

    matrix = X[:8].T.copy()
    schema = infer_weights_schema(make_weights(matrix, X.reshape(-1, 8)))
    require_weights_match_schema(schema, make_weights(matrix, X[:100].reshape(-1, 8)))
    with pytest.raises(SchemaMismatch, match=r"constant tensor 000\.Projection\.matrix"):
        require_weights_match_schema(schema, make_weights(-matrix, X.reshape(-1, 8)))


@pytest.mark.parametrize(
    ("make_layer", "name"),
    [
        (lambda value: keras.layers.Discretization([0.0, value]), "000.Discretization.bin_boundaries"),
        (lambda value: keras.layers.Normalization(mean=[value] * 4, variance=[1] * 4), "000.Normalization.input_mean"),
        (lambda value: keras.layers.Normalization(mean=0, variance=value), "000.Normalization.input_variance"),
        (lambda value: keras.layers.Rescaling(1 / value), "000.Rescaling.scale"),
        (lambda value: keras.layers.Rescaling(1, offset=np.full(4, value)), "000.Rescaling.offset"),
    ],
)
def test_other_preprocessing_settings_are_refused_unless_they_are_excluded(make_layer, name) -> None:
    def make_weights(value, share=None):
        model = keras.Sequential([keras.Input((4,)), make_layer(value), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
        return KerasLearner(model, X, Y, share=share).get_weights()

    schema = infer_weights_schema(make_weights(60))
    require_weights_match_schema(schema, make_weights(60.0))
    require_weights_match_schema(schema, make_weights(75, share=f"!{name}"))
    with pytest.raises(SchemaMismatch, match=f"constant tensor {name}"):
        require_weights_match_schema(schema, make_weights(75))


@pytest.mark.parametrize("form", ["list", "dict of frames"])
def test_a_model_may_have_several_inputs_and_outputs(form) -> None:
    inputs = {name: keras.Input((2,), name=name) for name in "ab"}
    outputs = {name: keras.layers.Dense(1)(value) for name, value in inputs.items()}
    x = {"a": pd.DataFrame(X[:, :2]), "b": pd.DataFrame(X[:, 2:])}
    y = {"a": X[:, :1], "b": X[:, 2:3]}
    if form == "list":
        inputs, outputs, x, y = ([*each.values()] for each in (inputs, outputs, x, y))
    model = keras.Model(inputs, outputs)
    model.compile(keras.optimizers.SGD(0.3), keras.tree.map_structure(lambda _: "mse", outputs))
    learner = KerasLearner(model, x, y)
    learner.train(15)
    assert learner.weight == len(X)
    np.testing.assert_allclose(model.get_weights()[0], [[1], [0]], atol=0.01)


def test_data_that_have_grown_start_a_whole_epoch_without_shuffling_all_rows(monkeypatch) -> None:
    targets = [0] * 10
    batches = _shuffled_batches(targets, 16)
    next(batches)
    targets += [0] * 90
    monkeypatch.delattr(np.random, "permutation")
    epoch = np.concatenate([next(batches) for _ in range(7)]).tolist()
    assert epoch != sorted(epoch) == [*range(100)]


class Remembering(keras.layers.Layer):
    def build(self, shape):
        self.recent = self.add_weight(shape=(64, 4), initializer="zeros", trainable=False, name="recent")

    def call(self, x, training=False):
        if training:
            self.recent.assign(keras.ops.concatenate([x, self.recent])[:64])
        return x


def test_a_queue_of_examples_is_refused_unless_it_stays_local():
    def train(**options):
        model = keras.Sequential([keras.Input((4,)), Remembering(), keras.layers.Dense(1)])
        model.compile(keras.optimizers.SGD(0.1), "mse")
        learner = KerasLearner(model, X, Y, batch_size=8, method="fedavg", **options)
        learner.set_weights(learner.get_weights())
        learner.train(3)
        return learner.get_weights()

    with pytest.raises(LearnerFailed, match=r"Training fills 000\.remembering\.recent"):
        train()
    assert len(train(share=["!000.remembering.recent"])) == 2
