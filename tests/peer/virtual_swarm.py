"""A learner and settings for swarms on the virtual clock."""

import numpy as np

from swarmp2p.core.contract_events import Merged
from swarmp2p.peer.hosting.swarm_draft import SwarmDraft


class Buffered:
    """Estimates the mean of the values in a buffer, which training empties."""

    finished = False

    def __init__(self, *values):
        self.buffer = [*values]
        self.data_version = values[-1] if values else 0.0
        self.mean = np.zeros(1, np.float32)

    @property
    def weight(self):
        return len(self.buffer)

    def train(self, interval):
        self.mean = np.float32([sum(self.buffer) / len(self.buffer)])
        self.data_version = self.buffer[-1]
        self.buffer = []

    def evaluate(self):
        return -abs(self.data_version - float(self.mean[0]))

    def get_weights(self):
        return {"mean": self.mean}

    def set_weights(self, weights):
        self.mean = weights["mean"]


def draft_of(**arguments):
    return SwarmDraft({"members": 3, **arguments}).build(b"f" * 20)


def merges_of(swarm):
    return [record for record in swarm.chain.records if isinstance(record, Merged)]
