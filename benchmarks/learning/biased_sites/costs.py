"""The traffic and the CPU time that `auto` adds to FedAvg."""

import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from benchmarks.learning.biased_sites.runs import Experiment, Run
from benchmarks.learning.biased_sites.scenarios import Scenario
from swarmp2p import simulate

PAIRS = 5
ROUNDS = 4


def _measure(experiment: Experiment, method: str) -> tuple[int, float]:
    started_at = time.process_time()
    history = simulate(experiment.make_learner, members=2, rounds=ROUNDS, metric="loss", method=method)
    return history.rounds[-1].bytes, time.process_time() - started_at


def print_costs(scenarios: Sequence[Scenario], banking77: Path) -> None:
    """Compare whole simulated rounds with AdamW in alternation, and print the median of the pairs for each task."""
    print("| Task | Traffic | CPU time |\n|---|---|---|")
    for task in dict.fromkeys(row.task for row in scenarios):
        experiment = Experiment(Run(Scenario(task, "AdamW", "equal", 2), "auto", 0), banking77)
        pairs = [(_measure(experiment, "auto"), _measure(experiment, "fedavg")) for _ in range(PAIRS)]
        traffic, seconds = (median(auto[index] / plain[index] - 1 for auto, plain in pairs) for index in (0, 1))
        print(f"| {task} | {traffic:+.1%} | {seconds:+.0%} |", flush=True)
