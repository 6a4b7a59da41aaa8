"""Compares personalized training methods: `python -m benchmarks.learning.methods`.

The data, members, models and learning rates are those of `make accuracy`. The final models are evaluated on held-out
data. For each task, lambda is tuned on a part of the training data, with a separate seed.

Local data are the member's own held-out patients for heart disease and thyroid. For the other tasks, they are all
held-out samples, weighted by the member's class proportions. The figures for Ditto are those of the personal models.
BatchNorm follows each hidden layer, or precedes a logistic regression. Members are weighted by their samples, fashion
runs 60 rounds, and the breast cancer regression uses PyTorch.
"""

import argparse
import json
import logging
import math
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cache, partial
from pathlib import Path
from statistics import mean, stdev
from typing import Any

import numpy as np
import torch
from sklearn.datasets import load_breast_cancer
from sklearn.metrics import roc_auc_score
from torch import Tensor
from torch.nn import BatchNorm1d, BatchNorm2d, Conv2d, Linear, Module, Sequential

import examples.breast_cancer.__main__ as breast_cancer
import examples.fashion.__main__ as fashion
import examples.heart.__main__ as heart
import examples.thyroid.__main__ as thyroid
from benchmarks.learning.accuracy import digit_images, digit_learner
from examples.held_out import stratified_split
from examples.network import ClassifierLearner
from swarmp2p import simulate, swarm_scaler
from swarmp2p.common.files import write_text
from swarmp2p.core.errors import InvalidUpdate
from swarmp2p.simulation import Partition, by_column, by_label
from swarmp2p.simulation.partitions import partition_data

NESTEROV = "nesterov;momentum=0.9"
TUNING_GRID = (0.01, 0.1, 1.0)
"""The values tried for lambda."""
TUNING_SEED = 1000


@dataclass(frozen=True)
class Split:
    """Training and test samples with their labels.

    Attributes:
        sites: The member that each test sample belongs to, or None if members differ only in their label distributions.
    """

    train: tuple[Tensor, Tensor]
    test: tuple[Tensor, Tensor]
    partition: Partition
    members: int | None = None
    sites: Any = None

    def sample_weights(self, member: str, labels: Tensor) -> Any:
        """Return weights that make the test set resemble the data of `member`, whose training labels are `labels`."""
        if self.sites is not None:
            return self.sites == member
        test_labels = self.test[1].numpy()
        return (np.bincount(labels.numpy(), minlength=test_labels.max() + 1) / np.bincount(test_labels))[test_labels]


def split_patients(load: Callable[[], tuple[Any, Any, Any]], seed: int, tuning: bool) -> Split:
    x, y, site = load()
    train, test = stratified_split(np.char.add(site, y.astype(str)), seed, tuning=tuning)
    x = torch.from_numpy(x)
    y = torch.from_numpy(y)
    return Split((x[train], y[train]), (x[test], y[test]), by_column(site[train]), sites=site[test])


def split_tumors(seed: int, tuning: bool) -> Split:
    x, y = load_breast_cancer(return_X_y=True)
    train, test = stratified_split(y, seed, tuning=tuning)
    x = torch.from_numpy(x).float()
    y = torch.from_numpy(y)
    parts = partial(_partition_tensors, breast_cancer.partition_by_institute)
    return Split((x[train], y[train]), (x[test], y[test]), parts)


def _partition_tensors(partition: Partition, data: Any, members: int, rng: np.random.Generator) -> Any:
    return partition(tuple(each.numpy() for each in data), members, rng)


def tumor_learner(x: Tensor, y: Tensor) -> ClassifierLearner:
    """Create the example's regression in PyTorch, because scikit-learn does not expose gradients.

    The example's learning rate of 0.01 is for one sample and one output. This one is for eight samples and two outputs.
    """
    return ClassifierLearner(Sequential(swarm_scaler(x), Linear(x.shape[1], 2)), x, y, rate=0.04, batch_size=8)


def split_digits(seed: int, tuning: bool) -> Split:
    x, y, owner = digit_images()
    train, test = stratified_split(y.numpy(), seed, tuning=tuning)
    return Split((x[train], y[train]), (x[test], y[test]), by_column(owner[train]))


@cache
def _split_fashion(tuning: bool) -> Split:
    x, y = fashion.load("train")
    x_test, y_test = (x, y) if tuning else fashion.load("t10k")
    train = slice(fashion.TRAIN_SIZE)
    test = slice(-fashion.TEST_SIZE, None)
    return Split((x[train].clone(), y[train]), (x_test[test].clone(), y_test[test]), by_label(alpha=0.1), members=10)


@dataclass(frozen=True)
class Task:
    """A task with the settings of `make accuracy`."""

    split: Callable[[int, bool], Split]
    make_learner: Callable[[Tensor, Tensor], ClassifierLearner]
    metric: str
    rounds: int
    interval: int
    apply: str = "replace"


TASKS = {
    "heart": Task(partial(split_patients, heart.load), heart.make_learner, "AUC", 20, 20),
    "breast cancer": Task(split_tumors, tumor_learner, "accuracy", 30, 5),
    "thyroid": Task(partial(split_patients, thyroid.load), thyroid.make_learner, "AUC", 100, 20),
    "digits": Task(split_digits, digit_learner, "accuracy", 200, 5, NESTEROV),
    # This task runs only half of its rounds, because it takes longer than all the others together.
    "fashion": Task(lambda _, tuning: _split_fashion(tuning), fashion.make_learner, "accuracy", 60, 5, NESTEROV),
}


@dataclass(frozen=True)
class Variant:
    """A training configuration.

    Attributes:
        method: The training method, or None for local-only training.
        batch_norm: Whether the model has BatchNorm layers.
    """

    method: str | None
    batch_norm: bool = False


PERSONAL = {
    "alone": Variant(None),
    "`fedavg`": Variant("fedavg"),
    "`ditto`": Variant("ditto"),
    "with BatchNorm: `fedavg`": Variant("fedavg", batch_norm=True),
    "with BatchNorm: `fedbn`": Variant("fedbn", batch_norm=True),
}
TABLES = {
    "accuracy at home": ("home", PERSONAL),
    "the same models on all members' data": ("all", PERSONAL),
}
"""The test data and the rows of each table, by title."""
TUNED = {"ditto": ("lambda", "home")}
"""Each method's tuned parameter, and the test data on which it is selected."""


def add_batch_norm(plain: ClassifierLearner, x: Tensor, y: Tensor) -> ClassifierLearner:
    """Add BatchNorm after each hidden layer, or before the only layer of a regression."""
    *hidden, last = plain.model.children()
    layers: list[Module] = []
    for layer in hidden:
        layers.append(layer)
        if isinstance(layer, Conv2d):
            layers.append(BatchNorm2d(layer.out_channels))
        elif isinstance(layer, Linear):
            layers.append(BatchNorm1d(layer.out_features))
    if len(layers) == len(hidden):
        layers.append(BatchNorm1d(x.shape[1]))
    return ClassifierLearner(
        Sequential(*layers, last), x, y, rate=plain.rate, batch_size=plain.batch_size, drop_last=True
    )


def train_members(task: Task, variant: Variant, split: Split, seed: int) -> list[ClassifierLearner]:
    """Train and return the members' learners. Raise `InvalidUpdate` if all of them diverge."""
    learners: list[ClassifierLearner] = []

    def make_learner(x: Tensor, y: Tensor) -> ClassifierLearner:
        plain = task.make_learner(x, y)
        learners.append(add_batch_norm(plain, x, y) if variant.batch_norm else plain)
        return learners[-1]

    if variant.method is None:
        for number, rows in enumerate(partition_data(split.train, split.members, split.partition, seed).values()):
            torch.manual_seed(seed + number)
            make_learner(split.train[0][rows], split.train[1][rows]).train(task.rounds * task.interval)
        return learners
    simulate(
        make_learner, split.train, members=split.members, partition=split.partition, seed=seed,
        rounds=task.rounds, sync_interval=task.interval,
        method=variant.method, apply=task.apply,
    )  # fmt: skip
    return learners


def measure(task: Task, variant: Variant, seed: int) -> dict[str, float]:
    """Evaluate each member's final model, and average the scores, weighted by the members' sample counts.

    "all" is the task's metric on all held-out data, and "home" is the accuracy on data like the member's own. Both are
    NaN if the training diverged.
    """
    split = task.split(seed, seed == TUNING_SEED)
    try:
        learners = train_members(task, variant, split, seed)
    except InvalidUpdate:
        return {"all": math.nan, "home": math.nan}
    x, y = split.test
    parts = partition_data(split.train, split.members, split.partition, seed)
    is_personalized = (variant.method or "alone").startswith(("alone", "ditto", "fedbn"))
    results = []
    probabilities = None
    for learner, (member, rows) in zip(learners, parts.items(), strict=True):
        if probabilities is None or is_personalized:
            with learner.personal():
                probabilities = torch.cat([learner.predict(batch) for batch in torch.split(x, 100)]).nan_to_num()
        correct = (probabilities.argmax(1) == y).numpy()
        on_all = roc_auc_score(y, probabilities[:, 1]) if task.metric == "AUC" else correct.mean()
        results.append((on_all, np.average(correct, weights=split.sample_weights(member, split.train[1][rows]))))
    on_all, at_home = np.average(results, axis=0, weights=[learner.weight for learner in learners])
    return {"all": float(on_all), "home": float(at_home)}


class ResultCache:
    """A cache of results, so that each configuration runs once. With `file`, it persists between invocations."""

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self._results: dict[str, dict[str, float]] = json.loads(file.read_text()) if file and file.exists() else {}

    def result(self, name: str, variant: Variant, seed: int) -> Mapping[str, float]:
        task = TASKS[name]
        key = " ".join(map(str, (name, task.rounds, task.interval, *asdict(variant).values(), seed)))
        if key not in self._results:
            started_at = time.process_time()
            self._results[key] = measure(task, variant, seed) | {"seconds": time.process_time() - started_at}
            print(key, self._results[key], file=sys.stderr, flush=True)
            if self._file is not None:
                write_text(self._file, json.dumps(self._results, indent=1))
        return self._results[key]

    def cell(self, name: str, variant: Variant, test_set: str, seeds: int) -> dict[str, Any]:
        """Return the method with its tuned parameter, and its score for each seed."""
        if variant.method in TUNED:
            parameter, tuning_set = TUNED[variant.method]
            candidates = [replace(variant, method=f"{variant.method};{parameter}={value:g}") for value in TUNING_GRID]
            variant = max(
                candidates, key=lambda each: float(np.nan_to_num(self.result(name, each, TUNING_SEED)[tuning_set]))
            )
        return {"method": variant.method, "runs": [self.result(name, variant, seed)[test_set] for seed in range(seeds)]}


def format_cell(method: str | None, runs: Sequence[float]) -> str:
    """Format the mean, the standard deviation and the tuned parameter."""
    if diverged := sum(map(math.isnan, runs)):
        return f"{diverged} of {len(runs)} diverge"
    numbers = [mean(runs), *([stdev(runs)] if len(runs) > 1 else [])]
    chosen = (method or "").partition("=")[2]
    return " ± ".join(f"{each:.3f}".removeprefix("0") for each in numbers) + (chosen and f" ({chosen})")


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.learning.methods",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--task", action="append", choices=TASKS, help="run only this task; may be repeated")
    parser.add_argument("--seeds", type=int, default=3, choices=range(1, 101), metavar="N")
    parser.add_argument(
        "--keep", type=Path, metavar="FILE", help="save each run's result in this file, and resume from it"
    )
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    runs = ResultCache(options.keep)
    names = options.task or [*TASKS]
    results = {
        title: {
            row: {name: runs.cell(name, variant, test_set, options.seeds) for name in names}
            for row, variant in variants.items()
        }
        for title, (test_set, variants) in TABLES.items()
    }
    if options.json:
        print(json.dumps(results))
        return
    for title, rows in results.items():
        print(f"| {title} | {' | '.join(names)} |\n{'|---' * (len(names) + 1)}|")
        for row, cells in rows.items():
            print(f"| {row} | {' | '.join(format_cell(**cell) for cell in cells.values())} |")
        print()


if __name__ == "__main__":
    logging.getLogger("swarmp2p").setLevel(logging.ERROR)  # Hide the warning that rounds have no metric.
    main()
