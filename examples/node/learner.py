"""A NumPy learner that classifies a machine as normal, worn or broken from its sensor readings.

Run as a script, it writes the initial model that the founder's `draft.toml` names:

    python learner.py genesis.safetensors
"""

import os
import sys
from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray
from safetensors.numpy import save_file

NUM_SENSORS, NUM_STATES = 6, 3
BATCH_SIZE = 16
LEARNING_RATE = np.float32(0.2)
VALIDATION_STRIDE = 5
"""The spacing of the readings that validate merged models and are not trained on, which is every fifth one."""

FloatArray = NDArray[np.float32]


def first_model() -> dict[str, FloatArray]:
    """Return the initial model, whose weights are all zero."""
    return {"bias": np.zeros(NUM_STATES, np.float32), "weight": np.zeros((NUM_SENSORS, NUM_STATES), np.float32)}


def predict_probabilities(model: Mapping[str, FloatArray], readings: FloatArray) -> FloatArray:
    """Return the probability of each state, with one row per reading."""
    scores = readings @ model["weight"] + model["bias"]
    exponentials = np.exp(scores - scores.max(axis=1, keepdims=True))
    return np.asarray(exponentials / exponentials.sum(axis=1, keepdims=True), np.float32)


class MachineState:
    """A softmax regression on the readings in `readings.csv`, or in the file that the variable `READINGS` names.

    After a header line, each line holds six sensor values and the state (0 for normal, 1 for worn, 2 for broken).
    """

    def __init__(self, path: str | os.PathLike[str] = "") -> None:
        path = path or os.environ.get("READINGS", "readings.csv")
        # A spreadsheet error such as #DIV/0! must not be read as a comment.
        table = np.loadtxt(path, delimiter=",", skiprows=1, ndmin=2, comments=None)
        readings, states = table[:, :NUM_SENSORS].astype(np.float32), table[:, NUM_SENSORS].astype(np.int64)
        is_validation = np.arange(len(table)) % VALIDATION_STRIDE == 0
        self._readings, self._states = readings[~is_validation], states[~is_validation]
        self._validation = readings[is_validation], states[is_validation]
        self._model = first_model()
        self._position = 0

    @property
    def weight(self) -> int:
        """This device's weight in the merge, which is its number of training readings."""
        return len(self._states)

    def train(self, interval: int) -> None:
        """Train on `interval` batches, continuing where the last call ended."""
        for _ in range(interval):
            rows = np.arange(self._position, self._position + BATCH_SIZE) % len(self._states)
            self._position = (self._position + BATCH_SIZE) % len(self._states)
            error = predict_probabilities(self._model, self._readings[rows])
            error[np.arange(len(rows)), self._states[rows]] -= 1
            step = LEARNING_RATE / np.float32(len(rows))
            self._model["weight"] = self._model["weight"] - step * (self._readings[rows].T @ error)
            self._model["bias"] = self._model["bias"] - step * error.sum(axis=0)

    def evaluate(self) -> float:
        """Return the accuracy on the validation readings."""
        readings, states = self._validation
        return float((predict_probabilities(self._model, readings).argmax(axis=1) == states).mean())

    def get_weights(self) -> Mapping[str, FloatArray]:
        """Return the model's arrays by name."""
        return self._model

    def set_weights(self, weights: Mapping[str, FloatArray]) -> None:
        """Replace the model with a copy of the merged weights."""
        self._model = {name: np.array(value) for name, value in weights.items()}


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: python learner.py FILE")
    save_file(first_model(), sys.argv[1])
