"""Compares swarms with local-only and centralized training: `python -m benchmarks.learning.accuracy`.

The tasks come from examples/, use the peers' merge code, and are evaluated on held-out data. The command fails if a
mean over the seeds misses its bound. Use --tuning to choose settings: it validates on a part of the training data, so
that the held-out data stays unseen.

A swarm's figure is that of the best model, which its members would export. To compare merge rules and codecs, members
first train on all their rows with FedAvg and report no metric, so that is the latest model. Each swarm is then trained as
in its example: with that example's method, and with members that choose the best model by their loss on a fifth of their
rows. That model is shown beside the latest one. Any warning about an oversized update or a collapsed score is a failure,
because nothing is wrong in these tasks.

Each swarm is also trained with the codec that --beside names, and may then lose at most `MAX_CODEC_LOSS`, or
`MAX_TOPK_LOSS` with `topk`. To compare only float32 and `topk`, without the baselines, pass --swarm.

The seeds determine the held-out data, the initial weights and the batches. Central training pools all data, and trains
on as many batches as all members together. A member alone trains on as many batches as in the swarm. Digits and fashion
merge after every 5 batches, 200 and 120 times, with `nesterov;momentum=0.9`.
"""

import argparse
import json
import logging
import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from inspect import signature
from logging.handlers import BufferingHandler
from statistics import mean
from typing import Any

import numpy as np
import torch
from sklearn.datasets import load_digits
from torch.nn import Linear, ReLU, Sequential

import examples.breast_cancer.__main__ as breast_cancer
import examples.fashion.__main__ as fashion
import examples.heart.__main__ as heart
import examples.thyroid.__main__ as thyroid
from examples.held_out import stratified_split, with_validation
from examples.network import ClassifierLearner
from swarmp2p import simulate
from swarmp2p.apps.demo.data import DIGIT_CLASSES_FOR_FOUR_PEERS
from swarmp2p.control.terms.manifest import Metric
from swarmp2p.ml import oversized_updates
from swarmp2p.peer.status import score_warnings
from swarmp2p.simulation import History, by_column

MAX_CODEC_LOSS = 0.005
MAX_TOPK_LOSS = 0.02
"""The amounts by which a swarm's metric may drop with the codec that --beside names."""


def digit_images() -> tuple[torch.Tensor, torch.Tensor, Any]:
    """Return the images, their labels, and the member that owns each image."""
    images, labels = load_digits(return_X_y=True)
    owner = np.array(
        [
            next(member for member, known in enumerate(DIGIT_CLASSES_FOR_FOUR_PEERS) if label in known)
            for label in labels
        ]
    )
    return torch.tensor(images / 16, dtype=torch.float32), torch.from_numpy(labels), owner


def digit_learner(x: torch.Tensor, y: torch.Tensor) -> ClassifierLearner:
    return ClassifierLearner(Sequential(Linear(64, 64), ReLU(), Linear(64, 10)), x, y, rate=0.1, batch_size=16)


def digits(
    seed: int,
    *,
    rule: str = "weighted_mean",
    apply: str = "nesterov;momentum=0.9",
    tuning: bool = False,
    compare: bool = True,
    validate: bool = False,
) -> History:
    """Train four members that each have only two or three of the ten digits, as in `make demo`."""
    x, y, owner = digit_images()
    train, test = stratified_split(y.numpy(), seed, tuning=tuning)

    def evaluate(learner: ClassifierLearner) -> dict[str, float]:
        return {"accuracy": float((learner.predict(x[test]).argmax(1) == y[test]).float().mean())}

    make = with_validation(digit_learner) if validate else digit_learner
    return simulate(
        make, (x[train], y[train]), partition=by_column(owner[train]),
        rule=rule, apply=apply, method="fedavg", metric="loss",
        rounds=200, sync_interval=5, evaluate=evaluate, compare=compare, seed=seed,
    )  # fmt: skip


@dataclass(frozen=True)
class Task:
    """A training task. The swarm must reach `min_score`, or come within `max_gap` of centralized training."""

    train: Callable[..., History]
    max_gap: float | None = None
    min_score: float | None = None

    def bound(self, central: float | None) -> float | None:
        """Return the score that the swarm must reach, or None if no bound applies."""
        if self.max_gap is None:
            return self.min_score
        return None if central is None else central - self.max_gap


TASKS = {
    "heart": Task(heart.train, max_gap=0.005),
    "heart, each scaled apart": Task(partial(heart.train, scaled_apart=True)),
    "thyroid": Task(thyroid.train, max_gap=0.01),
    "breast cancer": Task(breast_cancer.train, max_gap=0.01),
    "digits": Task(digits, min_score=0.95),
    "fashion": Task(fashion.train, min_score=0.83),
}


def measure(task: Task, seeds: range, *, wire: str, **settings: Any) -> dict[str, Any]:
    """Return the means over `seeds`. Of the local-only models, "alone" is the mean score and "best alone" the highest."""
    runs = []
    rule = settings.pop("rule", signature(task.train).parameters["rule"].default)
    if not settings.setdefault("validate", False) and "method" in signature(task.train).parameters:
        settings["method"] = "fedavg"
    warnings = BufferingHandler(sys.maxsize)
    for seed in seeds:
        with ExitStack() as stack:
            for logger in (logging.getLogger(module.__name__) for module in (oversized_updates, score_warnings)):
                logger.addHandler(warnings)
                stack.callback(logger.removeHandler, warnings)
            history = task.train(seed, rule=f"{rule};wire={wire}", **settings)
            if settings.get("validate"):
                watch_members_scores(history)
        metric = next(iter(history.rounds[-1].metrics))
        runs.append({"swarm": history.rounds[history.best_round - 1].metrics[metric]})
        if settings.get("validate"):
            runs[-1]["latest"] = history.rounds[-1].metrics[metric]
        if history.central:
            alone = [result[metric] for result in history.alone.values()]
            runs[-1] |= {"alone": mean(alone), "best alone": max(alone), "central": history.central[-1][metric]}
    results: dict[str, Any] = {name: mean(run[name] for run in runs) for name in runs[0]}
    bound = task.bound(results.get("central"))
    return {
        "metric": metric,
        **results,
        "bound": bound,
        "kept": bound is None or results["swarm"] >= bound,
        "runs": runs,
        "warnings": [record.getMessage() for record in warnings.buffer],
    }


def watch_members_scores(history: History) -> None:
    """Log the warnings that each real peer would give about its own scores, which vary more than their mean."""
    name = history.best_by or "accuracy"
    for member in history.parts:
        monitor = score_warnings.ScoreMonitor(Metric(name, name != "loss", None, 0.0), f"the data of member {member}")
        for round_ in history.rounds:
            monitor.add(round_.number, round_.members[member][name], history.best_round, None)


def measure_codec(task: Task, seeds: range, reference: float, **settings: Any) -> dict[str, Any]:
    """Train only the swarm, with the codec `settings["wire"]`, and compare its mean metric with `reference`."""
    settings["compare"] = False
    results = measure(task, seeds, **settings)
    bound = reference - (MAX_TOPK_LOSS if settings["wire"] == "topk" else MAX_CODEC_LOSS)
    return results | {"bound": bound, "kept": results["swarm"] >= bound}


def format_row(results: dict[str, Any]) -> str:
    """Format the numeric columns of a table row."""
    columns = ("alone", "best alone", "swarm", "central")
    numbers = "  ".join(f"{results[key]:.3f}" if key in results else " " * 5 for key in columns)
    bound = "" if results["bound"] is None else f"    {results['bound']:.3f}{'' if results['kept'] else ' missed'}"
    return numbers + bound + (f"  (latest model {results['latest']:.3f})" if "latest" in results else "")


def main() -> int:
    """Print the results, and return 1 if a bound is missed."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.learning.accuracy",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--task", action="append", choices=TASKS, help="run only this task; may be repeated")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--rule", help="override each task's aggregation rule")
    parser.add_argument("--apply", help="override each task's apply rule")
    parser.add_argument("--swarm", action="store_true", help="skip the baselines, which take two thirds of the time")
    parser.add_argument(
        "--wire", default="plain", help="the update codec, which also decides how merged models are compressed"
    )
    parser.add_argument(
        "--beside", metavar="WIRE", help="a codec to compare, or none; default: topk, unless --wire or --rule is given"
    )
    parser.add_argument("--tuning", action="store_true", help="validate on a part of the training data")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    first_seed = 1000 if options.tuning else 0
    results = {}
    if not options.json:
        print("task                      metric    alone  best   swarm  central  bound", flush=True)
    settings = {"wire": options.wire, "tuning": options.tuning, "compare": not options.swarm}
    settings |= {name: value for name in ("rule", "apply") if (value := getattr(options, name))}
    other_codec = options.beside or ("topk" if options.wire == "plain" and not options.rule else "none")
    seeds = range(first_seed, first_seed + options.seeds)
    rows = []

    def add_row(label: str, row: dict[str, Any]) -> dict[str, Any]:
        rows.append(row)
        if not options.json:
            print(f"{label:24}  {row['metric']:8}  {format_row(row)}".rstrip(), *row["warnings"], sep="\n", flush=True)
        return row

    for name in options.task or TASKS:
        task = TASKS[name]
        result = results[name] = add_row(name, measure(task, seeds, **settings))
        with_validation: dict[str, Any] = settings | {"compare": False, "validate": True}
        validated = measure(task, seeds, **with_validation)
        result["validated"] = add_row("  with validation", validated)
        if other_codec != "none":
            beside = measure_codec(task, seeds, result["swarm"], **settings | {"wire": other_codec})
            result["beside"] = add_row(f"  with wire={other_codec}", beside)
    if options.json:
        print(json.dumps(results))
    return int(any(row["warnings"] or not row["kept"] for row in rows))


if __name__ == "__main__":
    sys.exit(main())
