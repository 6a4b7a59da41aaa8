"""The Keras callback. KERAS_BACKEND defaults to PyTorch, and `make accept-frameworks` tests every backend."""

import inspect
import os
import re
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, ClassVar

os.environ.setdefault("KERAS_BACKEND", "torch")

import keras
import numpy as np
import pytest

import swarmp2p
from swarmp2p.adapters.keras import KerasModel, SwarmCallback, load_variables, save_initial_model
from swarmp2p.adapters.training_loop import TrainingLoop
from swarmp2p.control.terms.manifest import Metric
from swarmp2p.core.errors import ConfigError, LearnerFailed, SchemaMismatch, SwarmWaiting
from swarmp2p.ml.merge.buffers import non_trainable_tensor_names
from swarmp2p.ml.merge.tensors import read_schema, read_weights
from swarmp2p.testing.local_swarm import LocalSwarm, local_draft, local_swarm

pytestmark = [  # py-libp2p leaves sockets and streams of a closed host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),  # Keras causes it on torch.
]

BATCHES, SIZE = 8, 4
X = np.random.default_rng(0).random((BATCHES * SIZE, 3), np.float32)
Y = X.sum(axis=1, keepdims=True)


def model(**compiled: Any) -> keras.Model:
    parts = [keras.layers.Dense(4, "relu"), keras.layers.BatchNormalization(), keras.layers.Dropout(0.5)]
    whole = keras.Sequential([keras.Input((3,)), *parts, keras.layers.Dense(1)])
    whole.compile("adam", "mse", metrics=["mae"], **compiled)
    return whole


def linear(**compiled: Any) -> keras.Model:
    whole = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1, kernel_initializer="zeros")])
    whole.compile(keras.optimizers.SGD(0.1, momentum=0.5), "mse", metrics=["mae"], **compiled)
    return whole


@pytest.mark.parametrize("share", [None, "trainable"])
def test_a_new_model_predicts_like_the_saved_one(share, tmp_path):
    def build():
        frozen = keras.layers.Dense(4, trainable=False, kernel_initializer=keras.initializers.HeNormal(0))
        return keras.Sequential([keras.Input((3,)), keras.layers.Normalization(), frozen, keras.layers.Dense(1)])

    trained, new = build(), build()
    if share is None:
        trained.layers[0].adapt(50 + 10 * X)
    save_initial_model(trained, path := tmp_path / "model.safetensors", share)
    new.predict(X, verbose=0)
    load_variables(new, path)
    np.testing.assert_allclose(new.predict(X, verbose=0), trained.predict(X, verbose=0), rtol=1e-5)
    with pytest.raises(SchemaMismatch, match="has the variable"):
        load_variables(linear(), path)


def test_a_loaded_model_keeps_to_its_constraints(tmp_path):
    def build(constraint):
        return keras.Sequential([keras.Input((3,)), keras.layers.Dense(1, kernel_constraint=constraint)])

    merged, constrained = build(None), build(keras.constraints.NonNeg())
    merged.set_weights([np.array([[0.5], [-0.001], [0]]), np.array([-1])])
    save_initial_model(merged, path := tmp_path / "model.safetensors")
    load_variables(constrained, path)
    assert [each.ravel().tolist() for each in constrained.get_weights()] == [[0.5, 0, 0], [-1]]


def test_a_column_that_is_constant_at_the_founder_keeps_its_size():
    (layer := keras.layers.Normalization()).adapt(np.column_stack([X[:, 0], np.zeros(len(X)), np.full(len(X), 0.1)]))
    scaled = keras.Sequential([keras.Input((3,)), layer])
    KerasModel(lambda: scaled)
    expected = (1 - X[:, 0].mean()) / X[:, 0].std(), 1, 0.9
    assert scaled.predict(np.ones((1, 3)), verbose=0)[0] == pytest.approx(expected, rel=1e-4)


class Loop:
    """A fake `TrainingLoop` whose merges set every weight to 1."""

    __signature__ = inspect.signature(TrainingLoop)
    made: ClassVar[list["Loop"]] = []
    merges_after: tuple[int, ...] = ()
    stops_after = 1000

    def __init__(self, manifest: str, model: KerasModel, **options: Any) -> None:
        self.model, self.options = model, options
        self.batches = 0
        self.open = self.stopped = False
        self.seen: list[Mapping[str, Any]] = []
        self.metrics: list[Any] = []
        self.made.append(self)

    def __enter__(self) -> "Loop":
        self.open = True
        return self

    def __exit__(self, *error: object) -> None:
        self.open = False

    def _load_final_model(self) -> None:
        pass

    def on_batch_end(self) -> bool:
        assert not self.stopped
        self.batches += 1
        self.stopped = self.batches == self.stops_after
        if self.batches not in self.merges_after:
            return False
        self.seen.append(self.model.get_weights())
        self.model.set_weights({name: np.ones_like(value) for name, value in self.seen[-1].items()})
        if evaluate := self.options.get("evaluate"):
            with self.model.evaluating():
                self.metrics.append(evaluate())
        return True


@pytest.fixture
def loops(monkeypatch: pytest.MonkeyPatch) -> list[Loop]:
    monkeypatch.setattr(Loop, "made", [])
    monkeypatch.setattr("swarmp2p.adapters.keras.TrainingLoop", Loop)
    terms = local_draft((bytes(20),), 1, 1, (), metric=Metric("error", False, None, 0.0))
    monkeypatch.setattr("swarmp2p.adapters.swarm_access.load_swarm_manifest_for_script", lambda _: terms)
    return Loop.made


def reference_sgd(batches: int, kernel: float, bias: float, speed: Any = 0.0) -> tuple[Any, Any, Any]:
    """Return the kernel, bias and momentum of `linear` after SGD from these weights, computed in NumPy."""
    weights = np.append(np.full(3, kernel), bias)
    inputs = np.append(X, np.ones((len(X), 1)), axis=1)
    for at in range(batches):
        x, y = (each[at * SIZE : (at + 1) * SIZE] for each in (inputs, Y[:, 0]))
        speed = 0.5 * speed - 0.1 * 2 * (x @ weights - y) @ x / SIZE
        weights = weights + speed
    return weights[:3], weights[3], speed


@pytest.mark.parametrize("steps", [1, 2])
def test_training_continues_from_merged_weights_and_keeps_optimizer_state(
    loops: list[Loop], monkeypatch: pytest.MonkeyPatch, steps: int
) -> None:
    """During `fit`, the JAX backend holds the weights outside the Keras variables."""
    monkeypatch.setattr(Loop, "merges_after", (BATCHES,))
    net = linear(steps_per_execution=steps)
    callback = SwarmCallback("swarm.toml", validation_data=(X, Y), metric="mae", weight=1)
    history = net.fit(X, Y, batch_size=SIZE, epochs=2, shuffle=False, verbose=0, callbacks=[callback]).history
    (loop,) = loops
    kernel, bias, speed = reference_sgd(BATCHES, 0, 0)
    np.testing.assert_allclose(loop.seen[0]["000.dense.kernel"][:, 0], kernel, rtol=1e-5)
    np.testing.assert_allclose(loop.seen[0]["001.dense.bias"], bias, rtol=1e-5)
    kernel, bias, _ = reference_sgd(BATCHES, 1, 1, speed)
    np.testing.assert_allclose(net.get_weights()[0][:, 0], kernel, rtol=1e-5)
    np.testing.assert_allclose(net.get_weights()[1], bias, rtol=1e-5)
    assert loop.metrics == [pytest.approx({"loss": 1, "mae": 1, "error": 1})]
    alone = linear().fit(X, Y, batch_size=SIZE, shuffle=False, verbose=0).history
    assert history["mae"][0] == pytest.approx(alone["mae"][0])  # Evaluation did not affect the epoch's metrics.
    assert not loop.open


@pytest.mark.parametrize(("steps", "merges_after", "counted"), [(1, (3,), 16), (3, (3,), 16), (3, (2,), 15)])
def test_batches_are_counted_with_steps_per_execution(
    loops: list[Loop], monkeypatch: pytest.MonkeyPatch, steps: int, merges_after: tuple[int], counted: int
) -> None:
    """A sync interval that ends within one execution extends to the end of that execution."""
    monkeypatch.setattr(Loop, "merges_after", merges_after)
    net = model(steps_per_execution=steps)
    net.fit(X, Y, batch_size=SIZE, epochs=2, verbose=0, callbacks=[SwarmCallback("swarm.toml", weight=1)])
    assert loops[0].batches == counted


@pytest.mark.skipif(keras.backend.backend() != "jax", reason="the others keep the weights in their variables")
def test_jax_state_is_synced_only_at_merges_and_at_the_end(loops: list[Loop], monkeypatch: pytest.MonkeyPatch) -> None:
    net, put_back = linear(), []
    monkeypatch.setattr(Loop, "merges_after", (3,))
    whole = type(net).state_sync

    def state_sync(self: Any) -> None:
        put_back.append(loops[0].batches if not self._jax_state_synced else None)
        whole(self)

    monkeypatch.setattr(type(net), "state_sync", state_sync)
    net.fit(X, Y, batch_size=SIZE, verbose=0, callbacks=[SwarmCallback("swarm.toml", weight=1)])
    assert [batch for batch in put_back if batch is not None] == [3, BATCHES]


def test_fit_stops_when_the_swarm_stops(loops: list[Loop], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Loop, "stops_after", BATCHES + 1)
    monkeypatch.setattr(Loop, "merges_after", (BATCHES + 1,))
    net = model()
    done = net.fit(X, Y, batch_size=SIZE, epochs=9, verbose=0, callbacks=[SwarmCallback("swarm.toml", weight=1)])
    assert done.epoch == [0, 1]
    assert loops[0].batches == BATCHES + 1
    assert all((value == 1).all() for value in net.get_weights())


def test_callback_works_in_a_custom_training_loop(loops: list[Loop], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Loop, "merges_after", (2,))
    net = model()
    swarm = keras.callbacks.CallbackList([SwarmCallback("swarm.toml", weight=1)], model=net)
    swarm.on_train_begin()
    for step in range(3):
        swarm.on_train_batch_end(step)
    swarm.on_train_end()
    assert loops[0].batches == 3
    assert all((value == 1).all() for value in net.get_weights())


def test_merge_timeout_does_not_stop_training(loops: list[Loop], monkeypatch: pytest.MonkeyPatch) -> None:
    def wait(loop: Loop) -> bool:
        loop.batches += 1
        raise SwarmWaiting("Timed out after 1 s waiting for the aggregated model.", "Continue training.")

    monkeypatch.setattr(Loop, "on_batch_end", wait)
    model().fit(X, Y, batch_size=SIZE, verbose=0, callbacks=[SwarmCallback("swarm.toml", weight=1, timeout=1)])
    assert loops[0].batches == BATCHES


def test_timeout_at_the_end_of_fit_is_logged_instead_of_raised(
    loops: list[Loop], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def wait(loop: Loop, *error: object) -> None:
        raise SwarmWaiting("Timed out after 1 s waiting for the aggregated model.", "Continue training.")

    monkeypatch.setattr(Loop, "__exit__", wait)
    done = model().fit(X, Y, verbose=0, callbacks=[SwarmCallback("swarm.toml", weight=1, timeout=1)])
    assert done.epoch == [0]
    assert "Timed out after 1 s waiting for the aggregated model." in caplog.text


def test_on_train_end_mode_follows_native_and_hpe_arguments(loops: list[Loop]) -> None:
    for given in ({}, {"on_train_end": None}, {"checkinModelOnTrainEnd": "active"}, {"useAdaptiveSync": False}):
        model().fit(X, Y, verbose=0, callbacks=[SwarmCallback("swarm.toml", weight=1, **given)])
    kept = [{name: value for name, value in loop.options.items() if name != "weight"} for loop in loops]
    assert kept == [{"on_train_end": at_end} for at_end in ("stop", None, "active", "stop")]


def test_constructor_rejects_invalid_arguments(loops: list[Loop]) -> None:
    for given, said in (
        ({}, "weight=len"),
        ({"weight": 1, "validation": (X, Y)}, "Did you mean `validation_data`?"),
        ({"weight": 1, "metric": "mae"}, "Pass `validation_data` to the callback too."),
    ):
        with pytest.raises(ConfigError, match=re.escape(said)):
            SwarmCallback("swarm.toml", **given)


def test_unknown_metric_error_lists_the_available_metrics(loops: list[Loop], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Loop, "merges_after", (1,))
    callback = SwarmCallback("swarm.toml", weight=1, validation_data=(X, Y))
    with pytest.raises(LearnerFailed, match=r"do not include the metric error\. Set `metric` to one of: loss, mae\."):
        model().fit(X, Y, verbose=0, callbacks=[callback])


def test_the_metric_may_have_the_prefix_that_fit_gives_it(loops: list[Loop], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Loop, "merges_after", (1,))
    callback = SwarmCallback("swarm.toml", weight=1, validation_data=(X, Y), metric="val_loss")
    linear().fit(X, Y, verbose=0, callbacks=[callback])
    assert loops[0].metrics[0]["error"] == loops[0].metrics[0]["loss"]


def test_personal_layers_are_saved_and_restored(tmp_path: Path) -> None:
    saved, restored = model(), model()
    assert not KerasModel(lambda: saved).save_personal_weights(tmp_path / "personal")
    assert KerasModel(lambda: saved, "!006.*").save_personal_weights(tmp_path / "personal")
    KerasModel(lambda: restored, "!006.*").load_personal_weights(tmp_path / "personal")
    np.testing.assert_array_equal(restored.get_weights()[6], saved.get_weights()[6])
    assert (restored.get_weights()[0] != saved.get_weights()[0]).any()


def test_next_fit_closes_the_loop_of_an_interrupted_fit(loops: list[Loop]) -> None:
    """In a notebook, the home would otherwise stay locked until the kernel restarts."""

    def interrupt(epoch: int, logs: object) -> None:
        raise KeyboardInterrupt

    stop = keras.callbacks.LambdaCallback(on_epoch_end=interrupt)
    with pytest.raises(KeyboardInterrupt):
        model().fit(X, Y, verbose=0, callbacks=[SwarmCallback("swarm.toml", weight=1), stop])
    assert loops[0].open
    model().fit(X, Y, verbose=0, callbacks=[SwarmCallback("swarm.toml", weight=1)])
    assert [loop.open for loop in loops] == [False, False]


@pytest.mark.skipif(keras.backend.backend() == "tensorflow", reason="it calls all callbacks in the thread that trains")
def test_callback_passed_without_a_list_is_rejected(loops: list[Loop]) -> None:
    with pytest.raises(ConfigError, match="list"):
        model().fit(X, Y, verbose=0, callbacks=SwarmCallback("swarm.toml", weight=1))
    loops[0].open = False


def test_tensor_names_are_positional_and_non_trainable_tensors_are_marked(tmp_path: Path) -> None:
    """Keras's own layer names depend on a per-process counter, and seed generator states must be left out."""
    names = []
    for file in ("first", "second"):
        save_initial_model(model(), tmp_path / file, method="fedavg")
        schema = read_schema(tmp_path / file)
        names.append(list(schema.by_name()))
        assert non_trainable_tensor_names(schema) == {
            "004.batch_normalization.moving_mean",
            "005.batch_normalization.moving_variance",
        }
    assert names[0] == names[1]
    assert sorted(names[0])[:3] == ["000.dense.kernel", "001.dense.bias", "002.batch_normalization.gamma"]
    assert len(names[0]) == 8


@pytest.mark.parametrize(
    ("share", "travels"),
    [
        ("trainable", ["006.dense.kernel", "007.dense.bias"]),
        (lambda name: name.endswith("mean"), ["004.batch_normalization.moving_mean"]),
    ],
)
def test_only_tensors_selected_by_share_are_read_and_written(
    share: str | Callable[[str], bool], travels: list[str]
) -> None:
    net = model()
    net.layers[0].trainable = net.layers[1].trainable = False
    part = KerasModel(lambda: net, share)
    assert list(part.get_weights()) == travels
    before = net.get_weights()
    part.set_weights({name: np.full_like(value, 7) for name, value in part.get_weights().items()})
    changed = [(new != old).any() for new, old in zip(net.get_weights(), before, strict=True)]
    assert np.flatnonzero(changed).tolist() == [int(name[:3]) for name in travels]


def test_batch_norm_statistics_stay_local_if_the_swarm_model_lacks_them(caplog: pytest.LogCaptureFixture) -> None:
    net = model()
    part = KerasModel(lambda: net, "trainable")
    assert part.untrained() == ["004.batch_normalization.moving_mean", "005.batch_normalization.moving_variance"]
    part.set_weights({name: value + 1 for name, value in part.get_weights().items() if "moving" not in name})
    assert not part.get_weights()["004.batch_normalization.moving_mean"].any()
    assert "does not include the running statistics" in caplog.text


@pytest.mark.parametrize(("policy", "dtype"), [("mixed_float16", "float32"), ("bfloat16", "bfloat16")])
def test_weights_keep_their_precision(policy: str, dtype: str) -> None:
    """Mixed precision is each member's own choice, so it must not change the shared dtype."""
    layer = keras.layers.Dense(2, dtype=policy)
    net = keras.Sequential([keras.Input((3,)), layer])
    weights = KerasModel(lambda: net).get_weights()
    assert {str(value.dtype) for value in weights.values()} == {dtype}
    KerasModel(lambda: net).set_weights({name: value + 1 for name, value in weights.items()})
    np.testing.assert_array_equal(net.get_weights()[0], weights["000.dense.kernel"] + 1)


def test_a_model_without_weights_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="Input"):
        save_initial_model(keras.Sequential([keras.layers.Dense(1)]), tmp_path / "first")


def run_learner(swarm: LocalSwarm, name: str, epochs: int, ended: dict[str, Any]) -> None:
    net = model()
    options = swarm.options(name) if name != "again" else {**swarm.options("alice"), "after_end": "load"}
    options = {**options, "restore_best_weights": False}  # Which round is the best depends on the random weights.
    callback = SwarmCallback(swarm.manifest, weight=len(X), validation_data=(X, Y), **options)
    done = net.fit(X, Y, batch_size=SIZE, epochs=epochs, verbose=0, callbacks=[callback])
    ended[name] = (net, callback.loop, len(done.epoch))


def test_members_with_different_epochs_end_with_one_model(
    tmp_path: Path, chain_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Bob runs out of epochs early, and alice has too many. A later run loads the same final model."""
    save_initial_model(model(), tmp_path / "first")
    ended: dict[str, Any] = {}
    metric = Metric("mae", maximize=False, target=None, min_delta=0.0)
    settings: dict[str, Any] = {"rounds": 4, "sync_interval": 6, "folder": tmp_path, "rpc": chain_url, "metric": metric}
    with local_swarm(tmp_path / "first", ["alice", "bob"], **settings) as swarm:
        bob = threading.Thread(target=run_learner, args=(swarm, "bob", 2, ended))
        bob.start()
        run_learner(swarm, "alice", 99, ended)
        bob.join()
        caplog.clear()
        run_learner(swarm, "again", 99, ended)
        (said,) = (message for message in caplog.messages if "clearly worse" not in message)
        assert said.startswith("The swarm has already stopped after 4 completed rounds")
    (alice, loop, epochs), (bobs, _, _), (again, _, _) = (ended[name] for name in ("alice", "bob", "again"))
    assert epochs == 3
    assert loop.result.reason == "max_rounds"
    assert len(loop.history) == 4
    assert loop.history[-1].metrics == pytest.approx(
        dict(zip(("loss", "mae"), alice.evaluate(X, Y, verbose=0), strict=True))
    )
    for one, other, later in zip(*(each.get_weights() for each in (alice, bobs, again)), strict=True):
        np.testing.assert_array_equal(one, other)
        np.testing.assert_array_equal(one, later)


@pytest.mark.skipif(keras.backend.backend() != "torch", reason="others are no modules of PyTorch")
def test_generic_save_first_model_warns_about_a_keras_model(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    swarmp2p.save_initial_model(model(), tmp_path / "first")
    assert "use swarmp2p.adapters.keras.save_initial_model()" in caplog.text


def test_a_layer_that_was_left_out_as_frozen_must_not_train() -> None:
    network = model()
    network.layers[0].trainable = False
    adapter = KerasModel(lambda: network, "trainable")
    adapter.set_weights(adapter.get_weights())
    network.layers[0].trainable = True
    adapter.get_weights()
    network.train_on_batch(X, Y)
    with pytest.raises(LearnerFailed, match=r"000\.dense\.kernel"):
        adapter.get_weights()


@pytest.mark.long
def test_the_advice_for_a_second_stage_keeps_the_first(tmp_path: Path, chain_url: str) -> None:
    whole = model()
    create = {"invite": [], "rounds": 2, "sync_interval": 4, "rpc": chain_url}

    def fit(**options: Any) -> None:
        whole.compile("adam", "mse")
        callback = SwarmCallback(home=tmp_path, create=create, listen="127.0.0.1:0", weight=len(X), **options)
        whole.fit(X, Y, SIZE, epochs=9, verbose=0, callbacks=[callback])

    whole.layers[0].trainable = False
    fit()
    first_stage = whole.get_weights()
    whole.layers[0].trainable = True
    with pytest.raises(ConfigError, match=r'experiment="second" at every member\. Keep the model for a further stage'):
        fit()
    fit(experiment="second")
    start = read_weights(tmp_path / "first_model.safetensors")
    np.testing.assert_array_equal(start["006.dense.kernel"], first_stage[6])
    assert not np.array_equal(whole.get_weights()[0], first_stage[0])
