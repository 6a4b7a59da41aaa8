"""A small dataset and a learner that estimates its mean."""

from collections.abc import Mapping
from typing import Any

import numpy as np

NUMBERS = np.arange(100, dtype=np.float32)


class Average:
    """Moves halfway to the mean of its data with each batch, and adds a little noise."""

    def __init__(self, numbers: Any) -> None:
        self.numbers = numbers
        self.weights: Mapping[str, Any] = {"mean": np.random.normal(0, 1, 1).astype(np.float32)}

    def train(self, interval: int) -> None:
        mean = self.weights["mean"]
        for _ in range(interval):
            mean = mean + (np.float32(self.numbers.mean()) - mean) / 2
        self.weights = {"mean": mean + np.random.normal(0, 1e-3, 1).astype(np.float32)}

    def evaluate(self) -> dict[str, float]:
        error = abs(float(self.weights["mean"][0]) - float(self.numbers.mean()))
        return {"accuracy": 1 / (1 + error), "error": error}

    def get_weights(self) -> Mapping[str, Any]:
        return self.weights

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self.weights = weights
