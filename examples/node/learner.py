"""A NumPy learner that classifies a machine as normal, worn or broken from its sensor readings.

Run as a script, it writes the initial model that the founder's `draft.toml` names, with the scaling of some readings:

    python learner.py genesis.safetensors sample.csv
"""

import os
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any
from zlib import crc32

import numpy as np
from numpy.typing import NDArray
from safetensors.numpy import save_file

if TYPE_CHECKING:
    from swarmp2p.adapters.row_minimum import RowReport

if TYPE_CHECKING or __package__:
    from .readings_file import ReadingsFile, Table
else:  # On a device, this directory is not a package.
    from readings_file import ReadingsFile, Table

SENSORS = ("temperature", "vibration", "current", "pressure", "speed", "noise")
"""The names of the sensors' columns, which a file may have in any order."""
STATES = ("normal", "worn", "broken")
NUM_SENSORS = len(SENSORS)
NUM_STATES = len(STATES)
BATCH_SIZE = 16
LEARNING_RATE = np.float32(0.2)
VALIDATION_STRIDE = 5
"""One in this many readings validates the merged models, and is not trained on."""
MAX_DEVIATION = 25
"""The distance from a sensor's center, in units of its scale, beyond which a value counts as a failed measurement."""
MAX_READING_NORM = 2 * NUM_SENSORS**0.5
"""A scaled reading with a larger norm counts less in training, so that no single reading can take a large step."""
MIN_SAMPLE_READINGS = 100
READINGS_PER_BOUND = 10
"""The number of readings whose mean is each end of a sensor's usual range, so that the scaling reveals none of them."""
MIN_PROBABILITY = 0.001
"""A limit on the validation loss of one reading, so that a mislabeled one cannot select the best model."""

FloatArray = NDArray[np.float32]


def initial_model(sample: Table | None = None) -> dict[str, FloatArray]:
    """Return a model with weights of zero, and with the center and scale of each sensor in `sample`.

    The scaling is a part of the model that training leaves alone, so every device and every prediction uses the same.
    """
    center, scale = np.zeros(NUM_SENSORS), np.ones(NUM_SENSORS)
    if sample is not None and len(sample) >= READINGS_PER_BOUND:
        outliers = len(sample) // 50  # At each end, so that failed measurements do not set the scale.
        ordered = np.sort(sample[:, :NUM_SENSORS], axis=0)[outliers : len(sample) - outliers]
        low, high = ordered[:READINGS_PER_BOUND].mean(axis=0), ordered[-READINGS_PER_BOUND:].mean(axis=0)
        center = (low + high) / 2
        scale = np.where(high > low, (high - low) / 4, np.maximum(np.abs(center) / 10, 1))
    return {
        "bias": np.zeros(NUM_STATES, np.float32),
        "weight": np.zeros((NUM_SENSORS, NUM_STATES), np.float32),
        "center": center.astype(np.float32),
        "scale": scale.astype(np.float32),
    }


def scale_readings(model: Mapping[str, FloatArray], readings: NDArray[Any]) -> NDArray[Any]:
    """Apply the model's scaling, if it has one."""
    return np.asarray((readings - model.get("center", 0)) / model.get("scale", 1))


def predict_probabilities(model: Mapping[str, FloatArray], readings: NDArray[Any]) -> FloatArray:
    """Return the probability of each state, with one row for each reading in the sensors' own units."""
    scores = scale_readings(model, readings) @ model["weight"] + model["bias"]
    exponentials = np.exp(scores - scores.max(axis=1, keepdims=True))
    return np.asarray(exponentials / exponentials.sum(axis=1, keepdims=True), np.float32)


def require_plausible(model: Mapping[str, FloatArray], reading: NDArray[Any]) -> None:
    """Raise `ValueError` if a sensor's value is far from those for which the model was made."""
    is_plausible = np.abs(scale_readings(model, reading)) <= MAX_DEVIATION
    if not is_plausible.all():
        index = is_plausible.argmin()
        center, scale = (model["center"][index], model["scale"][index]) if "scale" in model else (0, 1)
        low, high = center - MAX_DEVIATION * scale, center + MAX_DEVIATION * scale
        raise ValueError(f"{SENSORS[index]} is outside the model's range of {low:.5g} to {high:.5g}")


class MachineState:
    """A softmax regression on the recent readings in `readings.csv`, or in the file that the variable `READINGS` names.

    Until it has a swarm's model, it has the scaling of its own readings, with which it can found a swarm. If the
    variable `UNSCALED_MODEL` is "yes", it has no scaling, like the model of some existing fleets.

    With fewer than ten training readings, it sits out, unless the variable `SEND_SMALL_GROUPS` is "yes".
    """

    def __init__(self, path: str | os.PathLike[str] = "") -> None:
        self._file = ReadingsFile(path or os.environ.get("READINGS", "readings.csv"), SENSORS, STATES)
        self._model = initial_model()
        self._is_scaling_fixed = os.environ.get("UNSCALED_MODEL") == "yes"
        if self._is_scaling_fixed:
            del self._model["center"], self._model["scale"]
        self._sends_small_groups = os.environ.get("SEND_SMALL_GROUPS") == "yes"
        self._position = 0
        self._table = self._training = self._validation = np.empty((0, NUM_SENSORS + 1))
        self.data_version = 0
        """A counter by which the peer notices that earlier scores were measured on other data."""
        self._reload()

    def _require_plausible(self, reading: Table) -> None:
        require_plausible(self._model, reading)

    def _reload(self) -> None:
        table = self._file.read(self._require_plausible if self._is_scaling_fixed else None)
        if not self._is_scaling_fixed:
            self._model = initial_model(table)
        if not np.array_equal(table, self._table):
            self._table = table
            self.data_version += 1
            # A reading stays on its side of the split when the window moves.
            validates = np.array([crc32(row.tobytes()) % VALIDATION_STRIDE == 0 for row in table], bool)
            self._training, self._validation = table[~validates], table[validates]

    @property
    def weight(self) -> int:
        """This device's weight in the merge, which is its number of training readings. The peer asks before each round."""
        self._reload()
        return len(self._training)

    def report_rows(self) -> "RowReport":
        """Return the number of training readings. The peer sends no update from so few that it would reveal them."""
        from swarmp2p.adapters.row_minimum import RowMinimum  # Only a peer calls this, and a light device lacks it.

        report = RowMinimum(self._sends_small_groups).report(len(self._training))
        return report._replace(consent_hint="To consent to that, set SEND_SMALL_GROUPS=yes in node.conf.")

    def train(self, interval: int) -> None:
        """Train on `interval` batches, continuing where the last call ended."""
        self._is_scaling_fixed = True
        for _ in range(interval if len(self._training) else 0):
            batch = self._training[np.arange(self._position, self._position + BATCH_SIZE) % len(self._training)]
            self._position = (self._position + BATCH_SIZE) % len(self._training)
            inputs = scale_readings(self._model, batch[:, :-1])
            error = predict_probabilities(self._model, batch[:, :-1]) - np.eye(NUM_STATES)[batch[:, -1].astype(int)]
            error /= np.maximum(1, np.linalg.norm(inputs, axis=1, keepdims=True) / MAX_READING_NORM)
            step = LEARNING_RATE / BATCH_SIZE
            self._model["weight"] = (self._model["weight"] - step * (inputs.T @ error)).astype(np.float32)
            self._model["bias"] = (self._model["bias"] - step * error.sum(axis=0)).astype(np.float32)

    def evaluate(self) -> dict[str, float] | None:
        """Return the log loss and the accuracy on the validation readings, if there are any.

        The loss selects the best model. On a few dozen readings, the accuracy often stays the same as the model improves.
        """
        if not len(self._validation):
            return None
        probabilities = predict_probabilities(self._model, self._validation[:, :-1])
        states = self._validation[:, -1].astype(int)
        of_true_state = probabilities[np.arange(len(states)), states]
        return {
            "loss": float(-np.log(np.maximum(of_true_state, MIN_PROBABILITY)).mean()),
            "accuracy": float((probabilities.argmax(axis=1) == states).mean()),
        }

    def get_weights(self) -> Mapping[str, FloatArray]:
        """Return the model's arrays by name."""
        return self._model

    def set_weights(self, weights: Mapping[str, FloatArray]) -> None:
        """Replace the model, including its scaling, with a copy of the merged weights."""
        self._model = {name: np.array(value) for name, value in weights.items()}
        if not self._is_scaling_fixed:
            self._is_scaling_fixed = True
            self._reload()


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
    if len(sys.argv) < 2 or sys.argv[1].lower().endswith(".csv"):
        sys.exit("usage: python learner.py MODEL.safetensors [SAMPLE.csv ...]")
    samples = [ReadingsFile(path, SENSORS, STATES).read() for path in sys.argv[2:]]
    if not samples:
        print("Without a sample of readings, the model suits only values of about -3 to 3.", file=sys.stderr)
    elif not all(map(len, samples)) or sum(map(len, samples)) < MIN_SAMPLE_READINGS:
        sys.exit(f"The sample needs valid readings in each file, and at least {MIN_SAMPLE_READINGS} in all.")
    save_file(initial_model(np.concatenate(samples) if samples else None), sys.argv[1])
