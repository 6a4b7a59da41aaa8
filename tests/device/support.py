"""A regression that light devices learn together, and real gateways on loopback."""

from contextlib import contextmanager
from queue import Queue

import numpy as np

from swarmp2p import BlockingSwarmPeer, Gateway
from swarmp2p.device import client
from swarmp2p.device.connection import Connection

TRUTH = np.array([3.0, -2.0, 0.5, 10.0], np.float32)


def expected_step(memory, news, fresh):
    """Return a gateway's step, given the mean remembered difference, and the new differences' mean change and mean."""
    return 0.97 * (memory + news) + 0.03 * fresh


def initial_model(size=TRUTH.size):
    return {"w": np.zeros(size, np.float32), "count": np.zeros(1, np.int64)}


class Regression:
    """A device whose rows have only one of the columns, so that no device can learn the model alone."""

    def __init__(self, column, rows=20):
        self.weights, self.weight = initial_model(), rows
        self.x = np.zeros((rows, TRUTH.size), np.float32)
        self.x[:, column] = np.random.default_rng(column).normal(size=rows)

    def train(self, interval):
        for _ in range(interval):
            self.weights["w"] -= 0.1 * self.x.T @ (self.x @ (self.weights["w"] - TRUTH)) / len(self.x)

    def evaluate(self):
        return None

    def get_weights(self):
        return self.weights

    def set_weights(self, weights):
        self.weights = weights


class Shift(Regression):
    """A device that adds a constant to every weight."""

    def __init__(self, change, size=TRUTH.size, rows=20):
        self.weights, self.weight, self.change = initial_model(size), rows, change

    def train(self, interval):
        self.weights["w"] += self.change


class ObservedGateway(Gateway):
    """A gateway whose test can wait for its models."""

    def __init__(self, size=TRUTH.size, **other_tensors):
        super().__init__(initial_model(size) | other_tensors)
        self.models = Queue()

    def set_weights(self, weights):
        super().set_weights(weights)
        self.models.put(weights["w"].copy())

    def next_model(self):
        return self.models.get(timeout=60)


def cut_off(monkeypatch, key):
    """Keep devices from reaching the member with this public key, and return a list that collects their routes to others."""
    routes = []

    def connect(server, *arguments):
        if server.key == key:
            raise ConnectionError("it is lost")
        connection = Connection(server, *arguments)
        routes.append(connection.route)
        return connection

    monkeypatch.setattr(client, "Connection", connect)
    return routes


@contextmanager
def found_gateway(home, gateway, members=1, **options):
    options = {"listen": "127.0.0.1:0", "sync_interval": 5, "rounds": None} | options
    with BlockingSwarmPeer.create(home=home, learner=gateway, members=members, **options) as peer:
        yield peer
