"""A minimal app that creates or joins a swarm: `embedded_app.py OPTIONS_AS_JSON [TICKET]`.

With the variable KILL_AT, it kills itself at that step of its set-up. The steps are the moments before each file is
put in place or a process is started, and before and after each transaction. While the file `hold` exists, it trains
only the first round.
"""

import itertools
import json
import os
import re
import signal
import sys
import threading
import time

import numpy as np

from swarmp2p import BlockingSwarmPeer
from swarmp2p.control.chain.endpoint import RpcEndpoint

is_open = threading.Event()


class Counter:
    """A learner whose model counts the rounds."""

    weight = 1

    def __init__(self):
        self.weights = {"rounds": np.zeros(1, np.float32), "noise": np.random.default_rng().random(2, np.float32)}

    def train(self, interval):
        while self.weights["rounds"][0] and os.path.exists("hold"):
            time.sleep(0.05)
        self.weights["rounds"] = self.weights["rounds"] + 1

    def evaluate(self):
        return {"accuracy": float(self.weights["rounds"][0])}

    def get_weights(self):
        return self.weights

    def set_weights(self, weights):
        self.weights = dict(weights)


def kill_at(target):
    steps = itertools.count()
    query = RpcEndpoint.query

    def step(name):
        print("step", name)
        if next(steps) == target:
            print("killed at", name, flush=True)
            os.kill(os.getpid(), signal.SIGKILL)

    def on_audit_event(event, arguments):
        if event in ("os.rename", "os.link", "subprocess.Popen"):
            is_round = is_open.is_set() and re.search("/(content|models|record)/", str(arguments[1]))
            if not is_round and not re.search("__pycache__|status.json|health.json|sites/", str(arguments[1])):
                step(f"{event} {arguments[1]}")

    async def query_between_steps(endpoint, body, *arguments):
        if is_transaction := "eth_sendRawTransaction" in str(body) and not is_open.is_set():
            step("a transaction")
        response = await query(endpoint, body, *arguments)
        if is_transaction:
            step("a sent transaction")
        return response

    sys.addaudithook(on_audit_event)
    RpcEndpoint.query = query_between_steps


def main(options, ticket=None):
    options = {"home": "state", "learner": Counter(), "listen": "127.0.0.1:0"} | json.loads(options)
    options["on_message"] = print
    seats = options.pop("tickets", {})
    leaves = options.pop("leaves", False)
    with (
        BlockingSwarmPeer.join(ticket, **options)
        if ticket
        else BlockingSwarmPeer.create(metric="accuracy", **options) as peer
    ):
        is_open.set()
        for name, seat in seats.items():
            print("ticket", name, peer.ticket(name, seat=seat))
        for merged in peer.models():
            print("model", merged.round)
            if leaves:
                peer.leave()
                return
        print("result", peer.result.rounds, peer.result.head)


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True, write_through=False)  # Lines from two threads must not mix.
    if "KILL_AT" in os.environ:
        kill_at(int(os.environ["KILL_AT"]))
    main(*sys.argv[1:])
