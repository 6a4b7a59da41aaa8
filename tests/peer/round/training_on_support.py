"""A learner for tests of training that overlaps with the merge."""

import threading
from collections.abc import Mapping
from typing import Any

import numpy as np

ROUNDS, INTERVAL = 4, 8


class Steady:
    """Adds a constant per batch, so that a lost or repeated batch shows in the weights."""

    def __init__(self, number: int) -> None:
        self.number = np.float32(number)
        self.weights: Mapping[str, Any] = start()
        self.trained = 0
        self.ahead = [threading.Event() for _ in range(ROUNDS)]
        """Set when half of the interval after this one is trained."""

    def train(self, interval: int) -> None:
        for _ in range(interval):
            self.weights = {name: value + value.dtype.type(self.number) for name, value in self.weights.items()}
        self.trained += interval
        for round_, event in enumerate(self.ahead):
            if self.trained >= INTERVAL * (round_ + 1) + INTERVAL // 2:
                event.set()

    def evaluate(self) -> float:
        return float(self.weights["matrix"].mean())

    def get_weights(self) -> Mapping[str, Any]:
        return self.weights

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self.weights = weights


def start() -> Mapping[str, Any]:
    return {"matrix": np.zeros((4, 3), np.float32), "steps": np.zeros(2, np.int64)}
