"""Compares the best and the latest model of a swarm without an end: `python -m benchmarks.learning.drift`.

Two in-memory peers train a logistic regression on 40 synthetic features, and choose the best model by their validation
loss. After each round, both models are tested on 2,000 new rows of that round's distribution. The table shows their mean
accuracy in the second half of 40 rounds.

With drift, each member trains on its last 100 rows, and gets 20 new ones per round. Slow drift turns the classes' boundary
by 90 degrees over the run, and the abrupt change does so at once after round 10. Without drift, each member keeps its
first 25 rows, so the model overfits. Each member has 40 validation rows, which are either kept, or replaced in every round
without `data_version`. The command takes about 1.5 CPU minutes.
"""

import argparse
import logging
from collections.abc import Mapping
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import trio
import trio.testing
from numpy.typing import NDArray
from scipy.special import expit

from swarmp2p import load_weights
from swarmp2p.testing.memory_swarm import open_memory_swarm

ROUNDS = 40
CHANGE_ROUND = 10
FEATURES = 40
MEMBERS = ("north", "south")
SLOW_DRIFT = "Slow drift"
ABRUPT_CHANGE = "Abrupt change"
OVERFITTING = "No drift, overfitting"
KINDS = ("best", "latest")

Rows = tuple[NDArray[Any], NDArray[Any]]


def draw_rows(rng: np.random.Generator, scenario: str, round_: int, count: int) -> Rows:
    """Draw features and noisy labels from a round's distribution."""
    turned = {SLOW_DRIFT: round_ / ROUNDS, ABRUPT_CHANGE: float(round_ > CHANGE_ROUND), OVERFITTING: 0.0}[scenario]
    x = rng.standard_normal((count, FEATURES))
    x[:, 2:] *= 0.3  # The model fits these features late, and they carry only noise.
    logits = 3 * (np.cos(turned * np.pi / 2) * x[:, 0] + np.sin(turned * np.pi / 2) * x[:, 1])
    return x, rng.random(count) < expit(logits)


class Device:
    """A member whose rows arrive over time."""

    def __init__(self, rng: np.random.Generator, scenario: str, has_fresh_validation: bool) -> None:
        self._rng = rng
        self._scenario = scenario
        self._has_fresh_validation = has_fresh_validation
        self._round = 0
        self.weight = 25 if scenario == OVERFITTING else 100
        self._training = draw_rows(rng, scenario, 0, self.weight)
        self._validation = draw_rows(rng, scenario, 0, 40)
        self._slopes = np.zeros(FEATURES, np.float32)

    def train(self, interval: int) -> None:
        self._round += 1
        x, y = self._training
        if self._scenario != OVERFITTING:
            new_x, new_y = draw_rows(self._rng, self._scenario, self._round, 20)
            x, y = self._training = np.concatenate([x[20:], new_x]), np.concatenate([y[20:], new_y])
        if self._has_fresh_validation:
            self._validation = draw_rows(self._rng, self._scenario, self._round, 40)
        for _ in range(interval):
            gradient = x.T @ (expit(x @ self._slopes) - y) / len(y)
            self._slopes = (self._slopes - gradient).astype(np.float32)

    def evaluate(self) -> dict[str, float]:
        x, y = self._validation
        return {"loss": float(np.logaddexp(0, np.where(y, -1, 1) * (x @ self._slopes)).mean())}

    def get_weights(self) -> dict[str, NDArray[Any]]:
        return {"slopes": self._slopes}

    def set_weights(self, weights: Mapping[str, NDArray[Any]]) -> None:
        self._slopes = np.array(weights["slopes"])


async def measure(scenario: str, has_fresh_validation: bool, seed: int, folder: Path) -> list[float]:
    """Return the mean test accuracy of each of `KINDS` in the second half of one run."""
    test_rng, *rngs = np.random.default_rng(seed).spawn(1 + len(MEMBERS))
    devices = [Device(rng, scenario, has_fresh_validation) for rng in rngs]
    accuracies = []

    async def take_part(name: str, device: Device) -> None:
        async with swarm.peer(name, device) as peer:
            await peer.run()

    async with (
        open_memory_swarm(devices[0], MEMBERS, rounds=None, every=1, sync_interval=10, seed=seed) as swarm,
        trio.open_nursery() as nursery,
    ):
        for name, device in zip(MEMBERS[1:], devices[1:], strict=True):
            nursery.start_soon(take_part, name, device)
        async with swarm.peer(MEMBERS[0], devices[0]) as peer:
            async for round_ in peer.rounds():
                if round_.number > ROUNDS // 2:
                    x, y = draw_rows(test_rng, scenario, round_.number, 2000)
                    models = [load_weights(await peer.export(folder / "model.safetensors", kind)) for kind in KINDS]
                    accuracies.append([np.mean((x @ model["slopes"] > 0) == y) for model in models])
                if round_.number == ROUNDS:
                    break
        nursery.cancel_scope.cancel()
    return [float(mean) for mean in np.mean(accuracies, axis=0)]


def main() -> None:
    """Print a Markdown table of the accuracies."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.learning.drift",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seeds", type=int, default=3, metavar="N")
    options = parser.parse_args()
    logging.getLogger("swarmp2p").setLevel(logging.ERROR)
    print("| Data | Validation rows | Best model | Latest model |\n|---|---|---|---|")
    for scenario, is_fresh in product((SLOW_DRIFT, ABRUPT_CHANGE, OVERFITTING), (False, True)):
        runs = []
        for seed in range(options.seeds):
            with TemporaryDirectory() as folder:
                clock = trio.testing.MockClock(autojump_threshold=0)
                runs.append(trio.run(measure, scenario, is_fresh, seed, Path(folder), clock=clock))
        best, latest = np.mean(runs, axis=0)
        print(f"| {scenario} | {'Fresh' if is_fresh else 'Kept'} | {best:.1%} | {latest:.1%} |", flush=True)


if __name__ == "__main__":
    main()
