"""Compares a swarm's best model with the one that pooled validation would choose: `python -m benchmarks.learning.best_model`.

Members train a small network on the digits for 100 rounds, and validate on a fifth of their own rows. The figures are
mean accuracies on 450 separate test rows. In the task that overfits, 30% of the members' labels are random. Training
does not depend on the choice, so each run is judged again for every metric, `report` and `patience`.

The command fails if, without early stopping, the best model misses its bound or does not beat an overfitted latest one.
"""

import argparse
import json
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from safetensors.numpy import load_file
from sklearn.datasets import load_digits

from swarmp2p import simulate
from swarmp2p.control.terms.manifest import ModelValidationDisclosureMode
from swarmp2p.simulation import History
from swarmp2p.simulation.best_model import BestModelSelector
from swarmp2p.simulation.members import MemberModelEvaluation
from swarmp2p.simulation.settings import SimulationSettings

MAX_GAP: dict[ModelValidationDisclosureMode, float] = {"metric": 0.01, "votes": 0.02}
"""The accuracy that the best model may lose against pooled validation, by what the members share."""
ROUNDS = 100
TEST_ROWS = 450
MIN_ROWS_PER_MEMBER = 25
BATCH_SIZE = 32
DIRICHLET_ALPHA = {"equal": 100.0, "skewed": 0.3}


@dataclass(frozen=True)
class Task:
    """The share of random labels, and the settings of the training."""

    label_noise: float
    hidden: int
    rate: float
    sync_interval: int


TASKS = {"plain": Task(0.0, 32, 0.1, 10), "overfits": Task(0.3, 64, 0.3, 40)}


def forward(weights: Mapping[str, Any], x: Any) -> tuple[Any, Any]:
    """Return the hidden layer and the class probabilities."""
    hidden = np.maximum(x @ weights["w1"] + weights["b1"], 0)
    scores = hidden @ weights["w2"] + weights["b2"]
    exponentials = np.exp(scores - scores.max(axis=1, keepdims=True))
    return hidden, exponentials / exponentials.sum(axis=1, keepdims=True)


def score(weights: Mapping[str, Any], x: Any, y: Any) -> dict[str, float]:
    probabilities = forward(weights, x)[1]
    loss = -np.log(probabilities[np.arange(len(y)), y] + 1e-12).mean()
    return {"accuracy": float((probabilities.argmax(axis=1) == y).mean()), "loss": float(loss)}


class Network:
    """A learner that validates on the first fifth of its rows."""

    def __init__(self, x: Any, y: Any, task: Task, rng: np.random.Generator) -> None:
        self.validation_rows = len(y) // 5
        self.weight = len(y) - self.validation_rows
        self._x = x
        self._y = y
        self._rate = task.rate
        self._rng = rng
        shapes = {"w1": (64, task.hidden), "b1": (task.hidden,), "w2": (task.hidden, 10), "b2": (10,)}
        self.set_weights({name: rng.normal(0, 0.1 * (len(shape) - 1), shape) for name, shape in shapes.items()})

    def train(self, interval: int) -> None:
        weights = self._weights
        for rows in self._rng.integers(self.validation_rows, len(self._y), (interval, BATCH_SIZE)):
            x = self._x[rows]
            hidden, error = forward(weights, x)
            error[np.arange(BATCH_SIZE), self._y[rows]] -= 1
            back = error @ weights["w2"].T * (hidden > 0)
            gradients = {"w1": x.T @ back, "b1": back.sum(axis=0), "w2": hidden.T @ error, "b2": error.sum(axis=0)}
            for name, gradient in gradients.items():
                weights[name] -= self._rate / BATCH_SIZE * gradient

    def evaluate(self) -> dict[str, float]:
        return score(self._weights, self._x[: self.validation_rows], self._y[: self.validation_rows])

    def get_weights(self) -> Mapping[str, Any]:
        return self._weights

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self._weights = {name: np.array(value, np.float32) for name, value in weights.items()}


def split_by_class(labels: Any, members: int, alpha: float, rng: np.random.Generator) -> list[Any]:
    """Return each member's rows, where a Dirichlet distribution gives its share of each class."""
    while True:
        shares = rng.dirichlet([alpha] * members, 10).cumsum(axis=1)
        owner = (rng.random((len(labels), 1)) > shares[labels]).sum(axis=1)
        parts = [np.flatnonzero(owner == member) for member in range(members)]
        if min(map(len, parts)) >= MIN_ROWS_PER_MEMBER:
            return parts


def train(task: Task, members: int, alpha: float, seed: int) -> tuple[History, list[Network]]:
    """Simulate one swarm, and check that the file of its best model has the accuracy that is recorded for its round."""
    images, labels = load_digits(return_X_y=True)
    rng = np.random.default_rng(seed)
    test, rest = np.split(rng.permutation(len(labels)), [TEST_ROWS])
    x = (images / 16).astype(np.float32)
    noisy = np.where(rng.random(len(rest)) < task.label_noise, rng.integers(10, size=len(rest)), labels[rest])
    parts = split_by_class(labels[rest], members, alpha, rng)
    learners = [Network(x[rest][part], noisy[part], task, rng.spawn(1)[0]) for part in parts]
    history = simulate(
        lambda member: learners[member],
        members=members,
        rounds=ROUNDS,
        sync_interval=task.sync_interval,
        evaluate=lambda learner: score(learner.get_weights(), x[test], labels[test]),
    )
    with TemporaryDirectory() as folder:
        history.save(file := Path(folder, "best.safetensors"), "best")
        if score(load_file(file), x[test], labels[test])["accuracy"] != history.best_metric:
            raise RuntimeError("The saved best model is not that of the best round.")
    return history, learners


def choose_in_swarm(
    history: History, learners: list[Network], metric: str, report: ModelValidationDisclosureMode, patience: int
) -> int:
    """Return the round that the members choose."""
    settings = SimulationSettings({"metric": metric, "patience": patience, "report": report})
    selector = BestModelSelector(settings.resolve(len(learners)), settings.draft)
    for round_ in history.rounds:
        results = zip(round_.members.values(), learners, strict=True)
        selector.judge(round_.number, [MemberModelEvaluation(each, {}, learner.weight) for each, learner in results])
        if selector.stop_reason is not None:
            break
    return selector.best_round


def choose_pooled(history: History, learners: list[Network], metric: str, patience: int) -> int:
    """Return the round that one trusted party with all validation rows would choose."""
    values = [[metrics[metric] for metrics in round_.members.values()] for round_ in history.rounds]
    pooled = np.array(values) @ [learner.validation_rows for learner in learners] * (-1 if metric == "loss" else 1)
    best = 0
    for index in range(1, len(pooled)):
        if pooled[index] > pooled[best] + 1e-9:
            best = index
        elif 0 < patience <= index - best:
            break
    return best + 1


def measure(task: Task, members: int, alpha: float, seeds: int) -> dict[tuple[str, int], dict[str, float]]:
    """Return the mean test accuracy of each choice, by metric and patience."""
    runs = [train(task, members, alpha, seed) for seed in range(seeds)]
    results = {}
    for metric, patience in product(("accuracy", "loss"), (0, 10)):
        chosen = {"latest": [ROUNDS] * seeds, "pooled": [choose_pooled(*run, metric, patience) for run in runs]}
        chosen |= {report: [choose_in_swarm(*run, metric, report, patience) for run in runs] for report in MAX_GAP}
        results[metric, patience] = {
            name: mean(run[0].rounds[round_ - 1].metrics["accuracy"] for run, round_ in zip(runs, rounds, strict=True))
            for name, rounds in chosen.items()
        }
    return results


def find_misses(task: Task, figures: Mapping[str, float]) -> list[str]:
    """Return the kinds of `report` with which the best model is not good enough."""
    return [
        report
        for report, gap in MAX_GAP.items()
        if figures[report] < figures["pooled"] - gap or (task.label_noise and figures[report] <= figures["latest"])
    ]


def main() -> int:
    """Print the results, and return 1 if a bound is missed."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.learning.best_model", description=__doc__)
    parser.add_argument("--task", action="append", choices=TASKS, help="run only this task; may be repeated")
    parser.add_argument("--members", type=int, nargs="+", default=[2, 4, 10])
    parser.add_argument("--seeds", type=int, default=10)
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures")
    options = parser.parse_args()
    print("Test accuracy. The figures in parentheses are with patience=10.")
    print("task      members  classes  metric    latest  pooled         combined       votes only", flush=True)
    rows = []
    for name, members, classes in product(options.task or TASKS, options.members, DIRICHLET_ALPHA):
        results = measure(TASKS[name], members, DIRICHLET_ALPHA[classes], options.seeds)
        for metric in ("accuracy", "loss"):
            full = results[metric, 0]
            early = results[metric, 10]
            misses = find_misses(TASKS[name], full)
            case = {"task": name, "members": members, "classes": classes, "metric": metric}
            rows.append(case | {"accuracy": full, "with_patience": early, "misses": misses})
            columns = "  ".join(f"{full[key]:.3f} ({early[key]:.3f})" for key in ("pooled", *MAX_GAP))
            note = f"  missed with report={' and '.join(misses)}" if misses else ""
            print(f"{name:8}  {members:7}  {classes:7}  {metric:8}  {full['latest']:6.3f}  {columns}{note}", flush=True)
    if options.json:
        options.json.write_text(json.dumps(rows, indent=1), encoding="utf-8")
    return int(any(row["misses"] for row in rows))


if __name__ == "__main__":
    sys.exit(main())
