"""Minimal learners and their initial weights."""

from collections.abc import Mapping
from typing import Any

import numpy as np

START = {"mean": np.zeros(3, np.float32)}


class Average:
    """Moves half-way to its own number at each batch."""

    def __init__(self, number: float, size: int = 3) -> None:
        self.number, self.mean = np.float32(number), np.zeros(size, np.float32)

    def train(self, interval: int) -> None:
        for _ in range(interval):
            self.mean = self.mean + np.float32(0.5) * (self.number - self.mean)

    def evaluate(self) -> float:
        return -float(np.abs(self.number - self.mean).max())

    def get_weights(self) -> Mapping[str, Any]:
        return {"mean": self.mean}

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self.mean = weights["mean"]


class Counting(Average):
    """Records the batch count of each `train` call."""

    def __init__(self) -> None:
        super().__init__(3.0)
        self.calls: list[int] = []

    def train(self, interval: int) -> None:
        self.calls.append(interval)
        super().train(interval)
