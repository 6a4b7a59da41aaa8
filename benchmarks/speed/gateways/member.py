"""One gateway of the benchmark. For each range of devices in its input, it counts its rows and issues their tickets."""

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from swarmp2p import BlockingSwarmPeer, Gateway

GATEWAYS = 3


def report(**message: Any) -> None:
    sys.stdout.write(json.dumps(message) + "\n")
    sys.stdout.flush()


class ReportingGateway(Gateway):
    def set_weights(self, weights: Mapping[str, np.ndarray]) -> None:
        super().set_weights(weights)
        report(event="loaded")

    def train(self, interval: int) -> None:
        super().train(interval)
        report(event="step")

    def count_remembered_rows(self) -> int:
        return self._memory.count_rows()


def main(home: str, elements: str, ticket: str = "") -> None:
    gateway = ReportingGateway({"w": np.random.default_rng(0).standard_normal(int(elements), np.float32)})
    options: dict[str, Any] = {"home": Path(home), "learner": gateway, "listen": "127.0.0.1:0"}
    if ticket:
        opened = BlockingSwarmPeer.join(ticket, **options)
    else:
        opened = BlockingSwarmPeer.create(members=GATEWAYS, rounds=None, **options)
    with opened as peer:
        if not ticket:
            report(event="founded", tickets=[peer.ticket(f"gateway-{number}") for number in range(1, GATEWAYS)])
        for line in sys.stdin:
            first, end = json.loads(line)
            report(event="counted", rows=gateway.count_remembered_rows())
            tickets = [peer.device_ticket(f"device-{number}") for number in range(first, end)]
            report(event="issued", end=end, tickets=tickets)


if __name__ == "__main__":
    main(*sys.argv[1:])
