"""The workload as a learner for `swarmp2p run`."""

import numpy as np

from benchmarks.speed.compare.deployments.apps.workload import Model, Workload


class Learner:
    weight = 1

    def __init__(self) -> None:
        self._workload = Workload.from_environment()
        self._model = self._workload.initial_model()

    def train(self, interval: int) -> None:
        self._model = self._workload.train(self._model)

    def evaluate(self) -> None:
        return None

    def get_weights(self) -> Model:
        return self._model

    def set_weights(self, weights: Model) -> None:
        for name, value in weights.items():
            np.copyto(self._model[name], value)
