"""The accuracy of swarms whose members train with differential privacy."""

from typing import Any

import numpy as np
from sklearn.metrics import roc_auc_score

from benchmarks.learning.privacy.tasks import Task
from examples.held_out import stratified_split
from swarmp2p import simulate
from swarmp2p.adapters.torch_learner import TorchLearner
from swarmp2p.simulation import by_column


def train_and_evaluate(task: Task, epsilon: float | None, seed: int, *, tuning: bool = False) -> float:
    """Return the merged model's held-out score: the AUC for two classes, and otherwise the accuracy.

    `epsilon` is each record's privacy budget against an observer of all updates. With None, members add no noise.
    """
    x, y, owner = task.data()
    train, test = stratified_split(np.char.add(owner.astype(str), y.numpy().astype(str)), seed, tuning=tuning)
    training = task.training(epsilon)

    def evaluate(learner: TorchLearner) -> Any:
        probabilities = learner.model(x[test]).softmax(1)
        if probabilities.shape[1] == 2:
            return float(roc_auc_score(y[test], probabilities[:, 1]))
        return float((probabilities.argmax(1) == y[test]).float().mean())

    history = simulate(
        task.make_learner(epsilon), (x[train], y[train]), partition=by_column(owner[train]), apply=training.apply,
        rounds=training.rounds, sync_interval=training.sync_interval, method="fedavg", evaluate=evaluate, seed=seed,
    )  # fmt: skip
    return history.rounds[-1].metric or 0.0
