"""A NumPy learner that classifies a machine as normal, worn or broken from its sensor readings.

Run as a script, it writes the initial model that the founder's `draft.toml` names:

    python learner.py genesis.safetensors
"""

import logging
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from zlib import crc32

import numpy as np
from numpy.typing import NDArray
from safetensors.numpy import save_file

STATES = ("normal", "worn", "broken")
NUM_SENSORS = 6
NUM_STATES = len(STATES)
BATCH_SIZE = 16
LEARNING_RATE = np.float32(0.2)
VALIDATION_STRIDE = 5
"""One in this many readings validates the merged models, and is not trained on."""
WINDOW_BYTES = 100_000
"""How much of the end of the file is used, which is about 2,500 readings. Older ones no longer describe the machine."""

FloatArray = NDArray[np.float32]


def initial_model() -> dict[str, FloatArray]:
    """Return the initial model, whose weights are all zero."""
    return {"bias": np.zeros(NUM_STATES, np.float32), "weight": np.zeros((NUM_SENSORS, NUM_STATES), np.float32)}


def predict_probabilities(model: Mapping[str, FloatArray], readings: FloatArray) -> FloatArray:
    """Return the probability of each state, with one row per reading."""
    scores = readings @ model["weight"] + model["bias"]
    exponentials = np.exp(scores - scores.max(axis=1, keepdims=True))
    return np.asarray(exponentials / exponentials.sum(axis=1, keepdims=True), np.float32)


def read_recent_lines(path: str | os.PathLike[str]) -> list[bytes]:
    """Return the complete lines at the end of a file, without its header or a line that is still being written."""
    with open(path, "rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - WINDOW_BYTES))
        return [line.strip() for line in file.read().split(b"\n")[1:-1] if line.strip()]


def parse(lines: list[bytes]) -> tuple[FloatArray, NDArray[np.int64]]:
    """Return the sensor values and the states. A damaged line, such as one that a power cut left, is skipped."""
    rows = []
    for line in lines:
        with suppress(ValueError):
            row = [float(value) for value in line.split(b",")]
            if len(row) == NUM_SENSORS + 1 and np.isfinite(row).all() and row[-1] in range(NUM_STATES):
                rows.append(row)
    if len(rows) < len(lines):
        logging.getLogger(__name__).warning("Skipped %d lines that are not valid readings", len(lines) - len(rows))
    table = np.array(rows, np.float32).reshape(-1, NUM_SENSORS + 1)
    return table[:, :-1], table[:, -1].astype(np.int64)


class MachineState:
    """A softmax regression on the recent readings in `readings.csv`, or in the file that the variable `READINGS` names.

    After a header line, each line holds six sensor values and the state (0 for normal, 1 for worn, 2 for broken).
    """

    def __init__(self, path: str | os.PathLike[str] = "") -> None:
        self._path = path or os.environ.get("READINGS", "readings.csv")
        self._model = initial_model()
        self._position = 0
        self._lines: list[bytes] | None = None
        self.data_version = 0
        """A counter by which the peer notices that earlier scores were measured on other data."""
        self._reload()

    def _reload(self) -> None:
        if (lines := read_recent_lines(self._path)) != self._lines:
            self._lines = lines
            self.data_version += 1
            # A reading stays on its side of the split when the window moves.
            self._readings, self._states = parse([line for line in lines if crc32(line) % VALIDATION_STRIDE])
            self._validation = parse([line for line in lines if not crc32(line) % VALIDATION_STRIDE])

    @property
    def weight(self) -> int:
        """This device's weight in the merge, which is its number of training readings. The peer asks before each round."""
        with suppress(FileNotFoundError):  # The file is being rotated.
            self._reload()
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

    def evaluate(self) -> float | None:
        """Return the accuracy on the validation readings, if there are any."""
        readings, states = self._validation
        if not len(states):
            return None
        return float((predict_probabilities(self._model, readings).argmax(axis=1) == states).mean())

    def get_weights(self) -> Mapping[str, FloatArray]:
        """Return the model's arrays by name."""
        return self._model

    def set_weights(self, weights: Mapping[str, FloatArray]) -> None:
        """Replace the model with a copy of the merged weights."""
        self._model = {name: np.array(value) for name, value in weights.items()}


class NewReadings(MachineState):
    """A `MachineState` that sits out until readings have arrived since its last training."""

    _trained_version = 0

    @property
    def weight(self) -> int:
        readings = super().weight
        return 0 if self.data_version == self._trained_version else readings

    def train(self, interval: int) -> None:
        super().train(interval)
        self._trained_version = self.data_version


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: python learner.py FILE")
    save_file(initial_model(), sys.argv[1])
