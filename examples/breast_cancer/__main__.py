"""A simulated swarm of a cancer center, a hospital and a screening program: `python -m examples.breast_cancer`."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from sklearn.datasets import load_breast_cancer
from sklearn.linear_model import SGDClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from examples.held_out import RowIndices, stratified_split, with_validation
from examples.report import report
from swarmp2p import simulate
from swarmp2p.adapters.sklearn import SklearnLearner
from swarmp2p.simulation import History

INSTITUTES = ("cancer center", "hospital", "screening")
MALIGNANT_SHARES, BENIGN_SHARES = (0.75, 0.22, 0.03), (0.03, 0.22, 0.75)
"""The fractions of the patients with each kind of tumor that go to each institute."""


def partition_by_institute(data: Any, members: int, rng: np.random.Generator) -> Mapping[str, RowIndices]:
    """Assign each patient to an institute, and return the rows of each one. This shows how to write a custom partition."""
    _, benign = data
    shares = np.where(benign[:, None] == 1, BENIGN_SHARES, MALIGNANT_SHARES)
    institute_index = (rng.random((len(benign), 1)) > shares.cumsum(1)).sum(1).clip(max=2)
    return {name: np.flatnonzero(institute_index == index) for index, name in enumerate(INSTITUTES)}


class InstituteLearner(SklearnLearner):
    """A logistic regression on one institute's tumors, standardized with the swarm's statistics."""

    def __init__(self, x: Any, y: Any) -> None:
        classifier = SGDClassifier(loss="log_loss", learning_rate="constant", eta0=0.01, alpha=0.001)
        self.model = make_pipeline(StandardScaler(), classifier)
        super().__init__(self.model, x, y, classes=[0, 1], batch_size=8)

    def predict(self, x: Any) -> Any:
        """Return the predicted probability of each class for each tumor."""
        return self.model.predict_proba(x)


def train(
    seed: int = 0,
    *,
    method: str | None = None,
    rule: str = "weighted_mean",
    apply: str = "replace",
    tuning: bool = False,
    compare: bool = True,
    validate: bool = True,
) -> History:
    """Simulate the swarm and, with `compare`, also train each institute alone and a model on the pooled data."""
    x, y = load_breast_cancer(return_X_y=True)
    train, test = stratified_split(y, seed, tuning=tuning)

    def evaluate(learner: InstituteLearner) -> dict[str, float]:
        return {"accuracy": learner.model.score(x[test], y[test])}

    make = with_validation(InstituteLearner) if validate else InstituteLearner
    return simulate(
        make, (x[train], y[train]), members=INSTITUTES, partition=partition_by_institute,
        method=method, rule=rule, apply=apply, metric="loss",
        rounds=30, sync_interval=5, evaluate=evaluate, compare=compare, seed=seed,
    )  # fmt: skip


if __name__ == "__main__":
    report(train(), "breast_cancer.png")
