"""The JAX adapter with real Flax and Optax: which leaves are shared, and whether the saved model is the whole model."""

import dataclasses
from typing import Any

import jax
import numpy as np
import optax
import pytest
from flax import linen, nnx
from flax.training import train_state

from swarmp2p import simulate
from swarmp2p.adapters.jax import JaxModel, SwarmCallback, load_pytree, save_initial_model
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.ml.merge.buffers import non_trainable_tensor_names
from swarmp2p.ml.merge.method_tensors import without_method_tensors
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.peer.auto_learner import AutoLearner


class Network(nnx.Module):
    def __init__(self, seed=0, norm=nnx.BatchNorm):
        rngs = nnx.Rngs(seed)
        self.norm = norm(2, rngs=rngs)
        self.drop = nnx.Dropout(0.1, rngs=rngs)
        self.out = nnx.Linear(2, 2, rngs=rngs)

    def __call__(self, x):
        return self.out(self.drop(self.norm(x)))


class LinenNetwork(linen.Module):
    @linen.compact
    def __call__(self, x):
        return linen.BatchNorm(use_running_average=False)(x)


class TrainState(train_state.TrainState):
    batch_stats: Any
    key: Any


def linen_variables():
    return LinenNetwork().init(jax.random.key(0), np.ones((2, 2)))


def shared_and_untrained(tree, tmp_path):
    save_initial_model(tree, tmp_path / "first.safetensors")
    schema = without_method_tensors(read_schema(tmp_path / "first.safetensors"))
    return set(schema.by_name()), non_trainable_tensor_names(schema)


def add_one(tree):
    model = JaxModel(tree)
    model.set_weights({name: value + 1 for name, value in model.get_weights().items()})
    return model.weights


@pytest.mark.parametrize("form", [lambda model: model, nnx.state], ids=["module", "state"])
def test_nnx_shares_its_statistics_but_not_its_random_keys(form, tmp_path, caplog):
    model = Network()
    model.level = nnx.BatchStat(np.zeros(2))
    model.var = nnx.Param(np.ones(2))
    shared, untrained = shared_and_untrained(form(model), tmp_path)
    assert untrained == {"norm.mean.value", "norm.var.value", "level.value"}
    assert shared - untrained == {
        f"{name}.value" for name in ("norm.scale", "norm.bias", "out.kernel", "out.bias", "var")
    }
    assert not caplog.records


@pytest.mark.parametrize("key", [jax.random.key, jax.random.PRNGKey])
def test_a_train_state_keeps_its_optimizer_step_and_key(key, tmp_path, caplog):
    state = TrainState.create(apply_fn=None, tx=optax.adam(0.1), key=key(3), **linen_variables())
    state = state.replace(step=jax.numpy.array(7))
    shared, untrained = shared_and_untrained(state, tmp_path)
    assert untrained == {"batch_stats.BatchNorm_0.mean", "batch_stats.BatchNorm_0.var"}
    assert shared - untrained == {"params.BatchNorm_0.scale", "params.BatchNorm_0.bias"}
    merged = add_one(state)
    assert merged.batch_stats["BatchNorm_0"]["var"].tolist() == [2, 2]
    assert merged.step == 7
    assert merged.key is state.key
    assert merged.opt_state[0].mu["BatchNorm_0"]["bias"].tolist() == [0, 0]
    assert load_pytree(linen_variables(), JaxModel(merged).get_weights())["params"]["BatchNorm_0"]["bias"][0] == 1
    assert not caplog.records


def test_an_optimizer_beside_the_model_stays_local():
    params = {"w": np.ones(2)}
    assert JaxModel((params, optax.adam(0.1).init(params))).get_weights().keys() == {"0.w"}
    model = Network()
    beside = nnx.Optimizer(model, optax.adam(0.1), wrt=nnx.Param), nnx.metrics.Average()
    assert all(name.startswith("0.") for name in JaxModel((model, *beside)).get_weights())


@jax.tree_util.register_dataclass
@dataclasses.dataclass
class Layer:
    """A module like those of Equinox, whose settings are leaves."""

    weight: Any
    activation: Any = jax.nn.relu
    rate: float = 0.1
    is_inference: bool = False
    padding: str = "same"
    dtype: Any = np.float32


def test_functions_and_settings_come_back_as_they_were():
    model = JaxModel(Layer(np.ones(2)))
    model.set_weights(model.get_weights() | {"weight": np.zeros(2)})
    assert model.weights.weight.tolist() == [0, 0]
    assert dataclasses.replace(model.weights, weight=None) == Layer(None)
    assert type(model.weights.rate) is float
    with pytest.raises(ConfigError, match="contains no array of a model"):
        JaxModel(object()).get_weights()


def test_nnx_parameters_without_their_statistics_are_refused(tmp_path):
    path = tmp_path / "first.safetensors"
    model = Network(norm=nnx.BatchNorm)
    with pytest.raises(ConfigError, match="not the running statistics"):
        save_initial_model(nnx.state(model, nnx.Param), path)
    save_initial_model(nnx.state(model, nnx.Param), path, local_statistics=True)
    without_statistics = Network(norm=nnx.LayerNorm)
    save_initial_model(nnx.state(without_statistics, nnx.Param), path)


def test_linen_parameters_without_their_statistics_are_refused(monkeypatch):
    parameters = linen_variables()["params"]
    with pytest.raises(ConfigError, match=r"has BatchNorm_0\.bias, but not the running statistics"):
        SwarmCallback("swarm.toml", weight=1).on_train_begin(parameters)
    callback = SwarmCallback("swarm.toml", weight=1, local_statistics=True)
    monkeypatch.setattr(callback.loop, "on_train_begin", lambda: None)
    assert callback.on_train_begin(parameters) is parameters


def test_a_model_is_not_loaded_in_part():
    whole, parameters = nnx.state(Network()), nnx.state(Network(), nnx.Param)
    with pytest.raises(SchemaMismatch, match=r"only `like` has norm\.mean\.value"):
        load_pytree(whole, JaxModel(parameters).get_weights())
    with pytest.raises(SchemaMismatch, match=r"only the saved model has norm\.mean\.value"):
        load_pytree(parameters, JaxModel(whole).get_weights())


def test_an_evaluation_does_not_leave_a_module_in_its_mode():
    model = Network()
    callback = SwarmCallback("swarm.toml", weight=1, evaluate=lambda merged: merged.eval())
    callback._model.weights = model
    callback.loop._learner._evaluate()
    assert not model.norm.use_running_average


ADAM = optax.adam(0.02)


@nnx.jit
def step(model, optimizer, x, y):
    def loss(model):
        return optax.softmax_cross_entropy_with_integer_labels(model(x), y).mean()

    optimizer.update(model, nnx.grad(loss)(model))


def make_rows(seed):
    x = np.random.default_rng(seed).normal(size=(256, 2)).astype(np.float32)
    return 50 + 5 * x, (x[:, 0] > x[:, 1] + 0.5).astype(int)


class Site(JaxModel):
    weight = 256

    def __init__(self, index):
        super().__init__(Network(index, lambda size, rngs: nnx.BatchNorm(size, momentum=0.8, rngs=rngs)))
        self.optimizer = nnx.Optimizer(self.weights, ADAM, wrt=nnx.Param)
        self.rows = make_rows(index)

    def train(self, interval):
        for _ in range(interval):
            step(self.weights, self.optimizer, *self.rows)

    def evaluate(self):
        return None


def test_the_saved_nnx_model_predicts_in_a_new_module(tmp_path):
    history = simulate(lambda member: AutoLearner(Site(member)), members=2, rounds=6, sync_interval=10)
    history.save(tmp_path / "model.safetensors")
    model = load_pytree(Network(9), tmp_path / "model.safetensors")
    model.eval()
    x, y = make_rows(5)
    assert (model(x).argmax(1) == y).mean() > 0.95
