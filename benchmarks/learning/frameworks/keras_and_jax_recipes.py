"""The recipes of Keras, and of JAX with Flax and Optax."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.learning.frameworks.recipe import (
    BATCH_SIZE,
    DROPOUT,
    EPOCHS,
    HIDDEN,
    LEARNING_RATE,
    NetworkRecipe,
    Recipe,
    Swarm,
)
from benchmarks.learning.frameworks.tasks import COLUMNS, Array


class Keras(Recipe):
    def build(self) -> Any:
        os.environ.setdefault("KERAS_BACKEND", "torch")
        import keras
        from keras import layers

        keras.utils.set_random_seed(self.seed)
        activation = {"number": None, "count": "exponential", "class": "softmax"}[self.task.outcome]
        hidden = [layers.Dense(HIDDEN, "relu")]
        if self.task.has_state:
            hidden = [layers.Normalization(), *hidden, layers.BatchNormalization(), layers.Dropout(DROPOUT)]
        model = keras.Sequential([keras.Input((COLUMNS,)), *hidden, layers.Dense(self.task.outputs, activation)])
        if self.task.standardizes_outcome:
            model.add(layers.Normalization(invert=True))
        return model

    def train(self, x: Array, y: Array, swarm: Swarm) -> None:
        import keras

        from swarmp2p.adapters.keras import SwarmCallback

        if self.task.has_state:
            self.model.layers[0].adapt(x)
        if self.task.standardizes_outcome:
            self.model.layers[-1].adapt(y[:, None])
        loss = {"number": "mse", "count": "poisson", "class": "sparse_categorical_crossentropy"}[self.task.outcome]
        schedule = keras.optimizers.schedules.PolynomialDecay(LEARNING_RATE, EPOCHS * len(x) // BATCH_SIZE, 0)
        self.model.compile(keras.optimizers.Adam(schedule), loss)
        callbacks = [SwarmCallback(weight=len(x), **swarm)] if swarm else []
        self.model.fit(x, y, BATCH_SIZE, EPOCHS, verbose=0, callbacks=callbacks)

    def load(self, export: Path) -> None:
        from swarmp2p.adapters.keras import load_variables

        load_variables(self.model, export)

    def predict(self, x: Array) -> Array:
        predictions: Array = self.model.predict(x, len(x), verbose=0)
        return predictions.squeeze()


class FlaxNnx(NetworkRecipe):
    def build(self) -> Any:
        from flax import nnx

        rngs = nnx.Rngs(self.seed)
        hidden: list[Any] = [nnx.relu]
        if self.task.has_state:
            hidden = [nnx.BatchNorm(HIDDEN, rngs=rngs), nnx.relu, nnx.Dropout(DROPOUT, rngs=rngs)]
        return nnx.Sequential(
            nnx.Linear(COLUMNS, HIDDEN, rngs=rngs), *hidden, nnx.Linear(HIDDEN, self.task.outputs, rngs=rngs)
        )

    def loss(self, outputs: Any, y: Any) -> Any:
        import jax
        import optax

        if self.task.outcome == "class":
            return optax.softmax_cross_entropy_with_integer_labels(outputs, y).mean()
        if self.task.outcome == "count":
            return (jax.numpy.exp(outputs[:, 0]) - y * outputs[:, 0]).mean()
        return optax.squared_error(outputs[:, 0], y).mean()

    def make_optimizer(self, rows: int) -> Any:
        import optax

        return optax.adam(optax.linear_schedule(LEARNING_RATE, 0, EPOCHS * rows // BATCH_SIZE))

    def batches(self, x: Array, y: Array) -> Iterator[tuple[Array, Array]]:
        rng = np.random.default_rng(self.seed)
        for _ in range(EPOCHS):
            for rows in rng.permutation(len(x)).reshape(-1, BATCH_SIZE):
                yield x[rows], self.scale(y[rows])

    def train(self, x: Array, y: Array, swarm: Swarm) -> None:
        from flax import nnx

        from swarmp2p.adapters.jax import SwarmCallback

        def update(model: Any, optimizer: Any, x: Any, y: Any) -> None:
            optimizer.update(model, nnx.grad(lambda model: self.loss(model(x), y))(model))

        step = nnx.jit(update)
        model = self.model
        optimizer = nnx.Optimizer(model, self.make_optimizer(len(x)), wrt=nnx.Param)
        scaling = self.fit_scaling(y)
        callback = SwarmCallback(weight=len(x), **scaling, **swarm) if swarm else None
        if callback:
            callback.on_train_begin(model)
        for batch in self.batches(x, y):
            step(model, optimizer, *batch)
            if callback:
                callback.on_batch_end(model)
        if callback:
            callback.on_train_end(model)

    def load(self, export: Path) -> None:
        from swarmp2p.adapters.jax import load_pytree

        self.model = load_pytree(self.model, export)
        self.load_scaling(export)

    def predict(self, x: Array) -> Array:
        self.model.eval()
        return self.to_predictions(self.model(x))


class FlaxLinen(FlaxNnx):
    """The `model` is the dict of a Linen module's variables."""

    tasks = ("state",)

    def make_module(self, *, trains: bool) -> Any:
        from flax import linen

        hidden: list[Any] = [
            linen.BatchNorm(use_running_average=not trains),
            linen.relu,
            linen.Dropout(DROPOUT, deterministic=not trains),
        ]
        return linen.Sequential([linen.Dense(HIDDEN), *hidden, linen.Dense(self.task.outputs)])

    def build(self) -> Any:
        import jax

        return self.make_module(trains=False).init(jax.random.key(self.seed), np.zeros((1, COLUMNS), np.float32))

    def train(self, x: Array, y: Array, swarm: Swarm) -> None:
        import jax
        import optax

        from swarmp2p.adapters.jax import SwarmCallback

        module = self.make_module(trains=True)
        optimizer = self.make_optimizer(len(x))

        def update(variables: Any, state: Any, number: Any, x: Any, y: Any) -> Any:
            def loss(params: Any) -> Any:
                rngs = {"dropout": jax.random.fold_in(jax.random.key(self.seed), number)}
                outputs, statistics = module.apply(variables | {"params": params}, x, rngs=rngs, mutable="batch_stats")
                return self.loss(outputs, y), statistics

            gradients, statistics = jax.grad(loss, has_aux=True)(variables["params"])
            changes, state = optimizer.update(gradients, state)
            return statistics | {"params": optax.apply_updates(variables["params"], changes)}, state

        step = jax.jit(update)
        callback = SwarmCallback(weight=len(x), **swarm) if swarm else None
        variables = callback.on_train_begin(self.model) if callback else self.model
        state = optimizer.init(variables["params"])
        for number, batch in enumerate(self.batches(x, y)):
            variables, state = step(variables, state, number, *batch)
            if callback:
                variables = callback.on_batch_end(variables)
        self.model = callback.on_train_end(variables) if callback else variables

    def predict(self, x: Array) -> Array:
        return self.to_predictions(self.make_module(trains=False).apply(self.model, x))
