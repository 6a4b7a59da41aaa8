"""Times three processes with a tiny NumPy model, from the founder's start to their first merge, and then their rounds.

The members start only once the founder has printed their tickets, as they would for a user.
"""

import argparse
import statistics
import subprocess
import sys
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, Any

import numpy as np

import swarmp2p

ROUNDS = 40
GOAL_SECONDS = 15


class TinyLearner:
    """A learner with 53 weights, whose training takes no time."""

    weight = 1

    def __init__(self) -> None:
        self._values = np.zeros(53, np.float32)

    def train(self, interval: int) -> None:
        self._values = self._values + np.random.default_rng().random(53, np.float32)

    def evaluate(self) -> float:
        return float(self._values[0])

    def get_weights(self) -> Mapping[str, Any]:
        return {"values": self._values}

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self._values = weights["values"]


def run_member(home: str, ticket: str = "") -> None:
    """Create the swarm or join it, and print a line for each merged model."""
    options: dict[str, Any] = {"home": home, "learner": TinyLearner(), "listen": "127.0.0.1:0"}
    peers = swarmp2p.BlockingSwarmPeer
    with peers.join(ticket, **options) if ticket else peers.create(members=3, rounds=ROUNDS, **options) as peer:
        if not ticket:
            print(peer.ticket("south"), peer.ticket("east"), flush=True)
        peer.run(lambda round_: print(round_.number, flush=True))


def measure() -> tuple[float, float]:
    """Return the seconds until all members have the first merged model, and the median seconds of a later round."""
    with TemporaryDirectory() as folder, ExitStack() as stack:

        def start(name: str, *ticket: str) -> IO[str]:
            command = [sys.executable, "-m", __spec__.name, "--member", str(Path(folder, name)), *ticket]
            process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            stack.callback(process.kill)
            assert process.stdout is not None
            return process.stdout

        started_at = time.monotonic()
        founder = start("north")
        south, east = founder.readline().split()
        outputs = [founder, start("south", south), start("east", east)]
        with ThreadPoolExecutor(len(outputs)) as pool:
            times = np.array([*pool.map(lambda lines: [time.monotonic() for _ in lines], outputs)])
    return float(times[:, 0].max() - started_at), float(np.median(np.diff(times)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--member", nargs="+", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.member:
        run_member(*arguments.member)
        return
    firsts, rounds = zip(*(measure() for _ in range(arguments.runs)), strict=True)
    print(
        f"First merge: median {statistics.median(firsts):.1f} s, longest {max(firsts):.1f} s (goal: {GOAL_SECONDS} s)"
    )
    print(f"Later rounds: median {statistics.median(rounds):.3f} s")


if __name__ == "__main__":
    main()
