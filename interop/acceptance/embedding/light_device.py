"""One check-in of a light device: `light_device.py NUMBER TICKET`.

Device N has 16 · 2^N rows, so the weight of a gateway's step shows which devices it has counted.
"""

import sys

import numpy as np

from swarmp2p import PeerUnreachable, check_in

DEVICES = 6
TRUTH = np.arange(1, DEVICES + 1, dtype=np.float32)


def count_rows(device):
    return 16 << device


class Device:
    """A learner whose rows show two of the true weights."""

    def __init__(self, number):
        self.weight = count_rows(number)
        self.seen = [number, DEVICES - 1 - number]
        self.values = np.zeros_like(TRUTH)

    def train(self, interval):
        self.values[self.seen] = TRUTH[self.seen]

    def evaluate(self):
        return None

    def get_weights(self):
        return {"w": self.values}

    def set_weights(self, weights):
        self.values = weights["w"]


if __name__ == "__main__":
    try:
        print("uploaded", check_in(sys.argv[2], home="state", learner=Device(int(sys.argv[1]))).has_uploaded)
    except PeerUnreachable as error:
        print(error)
