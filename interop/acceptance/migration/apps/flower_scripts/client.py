"""A linear regression for `start_client`."""

import sys
import time
from pathlib import Path

import flwr as fl
import numpy as np


class FlowerClient(fl.client.NumPyClient):
    def __init__(self, index):
        self.x = np.random.default_rng(index).normal(size=(20 + 13 * index, 4)).astype(np.float32)
        self.y = self.x.sum(axis=1) + index

    def get_parameters(self, config):
        return [np.zeros(4, np.float32)]

    def fit(self, parameters, config):
        if Path(f"pause-in-round-{config['round']}").exists() and not Path("paused").exists():
            Path("paused").touch()
            print("The client waits to be killed.")
            time.sleep(600)
        gradient = self.x.T @ (self.x @ parameters[0] - self.y) / len(self.x)
        return [parameters[0] - gradient / (1 + config["round"])], len(self.x), {}


if __name__ == "__main__":
    fl.client.start_client(server_address="127.0.0.1:8080", client=FlowerClient(int(sys.argv[1])).to_client())
