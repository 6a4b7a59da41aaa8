"""A learner for test subprocesses, configured through environment variables.

DATUM is its training target, and PAUSE the seconds per interval. In interval WAIT_IN, it waits until the file WAIT_FOR
exists.
"""

import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

SIZE = 70_000
"""Elements of the float32 model: two chunks, so that two leaders have a slice each."""


def genesis() -> dict[str, np.ndarray]:
    """The first model."""
    return {"mean": np.zeros(SIZE, np.float32)}


class MeanLearner:
    """Moves its weights toward DATUM, so that the merged model converges to the members' weighted mean."""

    weight = 10

    def __init__(self) -> None:
        self.datum = np.float32(os.environ.get("DATUM", "1"))
        self.weights = genesis()
        self.intervals = 0

    def train(self, interval: int) -> None:
        time.sleep(float(os.environ.get("PAUSE", "0")))
        self.intervals += 1
        if self.intervals == int(os.environ.get("WAIT_IN", "0")):
            while not Path(os.environ["WAIT_FOR"]).exists():
                time.sleep(0.1)
        for _ in range(interval):
            self.weights["mean"] += np.float32(0.5) * (self.datum - self.weights["mean"])

    def evaluate(self) -> dict[str, float] | None:
        return {"accuracy": -float(np.abs(self.weights["mean"] - self.datum).mean())}

    def get_weights(self) -> dict[str, np.ndarray]:
        return {name: value.copy() for name, value in self.weights.items()}

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self.weights = {name: np.array(value, np.float32) for name, value in weights.items()}
