"""One simulated device of the benchmark."""

from collections.abc import Mapping
from pathlib import Path

import numpy as np

from swarmp2p import check_in

ROWS = 20


class Noise:
    """A learner that adds noise to the weights."""

    weight = ROWS

    def __init__(self, elements: int) -> None:
        self._values = np.zeros(elements, np.float32)

    def train(self, interval: int) -> None:
        self._values += np.random.default_rng().standard_normal(self._values.size, np.float32) / 100

    def evaluate(self) -> None:
        return None

    def get_weights(self) -> Mapping[str, np.ndarray]:
        return {"w": self._values}

    def set_weights(self, weights: Mapping[str, np.ndarray]) -> None:
        self._values = weights["w"]


def run_device(folder: Path, elements: int, number: int, ticket: str | None) -> None:
    """Check in until an upload is stored. One is refused if its model has not reached the gateway yet."""
    while not (result := check_in(ticket, home=folder / str(number), learner=Noise(elements))).has_uploaded:
        pass
    result.path.unlink()  # Each device would have its own disk.
