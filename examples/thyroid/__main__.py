"""A simulation in which three referral sources train one test for thyroid disease: `python -m examples.thyroid`."""

from pathlib import Path
from typing import Any

import numpy as np
import torch
from sklearn.metrics import roc_auc_score
from torch.nn import Linear, ReLU, Sequential

from examples.held_out import stratified_split, with_validation
from examples.network import ClassifierLearner
from examples.report import report
from swarmp2p import read_table, simulate, swarm_scaler
from swarmp2p.simulation import History, by_column

DATA_FILE = Path(__file__).with_name("thyroid.csv.gz")
SOURCES = ("SVI", "SVHC", "STMW")
NUMERIC_COLUMNS = ["age", "TSH", "T3", "TT4", "T4U", "FTI", "TBG"]


def load() -> tuple[Any, Any, Any]:
    """Return the patients' features (NaN where unmeasured), whether each has any diagnosis, and their referral sources."""
    patients = read_table(DATA_FILE, DATA_FILE.with_name("data.toml"))
    patients = patients[patients.referral_source.isin(SOURCES)]
    patients = patients.assign(TSH=np.log(patients.TSH + 0.01))  # TSH spans five orders of magnitude.
    answers = patients.loc[:, "on_thyroxine":"TBG_measured"]
    x = np.column_stack([patients[NUMERIC_COLUMNS], patients.sex == "F", answers]).astype(np.float32)
    return x, (patients.target != "-").to_numpy(np.int64), patients.referral_source.to_numpy(str)


def make_learner(x: torch.Tensor, y: torch.Tensor) -> ClassifierLearner:
    """Create a small network for the patients of one source, standardized with the swarm's statistics."""
    model = Sequential(swarm_scaler(x, fill_missing=True), Linear(x.shape[1], 32), ReLU(), Linear(32, 2))
    return ClassifierLearner(model, x, y, rate=0.05, batch_size=16)


def train(
    seed: int = 0,
    *,
    method: str | None = None,
    rule: str = "weighted_mean",
    apply: str = "replace",
    rounds: int = 100,
    tuning: bool = False,
    compare: bool = True,
    validate: bool = True,
) -> History:
    """Simulate the swarm and, with `compare`, also train each source alone and a model on the pooled data."""
    x, y, source = load()
    train, test = stratified_split(np.char.add(source, y.astype(str)), seed, tuning=tuning)
    patients, ill = torch.from_numpy(x), torch.from_numpy(y)

    def evaluate(learner: ClassifierLearner) -> dict[str, float]:
        return {"AUC": float(roc_auc_score(y[test], learner.predict(patients[test])[:, 1]))}

    make = with_validation(make_learner) if validate else make_learner
    return simulate(
        make, (patients[train], ill[train]), partition=by_column(source[train]),
        method=method, rule=rule, apply=apply, metric="loss",
        rounds=rounds, sync_interval=20, evaluate=evaluate, compare=compare, seed=seed,
    )  # fmt: skip


if __name__ == "__main__":
    report(train(), "thyroid.png")
