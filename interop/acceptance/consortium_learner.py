"""The learner of `make accept-consortium`, which sleeps and moves its weights in a direction of its own."""

import os
import time
from collections.abc import Mapping
from typing import Any

import numpy as np

SIZE = 250_000
"""Elements of the float32 model: a megabyte, so that several leaders have a slice each."""


def genesis() -> dict[str, np.ndarray]:
    """The first model."""
    return {"mean": np.zeros(SIZE, np.float32)}


class Hospital:
    """Reads its seed from the variable WAY and its seconds per batch from NAP. If CRASHES is set, `train` raises."""

    weight = 1000

    def __init__(self) -> None:
        self._mean = genesis()["mean"]
        self._way = np.random.default_rng(int(os.environ["WAY"])).normal(0.01, 0.002, SIZE).astype(np.float32)

    def train(self, interval: int) -> None:
        if os.environ.get("CRASHES"):
            raise RuntimeError("this program crashes at its first start")
        time.sleep(interval * float(os.environ["NAP"]))
        self._mean = self._mean + self._way * np.float32(interval)

    def evaluate(self) -> float:
        return float(self._mean[0])

    def get_weights(self) -> dict[str, np.ndarray]:
        return {"mean": self._mean}

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self._mean = weights["mean"]
