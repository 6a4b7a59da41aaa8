"""Measures how much members' updates reveal about their data, in simulated swarms.

Membership inference tries to distinguish a member's training records from other records of the same hospital. Gradient
inversion tries to reconstruct training images from an update. With --accuracy, the benchmark instead measures the
accuracy cost of differential privacy. With --learner, it runs membership inference on your own model.

Each member trains on the records of half of its patients, and the attacker sees only round 20 or the final round. With
differential privacy, each member clips each record's gradient and adds noise. The command needs `swarmp2p[privacy]`.

Your own model must use `TorchLearner`. For the script of docs/tutorials/simulate.md, pass `--learner
digits:make_learner --data digits:data`. From Python, call `benchmarks.learning.privacy.membership.exposure`.
"""

import argparse
import json
import sys
from dataclasses import asdict
from statistics import mean
from typing import Any

import torch

from benchmarks.learning.privacy.accuracy import train_and_evaluate
from benchmarks.learning.privacy.images import Interval, measure
from benchmarks.learning.privacy.membership import Exposure, exposure
from benchmarks.learning.privacy.noise import highest_auc
from benchmarks.learning.privacy.tasks import TASKS
from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.user_code import import_object
from swarmp2p.core.errors import SwarmError
from swarmp2p.simulation import by_column, equal

EPSILONS = (8.0, 3.0, 1.0)
ATTACKED_ROUND = 20
"""The round to attack, unless the run is shorter. Later rounds reveal less, because the model has converged."""
INTERVALS = {
    "1 step on 1 image": Interval(1),
    "1 step on 4": Interval(4, batch_size=4),
    "1 step on 16": Interval(16, batch_size=16),
    "20 steps on 16 of 64": Interval(64, steps=20, batch_size=16),
    "1 step on 1, epsilon 8": Interval(1, epsilon=8),
}


def show_exposure(runs: int, *, quiet: bool) -> dict[str, Any]:
    """Run membership inference on the example tasks, with and without differential privacy."""
    results = {}
    log = _make_logger(quiet)
    log("Membership inference: AUC ± its standard deviation over the runs; 0.5 is random guessing")
    log(f"{'':24}  one update    merged models  upper bound")
    for name, task in TASKS.items():
        x, y, owner = task.data()
        partition = equal() if name == "digits" else by_column(owner)  # A split by digit would be trivial.
        for epsilon in (None, *EPSILONS):
            training = task.training(epsilon)
            result = exposure(
                task.make_learner(epsilon), (x, y), partition=partition, rounds=min(training.rounds, ATTACKED_ROUND),
                sync_interval=training.sync_interval, runs=runs,
            )  # fmt: skip
            label = name if epsilon is None else f"{name}, epsilon {epsilon:g}"
            results[label] = asdict(result)
            log(f"{label:24}  {result}   {1 if epsilon is None else highest_auc(epsilon):.3f}")
    return results


def show_images(seeds: int, *, quiet: bool) -> dict[str, Any]:
    """Run gradient inversion after different amounts of local training."""
    results = {}
    log = _make_logger(quiet)
    log("\nGradient inversion: correlation with the training images (and with held-out images)")
    log(f"{'':24}  an update    the sum of ten")
    for name, interval in INTERVALS.items():
        result = measure(interval, range(seeds))
        results[name] = asdict(result)
        log(
            f"{name:24}  {result.update:.2f} ({result.strangers[0]:.2f})  {result.total:.2f} ({result.strangers[1]:.2f})"
        )
    return results


def show_accuracy(seeds: int, *, quiet: bool, tuning: bool) -> dict[str, Any]:
    """Compare the scores of swarms with and without differential privacy."""
    results: dict[str, Any] = {}
    log = _make_logger(quiet)
    first_seed = 1000 if tuning else 0
    log("AUC of heart and thyroid, accuracy of digits")
    log(f"{'':10}  no noise  " + "  ".join(f"epsilon {epsilon:g}" for epsilon in EPSILONS))
    for name, task in TASKS.items():
        runs = {
            epsilon: [
                train_and_evaluate(task, epsilon, seed, tuning=tuning) for seed in range(first_seed, first_seed + seeds)
            ]
            for epsilon in (None, *EPSILONS)
        }
        results[name] = {"none" if epsilon is None else f"{epsilon:g}": result for epsilon, result in runs.items()}
        log(f"{name:10}  " + "      ".join(f"{mean(result):.3f}" for result in runs.values()))
    return results


def attack_custom_learner(options: argparse.Namespace) -> Exposure:
    """Run membership inference on the learner that --learner names."""
    data = import_object(options.data, "data")
    return exposure(
        import_object(options.learner), data() if callable(data) else data, members=options.members,
        partition=options.partition, rounds=options.rounds, sync_interval=options.sync_interval, rule=options.rule,
        runs=options.runs,
    )  # fmt: skip


def _make_logger(quiet: bool) -> Any:
    return (lambda text: None) if quiet else lambda text: print(text, flush=True)


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.learning.privacy",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--runs", type=int, default=5, help="the number of runs, each with its own seed")
    parser.add_argument("--accuracy", action="store_true", help="measure the accuracy for each epsilon instead")
    parser.add_argument(
        "--tuning", action="store_true", help="with --accuracy: validate on a part of the training data"
    )
    parser.add_argument("--json", action="store_true")
    custom = parser.add_argument_group("your own classifier", "These options work as in `swarmp2p simulate`.")
    custom.add_argument(
        "--learner", metavar="MODULE:LEARNER", help="a function that creates a TorchLearner from a member's data"
    )
    custom.add_argument("--data", metavar="MODULE:DATA", help="inputs and labels, or a function that returns them")
    custom.add_argument("--members", type=int)
    custom.add_argument("--partition")
    custom.add_argument("--rounds", type=int, default=10)
    custom.add_argument("--sync-interval", type=int, default=20)
    custom.add_argument("--rule", default="weighted_mean")
    options = parser.parse_args()
    if (options.learner is None) != (options.data is None):
        parser.error("--learner and --data must be used together")
    if options.runs < 1:
        parser.error("--runs must be at least 1")
    return options


def main() -> int:
    """Run the selected measurements, and return the exit status."""
    options = _parse_options()
    torch.set_num_threads(1)
    try:
        if options.learner:
            custom = attack_custom_learner(options)
            results = asdict(custom)
            if not options.json:
                print(f"one update    merged models\n{custom}")
        else:
            require_package_extra_installed("privacy", "dp_accounting")
            if options.accuracy:
                results = show_accuracy(options.runs, quiet=options.json, tuning=options.tuning)
            else:
                results = {"membership": show_exposure(options.runs, quiet=options.json)}
                results["images"] = show_images(4 * options.runs, quiet=options.json)
    except SwarmError as error:
        print(f"Error: {error}", file=sys.stderr)
        return 1
    if options.json:
        print(json.dumps(results))
    return 0


if __name__ == "__main__":
    sys.exit(main())
