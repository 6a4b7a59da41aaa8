"""A member for `nat.py`: `nat_member.py 0 MIB ADDRESS MEMBERS ROUNDS`, or `nat_member.py INDEX MIB TICKET`.

It uses only the API of release 0.3.0. After each round, it prints the round, the time and the bytes that its host has sent.
"""

import json
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from swarmp2p import BlockingSwarmPeer


class RandomWalk:
    """A learner whose updates cannot be compressed."""

    weight = 1

    def __init__(self, seed: int, mib: float) -> None:
        self._rng = np.random.default_rng(seed)
        self._values: Any = self._rng.standard_normal(int(mib * 2**18), np.float32)

    def train(self, interval: int) -> None:
        self._values = self._values + self._rng.standard_normal(self._values.size, np.float32) / 25

    def evaluate(self) -> None:
        return None

    def get_weights(self) -> dict[str, Any]:
        return {"values": self._values}

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self._values = np.array(weights["values"])


def count_bytes_sent() -> int:
    return int(next(line for line in Path("/proc/net/dev").read_text().splitlines() if "eth0:" in line).split()[9])


def main(index: str, mib: str, address_or_ticket: str, members: str = "", rounds: str = "") -> None:
    learner = RandomWalk(int(index), float(mib))
    if members:
        opening = BlockingSwarmPeer.create(
            home=index, learner=learner, listen=[address_or_ticket], members=int(members), rounds=int(rounds)
        )
    else:
        opening = BlockingSwarmPeer.join(address_or_ticket, home=index, learner=learner)
    with opening as peer:
        if members:
            print(json.dumps([peer.ticket(f"member-{other}") for other in range(1, int(members))]), flush=True)
        for round_ in peer.rounds():
            print(json.dumps([round_.number, time.monotonic(), count_bytes_sent()]), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
