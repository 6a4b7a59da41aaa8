"""The damage that a failing disk does, and a learner whose result shows whether any has reached a model."""

import numpy as np

BLOCK_SIZE = 4096
WEIGHTS = 70_000
"""The size of a model that has more than one chunk."""


def _last_block(path):
    """Return the position and the bytes of a file's last block, or of the second half of a smaller file."""
    data = path.read_bytes()
    start = max(len(data) - BLOCK_SIZE, len(data) // 2)
    return start, data[start:]


def _overwrite(path, start, data):
    """Write in place, so that all hard links have the damage."""
    with path.open("r+b") as file:
        file.seek(start)
        file.write(data)


def truncate(path):
    with path.open("r+b") as file:
        file.truncate(path.stat().st_size // 2)


def empty(path):
    path.write_bytes(b"")


def zero_all(path):
    _overwrite(path, 0, bytes(path.stat().st_size))


def zero_block(path):
    start, block = _last_block(path)
    _overwrite(path, start, bytes(len(block)))


def flip_block(path):
    start, block = _last_block(path)
    _overwrite(path, start, bytes(byte ^ 0xFF for byte in block))


def flip_bit(path):
    """Turn a digit in the last block into another one, which leaves a text readable. Any byte does in a binary file."""
    start, block = _last_block(path)
    digits = [index for index, byte in enumerate(block) if byte in b"0123456789"]
    index = digits[len(digits) // 2] if digits else len(block) // 2
    _overwrite(path, start + index, bytes(byte ^ 1 for byte in block[index : index + 1]))


DAMAGES = (truncate, empty, zero_all, zero_block, flip_block, flip_bit)


def saved_model(home, kind):
    """Return the newest saved model of a kind, which is a hard link into the content store."""
    return max((home / "models").glob(f"{kind}-*"))


class Climber:
    """A learner whose weights start at 1 and grow by its own `step`. The loss is lowest where the first one is `peak`."""

    weight = 10

    def __init__(self, step, peak=1000.0):
        self.step = np.float32(step)
        self.peak = peak
        self.weights = np.ones(WEIGHTS, np.float32)

    def train(self, interval):
        self.weights = self.weights + self.step

    def evaluate(self):
        return {"loss": 1 + abs(float(self.weights[0]) - self.peak)}

    def get_weights(self):
        return {"w": self.weights}

    def set_weights(self, weights):
        self.weights = np.array(weights["w"])
