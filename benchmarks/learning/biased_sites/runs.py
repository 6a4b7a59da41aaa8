"""One training run of the benchmark, through `simulate` and `TorchLearner`."""

import math
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.nn.functional import cross_entropy

from benchmarks.learning.biased_sites.scenarios import Scenario, split_task
from benchmarks.learning.biased_sites.tasks import load_task
from examples.network import ShuffledBatches
from swarmp2p import TorchLearner, simulate
from swarmp2p.core.errors import InvalidUpdate

DEFAULT_INTERVAL = 20
OPTIMIZERS: dict[str, Any] = {
    "SGD": torch.optim.SGD,
    "momentum": partial(torch.optim.SGD, momentum=0.9),
    "AdamW": torch.optim.AdamW,
}
SWARMS: dict[str, dict[str, Any]] = {
    "FedAvg": {},
    "FedAdam": {"rule": "flower_fedadam;rate=0.1"},
    "FedProx": {"method": "fedprox;mu=0.1"},  # Flower's default of 0 is FedAvg.
    "auto": {"method": "auto"},
}


class Run(NamedTuple):
    """A run whose `trainer` is "Pooled", "Alone" or a key of `SWARMS`."""

    scenario: Scenario
    trainer: str
    seed: int
    rate_factor: float = 1
    interval: int = DEFAULT_INTERVAL

    def __str__(self) -> str:
        return "; ".join(map(str, self))


@dataclass(frozen=True)
class Outcome:
    """The test accuracy of the exported and of the latest model. For "Alone", these are means over the sites.

    Attributes:
        curve: The test accuracy after each round, for `auto` only.
        has_diverged: Whether an update was not finite, or the latest model has lost half of the best one's accuracy.
    """

    best: float
    latest: float
    has_diverged: bool = False
    curve: list[float] = field(default_factory=list)


class Experiment:
    """The data and the learners of a run."""

    def __init__(self, run: Run, banking77: Path = Path()) -> None:
        self._run = run
        self._task = load_task(run.scenario.task, banking77)
        self._split = split_task(self._task, run.scenario, run.seed)
        self.rounds = self._task.rounds if run.interval <= DEFAULT_INTERVAL else math.ceil(self._task.rounds / 4)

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
        steps = self.rounds * run.interval * len(members)
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, steps)

        def step(x: torch.Tensor, y: torch.Tensor) -> None:
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()  # type: ignore[no-untyped-call]
            if task.like_trainer:
                torch.nn.utils.clip_grad_norm_(parameters, 1)
            optimizer.step()
            if task.like_trainer:
                schedule.step()

        def evaluate() -> dict[str, float]:
            return {"loss": float(cross_entropy(model(self._split.x[validation]), task.y[validation]))}

        batches = ShuffledBatches(self._split.x[training], task.y[training], task.batch_size, drop_last=True)
        return TorchLearner(
            model, batches, step, evaluate=evaluate, weight=len(training), optimizer=optimizer, share="trainable"
        )

    @torch.no_grad()
    def _accuracy(self, model: torch.nn.Module, rows: Any) -> float:
        logits = torch.cat([model(batch) for batch in torch.split(self._split.x[rows], 128)])
        return float((logits.argmax(1) == self._task.y[rows]).float().mean())

    def test(self, weights: Any) -> float:
        """Return the test accuracy of a new model with exported `weights`."""
        model = self._task.make_model().eval()
        frozen = {name: parameter for name, parameter in model.named_parameters() if not parameter.requires_grad}
        model.load_state_dict({**frozen, **weights}, strict=True)
        return self._accuracy(model, self._split.test)

    def train(self, **options: Any) -> Outcome:
        """Perform the run. `options` are further arguments of `simulate`."""
        run = self._run
        members = run.scenario.members
        if run.trainer == "Alone":
            accuracy = float(np.mean([self._train_alone(member) for member in range(members)]))
            return Outcome(accuracy, accuracy)
        if run.trainer == "Pooled":
            return self._simulate(lambda: self.make_learner(None), 1, sync_interval=run.interval * members)
        if run == Run(run.scenario, "auto", run.seed):
            options["evaluate"] = lambda learner: {"test": self._accuracy(learner.model, self._split.test)}
        return self._simulate(self.make_learner, members, sync_interval=run.interval, **SWARMS[run.trainer] | options)

    def _train_alone(self, member: int) -> float:
        torch.manual_seed(self._run.seed + member)
        learner = self.make_learner(member)
        learner.train(self.rounds * self._run.interval)
        return self.test(learner.get_weights())

    def _simulate(self, make_learner: Any, members: int, **options: Any) -> Outcome:
        try:
            history = simulate(make_learner, members=members, rounds=self.rounds, seed=self._run.seed, **options)
        except InvalidUpdate:
            return Outcome(0.0, 0.0, has_diverged=True)
        best = self.test(history.best)
        latest = best if history.best_round == self.rounds else self.test(history.final)
        has_diverged = latest < best / 2 or any(round_.included < members for round_ in history.rounds)
        return Outcome(
            best, latest, has_diverged, [each.metrics["test"] for each in history.rounds if "test" in each.metrics]
        )
