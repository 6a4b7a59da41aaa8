"""A member for `startup.py`, which also runs with earlier releases. Its arguments are a home and, to join, a ticket.

The founder first prints two tickets. At the first merge, each member prints the CPU seconds that it has used since just
before it imported swarmp2p, and the founder adds those of its chain. It then waits until its standard input closes.
"""

import sys
import time
from collections.abc import Mapping
from typing import Any

import numpy as np
import psutil


class OneWeightLearner:
    """A learner whose training takes no time."""

    weight = 1

    def __init__(self) -> None:
        self._weights: Mapping[str, Any] = {"value": np.zeros(1, np.float32)}

    def train(self, interval: int) -> None:
        self._weights = {"value": self._weights["value"] + 1}

    def evaluate(self) -> float:
        return 1.0

    def get_weights(self) -> Mapping[str, Any]:
        return self._weights

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self._weights = weights


def main(home: str, ticket: str = "") -> None:
    started_at = time.process_time()
    from swarmp2p import BlockingSwarmPeer as Peer

    def report(_: object) -> None:
        own = time.process_time() - started_at
        print(own, *(sum(child.cpu_times()[:2]) for child in psutil.Process().children()), flush=True)

    options: dict[str, Any] = {"home": home, "learner": OneWeightLearner(), "listen": "127.0.0.1:0"}
    with (
        Peer.join(ticket, **options)
        if ticket
        else Peer.create(members=3, rounds=1, metric="accuracy", **options) as peer
    ):
        if not ticket:
            print(peer.ticket("south"), peer.ticket("east"), flush=True)
        peer.run(report)
        sys.stdin.read()


if __name__ == "__main__":
    main(*sys.argv[1:])
