"""A learner whose model counts the rounds that led to it, so that a lost or repeated round shows."""

import os
from pathlib import Path

import numpy as np


def genesis():
    return {"rounds": np.zeros(1), "mean": np.zeros(70_000, np.float32)}


class CountingLearner:
    """Has data until the model counts `limit` rounds, which defaults to the number in the file `../limit`.

    Its score peaks after `best` rounds.
    """

    def __init__(self, site=None, limit=None, best=1):
        self.site = int(os.environ["SITE"]) if site is None else site
        self.limit = limit
        self.best = best
        self.set_weights(genesis())

    @property
    def weight(self):
        limit = int(Path("../limit").read_text()) if self.limit is None else self.limit
        return 10 * self.site * (self.loaded < limit)

    def train(self, interval):
        self.weights["rounds"][0] = self.loaded + 1
        self.weights["mean"] += np.float32(0.01) * (self.site / 10 - self.weights["mean"])

    def evaluate(self):
        return {"accuracy": 1 - abs(self.loaded - self.best) / 100}

    def get_weights(self):
        return self.weights

    def set_weights(self, weights):
        self.weights = {name: np.array(value) for name, value in weights.items()}
        self.loaded = round(self.weights["rounds"][0])
