"""Fitted state outside the model: its merge, its way back to each site, and the saved file."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace
from unittest.mock import patch

os.environ.setdefault("KERAS_BACKEND", "torch")

import jax
import keras
import numpy as np
import pandas as pd
import pytest
import safetensors.numpy
import safetensors.torch
import torch
from sklearn.preprocessing import MinMaxScaler, StandardScaler

from swarmp2p import PrivacyBudget, SwarmCallback, TorchLearner, load_extra_state, load_weights, simulate
from swarmp2p.adapters import jax as jax_adapter
from swarmp2p.adapters import keras as keras_adapter
from swarmp2p.adapters import numpy as numpy_adapter
from swarmp2p.adapters import torch as torch_adapter
from swarmp2p.adapters.extra_state import ExtraState
from swarmp2p.adapters.keras_learner import KerasLearner
from swarmp2p.adapters.training_loop import TrainingLoop
from swarmp2p.core.errors import ConfigError, MalformedModel, SchemaMismatch
from swarmp2p.ml.extra_state import decode_state, find_state_tensors
from swarmp2p.ml.merge.tensors import read_schema, require_weights_match_schema
from swarmp2p.ml.merge.weights_description import EXTRA_STATE_METADATA_KEY
from tests.adapters import mistaken_sites
from tests.adapters.processes import in_processes

pytestmark = [
    pytest.mark.filterwarnings("ignore::ResourceWarning"),  # py-libp2p leaves sockets to the garbage collector.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),  # Keras causes it on torch.
    pytest.mark.filterwarnings("ignore:::lightning"),
]

ARCHIVE = Path(__file__).parents[2] / "interop/released/extra_state/1.safetensors"
ROOMS = [np.random.default_rng(0).normal(16, 2, (600, 1)), np.random.default_rng(1).normal(24, 3, (200, 1))]
"""The temperatures in a cold and a warm room."""
POOLED = np.concatenate(ROOMS)
MEAN_ROWS = 600**0.75 * 200**0.25


class RunningMoments:
    """Running statistics that replace their arrays with each batch, as those of reinforcement learning libraries do."""

    def __init__(self):
        self.mean = np.zeros(1)
        self.var = np.ones(1)
        self.count = 1e-4

    def update(self, x):
        share = len(x) / (self.count + len(x))
        distance = x.mean(0) - self.mean
        self.mean = self.mean + share * distance
        self.var = (1 - share) * self.var + share * x.var(0) + share * (1 - share) * distance**2
        self.count += len(x)

    def scale(self, x):
        return (x - self.mean) / np.sqrt(self.var + 1e-8)


class Thermostat:
    """A logistic regression that learns to heat below 19 degrees."""

    def __init__(self, x=POOLED):
        self.x = x
        self.moments = RunningMoments()
        self.weights = {"slope": np.zeros(1), "bias": np.zeros(1)}

    def predict(self, x):
        return 1 / (1 + np.exp(-self.moments.scale(x) * self.weights["slope"] - self.weights["bias"]))

    def step(self, weights=None):
        self.moments.update(self.x)
        error = self.predict(self.x) - (self.x < 19)
        self.weights["slope"] -= (error * self.moments.scale(self.x)).mean()
        self.weights["bias"] -= error.mean()

    def accuracy(self):
        return ((self.predict(POOLED) > 0.5) == (POOLED < 19)).mean()

    def learner(self, **options):
        return numpy_adapter.NumpyLearner(self.weights, self.step, weight=len(self.x), **options)


def thermostat_learner(member, method="auto"):
    site = Thermostat(ROOMS[member])
    return site.learner(extra_state={"room": site.moments}, method=method)


def load_thermostat(path):
    new = Thermostat()
    new.weights = safetensors.numpy.load_file(path)
    load_extra_state({"room": new.moments}, path)
    return new


@pytest.mark.parametrize(("method", "rule"), [("auto", "weighted_mean"), ("fedavg", "fedavgm")])
def test_sites_with_other_levels_match_pooled_training(method, rule, tmp_path):
    pooled = Thermostat()
    for _ in range(100):
        pooled.step()
    history = simulate(
        lambda member: thermostat_learner(member, method), members=2, rounds=10, sync_interval=10, rule=rule
    )
    history.save(tmp_path / "model.safetensors")
    saved = load_thermostat(tmp_path / "model.safetensors")
    assert saved.weights.keys() == {"slope", "bias"}
    assert saved.accuracy() > pooled.accuracy() - 0.02
    np.testing.assert_allclose([saved.moments.mean, saved.moments.var], [POOLED.mean(0), POOLED.var(0)], rtol=0.01)


def test_real_members_end_with_the_state_of_the_best_model(tmp_path, chain_url):
    tickets = SimpleQueue()
    create = {"invite": ["warm"], "on_ticket": lambda _, ticket: tickets.put(ticket), "rpc": chain_url}
    create |= {"rounds": 3, "sync_interval": 4, "grace": 300, "metric": "loss"}

    def train(index):
        site = Thermostat(ROOMS[index])
        with numpy_adapter.SwarmCallback(
            weights=site.weights,
            extra_state={"room": site.moments},
            evaluate=lambda: abs(site.moments.count - 4 * MEAN_ROWS),  # This makes the first round the best.
            weight=len(site.x),
            home=tmp_path / str(index),
            listen="127.0.0.1:0",
            timeout=120,
            create=create,
            ticket=tickets.get(timeout=120) if index else None,
        ) as swarm:
            while not swarm.stopped:
                site.step()
                swarm.on_batch_end()
        return site, swarm.save(tmp_path / f"{index}.safetensors")

    with ThreadPoolExecutor() as pool:
        (cold, path), (warm, _) = pool.map(train, range(2))
    from_home = Thermostat()
    from_home.learner(extra_state={"room": from_home.moments}).set_weights(load_weights(tmp_path / "1"))
    assert cold.moments.count == pytest.approx(4 * MEAN_ROWS)
    np.testing.assert_allclose(cold.moments.var, POOLED.var(0), rtol=1e-4)
    for other in (warm, load_thermostat(path), from_home):
        np.testing.assert_array_equal(other.predict(POOLED), cold.predict(POOLED))


def torch_learner(scaler, x, **options):
    model = torch.nn.Linear(1, 1)
    return TorchLearner(model, [x], lambda x: model.bias.data.add_(0.01), weight=len(x), extra_state=scaler, **options)


def keras_model():
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    return model


@pytest.mark.parametrize("framework", ["torch", "keras"])
def test_scalers_that_were_fitted_once_become_the_pooled_one(framework, tmp_path):
    def make_learner(member):
        x = ROOMS[member]
        state = {"scaler": StandardScaler().fit(x)}
        return (
            torch_learner(state, x)
            if framework == "torch"
            else KerasLearner(keras_model(), x / 20, x, extra_state=state)
        )

    path = tmp_path / "model.safetensors"
    simulate(make_learner, members=2, rounds=2, sync_interval=1).save(path)
    if framework == "torch":
        torch.nn.Linear(1, 1).load_state_dict(safetensors.torch.load_file(path))
    else:
        weights = safetensors.numpy.load_file(path)
        keras_model().set_weights([weights[name] for name in sorted(weights)])
    load_extra_state({"scaler": (scaler := StandardScaler())}, path)
    np.testing.assert_allclose(scaler.transform(POOLED), StandardScaler().fit_transform(POOLED), atol=1e-9)


class JoiningError(Exception):
    """Stops a callback's program where its peer would start, and carries its learner."""


@pytest.mark.parametrize("framework", ["torch", "lightning", "transformers", "keras", "jax", "sklearn"])
def test_every_callback_sends_and_loads_the_state(framework, tmp_path):
    def stop(loop):
        raise JoiningError(loop._learner)

    state = {"level": np.ones(1)}
    program = getattr(mistaken_sites, f"{framework}_callback")
    options = {"create": {"invite": []}, "home": tmp_path / "home", "weight": 1, "send_small_groups": True}
    with patch.object(TrainingLoop, "__enter__", stop), pytest.raises(JoiningError) as stopped:
        program(mistaken_sites.Site(tmp_path), extra_state=state, **options)
    (learner,) = stopped.value.args
    weights = learner._read_update_weights()
    learner.load_weights(weights | {name: values + 1 for name, values in find_state_tensors(weights).items()})
    assert state["level"] == 2


@pytest.mark.parametrize(
    ("adapter", "build"),
    [(torch_adapter, lambda: torch.nn.Linear(1, 1)), (keras_adapter, keras_model), (jax_adapter, lambda: np.ones(2))],
)
def test_an_initial_model_has_the_state(adapter, build, tmp_path):
    adapter.save_initial_model(build(), tmp_path / "first.safetensors", extra_state={"level": 3.0})
    assert decode_state(find_state_tensors(tmp_path / "first.safetensors")) == {"level": 3}


def test_a_new_swarm_continues_with_the_state_of_an_export():
    assert load_thermostat(ARCHIVE).moments.count == pytest.approx(10 * MEAN_ROWS)
    history = simulate(thermostat_learner, members=2, rounds=1, sync_interval=10, initial_model=ARCHIVE)
    load_extra_state(state := {}, history.final)
    assert state["room.count"] > 20 * MEAN_ROWS


def test_a_scaler_that_keeps_fitting_becomes_the_pooled_one():
    def make_learner(member):
        scaler = StandardScaler().fit(x := ROOMS[member])
        return numpy_adapter.NumpyLearner(
            {"w": np.ones(1)}, lambda _: scaler.partial_fit(x), weight=len(x), extra_state=scaler
        )

    load_extra_state(scaler := StandardScaler(), simulate(make_learner, members=2, rounds=5, sync_interval=3).final)
    np.testing.assert_allclose([scaler.mean_, scaler.scale_], [POOLED.mean(0), POOLED.std(0)], rtol=0.01)


def test_each_kind_of_array_keeps_its_type():
    frozen = np.zeros(1)
    frozen.setflags(write=False)
    module = torch.nn.BatchNorm1d(1, affine=False)
    arrays = {"numpy": np.zeros(1, np.float32), "integers": np.zeros(1, int), "torch": torch.zeros(1), "frozen": frozen}
    arrays |= {"jax": jax.numpy.zeros(1), "keras": keras.Variable([0.0]), "pandas": pd.Series([0.0], ["age"])}
    holder = arrays | {"module": module, "numbers": SimpleNamespace(count=0, rate=0.0, is_on=False, name="room")}
    state = ExtraState(holder)
    state.take_from({name: np.full_like(values, 2) for name, values in state.add_to({}).items()})
    for name, array in arrays.items():
        assert (type(holder[name]), holder[name].dtype) == (type(array), array.dtype)
        assert bool((holder[name] == 2).all())
        assert (holder[name] is array) == (name not in ("frozen", "jax"))
    assert module.running_mean == 2
    assert vars(holder["numbers"]) == {"count": 2, "rate": 2.0, "is_on": False, "name": "room"}


def test_all_arrays_of_an_object_are_sent_on_request():
    sums = SimpleNamespace(total=np.ones(2), name="sums")
    assert decode_state(ExtraState({"sums": vars(sums)}).add_to({})).keys() == {"sums.total"}


@pytest.mark.parametrize(("rows", "mean"), [(9, 0), (10, 5)])
def test_a_tiny_founder_keeps_its_statistics_out_of_the_initial_model(rows, mean):
    learner = numpy_adapter.NumpyLearner({"w": np.ones(1)}, print, weight=rows, extra_state={"mean": 5.0})
    assert decode_state(find_state_tensors(learner.get_weights())) == {"mean": mean}


@pytest.mark.parametrize(
    ("holder", "message"),
    [
        ({"scaler": StandardScaler()}, "'scaler' is a StandardScaler that holds no arrays"),
        ({"means": [1.0]}, "'means' is a list"),
        (np.zeros(2), "Pass arrays or fitted objects by name"),
        (SimpleNamespace(old_obs=np.ones(1), obs_rms=RunningMoments()), "inside its attribute `obs_rms`"),
        (MinMaxScaler().fit(POOLED), "`min_` is not named like a mean or a variance"),
        ({"table": np.zeros(2**19 + 1)}, "fit into an export"),
    ],
)
def test_state_that_cannot_be_merged_is_refused(holder, message):
    with pytest.raises(ConfigError, match=message):
        ExtraState(holder).add_to({})


def test_state_is_refused_with_a_privacy_budget(tmp_path):
    budget = PrivacyBudget("patients", epsilon=8)
    with pytest.raises(ConfigError, match="sent without noise"):
        torch_learner({"mean": 1.0}, ROOMS[0], privacy=budget)
    options = {"home": tmp_path, "create": {"invite": []}, "weight": 99, "extra_state": {"mean": 1.0}}
    with pytest.raises(ConfigError, match="sent without noise"):
        SwarmCallback(model=torch.nn.Linear(1, 1), privacy=budget, **options).start()


def test_missing_state_is_never_ignored():
    with pytest.raises(SchemaMismatch, match="Only this member has `extra_state`"):
        require_weights_match_schema(read_schema(ARCHIVE), thermostat_learner(0).get_weights())
    with pytest.raises(SchemaMismatch, match=r"read its file with swarmp2p\.load_weights"):
        thermostat_learner(0).set_weights(safetensors.numpy.load_file(ARCHIVE))
    with pytest.raises(SchemaMismatch, match=r"other\.mean is missing"):
        load_extra_state({"other": RunningMoments()}, ARCHIVE)
    damaged = load_weights(ARCHIVE)
    damaged.metadata[EXTRA_STATE_METADATA_KEY] = "AAAA"
    with pytest.raises(MalformedModel, match="damaged"):
        load_extra_state({}, damaged)


def train_on_rank(rank, folder, rpc):
    torch.distributed.init_process_group("gloo", f"file://{folder}/ranks", rank=rank, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    moments = RunningMoments()
    create = {"invite": [], "rounds": 3, "sync_interval": 2, "rpc": rpc}
    options = {"home": folder / "home", "create": create, "listen": "127.0.0.1:0", "weight": 100}
    with SwarmCallback(model=model, extra_state=moments, **options) as swarm:
        while not swarm.stopped:
            moments.update(ROOMS[rank])
            swarm.on_batch_end()
    torch.distributed.destroy_process_group()
    return moments.mean


@pytest.mark.long
def test_all_ranks_load_the_merged_state(tmp_path, chain_url):
    first, second = in_processes(__name__, "train_on_rank", (0, tmp_path, chain_url), (1, tmp_path, chain_url))
    assert first == second == pytest.approx(ROOMS[0].mean())


@pytest.mark.parametrize("sizes", [(600, 300, 100), (500, 200, 300)])
def test_a_reloaded_scaler_transforms_like_the_pooled_one_with_constant_columns(sizes):
    x = np.column_stack([np.random.default_rng(0).normal(size=(1000, 2)) / 100, np.full(1000, 0.1)])
    x[-sizes[-1] :, 1] = 0
    sites = np.split(x, np.cumsum(sizes[:-1]))

    def make_learner(member):
        state = {"scaler": StandardScaler().fit(sites[member])}
        return numpy_adapter.NumpyLearner({"w": np.zeros(1)}, id, weight=sizes[member], extra_state=state)

    load_extra_state({"scaler": (loaded := StandardScaler())}, simulate(make_learner, members=3, rounds=3).final)
    np.testing.assert_allclose(loaded.transform(x + 1), StandardScaler().fit(x).transform(x + 1), rtol=1e-6)
