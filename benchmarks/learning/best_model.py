"""Compares a swarm's best model with the one that pooled validation would choose: `python -m benchmarks.learning.best_model`.

Members with biased data train a small network, and validate on a fifth of their own rows. Training does not depend on
the choice of the best model, so each run is trained once, and its recorded scores are replayed for every metric and
`report`. A choice is behind if its accuracy on separate test rows is more than two points below that of the round which
one party with all validation rows would choose by the same metric.

The command fails if, with either metric, more than 2% of the runs are behind with shared scores, or with the masked
sum that projects use. Votes only, the strict rule, which swarms with a robust merge rule use, and the latest model
are shown for comparison.

Each run has 30 rounds. The classes follow a Dirichlet distribution with alpha 0.3, or 0.05 for "nearly disjoint" and 1
for the loans. With noisy labels, 30% are random, and that task and the loans overfit. A referral center has 95% of the
cases and 20% of the other patients. The tables are those of benchmarks/learning/public_tables.py. The weights of the
votes were chosen on other runs. The command takes about 8 CPU minutes.
"""

import argparse
import json
import logging
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import cache, partial
from itertools import product, starmap
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from safetensors.numpy import load_file
from sklearn.datasets import load_digits

from benchmarks.learning.biased_sites.encoding import encode_columns
from benchmarks.learning.public_tables import TABLES
from swarmp2p import simulate
from swarmp2p.simulation import History
from swarmp2p.simulation.best_model import BestModelSelector
from swarmp2p.simulation.members import MemberModelEvaluation
from swarmp2p.simulation.settings import SimulationSettings

ROUNDS = 30
MIN_ROWS_PER_MEMBER = 25
BATCH_SIZE = 32
METRICS = ("accuracy", "loss")
METHODS = ("fedavg", "auto")
REFERRAL_PROBABILITIES = np.array([0.2, 0.95])
"""The probability that a row belongs to the referral center, without and with the outcome."""
SETTINGS_BY_CHOICE = {
    "Shared scores": {"report": "metric"},
    "Masked sum": {"report": "sum"},
    "Votes only": {"report": "votes"},
    "Strict rule, scores": {"report": "metric", "rule": "coordinate_median"},
    "Strict rule, votes": {"report": "votes", "rule": "coordinate_median"},
}
LATEST = "Latest model"
MAX_POINTS_BEHIND = 2
MAX_SHARE_BEHIND = {"Shared scores": 0.02, "Masked sum": 0.02}

Gaps = dict[str, dict[str, float]]
"""The points of test accuracy that a run loses against pooled validation, by metric and then by choice."""


@cache
def read_digits() -> tuple[Any, Any]:
    images, labels = load_digits(return_X_y=True)
    return (images / 16).astype(np.float32), labels


@cache
def read_table(name: str) -> tuple[Any, Any]:
    """Return the inputs and the class indices of one of the public tables."""
    table = TABLES[name]
    rows, _ = table.load()
    labels = pd.factorize(rows.pop(table.label), sort=True)[0]
    return encode_columns(rows), labels


@dataclass(frozen=True)
class Task:
    """A dataset, and the settings of the training.

    Attributes:
        max_member_rows: The number of rows that the members have together, or None for all but the test rows.
        label_noise: The share of the members' labels that are random.
        has_referral_center: Whether the first member has nearly all cases of a binary outcome.
    """

    read: Callable[[], tuple[Any, Any]]
    test_rows: int
    hidden: int = 32
    rate: float = 0.1
    sync_interval: int = 20
    max_member_rows: int | None = None
    label_noise: float = 0.0
    has_referral_center: bool = False


TASKS = {
    "plain": Task(read_digits, 450),
    "overfits": Task(read_digits, 450, hidden=64, rate=0.3, sync_interval=60, label_noise=0.3),
    "jobs": Task(partial(read_table, "hpc_data"), 1500),
    "loans": Task(partial(read_table, "credit_data"), 2000, hidden=64, rate=0.3, sync_interval=30, max_member_rows=600),
    "thyroid": Task(partial(read_table, "thyroid"), 2000, has_referral_center=True),
    "deaths": Task(partial(read_table, "flchain"), 2000, has_referral_center=True),
}


class Scenario(NamedTuple):
    """A key of `TASKS`, and the concentration of the Dirichlet distribution that divides each class among the members."""

    task: str
    alpha: float


SCENARIOS = {
    "Digits, skewed": Scenario("plain", 0.3),
    "Digits, nearly disjoint": Scenario("plain", 0.05),
    "Digits, skewed, noisy labels": Scenario("overfits", 0.3),
    "Computing jobs, skewed": Scenario("jobs", 0.3),
    "600 loans, skewed": Scenario("loans", 1.0),
    "Thyroid disease, referral center": Scenario("thyroid", 10.0),
    "Deaths, referral center": Scenario("deaths", 10.0),
}


class Run(NamedTuple):
    scenario: str
    members: int
    method: str
    seed: int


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

    def __init__(self, x: Any, y: Any, classes: int, task: Task, rng: np.random.Generator) -> None:
        self.validation_rows = len(y) // 5
        self.weight = len(y) - self.validation_rows
        self._x = x
        self._y = y
        self._rate = task.rate
        self._rng = rng
        shapes = {"w1": (x.shape[1], task.hidden), "b1": (task.hidden,), "w2": (task.hidden, classes), "b2": (classes,)}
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
    for _ in range(100_000):
        shares = rng.dirichlet([alpha] * members, labels.max() + 1).cumsum(axis=1)
        owner = (rng.random((len(labels), 1)) > shares[labels, :-1]).sum(axis=1)
        if np.bincount(owner, minlength=members).min() >= MIN_ROWS_PER_MEMBER:
            return [np.flatnonzero(owner == member) for member in range(members)]
    raise ValueError(f"No split gives each of {members} members {MIN_ROWS_PER_MEMBER} rows. Pass fewer --members.")


def split_with_referrals(labels: Any, members: int, alpha: float, rng: np.random.Generator) -> list[Any]:
    """Return the rows of a referral center, and then those of the clinics, which divide the rest by class."""
    is_referred = rng.random(len(labels)) < REFERRAL_PROBABILITIES[labels]
    rest = np.flatnonzero(~is_referred)
    clinics = split_by_class(labels[rest], members - 1, alpha, rng)
    return [np.flatnonzero(is_referred), *(rest[rows] for rows in clinics)]


def train(task: Task, members: int, alpha: float, seed: int, method: str = "fedavg") -> tuple[History, list[Network]]:
    """Simulate one swarm, and check that the file of its best model has the test scores of the best round."""
    x, labels = task.read()
    classes = int(labels.max()) + 1
    rng = np.random.default_rng([seed, members])
    test, rest = np.split(rng.permutation(len(labels)), [task.test_rows])
    rest = rest[: task.max_member_rows]
    noisy = np.where(rng.random(len(rest)) < task.label_noise, rng.integers(classes, size=len(rest)), labels[rest])
    split = split_with_referrals if task.has_referral_center else split_by_class
    parts = split(labels[rest], members, alpha, rng)
    learners = [Network(x[rest[part]], noisy[part], classes, task, rng.spawn(1)[0]) for part in parts]
    score_on_test_rows = partial(score, x=x[test], y=labels[test])
    history = simulate(
        lambda member: learners[member],
        members=members,
        rounds=ROUNDS,
        sync_interval=task.sync_interval,
        method=method,
        metric="accuracy",
        evaluate=lambda learner: score_on_test_rows(learner.get_weights()),
    )
    with TemporaryDirectory() as folder:
        file = Path(folder, "best.safetensors")
        history.save(file, "best")
        if score_on_test_rows(load_file(file)) != history.rounds[history.best_round - 1].metrics:
            raise RuntimeError("The saved best model is not that of the best round.")
    return history, learners


def choose_in_swarm(history: History, learners: Sequence[Network], metric: str, arguments: Mapping[str, str]) -> int:
    """Return the round that the members choose, given further `arguments` of `simulate`."""
    settings = SimulationSettings({"metric": metric, **arguments})
    selector = BestModelSelector(settings.resolve(len(learners)), settings.draft)
    for round_ in history.rounds:
        results = zip(round_.members.values(), learners, strict=True)
        selector.judge(round_.number, [MemberModelEvaluation(each, {}, learner.weight) for each, learner in results])
    return selector.best_round


def choose_pooled(history: History, learners: Sequence[Network], metric: str) -> int:
    """Return the round that one trusted party with all validation rows would choose. Of equal ones, it is the first."""
    values = np.array([[metrics[metric] for metrics in round_.members.values()] for round_ in history.rounds])
    totals = (values @ [learner.validation_rows for learner in learners]).round(6)
    return int(totals.argmin() if metric == "loss" else totals.argmax()) + 1


def measure(run: Run) -> Gaps:
    """Train a swarm, and compare every way to choose its best model with pooled validation."""
    task, alpha = SCENARIOS[run.scenario]
    history, learners = train(TASKS[task], run.members, alpha, run.seed, run.method)
    if choose_in_swarm(history, learners, "accuracy", {}) != history.best_round:
        raise RuntimeError(f"The replay of {run} chooses another round than its simulation.")
    accuracy = {round_.number: 100 * round_.metrics["accuracy"] for round_ in history.rounds}
    gaps = {}
    for metric in METRICS:
        chosen = {name: choose_in_swarm(history, learners, metric, each) for name, each in SETTINGS_BY_CHOICE.items()}
        chosen[LATEST] = ROUNDS
        reference = accuracy[choose_pooled(history, learners, metric)]
        # Without rounding, a gap of exactly two points could count as more.
        gaps[metric] = {name: round(reference - accuracy[round_], 6) for name, round_ in chosen.items()}
    return gaps


def count_behind(results: Sequence[Gaps], metric: str, choice: str) -> int:
    return sum(gaps[metric][choice] > MAX_POINTS_BEHIND for gaps in results)


def format_table(results: Mapping[Run, Gaps]) -> str:
    """Return a Markdown table of the number of runs that are behind, with the largest loss in parentheses."""
    groups: dict[str, list[Gaps]] = {}
    for run, gaps in results.items():
        groups.setdefault(run.scenario, []).append(gaps)
    for method in dict.fromkeys(run.method for run in results):
        groups[f"All with `{method}`"] = [gaps for run, gaps in results.items() if run.method == method]
    groups["Two sites"] = [gaps for run, gaps in results.items() if run.members == 2]
    groups["Three or more sites"] = [gaps for run, gaps in results.items() if run.members > 2]
    groups["All"] = list(results.values())
    groups = {label: group for label, group in groups.items() if group}
    choices = [*SETTINGS_BY_CHOICE, LATEST]
    lines = [f"| Task | Metric | Runs | {' | '.join(choices)} |", "|---" * (3 + len(choices)) + "|"]
    for metric, (label, group) in product(METRICS, groups.items()):
        cells = [label, metric, str(len(group))]
        for choice in choices:
            worst = max(0, *(gaps[metric][choice] for gaps in group))
            cells.append(f"{count_behind(group, metric, choice)} ({worst:.1f})")
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def check_aims(results: Sequence[Gaps]) -> bool:
    """Print the share of runs that are behind beside each aim, and return whether all aims are met."""
    verdicts = []
    for metric, (choice, aim) in product(METRICS, MAX_SHARE_BEHIND.items()):
        share = count_behind(results, metric, choice) / len(results)
        verdicts.append(share <= aim)
        print(f"{choice}, {metric}: {share:.1%} are behind (aim: {aim:.0%}, {'met' if share <= aim else 'missed'})")
    return all(verdicts)


def main() -> int:
    """Print the results, and return 1 if an aim is missed."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.learning.best_model",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--only", default="", metavar="TEXT", help="run only the tasks whose name contains this")
    parser.add_argument("--members", type=int, nargs="+", default=[2, 3, 4, 6, 10], metavar="N")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS)
    parser.add_argument("--seeds", type=int, default=3, metavar="N")
    parser.add_argument("--processes", type=int, default=2, metavar="N")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures of each run")
    options = parser.parse_args()
    scenarios = [name for name in SCENARIOS if options.only in name]
    if not scenarios:
        parser.error(f"No task is left. The tasks are: {'; '.join(SCENARIOS)}")
    if min(options.members) < 2 or options.seeds < 1:
        parser.error("A run needs at least two --members, and --seeds must be at least 1.")
    runs = list(starmap(Run, product(scenarios, options.members, options.methods, range(options.seeds))))
    with ProcessPoolExecutor(
        options.processes,
        get_context("fork"),
        initializer=logging.getLogger("swarmp2p").setLevel,
        initargs=(logging.ERROR,),
    ) as pool:
        results = dict(zip(runs, pool.map(measure, runs), strict=True))
    print(f"Runs more than {MAX_POINTS_BEHIND} points behind pooled validation, and the largest loss in points:\n")
    print(format_table(results), end="\n\n")
    if options.json:
        figures = [run._asdict() | {"points_behind": gaps} for run, gaps in results.items()]
        options.json.write_text(json.dumps(figures, indent=1), encoding="utf-8")
    return int(not check_aims(list(results.values())))


if __name__ == "__main__":
    sys.exit(main())
