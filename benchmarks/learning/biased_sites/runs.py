"""One training run of the benchmark, through `simulate` and `TorchLearner`."""

import math
import time
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.optim.lr_scheduler import LambdaLR, LinearLR, LRScheduler

from benchmarks.learning.biased_sites.scenarios import Scenario, split_task
from benchmarks.learning.biased_sites.tasks import load_task
from examples.network import ShuffledBatches
from swarmp2p import TorchLearner, simulate
from swarmp2p.core.errors import InvalidUpdate

WARMUP_SHARE = 0.1
OPTIMIZERS: dict[str, Any] = {
    "SGD": torch.optim.SGD,
    "momentum": partial(torch.optim.SGD, momentum=0.9),
    "Adam": torch.optim.Adam,
    "AdamW": torch.optim.AdamW,
}
SWARMS: dict[str, dict[str, Any]] = {
    "FedAvg": {"method": "fedavg"},
    "FedAdam": {"method": "fedavg", "rule": "flower_fedadam;rate=0.1"},
    "FedProx": {"method": "fedprox;mu=0.1"},  # Flower's default of 0 is FedAvg.
    "auto": {},
}
CODECS: dict[str, dict[str, Any]] = {
    "plain": {"codec": "plain"},
    "auto": {},
    "masked": {"rule": "weighted_mean;codec=masked"},
}
"""The swarms that `--codecs` compares, which all have the default method."""
TRAINERS = ("Pooled", "Alone", *SWARMS)
MAIN_TRAINERS = ("Pooled", "FedAvg", "auto")
"""The trainers of every row. The others run only on the classification rows."""


class Run(NamedTuple):
    """A run whose `trainer` is "Pooled", "Alone" or a key of `SWARMS` or `CODECS`."""

    scenario: Scenario
    trainer: str
    seed: int
    rate_factor: float = 1

    def __str__(self) -> str:
        return "; ".join(map(str, self))


@dataclass(frozen=True)
class Outcome:
    """The test scores of the exported and of the latest model. For "Alone", these are means over the sites.

    Attributes:
        has_diverged: Whether an update was not finite, or the latest model has lost half of the best one's score or
            doubled its loss.
        rounds: The number of rounds that the run was given.
        cpu_seconds: The time for training and testing, without that for loading the data.
        bytes_per_round: The bytes that a member of a real swarm would receive in the last round.
    """

    best: float
    latest: float
    has_diverged: bool = False
    rounds: int = 0
    cpu_seconds: float = 0.0
    bytes_per_round: int = 0


def _warm_up_and_decay(step: int, steps: int) -> float:
    """Return the factor of the learning rate, which rises linearly to 1 and then falls to 0 along a cosine."""
    warmup_steps = WARMUP_SHARE * steps
    if step < warmup_steps:
        return min(1, (step + 1) / warmup_steps)
    return (1 + math.cos(math.pi * (step - warmup_steps) / (steps - warmup_steps))) / 2


class Experiment:
    """The data and the learners of a run."""

    def __init__(self, run: Run, banking77: Path = Path()) -> None:
        self._run = run
        self._task = load_task(run.scenario.task, banking77)
        self._objective = run.scenario.objective
        self._split = split_task(self._task, run.scenario, run.seed)
        self.rounds = run.scenario.rounds or self._task.rounds

    def make_learner(self, member: int | None) -> TorchLearner:
        """Create a site's learner, or for None one with the rows of all sites."""
        task = self._task
        run = self._run
        members = range(run.scenario.members) if member is None else [member]
        training = np.concatenate([self._split.training[each] for each in members])
        validation = np.concatenate([self._split.validation[each] for each in members])
        model = task.make_model()
        parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        rate = task.rates[run.scenario.optimizer] * run.rate_factor
        optimizer = OPTIMIZERS[run.scenario.optimizer](parameters, lr=rate, fused=True)
        steps = self.rounds * run.scenario.interval * len(members)
        schedule: LRScheduler | None = None
        if task.schedule == "linear":
            schedule = LinearLR(optimizer, 1, 0, steps)
        elif task.schedule == "cosine":
            schedule = LambdaLR(optimizer, partial(_warm_up_and_decay, steps=steps))

        def step(x: torch.Tensor, y: torch.Tensor) -> None:
            optimizer.zero_grad()
            self._objective.loss(model(x), y).backward()  # type: ignore[no-untyped-call]
            if schedule is not None:
                torch.nn.utils.clip_grad_norm_(parameters, 1)
            optimizer.step()
            if schedule is not None:
                schedule.step()

        def evaluate() -> dict[str, float]:
            return {"loss": float(self._objective.loss(model(self._split.x[validation]), task.y[validation]))}

        batches = ShuffledBatches(self._split.x[training], task.y[training], task.batch_size, drop_last=True)
        passed = optimizer if run.trainer == "FedProx" else None
        return TorchLearner(
            model, batches, step, evaluate=evaluate, weight=len(training), optimizer=passed, share="trainable"
        )

    @torch.no_grad()
    def test(self, weights: Any) -> float:
        """Return the test score of a new model with exported `weights`."""
        model = self._task.make_model().eval()
        frozen = {name: parameter for name, parameter in model.named_parameters() if not parameter.requires_grad}
        model.load_state_dict({**frozen, **weights}, strict=True)
        outputs = torch.cat([model(batch) for batch in torch.split(self._split.x[self._split.test], 128)])
        score = float(self._objective.score(outputs, self._task.y[self._split.test]))
        return score if math.isfinite(score) else self._objective.failure_score

    def train(self) -> Outcome:
        """Perform the run."""
        started_at = time.process_time()
        outcome = self._train()
        return replace(outcome, rounds=self.rounds, cpu_seconds=time.process_time() - started_at)

    def _train(self) -> Outcome:
        run = self._run
        members = run.scenario.members
        if run.trainer == "Alone":
            accuracy = float(np.mean([self._train_alone(member) for member in range(members)]))
            return Outcome(accuracy, accuracy)
        if run.trainer == "Pooled":
            interval = run.scenario.interval * members
            return self._simulate(lambda: self.make_learner(None), 1, sync_interval=interval, method="fedavg")
        return self._simulate(
            self.make_learner, members, sync_interval=run.scenario.interval, **(SWARMS | CODECS)[run.trainer]
        )

    def _train_alone(self, member: int) -> float:
        torch.manual_seed(self._run.seed + member)
        learner = self.make_learner(member)
        learner.train(self.rounds * self._run.scenario.interval)
        return self.test(learner.get_weights())

    def _simulate(self, make_learner: Any, members: int, **options: Any) -> Outcome:
        try:
            history = simulate(make_learner, members=members, rounds=self.rounds, seed=self._run.seed, **options)
        except InvalidUpdate:
            return Outcome(self._objective.failure_score, self._objective.failure_score, has_diverged=True)
        best = self.test(history.best)
        latest = best if history.best_round == self.rounds else self.test(history.final)
        has_lost_an_update = any(round_.included < members for round_ in history.rounds)
        has_diverged = has_lost_an_update or self._objective.has_collapsed(latest, best)
        return Outcome(best, latest, has_diverged, bytes_per_round=history.rounds[-1].bytes)
