"""Compares `method="auto"` with pooled training and other methods: `python -m benchmarks.learning.biased_sites`.

The command fails if `auto` diverges where FedAvg does not. It prints the other goals beside the results.
"""

import argparse
import json
import logging
import math
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import mean, median

import numpy as np

from benchmarks.learning.biased_sites.costs import print_costs
from benchmarks.learning.biased_sites.plot import plot_accuracy
from benchmarks.learning.biased_sites.runs import SWARMS, Experiment, Outcome, Run
from benchmarks.learning.biased_sites.scenarios import SCENARIOS, Scenario
from swarmp2p.ml.plots import render_inline_svg

TRAINERS = ("Pooled", "Alone", *SWARMS)
STRESSES = {"3 times the rate": (3, 20), "Interval of 5": (1, 5), "Interval of 200": (1, 200)}
BANKING77_SOURCE = "banking_data/ in the GitHub repository PolyAI-LDN/task-specific-datasets"


def perform(run: Run, banking77: Path) -> Outcome:
    logging.getLogger("swarmp2p").setLevel(logging.ERROR)
    return Experiment(run, banking77).train()


def perform_all(runs: Sequence[Run], banking77: Path, processes: int, kept: Path | None) -> dict[Run, Outcome]:
    """Perform the runs that the file `kept` does not have yet, and append them to it."""
    known = dict(map(json.loads, kept.read_text().splitlines())) if kept and kept.exists() else {}
    missing = [run for run in runs if str(run) not in known]
    with ProcessPoolExecutor(processes, get_context("fork")) as pool:
        for run, outcome in zip(missing, pool.map(partial(perform, banking77=banking77), missing), strict=True):
            known[str(run)] = asdict(outcome)
            print(f"{run}: {outcome.best:.3f}", file=sys.stderr, flush=True)
            if kept:
                with kept.open("a") as file:
                    print(json.dumps([str(run), asdict(outcome)]), file=file)
    return {run: Outcome(**known[str(run)]) for run in runs}


def mean_accuracy(results: Mapping[Run, Outcome], seeds: range, trainer: str, rows: Sequence[Scenario]) -> float:
    """Return the mean test accuracy of the exported models, in percent."""
    return 100 * mean(results[Run(row, trainer, seed)].best for row in rows for seed in seeds)


def print_accuracy(results: Mapping[Run, Outcome], scenarios: Sequence[Scenario], seeds: range) -> None:
    points = partial(mean_accuracy, results, seeds)

    def share_of_rounds(row: Scenario) -> float:
        """Return the share of the rounds after which `auto` has the accuracy of FedAvg's last model."""
        curves = [results[Run(row, "auto", seed)].curve for seed in seeds]
        goal = mean(results[Run(row, "FedAvg", seed)].latest for seed in seeds)
        reached = np.flatnonzero(np.mean(curves, 0) >= goal if all(curves) else [])
        return float(reached[0] + 1) / len(curves[0]) if len(reached) else math.inf

    def print_row(label: str, rows: Sequence[Scenario], last: str = "") -> None:
        print("|", " | ".join([label, *(f"{points(trainer, rows):.1f}" for trainer in TRAINERS), last]), "|")

    print(f"| Task, optimizer, sites | {' | '.join(TRAINERS)} | Rounds |\n{'|---' * (len(TRAINERS) + 2)}|")
    for row in scenarios:
        share = share_of_rounds(row)
        print_row(f"{row}{' (reserved)' * row.is_reserved}", [row], f"{share:.0%}" if share <= 1 else "never")
    print_row("Mean", scenarios)
    if reserved := [row for row in scenarios if row.is_reserved]:
        print_row("Mean of the reserved rows", reserved)
    pooled, plain, auto = (points(trainer, scenarios) for trainer in ("Pooled", "FedAvg", "auto"))
    print(
        f"\nGap to pooled training: {pooled - auto:.1f} points (goal: 2, and a third of FedAvg's {pooled - plain:.1f})"
    )
    worst = min(points("auto", [row]) - points("FedAvg", [row]) for row in scenarios)
    print(f"Worst row against FedAvg: {worst:+.1f} points (goal: -1)")
    if biased := [row for row in scenarios if row.sites != "equal"]:
        print(f"Rounds in the median biased row: {median(map(share_of_rounds, biased)):.0%} (goal: 33%)")


def print_stress(results: Mapping[Run, Outcome]) -> None:
    print("| Setting | Trainer | Mean accuracy | Diverged runs |\n|---|---|---|---|")
    for label, stress in STRESSES.items():
        for trainer in ("FedAvg", "auto"):
            chosen = [
                each
                for run, each in results.items()
                if (run.trainer, run.rate_factor, run.interval) == (trainer, *stress)
            ]
            diverged = sum(each.has_diverged for each in chosen)
            print(
                f"| {label} | {trainer} | {100 * mean(each.best for each in chosen):.1f} | {diverged} of {len(chosen)} |"
            )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.learning.biased_sites", description=__doc__)
    parser.add_argument(
        "--banking77", type=Path, metavar="DIR", help=f"a copy of {BANKING77_SOURCE}, for the LoRA rows"
    )
    parser.add_argument("--only", default="", metavar="TEXT", help="run only the rows whose name contains this")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--stress", action="store_true", help="try three times the learning rate, and other intervals")
    mode.add_argument("--costs", action="store_true", help="compare the traffic and the CPU time with FedAvg")
    mode.add_argument("--svg", type=Path, metavar="FILE", help="also draw the accuracies into this file")
    parser.add_argument("--seeds", type=int, metavar="N", help="default: 3, or 1 with --stress")
    parser.add_argument("--processes", type=int, default=2, metavar="N")
    parser.add_argument("--keep", type=Path, metavar="FILE", help="append each result to this file, and resume from it")
    options = parser.parse_args()
    scenarios = [row for row in SCENARIOS if options.only in str(row)]
    if options.banking77 is None and any(row.task == "LoRA" for row in scenarios):
        print(f"Skipping the LoRA rows. For those, pass a copy of {BANKING77_SOURCE} as --banking77.")
        scenarios = [row for row in scenarios if row.task != "LoRA"]
    if options.banking77 and not (options.banking77 / "train.csv").is_file():
        parser.error(f"{options.banking77} has no train.csv. Pass a copy of {BANKING77_SOURCE}.")
    if not scenarios:
        parser.error(f"No row is left. The rows are: {'; '.join(map(str, SCENARIOS))}")
    if options.costs:
        print_costs(scenarios, options.banking77 or Path())
        return 0
    seeds = range(options.seeds or (1 if options.stress else 3))
    trainers = ("FedAvg", "auto") if options.stress else TRAINERS
    runs = [Run(row, trainer, seed) for row in scenarios for trainer in trainers for seed in seeds]
    if options.stress:
        runs = [
            run._replace(rate_factor=factor, interval=interval)
            for run in runs
            for factor, interval in STRESSES.values()
        ]
    results = perform_all(runs, options.banking77 or Path(), options.processes, options.keep)
    if options.stress:
        print_stress(results)
    else:
        print_accuracy(results, scenarios, seeds)
    if options.svg:
        accuracies = {name: [mean_accuracy(results, seeds, name, [row]) for row in scenarios] for name in TRAINERS}
        options.svg.write_text(render_inline_svg(plot_accuracy(accuracies)), encoding="utf-8")
    diverged = {run for run, outcome in results.items() if outcome.has_diverged}
    failures = [run for run in diverged if run.trainer == "auto" and run._replace(trainer="FedAvg") not in diverged]
    print("Runs in which only auto diverges:", *sorted(map(str, failures)) or ["none"], sep="\n")
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
