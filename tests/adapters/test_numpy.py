"""A dict of arrays as a learner."""

from collections.abc import MutableMapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from swarmp2p import ConfigError, SchemaMismatch, load_weights, simulate
from swarmp2p.adapters.numpy import NumpyLearner


def test_set_weights_updates_the_callers_arrays_in_place() -> None:
    mean, bias = np.zeros(2), np.float64(0)
    weights: dict[str, Any] = {"mean": mean, "bias": bias}
    learner = NumpyLearner(weights, lambda _: None)
    given = learner.get_weights()
    learner.set_weights({"mean": np.ones(2), "bias": np.array(3.0)})
    assert mean.tolist() == [1, 1]
    assert weights["mean"] is mean
    assert weights["bias"] == 3
    assert given["mean"].tolist() == [0, 0]


def test_step_may_update_arrays_in_place_or_return_them() -> None:
    def in_place(weights: MutableMapping[str, Any]) -> None:
        weights["a"] += 1

    def anew(weights: MutableMapping[str, Any]) -> dict[str, Any]:
        return {"a": weights["a"] + 1}

    for step in (in_place, anew):
        learner = NumpyLearner({"a": np.zeros(1)}, step, evaluate=lambda weights: float(weights["a"][0]), weight=5)
        learner.train(3)
        assert learner.evaluate() == 3
        assert learner.weight == 5
    assert NumpyLearner({}, in_place).evaluate() is None


@pytest.mark.parametrize("loss", [0.5, np.float32(0.5), np.array(0.5), 1, (0.5, 0.9), {"loss": np.float32(0.5)}])
def test_a_step_may_return_its_loss(loss: Any) -> None:
    def step(weights: MutableMapping[str, Any]) -> Any:
        weights["a"] += 1
        return loss

    learner = NumpyLearner({"a": np.zeros(1)}, step)
    learner.train(3)
    assert learner.get_weights()["a"].tolist() == [3]


@pytest.mark.parametrize("returned", [np.ones(1), [np.ones(1)], (np.ones(1), 0.5)])
def test_weights_without_names_are_refused(returned: Any) -> None:
    """Nothing would be trained if they were ignored."""
    with pytest.raises(
        ConfigError,
        match=r"The `step` function returned a \w+ instead of a dict of named arrays\. Return only new weights",
    ):
        NumpyLearner({"a": np.zeros(1)}, lambda _: returned).train(1)


@pytest.mark.parametrize(
    ("returned", "message"),
    [({"a": np.ones(1), "loss": 0.5}, "returned 'loss', which is not among the weights"), ((0.5,), "returned a tuple")],
)
def test_numbers_that_may_be_weights_are_refused(returned: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=f"{message}.*the keys a, bias"):
        NumpyLearner({"a": np.zeros(1), "bias": 0.0}, lambda _: returned).train(1)


@pytest.mark.parametrize("method", ["fedavg", "auto"])
@pytest.mark.parametrize("dtype", [np.complex64, np.complex128])
def test_complex_arrays_are_trained_and_saved(dtype: Any, method: str, tmp_path: Path) -> None:
    def make_learner(member: int) -> NumpyLearner:
        target = [2, 4j][member]
        return NumpyLearner({"a": np.zeros(1, dtype)}, lambda w: {"a": (w["a"] + target) / 2}, method=method)

    simulate(make_learner, members=2, rounds=5, sync_interval=10).save(tmp_path / "model.safetensors")
    saved = load_weights(tmp_path / "model.safetensors")["a"]
    assert saved.dtype == dtype
    assert saved[0] == pytest.approx(1 + 2j, abs=0.001)


def test_another_models_weights_are_refused() -> None:
    """No array changes if any is rejected. A different dtype is accepted, as is a scalar for an array of size one."""
    learner = NumpyLearner({"a": np.zeros(1), "b": np.zeros((3, 2)), "c": 0.0}, lambda _: {"a": 1.0})
    one = np.ones(1, np.float32)
    for value, message in (
        ({"b": np.ones((1, 2)), "c": 1.0}, r"b has the shape \(1, 2\), but the local model expects \(3, 2\)"),
        ({"b": np.ones((3, 2)), "c": np.ones(3)}, r"c has the shape \(3,\), but the local model expects \(\)"),
        (
            {"b": np.ones((3, 2)), "c": 1.0, "d": 1.0},
            r"the array d, which the local model does not have\. .* The local model has: a, b, c",
        ),
    ):
        with pytest.raises(SchemaMismatch, match=message):
            learner.set_weights({"a": one, **value})
    assert not any(array.any() for array in learner.get_weights().values())
    learner.set_weights({"a": one, "b": np.ones((3, 2), np.float16), "c": np.array(1.0)})
    assert all(array.all() for array in learner.get_weights().values())
    learner.set_weights({"a": one * 0, "b": np.ones((3, 2)), "c": 1.0})
    learner.train(1)
    assert learner.get_weights()["a"].tolist() == [1]


@pytest.mark.parametrize("is_marked", [True, False])
def test_a_read_only_array_is_shared_as_a_constant(is_marked: bool) -> None:
    projection = np.zeros(2)
    projection.setflags(write=not is_marked)
    learner = NumpyLearner({"w": np.zeros(2), "projection": projection}, lambda weights: weights["w"].fill(1))
    learner.set_weights({"w": np.zeros(2), "projection": np.full(2, 7.0)})
    learner.train(1)
    assert learner.get_weights()["projection"].tolist() == [7, 7]
    assert ("projection" in learner.trained_tensors) != is_marked


def test_a_simulation_names_an_array_that_the_step_leaves_unchanged(caplog: pytest.LogCaptureFixture) -> None:
    def step(weights: MutableMapping[str, Any]) -> None:
        weights["slope"] += 1

    simulate(lambda: NumpyLearner({"bias": np.zeros(1), "slope": np.zeros(2)}, step), members=2, rounds=2)
    assert caplog.text.count("has not changed the array bias") == 2
