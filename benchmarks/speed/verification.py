"""Measures the CPU time that the checks of stored files add to a round.

Three peers in this process train a model over real libp2p and TLS, with their stores on disk and a chain in memory. Their
learner only adds a number to its weights, so a round is as cheap as it can be. The program adds up the CPU time of the
threads while they check a stored file or hash a residual, and divides it by the rest of the process's CPU time in the same
rounds. The hashing that gives updates and merged models their CIDs belongs to that rest.

The peers are then restarted, which makes them hash every model that they use. The first round is not counted in the steady
state, and the program fails if that exceeds 10%.
"""

import argparse
import tempfile
import time
from collections.abc import Callable
from functools import wraps
from typing import Any
from unittest.mock import patch

import numpy as np
import trio

from swarmp2p.dataplane.content.partial_files import CompleteFile
from swarmp2p.dataplane.content.unixfs import hash_file
from swarmp2p.peer.round import residual
from swarmp2p.testing.memory_swarm import MemorySwarm, open_memory_swarm

NAMES = ("north", "south", "east")
MAX_SHARE = 0.10


class Stepper:
    weight = 100

    def __init__(self, megabytes: float, step: float) -> None:
        self.weights = np.random.default_rng(0).standard_normal(int(megabytes * 1e6 / 4), np.float32)
        self.step = np.float32(step)

    def train(self, interval: int) -> None:
        self.weights = self.weights + self.step

    def evaluate(self) -> dict[str, float]:
        return {"loss": -float(self.weights[0])}

    def get_weights(self) -> dict[str, Any]:
        return {"w": self.weights}

    def set_weights(self, weights: Any) -> None:
        self.weights = np.asarray(weights["w"])


class Meter:
    """The CPU time of the checks, and of the whole process."""

    def __init__(self) -> None:
        self._checks: list[float] = []

    def timed(self, function: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(function)
        def call(*arguments: Any) -> Any:
            start = time.thread_time()
            try:
                return function(*arguments)
            finally:
                self._checks.append(time.thread_time() - start)

        return call

    def read(self) -> np.ndarray:
        """Return the seconds so far for the checks, and for everything else."""
        checks = sum(self._checks)
        return np.array([checks, time.process_time() - checks])


async def train(swarm: MemorySwarm, learners: dict[str, Stepper], meter: Meter, rounds: range) -> list[np.ndarray]:
    """Start all peers, and return the meter's readings before that and after each of `rounds`."""
    readings = [meter.read()]

    async def run(name: str) -> None:
        async with swarm.peer(name, learners[name]) as peer:
            if name != NAMES[0]:
                await trio.sleep_forever()
            for number in rounds:
                await peer.wait_for_round(number - 1)
                readings.append(meter.read())
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for name in NAMES:
            nursery.start_soon(run, name)
    return readings


async def measure(megabytes: float, codec: str, rounds: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the seconds per member for the checks and for the rest, in a steady round and in one with a restart."""
    meter = Meter()
    learners = {name: Stepper(megabytes, 0.01 * number) for number, name in enumerate(NAMES, 1)}
    terms: dict[str, Any] = {"codec": codec, "metric": "loss", "rounds": rounds + 10, "offline_grace": None}
    with (
        tempfile.TemporaryDirectory(prefix="swarmp2p-") as folder,
        patch.object(CompleteFile, "is_intact", meter.timed(CompleteFile.is_intact)),
        patch.object(residual, "hash_file", meter.timed(hash_file)),
    ):
        first = learners[NAMES[0]].get_weights()
        async with open_memory_swarm(first, NAMES, folder=folder, real_layers=True, **terms) as swarm:
            steady = await train(swarm, learners, meter, range(1, rounds + 2))
            following = swarm.chain.model.merged_rounds + 1
            restart = await train(swarm, learners, meter, range(following, following + 1))
    return (steady[-1] - steady[1]) / rounds / len(NAMES), (restart[-1] - restart[0]) / len(NAMES)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mb", type=float, default=100, help="size of the float32 model")
    parser.add_argument("--rounds", type=int, default=4, help="measured rounds in the steady state")
    parser.add_argument("--codecs", nargs="+", default=["plain", "int8"])
    arguments = parser.parse_args()
    shares = []
    for codec in arguments.codecs:
        steady, restart = trio.run(measure, arguments.mb, codec, arguments.rounds)
        for label, (checks, rest) in (("a round", steady), ("a restart and its round", restart)):
            print(f"{codec}, {label}: checks {checks:.3f} s, the rest {rest:.2f} s per member, {checks / rest:.1%}")
        shares.append(steady[0] / steady[1])
    if max(shares) > MAX_SHARE:
        raise SystemExit(f"The checks add more than {MAX_SHARE:.0%} to a round.")


if __name__ == "__main__":
    main()
