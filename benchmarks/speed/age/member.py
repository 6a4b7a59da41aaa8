"""A peer that trains for one round and then waits. Its arguments are a home, a port and, to join, a ticket.

The home named "founder" creates the swarm. The peer prints JSON lines, and exits abruptly when its input closes.
With `--no-count`, its learner does not ask for the number of its updates.
The founder answers each line of input with a ticket for a newcomer.
"""

import json
import os
import sys
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from swarmp2p import BlockingSwarmPeer

FOUNDER, MEMBER = "founder", "member"
NO_COUNT = "--no-count"


def report(**message: object) -> None:
    print(json.dumps(message), flush=True)


class OneRoundLearner:
    weight = 1

    def __init__(self) -> None:
        self._weights: Mapping[str, Any] = {"value": np.zeros(1, np.float32)}
        self._rounds_left = threading.Semaphore(1)
        self._created_at = time.monotonic()

    def train(self, interval: int) -> None:
        report(training=True, seconds=time.monotonic() - self._created_at, cpu_seconds=time.process_time())
        if not self._rounds_left.acquire(blocking=False):
            report(waiting=True)
            self._rounds_left.acquire()
        self._weights = {"value": self._weights["value"] + 1}

    def evaluate(self) -> float:
        return 1.0

    def get_weights(self) -> Mapping[str, Any]:
        return self._weights

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self._weights = weights


class CountingLearner(OneRoundLearner):
    """A learner that is told the number of its earlier updates, like a `TorchLearner`."""

    def belongs_to(self, swarm: str, member: str, updates: int) -> None:
        report(updates=updates)


def main(home: str, port: str, ticket: str | None = None) -> None:
    learner = OneRoundLearner() if NO_COUNT in sys.argv else CountingLearner()
    options: dict[str, Any] = {"home": home, "learner": learner, "listen": f"127.0.0.1:{port}"}
    if Path(home).name == FOUNDER:
        is_new = not Path(home).exists()
        peer = BlockingSwarmPeer.create(members=2, rounds=None, metric="accuracy", **options).start()
        report(started=True, ticket=peer.ticket(MEMBER) if is_new else None)
        for number, _ in enumerate(sys.stdin):
            report(newcomer=number, ticket=peer.ticket(f"newcomer-{number}"))
    else:
        BlockingSwarmPeer.join(ticket, **options).start()
    sys.stdin.read()
    os._exit(0)  # Closing would wait for the learner.


if __name__ == "__main__":
    main(*(argument for argument in sys.argv[1:] if argument != NO_COUNT))
