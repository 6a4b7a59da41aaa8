"""The training that every system runs: a member adds its own noise to the model that it receives.

The noise differs by member and round, so no system can reuse earlier data, and the final model shows whether every round
averaged all members. The model counts its own rounds in one tensor, so the count survives any restart. This module needs
only NumPy, because it also runs in the environment of Flower and NVIDIA FLARE.
"""

import json
import os
import threading
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

import numpy as np

VARIABLE = "SWARMP2P_BENCH_WORKLOAD"
COUNTER = "round"
LAYER_ELEMENTS = 2 * 2**20
NOISE_SCALE = 0.01
"""The standard deviation of a step. It is small like real weights, because `adaquant` spends more bits on large values."""
NOISE_STRIDE = 1009
"""The distance, in elements, between the parts of the noise file that two steps read."""
POLL_INTERVAL = 0.01
MAX_WEIGHT_ERROR = 0.2
"""The relative error that a step's weight in the final model may have. A step that was left out has an error of 1."""

Model = Mapping[str, np.ndarray]


@dataclass(frozen=True)
class Workload:
    """A run of `rounds` rounds, whose members report to the benchmark through files in `directory`."""

    directory: str
    members: int
    mib: float
    rounds: int
    member: int = 0

    @classmethod
    def from_environment(cls) -> "Workload":
        return cls(**json.loads(os.environ[VARIABLE]))

    def environment(self, member: int) -> dict[str, str]:
        return {VARIABLE: json.dumps({**asdict(self), "member": member})}

    def initial_model(self) -> dict[str, np.ndarray]:
        sizes = {name: size for name, (_, size) in self._layers().items()} | {COUNTER: 1}
        return {name: np.zeros(size, np.float32) for name, size in sizes.items()}

    def prepare(self) -> None:
        """Write the noise file, so that a training step only reads and adds."""
        elements = int(self.mib * 2**18) + self.members * self.rounds * NOISE_STRIDE
        noise = np.random.default_rng(0).standard_normal(elements, dtype=np.float32)
        (noise * np.float32(NOISE_SCALE)).tofile(self._path("noise"))
        self._path("arrivals").touch()

    def pause(self, number: int) -> None:
        """Make the members wait when they receive the model of round `number`. The initial model has the number 0."""
        self._path(f"pause{number}").touch()

    def resume(self, number: int) -> None:
        self._path(f"pause{number}").unlink()

    def train(self, model: Model) -> dict[str, np.ndarray]:
        """Report the arrival of `model` and return this member's update. Save the final model instead, and never return."""
        number = round(float(model[COUNTER][0]))
        with self._path("arrivals").open("a") as arrivals:
            arrivals.write(json.dumps([self.member, number, time.monotonic()]) + "\n")
        if number == self.rounds:
            partial = self._path(f"partial{self.member}.npz")
            np.savez(partial, allow_pickle=False, **model)
            partial.rename(self._final_path(self.member))
            threading.Event().wait()
        while self._path(f"pause{number}").exists():
            time.sleep(POLL_INTERVAL)
        update = {COUNTER: np.full(1, number + 1, np.float32)}
        for name in self._layers():
            update[name] = self._step(self.member, number, name)
            update[name] += model[name]
        return update

    def completed_at(self, number: int) -> float | None:
        """Return the monotonic time at which the last member first held the model of round `number`, if all have."""
        first: dict[int, float] = {}
        for line in self._path("arrivals").read_text().split("\n")[:-1]:
            member, held, at = json.loads(line)
            if held == number:
                first.setdefault(member, at)
        return max(first.values()) if len(first) == self.members else None

    def is_saved(self) -> bool:
        return all(self._final_path(member).exists() for member in range(self.members))

    def verify(self, tolerance: float) -> float:
        """Compare each member's final model with the sum of the rounds' exact means.

        Args:
            tolerance: The error that one round may add, as a root mean square in units of `NOISE_SCALE`.

        Returns:
            The largest error per round of any member's model, in the same unit.

        Raises:
            ValueError: If a model is too far from the mean, or a step has the wrong weight in it. The weights reveal a
                missing update even if the noise of quantization is as large as that update's share of the mean.
        """
        keys = [(member, number) for member in range(self.members) for number in range(self.rounds)]
        squares = np.zeros(self.members)
        products = np.zeros((self.members, len(keys)))
        for name in self._layers():
            steps = np.stack([self._step(member, number, name) for member, number in keys])
            expected = steps.sum(axis=0) / self.members
            for member in range(self.members):
                with np.load(self._final_path(member)) as model:
                    residual = model[name] - expected
                squares[member] += residual @ residual
                products[member] += steps @ residual
        energy = int(self.mib * 2**18) * NOISE_SCALE**2
        error = float(np.sqrt(squares.max() / energy / self.rounds))
        weight_errors = np.abs(products).max(axis=0) / energy * self.members
        if not weight_errors.max() <= MAX_WEIGHT_ERROR:
            member, number = keys[int(weight_errors.argmax())]
            raise ValueError(
                f"The update of member {member} in round {number + 1} has the wrong weight in the final model."
            )
        if not error <= tolerance:
            raise ValueError(
                f"The final model is {error:.2g} steps per round from the mean. The limit is {tolerance:g}."
            )
        return error

    def _layers(self) -> dict[str, tuple[int, int]]:
        """Return the offset and size of each layer, in elements."""
        elements = int(self.mib * 2**18)
        offsets = range(0, elements, LAYER_ELEMENTS)
        return {f"layer{index:03d}": (at, min(LAYER_ELEMENTS, elements - at)) for index, at in enumerate(offsets)}

    def _step(self, member: int, number: int, name: str) -> np.ndarray:
        offset, size = self._layers()[name]
        offset += (number * self.members + member) * NOISE_STRIDE
        return np.fromfile(self._path("noise"), np.float32, size, offset=4 * offset)

    def _final_path(self, member: int) -> Path:
        return self._path(f"final{member}.npz")

    def _path(self, name: str) -> Path:
        return Path(self.directory, name)
