"""A gateway that prints its steps, or a member that only holds a seat: `gateway_app.py found|gateway|seat PORT TICKET`."""

import hashlib
import sys

import numpy as np

from interop.acceptance.embedding.light_device import DEVICES, TRUTH
from swarmp2p import BlockingSwarmPeer, Gateway


class PrintingGateway(Gateway):
    def __init__(self):
        super().__init__({"w": np.zeros_like(TRUTH)})

    def set_weights(self, weights):
        super().set_weights(weights)
        self.start_id = hashlib.sha256(weights["w"].tobytes()).hexdigest()
        print("loaded", self.start_id)

    def train(self, interval):
        super().train(interval)
        print("step", self.start_id, self.weight)


def open_peer(role, port, ticket):
    options = {"home": "state", "learner": None if role == "seat" else PrintingGateway(), "listen": f"127.0.0.1:{port}"}
    if role == "found":
        return BlockingSwarmPeer.create(members=3, rounds=None, validators=True, **options)
    return BlockingSwarmPeer.join(ticket, **options)


def main(role, port, ticket):
    with open_peer(role, port, ticket) as peer:
        if role == "found":
            for name in ("south", "east", "west"):
                print("ticket", name, peer.ticket(name))
            for name in (f"device-{device}" for device in range(DEVICES)):
                print("ticket", name, peer.device_ticket(name))
        for merged in peer.models("latest"):
            print("model", merged.round, np.abs(merged.weights["w"] - TRUTH).max())


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True, write_through=False)  # Lines from two threads must not mix.
    main(*sys.argv[1:])
