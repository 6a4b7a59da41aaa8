"""A comparison of swarm training with local and centralized training, using one process for each training run."""

import argparse
import multiprocessing
import os
import signal
import tempfile
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from statistics import fmean
from typing import Any

from transformers import TrainerCallback, TrainerState

from examples.trainers.site import Recipe, Samples, train
from swarmp2p import save_initial_model
from swarmp2p.common import Key, save_key
from swarmp2p.common.home import KEY_FILE
from swarmp2p.simulation import History, SimulatedRound
from swarmp2p.testing.local_swarm import local_swarm

WAIT_FOR_ALL_TERMS: dict[str, Any] = {
    "fraction": 1.0, "interval_seconds": 200.0, "grace": 100, "collect_timeout": 600, "merge_timeout": 600,
}  # fmt: skip
"""Swarm terms under which each round waits for all members, however busy the machine is."""


@dataclass(frozen=True)
class SiteData:
    """The training samples and the held-out samples of one site."""

    samples: Samples
    held_out: Samples
    """The evaluation samples, on which no site trains."""


@dataclass(frozen=True)
class Comparison:
    """The learning curves of the local, swarm and centralized models on each site's held-out data."""

    recipe: Recipe
    alone: dict[str, list[float]]
    swarm: dict[str, list[float]]
    central: dict[str, list[float]]

    def table(self) -> str:
        """Format the final metric of each model on each site's data as a table."""
        rows = {site: [curves[site][-1] for curves in (self.alone, self.swarm, self.central)] for site in self.swarm}
        rows["mean"] = [fmean(column) for column in zip(*rows.values(), strict=True)]
        lines = [f"{name:>8}" + "".join(f"{value:9.4f}" for value in row) for name, row in rows.items()]
        return "\n".join([f"{self.recipe.metric:>8}    alone    swarm  central", *lines])

    def history(self) -> History:
        """Convert the curves to a simulation `History`, with metrics averaged over the sites."""
        metric: str = self.recipe.metric
        rounds = []
        for position, values in enumerate(zip(*self.swarm.values(), strict=True), 1):
            members = {site: {metric: value} for site, value in zip(self.swarm, values, strict=True)}
            round_number = position * self.recipe.pause_every
            rounds.append(SimulatedRound(round_number, "", len(members), {metric: fmean(values)}, members, 0.0, 0))
        return History(
            rounds,
            alone={site: {metric: curve[-1]} for site, curve in self.alone.items()},
            central=[{metric: fmean(values)} for values in zip(*self.central.values(), strict=True)],
        )


def compare(recipe: Recipe, sites: Mapping[str, SiteData], folder: Path, kill: str | None = None) -> Comparison:
    """Train the sites in a swarm, each site alone, and a centralized model, and return their learning curves.

    A site alone trains on as many batches as a member does, and the centralized model on as many as all members
    together.
    """
    train_together(recipe, sites, folder / "swarm", kill)
    pooled = [sample for site in sites.values() for sample in site.samples]
    held_out = {name: site.held_out for name, site in sites.items()}
    alone = {
        name: partial(train, recipe, site.samples, {name: site.held_out}, folder / "alone" / name)
        for name, site in sites.items()
    }
    _run_in_processes(alone | {"central": partial(train, recipe, pooled, held_out, folder / "central")})

    def curve(site: str, output_dir: Path) -> list[float]:
        key, state = f"eval_{site}_{recipe.metric}", TrainerState.load_from_json(str(output_dir / "trainer_state.json"))
        return [line[key] for line in state.log_history if key in line]

    return Comparison(
        recipe,
        alone={site: curve(site, folder / "alone" / site) for site in sites},
        swarm={site: curve(site, folder / "swarm" / site) for site in sites},
        central={site: curve(site, folder / "central") for site in sites},
    )


def train_together(recipe: Recipe, sites: Mapping[str, SiteData], folder: Path, kill: str | None = None) -> None:
    """Train the sites as a swarm of real peers with a chain, all on this machine.

    Each member's `Trainer` writes to a subdirectory of `folder` that has the member's name. The member that `kill`
    names is killed midway and restarted.
    """
    folder.mkdir(parents=True)
    initial_model, names = folder / "first.safetensors", list(sites)
    save_initial_model(recipe.model(), initial_model, recipe.share, vocabulary=recipe.tokenizer)
    # Updates are summed in the order of the members' addresses. A fixed order gives the same rounding in every run.
    for name, key in zip(names, sorted((Key.generate() for _ in names), key=lambda key: key.address), strict=True):
        save_key(key, folder / "peers" / name / KEY_FILE)
    terms = {"rounds": recipe.rounds, "sync_interval": recipe.interval, **WAIT_FOR_ALL_TERMS}
    with local_swarm(initial_model, names, folder=folder / "peers", **terms) as swarm:
        members = {
            name: partial(
                train, recipe, site.samples, {name: site.held_out}, folder / name, swarm,
                [KillMidwayCallback(name)] if name == kill else [],
            )
            for name, site in sites.items()
        }  # fmt: skip
        _run_in_processes(members, restarted=kill)


class KillMidwayCallback(TrainerCallback):
    """A callback that kills a member's process one step after a checkpoint in the second half of training.

    In the restarted process, it prints the step from which training resumes.
    """

    def __init__(self, name: str) -> None:
        self._name, self._resumed = name, False

    def on_train_begin(self, args: Any, state: TrainerState, control: Any, **kwargs: Any) -> None:
        self._resumed = state.global_step > 0
        if self._resumed:
            print(f"{self._name} resumes from the checkpoint at step {state.global_step}\n", flush=True)

    def on_step_end(self, args: Any, state: TrainerState, control: Any, **kwargs: Any) -> None:
        if not self._resumed and state.global_step > state.max_steps // 2 and state.global_step % state.save_steps == 1:
            print(
                f"Killing {self._name} at step {state.global_step} of {state.max_steps} to simulate a crash", flush=True
            )
            os.kill(os.getpid(), signal.SIGKILL)


def _run_in_processes(jobs: Mapping[str, Callable[[], None]], restarted: str | None = None) -> None:
    """Run all jobs concurrently, each in its own process. The job named `restarted` is restarted once if it is killed."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__, "peft"])  # Importing PyTorch and Transformers takes seconds.
    running: dict[Any, BaseProcess] = {}

    def start(name: str) -> None:
        process = context.Process(target=jobs[name], name=name)
        process.start()
        running[process.sentinel] = process

    try:
        for name in jobs:
            start(name)
        while running:
            ended = running.pop(wait(list(running))[0])
            ended.join()
            if ended.exitcode == -signal.SIGKILL and ended.name == restarted:
                restarted = None
                start(ended.name)
            elif ended.exitcode:
                raise SystemExit(f"The training process of {ended.name} failed with exit code {ended.exitcode}.")
    finally:
        for process in running.values():
            process.kill()
            process.join()


def main(
    name: str, model: str, sites: Collection[str], task: Callable[[str], tuple[Recipe, dict[str, SiteData]]]
) -> None:
    """Run the command line of an example with a pretrained model, which prints a comparison and plots its means.

    Args:
        name: The example's package name, which also names the figure.
        model: The default pretrained model.
        sites: The names of the sites.
        task: A function that returns the recipe and the sites' data for a model name.
    """
    parser = argparse.ArgumentParser(
        f"python -m examples.{name}", description="Compare local, swarm and centralized training."
    )
    parser.add_argument(
        "--model", default=model, help="model name on huggingface.co, or a local model directory (default: %(default)s)"
    )
    parser.add_argument(
        "--kill", choices=sites, help="member to kill midway through training and then resume from its checkpoint"
    )
    parser.add_argument("--folder", type=Path, help="new directory in which to keep the members' checkpoints")
    args = parser.parse_args()
    if args.folder is not None and args.folder.exists():
        parser.error(f"{args.folder} already exists. Pass a new directory to --folder.")
    try:
        recipe, data = task(args.model)
        recipe.model()  # This downloads the model once for all processes.
    except (OSError, ValueError) as error:
        parser.error(
            f"Cannot use the model {args.model} for this example. Pass --model a model such as {model}, or its "
            f"directory.\n{error}"
        )
    with tempfile.TemporaryDirectory(prefix=f"{name}-") as temporary:
        comparison = compare(recipe, data, args.folder or Path(temporary), args.kill)
    comparison.history().plot(f"{name}.png")
    print(f"{comparison.table()}\n\nfigure: {name}.png")
