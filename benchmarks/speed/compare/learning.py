"""Measures the time to accuracy on slow links: `swarmp2p bench compare --learning --rate 20`.

The task is that of examples/fashion: 6,000 Fashion-MNIST images, split among ten members that each have few classes.
The configurations run in sequence from the same initial model, with one process per member. The time runs from when all
members are connected until the first member has a model with an accuracy of 0.83 on 5,000 test images.
"""

import contextlib
import json
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.speed.compare.averagers import PYTHON, SHUTDOWN_TIMEOUT
from benchmarks.support.links import Links, on_host
from benchmarks.support.peers import BLOCK_TIME, PEER_SETTINGS, chain_host, on_anvil
from benchmarks.support.processes import Processes
from examples.fashion.__main__ import DATASET_DIR, TEST_SIZE, TRAIN_SIZE, load, make_learner
from swarmp2p.ml.merge.apply_rules import parse_model_adoption_rule
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.simulation import by_label
from swarmp2p.testing.local_swarm import local_swarm

MEMBERS = 10
TARGET_ACCURACY = 0.83
POLL_INTERVAL = 5.0
QUICK_TEST_SIZE = 500
"""The number of images in a quick evaluation, which decides whether a model is evaluated on the whole test set."""
HIVEMIND_PROGRAM = Path(__file__).with_name("hivemind_learner.py")


@dataclass(frozen=True)
class SwarmConfiguration:
    """A configuration of swarmp2p."""

    rule: str = "weighted_mean;wire=int4"
    apply: str = "nesterov;momentum=0.9"
    batches: int = 5
    f: int = 0
    overlap: bool = False


CONFIGURATIONS: dict[str, SwarmConfiguration | None] = {
    "advised": SwarmConfiguration(),
    "checked": SwarmConfiguration(f=2),
    "overlap": SwarmConfiguration(overlap=True),
    "plain": SwarmConfiguration("weighted_mean", "replace"),
    "hivemind": None,
}
DEFAULT_CONFIGURATIONS = ("advised", "plain", "hivemind")


@dataclass(frozen=True)
class TimeToAccuracy:
    """The first model that reached the target accuracy, or else the best fully evaluated one."""

    seconds: float
    merges: int
    accuracy: float


class Learners(Processes):
    """The members' processes. The first member saves each of its models in `folder` and reports it."""

    def __init__(self, folder: Path, links: Links | None) -> None:
        super().__init__()
        self._folder = folder
        self._links = links

    def add(self, index: int, command: list[str], **options: Any) -> None:
        within, address = on_host(self._links, index)
        member_options = {"index": index, "address": address, "folder": str(self._folder), **options}
        self.start(f"member{index}", [*within, *command, json.dumps(member_options)])

    def learn(self, timeout: float) -> TimeToAccuracy:
        """Train until a model reaches the target accuracy, or for at most `timeout` seconds."""
        self.wait_until_ready(1)
        start = self.release()
        while time.monotonic() < start + timeout:
            time.sleep(POLL_INTERVAL)
            self.wait("training", lambda: True)
            saved = [self._folder / f"{each['model']}.pt" for each in self.messages()["member0"] if "model" in each]
            if (
                saved
                and accuracy(saved[-1], QUICK_TEST_SIZE) >= TARGET_ACCURACY - 0.01
                and accuracy(saved[-1], TEST_SIZE) >= TARGET_ACCURACY
            ):
                break
        models = [(each["at"] - start, each["model"]) for each in self.messages()["member0"] if "model" in each]
        self.end_input()
        with contextlib.suppress(Exception):
            self.wait_for_end(SHUTDOWN_TIMEOUT)
        return self._first_at_target(models)

    def _first_at_target(self, models: list[tuple[float, int]]) -> TimeToAccuracy:
        best = TimeToAccuracy(float("inf"), 0, 0.0)
        for seconds, number in models:
            path = self._folder / f"{number}.pt"
            if accuracy(path, QUICK_TEST_SIZE) >= TARGET_ACCURACY - 0.03 or number == models[-1][1]:
                candidate = TimeToAccuracy(seconds, number, accuracy(path, TEST_SIZE))
                best = max(best, candidate, key=lambda each: each.accuracy)
                if best.accuracy >= TARGET_ACCURACY:
                    break
        return best


@cache
def _load_test_set() -> tuple[torch.Tensor, torch.Tensor]:
    images, labels = load("t10k")
    return images[-TEST_SIZE:], labels[-TEST_SIZE:]


def accuracy(model: Path, count: int) -> float:
    """Return the accuracy of the weights in the file `model` on `count` test images."""
    images, labels = (each[:count] for each in _load_test_set())
    learner = make_learner(images, labels)
    learner.model.load_state_dict(torch.load(model))
    return float(
        (torch.cat([learner.predict(batch).argmax(1) for batch in torch.split(images, 100)]) == labels).float().mean()
    )


def _write_partitions(folder: Path, seed: int) -> torch.nn.Module:
    """Write a file with the initial model and the images of each member, and return the model."""
    images, labels = (each[:TRAIN_SIZE] for each in load("train"))
    torch.manual_seed(seed)
    model = make_learner(images, labels).model
    for index, rows in enumerate(by_label(alpha=0.1)((images, labels), MEMBERS, np.random.default_rng(seed))):
        torch.save((model, images[torch.as_tensor(rows)], labels[torch.as_tensor(rows)]), folder / f"member{index}.pt")
    return model


@contextlib.contextmanager
def _learners(links: Links | None, seed: int) -> Iterator[tuple[Learners, Path, torch.nn.Module]]:
    with tempfile.TemporaryDirectory(prefix="swarmp2p-bench-") as folder:
        model = _write_partitions(Path(folder), seed)
        with contextlib.closing(Learners(Path(folder), links)) as learners:
            yield learners, Path(folder), model


def _run_swarm(config: SwarmConfiguration, links: Links | None, seed: int, timeout: float, rpc: str) -> TimeToAccuracy:
    names = [f"member{index}" for index in range(MEMBERS)]
    with (
        _learners(links, seed) as (learners, folder, model),
        local_swarm(
            model.state_dict(), names, rounds=100_000, sync_interval=config.batches, folder=folder, rpc=rpc, f=config.f,
            rule=rule_from_draft(config.rule).id, apply=parse_model_adoption_rule(config.apply, complete=False).id,
            min_updates=MEMBERS,
            collect_timeout=600, merge_timeout=600, settings=replace(PEER_SETTINGS, overlap=config.overlap),
            metric="accuracy",
        ) as swarm,
    ):  # fmt: skip
        for index, name in enumerate(names):
            paths = {"manifest": swarm.manifest, "home": swarm.home(name), "invitation": swarm.invitation(name)}
            command = [sys.executable, "-m", "benchmarks.speed.compare.swarm_learner"]
            learners.add(index, command, **{key: str(path) for key, path in paths.items()})
        return learners.learn(timeout)


def _run_hivemind(links: Links | None, seed: int, timeout: float) -> TimeToAccuracy:
    with _learners(links, seed) as (learners, _, _):
        add = partial(learners.add, members=MEMBERS)
        command = [str(PYTHON), "-W", "ignore", str(HIVEMIND_PROGRAM)]
        add(0, command, initial=[])
        learners.wait("start of hivemind", partial(learners.has_messages, "member0"))
        for index in range(1, MEMBERS):
            add(index, command, initial=learners.messages()["member0"][0]["address"])
        return learners.learn(timeout)


def measure(name: str, links: Links | None, seed: int, timeout: float) -> TimeToAccuracy:
    """Run the entry `name` of `CONFIGURATIONS`, training for at most `timeout` seconds."""
    if not DATASET_DIR.exists():
        sys.exit("error: Fashion-MNIST is not installed. Install it with: tools/system-packages fashion-mnist")
    config = CONFIGURATIONS[name]
    if config is None:
        return _run_hivemind(links, seed, timeout)
    return on_anvil(BLOCK_TIME, partial(_run_swarm, config, links, seed, timeout), chain_host(links))


def format_result(name: str, result: TimeToAccuracy, timeout: float) -> str:
    """Format one configuration's result as a line."""
    if result.accuracy < TARGET_ACCURACY:
        return f"  {name:14s} not within {timeout:.0f} s: {result.accuracy:.3f} at best, after {result.merges} merges"
    return f"  {name:14s} {result.seconds:5.0f} s, {result.merges} merges: {result.accuracy:.3f}"
