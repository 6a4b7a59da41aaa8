"""Time how long six biased sites take to train a good model with swarmp2p, Flower and hivemind.

    python -m benchmarks.speed.time_to_accuracy [TASK...] [--systems swarmp2p flower ...] [--limit 45] [--seed 0]

images   A perceptron of 235,000 weights learns 12,000 images of Fashion-MNIST, split by class with a Dirichlet alpha of 0.1.
text     A perceptron of 249,000 weights predicts the next character. Each site has the quotations of one topic.

All sites train with Adam on batches of 32, and have open ports, links of 20 Mbit/s and a round trip of 40 ms. The time runs
from when all of them are about to take their first step until the first site has a merged model with the target accuracy
on a common test set. It includes the training, for which the sites share this machine's cores.

swarmp2p         A `TorchLearner` on validators, with default settings. It also validates each model.
flower           FedAvg in float32, with swarmp2p's 20 batches per round, and the server at the first site.
flower-tuned     FedAvg or FedAvgM in float16.
hivemind         `hivemind.Optimizer` with local updates as in its quick start, in float32, with 20 batches per round.
hivemind-tuned   Its averager in float16, with Nesterov momentum on the mean change and matchmaking during the training.

Flower polls faster than by default, and a lasting process trains for its clients, so that none has to load PyTorch. The
tuned settings came closest to the target, or reached it first, in a simulation with the seed 1, of 20, 60 and 180 batches
and a momentum of 0, 0.5 and 0.8. The benchmark fails if swarmp2p takes more than half as long as the fastest other system.
"""

import argparse
import math
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch.nn.utils import parameters_to_vector

from benchmarks.speed.compare.deployments.deployment import DeploymentError
from benchmarks.speed.compare.deployments.report import MAX_OTHER_LOAD
from benchmarks.speed.networks.__main__ import prepare_machine
from benchmarks.speed.networks.hosts import NETWORKS, Hosts
from benchmarks.speed.time_to_accuracy.systems import DELAY, SYSTEMS, Settings, Sites
from benchmarks.speed.time_to_accuracy.tasks import SITES, TASKS, Rows, Task
from benchmarks.speed.time_to_accuracy.training import load_vector
from benchmarks.support.links import Distance
from benchmarks.support.processes import WAIT_TIMEOUT, BackgroundLoad, wait_until_quiet

TUNED_SETTINGS = {
    ("images", "flower-tuned"): Settings(batches=180, is_tuned=True),
    ("images", "hivemind-tuned"): Settings(batches=60, is_tuned=True),
    ("text", "flower-tuned"): Settings(batches=180, momentum=0.5, is_tuned=True),
    ("text", "hivemind-tuned"): Settings(batches=180, momentum=0.8, is_tuned=True),
}
VALIDATION_ROWS = 100
MAX_RATIO = 0.5
POLL_INTERVAL = 0.25


@dataclass(frozen=True)
class Outcome:
    """The first model that reached the target. Otherwise, the time is infinite, and the accuracy is the best one."""

    seconds: float
    merged_at: list[float]
    """The seconds after which each model was merged, up to that one."""
    accuracy: float

    def describe_pace(self) -> str:
        if len(self.merged_at) < 2:
            return ""
        first, *later = self.merged_at
        return f", the first merge after {first:.1f} s, then one every {(later[-1] - first) / len(later):.2f} s"


def write_sites(task: Task, seed: int, folder: Path) -> tuple[torch.nn.Module, Rows]:
    """Write each site's initial model and rows, and return the model and the test set."""
    torch.manual_seed(seed)
    model = task.make_model()
    sites, test = task.make_rows(np.random.default_rng(seed))
    for index, (inputs, labels) in enumerate(sites):
        order = torch.randperm(len(labels))
        parts = [(inputs[rows], labels[rows]) for rows in (order[VALIDATION_ROWS:], order[:VALIDATION_ROWS])]
        torch.save((model, *parts), folder / f"site{index}.pt")
    np.save(folder / "initial.npy", parameters_to_vector(model.parameters()).detach().numpy())
    (folder / "models").mkdir()
    return model, test


def follow_training(sites: Sites, model: torch.nn.Module, test: Rows, target: float, limit: float) -> Outcome:
    """Start the training once all sites are ready, and test each merged model until one is good or `limit` has passed."""
    deadline = time.monotonic() + WAIT_TIMEOUT
    while len([*sites.folder.glob("ready*")]) < SITES:
        if time.monotonic() > deadline:
            sys.exit(f"error: the sites were not ready within {WAIT_TIMEOUT} s.")
        sites.wait("the start", lambda: True)
        time.sleep(POLL_INTERVAL)
    wait_until_quiet(sites.pids, share=0.5, timeout=5)
    (sites.folder / "start").touch()
    started_at = time.monotonic()
    accuracies: list[float] = []
    merged_at: list[float] = []
    while time.monotonic() < started_at + limit:
        time.sleep(POLL_INTERVAL)
        sites.wait("the training", lambda: True)
        for path in sorted(sites.folder.glob("models/*"), key=lambda path: float(path.stem))[len(accuracies) :]:
            load_vector(model, torch.from_numpy(np.load(path)))
            with torch.no_grad():
                accuracies.append((model(test[0]).argmax(1) == test[1]).float().mean().item())
            merged_at.append(float(path.stem) - started_at)
            if accuracies[-1] >= target:
                return Outcome(merged_at[-1], merged_at, accuracies[-1])
    return Outcome(math.inf, merged_at, max(accuracies, default=0.0))


def measure_and_show(name: str, system: str, settings: Settings, seed: int, limit: float) -> Outcome:
    task = TASKS[name]
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="swarmp2p-bench-")))
        model, test = write_sites(task, seed, folder)
        hosts = stack.enter_context(closing(Hosts(NETWORKS["open"], SITES, Distance(DELAY))))
        sites = stack.enter_context(closing(Sites(hosts, folder)))
        background_load = BackgroundLoad()
        SYSTEMS[system](sites, settings, stack)
        outcome = follow_training(sites, model, test, task.target, limit)
        load = background_load.share()
    seconds = f"{outcome.seconds:.1f} s" if outcome.seconds < math.inf else f"over {limit:g} s"
    row = f"{name:7} {system:15} {seconds:>10} {len(outcome.merged_at):4} merges"
    row += f", accuracy {outcome.accuracy:.3f} of {task.target}{outcome.describe_pace()}"
    print(row + (f" (unreliable: other programs used {load:.1f} cores)" if load > MAX_OTHER_LOAD else ""), flush=True)
    return outcome


def find_missed_aim(name: str, outcomes: dict[str, Outcome], limit: float) -> str | None:
    """Compare swarmp2p with the fastest other system. One that did not reach the target counts with the time limit."""
    others = {system: min(outcome.seconds, limit) for system, outcome in outcomes.items() if system != "swarmp2p"}
    if "swarmp2p" not in outcomes or not others:
        return None
    if outcomes["swarmp2p"].seconds == math.inf:
        return f"{name}: swarmp2p did not reach the target within {limit:g} s."
    fastest = min(others, key=others.__getitem__)
    ratio = outcomes["swarmp2p"].seconds / others[fastest]
    bound = "at most " if outcomes[fastest].seconds == math.inf else ""
    return (
        f"{name}: the ratio to {fastest} is {bound}{ratio:.2f}, and the aim is {MAX_RATIO}."
        if ratio > MAX_RATIO
        else None
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tasks", nargs="*", metavar="TASK", choices=TASKS, help=f"{', '.join(TASKS)} (default: both)")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--limit", type=float, default=45, help="the seconds for which each system may train")
    parser.add_argument("--sync-interval", type=int, help="swarmp2p's batches per round, instead of its default")
    parser.add_argument("--seed", type=int, default=0, help="the seed of the partition and the initial model")
    options = parser.parse_args()
    names = options.tasks or list(TASKS)
    for task in map(TASKS.__getitem__, names):
        if not task.data_dir.exists():
            sys.exit(f"error: {task.data_dir} is missing. Run `tools/system-packages {task.package}`.")
    prepare_machine([system.removesuffix("-tuned") for system in options.systems if system != "swarmp2p"])
    torch.set_num_threads(1)
    problems: list[str] = []
    for name in names:
        outcomes = {}
        for system in options.systems:
            settings = TUNED_SETTINGS.get((name, system), Settings())
            if system == "swarmp2p" and options.sync_interval:
                settings = Settings(options.sync_interval, is_tuned=True)
            try:
                outcomes[system] = measure_and_show(name, system, settings, options.seed, options.limit)
            except (DeploymentError, SystemExit) as error:
                print(f"{name:7} {system:15} failed: {error}", flush=True)
                problems.append(f"{name}: {system} failed.")
        problems += filter(None, [find_missed_aim(name, outcomes, options.limit)])
    if problems:
        sys.exit("\n".join(f"error: {problem}" for problem in problems))


if __name__ == "__main__":
    main()
