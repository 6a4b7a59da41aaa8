"""The regression task of the multi-framework swarm, and a NumPy reference learner that uses the same batches."""

from collections.abc import Mapping
from typing import Any

import numpy as np

ROUNDS, INTERVAL, SIZE = 5, 12, 8
RATE = np.float32(0.05)
FEATURES, UNITS = 4, 8


def data(name: str) -> tuple[Any, Any]:
    """Return a member's data. With 16 batches, intervals and epochs end at different times."""
    chance = np.random.default_rng(list(name.encode()))
    x = chance.normal(size=(16 * SIZE, FEATURES)).astype(np.float32)
    return x, np.abs(x).sum(axis=1, keepdims=True)


def initial_model() -> dict[str, Any]:
    """Return initial weights with the names that `KerasModel` gives to two dense layers."""
    chance = np.random.default_rng(0)
    return {
        "000.dense.kernel": chance.normal(size=(FEATURES, UNITS)).astype(np.float32),
        "001.dense.bias": np.zeros(UNITS, np.float32),
        "002.dense.kernel": chance.normal(size=(UNITS, 1)).astype(np.float32),
        "003.dense.bias": np.zeros(1, np.float32),
    }


class ByHand:
    """Two dense layers with a ReLU between them, the mean squared error, plain gradient descent."""

    def __init__(self, name: str) -> None:
        self.x, self.y = data(name)
        self.weights: Mapping[str, Any] = initial_model()
        self._at = 0

    def train(self, interval: int) -> None:
        """Cycle through the batches in order."""
        for _ in range(interval):
            x, y = (each[self._at : self._at + SIZE] for each in (self.x, self.y))
            self._at = (self._at + SIZE) % len(self.x)
            first, first_bias, second, second_bias = self.weights.values()
            hidden = np.maximum(x @ first + first_bias, 0)
            error = 2 * (hidden @ second + second_bias - y) / np.float32(SIZE)
            back = (error @ second.T) * (hidden > 0)
            slopes = (x.T @ back, back.sum(axis=0), hidden.T @ error, error.sum(axis=0))
            self.weights = {
                name: value - RATE * slope for (name, value), slope in zip(self.weights.items(), slopes, strict=True)
            }

    def evaluate(self) -> float:
        """Return a dummy metric, because members wait for each other's final reports."""
        return 0.0

    def get_weights(self) -> Mapping[str, Any]:
        return self.weights

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Sort the weights by name, which puts them in layer order."""
        self.weights = dict(sorted(weights.items()))
