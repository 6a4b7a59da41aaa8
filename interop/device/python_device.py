"""swarmp2p's own light device, for the task in docs/reference/protocol/device-tests.md."""

import os
import shutil
from pathlib import Path

import numpy as np

import swarmp2p


class TaskLearner:
    def __init__(self, model):
        self.weight = int(os.environ["INTEROP_WEIGHT"])
        self._model = model

    def train(self, interval):
        target = int(os.environ["INTEROP_TARGET"])
        for _ in range(interval):
            self._model = {name: x if x.dtype.kind == "i" else (x + target) / 2 for name, x in self._model.items()}

    def evaluate(self):
        return None

    def get_weights(self):
        return self._model

    def set_weights(self, weights):
        self._model = weights


if __name__ == "__main__":
    home, which = Path(os.environ["INTEROP_HOME"]), os.environ["INTEROP_WHICH"] or None
    shapes = {"bias": (7,), "steps": (1,), "weight": (1100, 1000), "zoom": (5,)}
    learner = None if which else TaskLearner({name: np.zeros(shape, np.float32) for name, shape in shapes.items()})
    result = swarmp2p.check_in(os.environ["INTEROP_TICKET"], home=home / "state", learner=learner, which=which)
    shutil.copyfile(result.path, home / "model.safetensors")
