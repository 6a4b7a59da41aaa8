"""A simulation in which four hospitals learn to detect heart disease without sharing data: `python -m examples.heart`."""

from pathlib import Path
from typing import Any

import numpy as np
import torch
from sklearn.metrics import roc_auc_score
from torch.nn import Linear, Sequential

from examples.held_out import stratified_split, with_validation
from examples.network import ClassifierLearner
from examples.report import report
from swarmp2p import read_table, simulate, swarm_scaler
from swarmp2p.simulation import History, by_column

DATA_FILE = Path(__file__).with_name("heart.csv")
NUMERIC_COLUMNS = ["age", "trestbps", "chol", "thalch", "oldpeak"]
INDICATOR_FEATURES = (
    ("sex", "Male"), ("fbs", 1), ("exang", 1), ("restecg", "normal"), ("restecg", "lv hypertrophy"),
    ("cp", "asymptomatic"), ("cp", "non-anginal"), ("cp", "atypical angina"),
)  # fmt: skip


def load() -> tuple[Any, Any, Any]:
    """Return the patients' features (NaN where unmeasured), their disease labels and their hospitals."""
    patients = read_table(DATA_FILE, DATA_FILE.with_name("data.toml"))
    indicators = [
        (patients[name] == category).astype(float).where(patients[name].notna())
        for name, category in INDICATOR_FEATURES
    ]
    x = np.column_stack([patients[NUMERIC_COLUMNS], *indicators]).astype(np.float32)
    return x, (patients.num != "0").to_numpy(np.int64), patients.hospital.to_numpy(str)


def make_learner(x: torch.Tensor, y: torch.Tensor) -> ClassifierLearner:
    """Create a logistic regression for one hospital, with swarm-wide scaling and mean imputation."""
    model = Sequential(swarm_scaler(x, fill_missing=True), Linear(x.shape[1], 2))
    return ClassifierLearner(model, x, y, rate=0.02, batch_size=8)


def train(
    seed: int = 0,
    *,
    method: str | None = None,
    rule: str = "weighted_mean",
    apply: str = "replace",
    tuning: bool = False,
    compare: bool = True,
    validate: bool = True,
    scaled_apart: bool = False,
) -> History:
    """Simulate the swarm and, with `compare`, also train each hospital alone and a model on the pooled data.

    With `scaled_apart`, each hospital first standardizes with its own statistics, which shows what that costs.
    """
    x, ill, hospital = load()
    train, test = stratified_split(np.char.add(hospital, ill.astype(str)), seed, tuning=tuning)
    if scaled_apart:
        for name in set(hospital):
            x[hospital == name] = swarm_scaler(x[train][hospital[train] == name]).transform(x[hospital == name])
    patients, labels = torch.from_numpy(x), torch.from_numpy(ill)

    def evaluate(learner: ClassifierLearner) -> dict[str, float]:
        return {"AUC": float(roc_auc_score(ill[test], learner.predict(patients[test])[:, 1]))}

    make = with_validation(make_learner) if validate else make_learner
    return simulate(
        make, (patients[train], labels[train]), partition=by_column(hospital[train]),
        method=method, rule=rule, apply=apply, metric="loss",
        rounds=20, sync_interval=20, evaluate=evaluate, compare=compare, seed=seed,
    )  # fmt: skip


if __name__ == "__main__":
    report(train(), "heart.png")
