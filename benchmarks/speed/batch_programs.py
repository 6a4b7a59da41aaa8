"""Training programs for `batches.py`, each of which runs with or without swarmp2p.

A program takes the rows, the options of a swarm or None, and a `Stopwatch`, and trains until the stopwatch ends it. It
imports its own framework, and swarmp2p only with options, so that the plain program has none of its hooks and threads.
"""

import os
from collections.abc import Callable, Iterator
from itertools import chain, count, repeat
from typing import Any, Protocol

import numpy as np

COLUMNS = 16
HIDDEN = 32
BATCH_SIZE = 32
ENDLESS = 10**6

Swarm = dict[str, Any] | None


class Stopwatch(Protocol):
    block: int
    """The number of batches that are timed together."""

    def end_batches(self, batches: int = 1) -> None:
        """Count trained batches, and let the rows grow."""


class Rows:
    """A table of which the first `size` rows have arrived."""

    def __init__(self, size: int, capacity: int) -> None:
        self.size = size
        self.x = np.random.default_rng(0).standard_normal((capacity, COLUMNS), np.float32)
        self.y = self.x[:, :1] * self.x[:, 1:2]

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, index: Any) -> tuple[Any, Any]:
        return self.x[index], self.y[index]

    def batches(self) -> Iterator[tuple[Any, Any]]:
        """Yield random batches without an end."""
        rng = np.random.default_rng(0)
        while True:
            yield self[rng.integers(self.size, size=BATCH_SIZE)]


class Column:
    """The inputs or the targets of `Rows`, as a resizable array."""

    def __init__(self, rows: Rows, values: Any) -> None:
        self._rows = rows
        self._values = values

    def __len__(self) -> int:
        return len(self._rows)

    def __getitem__(self, index: Any) -> Any:
        return self._values[index]


class OwnSampler:
    """A sampler of a type that swarmp2p does not know."""

    def __init__(self, rows: Rows) -> None:
        self._rows = rows

    def __len__(self) -> int:
        return len(self._rows)

    def __iter__(self) -> Iterator[int]:
        yield from np.random.permutation(len(self._rows)).tolist()


def train_intervals(learner: Any, stopwatch: Stopwatch) -> None:
    """Call a learner as a peer does, with one block in each interval."""
    while True:
        learner.train(stopwatch.block)
        learner.report_rows()
        assert learner.weight
        stopwatch.end_batches(stopwatch.block)


# PyTorch


def _build_torch(rows: Any, sampler: Any = None) -> tuple[Any, Any, Callable[[Any, Any], None]]:
    import torch
    from torch import nn

    model = nn.Sequential(nn.Linear(COLUMNS, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, 1))
    optimizer = torch.optim.Adam(model.parameters())

    def step(x: Any, y: Any) -> None:
        optimizer.zero_grad()
        loss: Any = nn.functional.mse_loss(model(x), y)
        loss.backward()
        optimizer.step()

    return model, torch.utils.data.DataLoader(rows, BATCH_SIZE, shuffle=sampler is None, sampler=sampler), step


def torch_callback(rows: Rows, swarm: Swarm, stopwatch: Stopwatch, sampler: Any = None) -> None:
    model, loader, step = _build_torch(rows, sampler)
    if swarm:
        from swarmp2p import SwarmCallback

        callback = SwarmCallback(model=model, weight=rows.__len__, **swarm).start()
    for x, y in chain.from_iterable(repeat(loader)):
        step(x, y)
        if swarm:
            callback.on_batch_end()
        stopwatch.end_batches()


def torch_learner(rows: Rows, swarm: Swarm, stopwatch: Stopwatch, sampler: Any = None) -> None:
    if not swarm:
        return torch_callback(rows, None, stopwatch, sampler)
    from swarmp2p import TorchLearner

    model, loader, step = _build_torch(rows, sampler)

    def timed_step(x: Any, y: Any) -> None:
        step(x, y)
        stopwatch.end_batches()

    learner = TorchLearner(model, loader, timed_step, method="auto")
    while True:
        learner.train(stopwatch.block)
        learner.report_rows()
        assert learner.weight


def torch_learner_with_own_sampler(rows: Rows, swarm: Swarm, stopwatch: Stopwatch) -> None:
    torch_learner(rows, swarm, stopwatch, OwnSampler(rows))


def lightning(rows: Rows, swarm: Swarm, stopwatch: Stopwatch) -> None:
    import torch
    from lightning.pytorch import Callback, LightningModule, Trainer

    layers, loader, _ = _build_torch(rows)

    class Network(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layers = layers

        def training_step(self, batch: Any) -> Any:
            return torch.nn.functional.mse_loss(self.layers(batch[0]), batch[1])

        def configure_optimizers(self) -> Any:
            return torch.optim.Adam(self.parameters())

    class Timing(Callback):
        def on_train_batch_end(self, *_: Any) -> None:
            stopwatch.end_batches()

    callbacks: list[Any] = [Timing()]
    if swarm:
        from swarmp2p import SwarmLightningCallback

        callbacks.append(SwarmLightningCallback(**swarm))
    quiet: dict[str, Any] = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar"], False)
    Trainer(max_epochs=ENDLESS, callbacks=callbacks, enable_model_summary=False, **quiet).fit(Network(), loader)


def transformers(rows: Rows, swarm: Swarm, stopwatch: Stopwatch) -> None:
    import torch
    from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments

    layers, _, _ = _build_torch(rows)

    class Network(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layers = layers

        def forward(self, x: Any, labels: Any) -> dict[str, Any]:
            return {"loss": torch.nn.functional.mse_loss(self.layers(x), labels)}

    class Timing(TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            stopwatch.end_batches()

    def collate(pairs: list[Any]) -> dict[str, Any]:
        return dict(zip(["x", "labels"], torch.utils.data.default_collate(pairs), strict=True))

    arguments = TrainingArguments(
        max_steps=ENDLESS, per_device_train_batch_size=BATCH_SIZE, save_strategy="no", disable_tqdm=True, use_cpu=True
    )
    dataset: Any = rows
    trainer = Trainer(Network(), arguments, collate, dataset, callbacks=[Timing()])
    trainer.remove_callback(PrinterCallback)
    if swarm:
        from swarmp2p import SwarmTrainerCallback

        trainer.add_callback(SwarmTrainerCallback(trainer=trainer, **swarm))
    trainer.train()


# Keras and JAX


def _build_keras() -> Any:
    os.environ.setdefault("KERAS_BACKEND", "torch")
    import keras

    model = keras.Sequential([keras.Input((COLUMNS,)), keras.layers.Dense(HIDDEN, "relu"), keras.layers.Dense(1)])
    model.compile("adam", "mse")
    return model


def keras_callback(rows: Rows, swarm: Swarm, stopwatch: Stopwatch) -> None:
    model = _build_keras()
    from keras.callbacks import LambdaCallback

    callbacks = [LambdaCallback(on_train_batch_end=lambda *_, **__: stopwatch.end_batches())]
    if swarm:
        from swarmp2p.adapters.keras import SwarmCallback

        callbacks.append(SwarmCallback(weight=rows.__len__, **swarm))
    model.fit(rows.batches(), steps_per_epoch=ENDLESS, shuffle=False, verbose=0, callbacks=callbacks)


def keras_learner(rows: Rows, swarm: Swarm, stopwatch: Stopwatch) -> None:
    model = _build_keras()
    if swarm:
        from swarmp2p.adapters.keras_learner import KerasLearner

        train_intervals(KerasLearner(model, Column(rows, rows.x), Column(rows, rows.y), method="auto"), stopwatch)
    for x, y in rows.batches():
        model.train_on_batch(x, y)
        stopwatch.end_batches()


def _start_arrays() -> dict[str, Any]:
    rng = np.random.default_rng(0)
    return {"hidden": rng.normal(0, 0.2, (COLUMNS, HIDDEN)), "output": rng.normal(0, 0.2, (HIDDEN, 1))}


def jax_callback(rows: Rows, swarm: Swarm, stopwatch: Stopwatch) -> None:
    import jax
    import optax

    optimizer = optax.adam(0.001)
    params: Any = jax.tree.map(jax.numpy.asarray, _start_arrays())
    state = optimizer.init(params)

    def loss(params: Any, x: Any, y: Any) -> Any:
        return ((jax.nn.relu(x @ params["hidden"]) @ params["output"] - y) ** 2).mean()

    def update(params: Any, state: Any, x: Any, y: Any) -> Any:
        changes, state = optimizer.update(jax.grad(loss)(params, x, y), state)
        return optax.apply_updates(params, changes), state

    step = jax.jit(update)
    if swarm:
        from swarmp2p.adapters.jax import SwarmCallback

        callback = SwarmCallback(weight=rows.__len__, **swarm)
        params = callback.on_train_begin(params)
    for x, y in rows.batches():
        params, state = jax.block_until_ready(step(params, state, x, y))
        if swarm:
            params = callback.on_batch_end(params)
        stopwatch.end_batches()


# NumPy, scikit-learn and XGBoost


def _step_arrays(weights: Any, x: Any, y: Any) -> None:
    hidden = np.maximum(x @ weights["hidden"], 0)
    error = (hidden @ weights["output"] - y) / len(y)
    weights["hidden"] -= 0.01 * x.T @ (error @ weights["output"].T * (hidden > 0))
    weights["output"] -= 0.01 * hidden.T @ error


def numpy_callback(rows: Rows, swarm: Swarm, stopwatch: Stopwatch) -> None:
    weights = _start_arrays()
    if swarm:
        from swarmp2p.adapters.numpy import SwarmCallback

        callback = SwarmCallback(weights=weights, weight=rows.__len__, **swarm).start()
    for x, y in rows.batches():
        _step_arrays(weights, x, y)
        if swarm:
            callback.on_batch_end()
        stopwatch.end_batches()


def numpy_learner(rows: Rows, swarm: Swarm, stopwatch: Stopwatch) -> None:
    if not swarm:
        return numpy_callback(rows, None, stopwatch)
    from swarmp2p.adapters.numpy import NumpyLearner

    batches = rows.batches()

    def step(weights: Any) -> None:
        _step_arrays(weights, *next(batches))
        stopwatch.end_batches()

    learner = NumpyLearner(_start_arrays(), step, weight=len(rows))
    while True:
        learner.train(stopwatch.block)


def sklearn_callback(rows: Rows, swarm: Swarm, stopwatch: Stopwatch) -> None:
    from sklearn.neural_network import MLPRegressor

    x, y = next(rows.batches())
    model = MLPRegressor(hidden_layer_sizes=[HIDDEN]).partial_fit(x, y[:, 0])
    if swarm:
        from swarmp2p.adapters.sklearn import SwarmCallback

        callback = SwarmCallback(estimator=model, weight=rows.__len__, **swarm).start()
    for x, y in rows.batches():
        model.partial_fit(x, y[:, 0])
        if swarm:
            callback.on_batch_end()
        stopwatch.end_batches()


def sklearn_learner(rows: Rows, swarm: Swarm, stopwatch: Stopwatch) -> None:
    if not swarm:
        sklearn_callback(rows, None, stopwatch)
        return
    from sklearn.neural_network import MLPRegressor

    from swarmp2p.adapters.sklearn import SklearnLearner

    model = MLPRegressor(hidden_layer_sizes=[HIDDEN])
    train_intervals(SklearnLearner(model, *rows[: len(rows)], method="auto"), stopwatch)


def xgboost_learner(rows: Rows, swarm: Swarm, stopwatch: Stopwatch) -> None:
    import xgboost

    data = xgboost.DMatrix(*rows[: len(rows)])
    params = {"nthread": 1}
    if swarm:
        from swarmp2p.adapters.xgboost import TreeLearner

        learner = TreeLearner(params, data, place=0, members=1, trees=100)
        while True:
            learner.train(1)
            learner.set_weights(learner.get_weights())
            stopwatch.end_batches()
    booster = xgboost.Booster(params, [data])
    for step in count():
        booster.update(data, step)
        stopwatch.end_batches()


Program = Callable[[Rows, Swarm, Stopwatch], None]

PROGRAMS: dict[str, tuple[Program, int]] = {
    "PyTorch callback": (torch_callback, 20),
    "TorchLearner": (torch_learner, 20),
    "TorchLearner, own sampler": (torch_learner_with_own_sampler, 20),
    "Lightning": (lightning, 20),
    "Transformers": (transformers, 20),
    "Keras callback": (keras_callback, 20),
    "KerasLearner": (keras_learner, 20),
    "JAX": (jax_callback, 200),
    "NumPy callback": (numpy_callback, 200),
    "NumpyLearner": (numpy_learner, 200),
    "scikit-learn callback": (sklearn_callback, 20),
    "SklearnLearner": (sklearn_learner, 20),
    "XGBoost": (xgboost_learner, 1),
}
"""Each program, and the number of batches in one of its blocks."""
