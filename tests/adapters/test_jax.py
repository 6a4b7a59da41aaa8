"""The JAX callback."""

from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
import pytest

from swarmp2p import simulate
from swarmp2p.adapters.jax import JaxModel, SwarmCallback, load_pytree, save_initial_model
from swarmp2p.adapters.numpy import NumpyLearner
from swarmp2p.common.ports import free_ports
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.ml.merge.tensors import read_weights


class State(NamedTuple):
    layers: list[dict[str, Any]]
    rate: Any


def state() -> State:
    return State([{"w": np.ones((2, 3))}, {"w": jax.numpy.ones(3, jax.numpy.bfloat16)}], 0.5)


def test_weights_round_trip_preserves_the_pytree_structure(tmp_path: Path) -> None:
    """The dtypes follow JAX's default precision, not NumPy's."""
    save_initial_model(state(), tmp_path / "first.safetensors", method="fedavg")
    first = read_weights(tmp_path / "first.safetensors")
    kinds = {name: (value.shape, value.dtype.name) for name, value in first.items()}
    assert kinds == {
        "layers.0.w": ((2, 3), "float32"),
        "layers.1.w": ((3,), "bfloat16"),
        "rate": ((), "float32"),
    }
    model = JaxModel(state())
    model.set_weights({name: value * 2 for name, value in first.items()})
    assert jax.tree.structure(model.weights) == jax.tree.structure(state())
    assert [float(np.sum(each)) for each in jax.tree.leaves(model.weights)] == [12, 6, 1]
    with pytest.raises(SchemaMismatch, match="the tensor rate is missing"):
        model.set_weights({name: value for name, value in first.items() if name != "rate"})


def test_complex_leaves_are_saved_and_loaded(tmp_path: Path) -> None:
    save_initial_model({"w": jax.numpy.array([1 + 2j]), "phase": 1j}, tmp_path / "first.safetensors")
    loaded = load_pytree({"w": jax.numpy.zeros(1, "complex64"), "phase": 0j}, tmp_path / "first.safetensors")
    assert (loaded["w"].dtype, loaded["w"][0], loaded["phase"]) == ("complex64", 1 + 2j, 1j)


def test_callback_hooks_return_the_current_parameters(monkeypatch: pytest.MonkeyPatch) -> None:
    callback = SwarmCallback("swarm.toml", weight=1, evaluate=lambda params: float(params["a"][0]))
    model = callback._model
    merges = iter((True, False, True))

    def merge() -> None:
        if next(merges):
            model.set_weights({"a": model.get_weights()["a"] + 1})

    for name in ("on_train_begin", "on_batch_end", "on_train_end"):
        monkeypatch.setattr(callback.loop, name, merge)
    params = callback.on_train_begin({"a": jax.numpy.zeros(1)})
    assert params["a"] == 1
    assert callback.on_batch_end(params) is params
    assert callback.on_train_end(params)["a"] == 2
    assert callback.loop._learner._evaluate() == 2
    with pytest.raises(ConfigError, match=r"`evaluate` must be callable, but got 0\.5"):
        SwarmCallback("swarm.toml", weight=1, evaluate=0.5)  # type: ignore[arg-type]


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_the_method_auto_gives_the_same_weights_as_with_numpy(tmp_path):
    def step(params):
        return {"w": params["w"] + 0.125}

    first = {"w": np.full(3, 100, np.float32)}
    save_initial_model(first, tmp_path / "first.safetensors", method="auto")
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    create = {
        "invite": [],
        "rounds": 4,
        "sync_interval": 2,
        "initial_model": tmp_path / "first.safetensors",
        "listen": listen,
    }
    callback = SwarmCallback(method="auto", home=tmp_path / "home", create=create, weight=1, on_round=repr)
    params = callback.on_train_begin(first)
    while not callback.loop.stopped:
        params = callback.on_batch_end(step(params))
    params = callback.on_train_end(params)
    expected = simulate(lambda: NumpyLearner(first, step, method="auto"), members=1, rounds=4, sync_interval=2).final
    np.testing.assert_array_equal(params["w"], expected["w"])
    assert params["w"][0] > 101
