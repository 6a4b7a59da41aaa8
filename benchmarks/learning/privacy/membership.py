"""Membership inference: distinguishing a member's training records from other records of the same source."""

import inspect
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from statistics import mean, stdev
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from sklearn.linear_model import Ridge
from sklearn.metrics import roc_auc_score
from torch.nn.functional import cross_entropy

from benchmarks.learning.privacy.gradients import Loss, as_rows, flatten_weights, per_sample_gradients
from swarmp2p import simulate
from swarmp2p.core.errors import ConfigError
from swarmp2p.simulation import Partition
from swarmp2p.simulation.data import select_rows
from swarmp2p.simulation.partitions import partition_data

Rows = NDArray[np.int64]


@dataclass(frozen=True)
class Exposure:
    """The attack's AUC in each run, where 0.5 is random guessing and 1 is a perfect attack."""

    update: list[float]
    """The AUCs of an observer who sees the member's last update."""
    merged: list[float]
    """The AUCs of an observer who sees only the last two merged models."""

    def __str__(self) -> str:
        return "  ".join(f"{mean(results):.3f} ±{_spread(results):.3f}" for results in (self.update, self.merged))


def exposure(
    make_learner: Callable[..., Any],
    data: tuple[Any, Any],
    *,
    members: int | None = None,
    partition: Partition | str | None = None,
    rounds: int = 10,
    sync_interval: int = 20,
    rule: str = "weighted_mean",
    loss: Loss = cross_entropy,
    runs: int = 5,
) -> Exposure:
    """Simulate swarms whose members train on half of their data, and try to identify that half.

    Args:
        make_learner: A factory as for `simulate`. Its learners need a PyTorch module as `model`, like `TorchLearner`.
        data: The inputs and labels to partition among the members.
        members, partition, rounds, sync_interval, rule: See `simulate`. The attack targets the last round.
        loss: The training loss, as a function of the model's output and the labels.
        runs: The number of runs, each with different halves and a different seed.

    Raises:
        ConfigError: If `data` is not a pair, `rounds` is below 2, a member has fewer than 4 records, or a learner has
            no module. Errors of `simulate` propagate.
    """
    if not isinstance(data, tuple) or len(data) != 2:
        raise ConfigError(f"The data is a {type(data).__name__}, not a pair.", "Give inputs and labels: data=(x, y).")
    if rounds < 2:
        raise ConfigError(f"There are {rounds} rounds.", "Give 2 or more: the last two merged models are compared.")
    parts = {name: rows for name, rows in partition_data(data, members, partition, 0).items() if rows is not None}
    if not parts or min(map(len, parts.values())) < 4:
        raise ConfigError("A member has fewer than 4 records.", "Give more data, or fewer members.")
    settings = {"rounds": rounds, "sync_interval": sync_interval, "rule": rule}
    results = [_run_attack(make_learner, data, parts, loss, seed, settings) for seed in range(runs)]
    return Exposure([each[0] for each in results], [each[1] for each in results])


def membership_scores(sample_gradients: torch.Tensor, change: torch.Tensor) -> NDArray[np.float64]:
    """Estimate how much each record contributed to a change of the weights.

    Training sums gradients, so a ridge regression of the change on the records' gradients estimates each contribution.
    This attack is stronger than comparing a record's loss before and after the change (Yeom et al., "Privacy risk in
    machine learning", 2018).

    Args:
        sample_gradients: The gradient of each candidate record before the change, one per row.
        change: The flattened change of the weights.
    """
    centered = (sample_gradients - sample_gradients.mean(0)).double().numpy()
    strength = 0.1 * float(np.square(centered).sum()) / min(centered.shape)
    scores: NDArray[np.float64] = (
        Ridge(alpha=strength, fit_intercept=False).fit(centered.T, -change.double().numpy()).coef_
    )
    return scores


def _run_attack(
    make_learner: Callable[..., Any],
    data: Any,
    parts: Mapping[str, Rows],
    loss: Loss,
    seed: int,
    settings: dict[str, Any],
) -> tuple[float, float]:
    """Run one simulation, and return the attack's AUC on the updates and on the merged models."""
    rng = np.random.default_rng(seed)
    rounds = settings["rounds"]
    trained_on = {name: np.sort(rng.permutation(rows)[: len(rows) // 2]) for name, rows in parts.items()}
    merged_observer = _Observer(data, loss)
    by_updates: list[float] = []
    merges = 0

    def make_observed_learner(*member_data: Any, member: int) -> Any:
        named = {"member": member} if "member" in inspect.signature(make_learner).parameters else {}
        learner = make_learner(*member_data, **named)
        name = list(parts)[member]
        rounds_trained = 0
        _module(learner)
        observer = _Observer(select_rows(data, parts[name]), loss)
        train = learner.train

        def train_observed(interval: int) -> None:
            nonlocal rounds_trained
            rounds_trained += 1
            if rounds_trained < rounds:
                train(interval)
                return
            observer.snapshot(learner)
            train(interval)
            by_updates.append(_auc(parts[name], trained_on[name], observer.score_records(learner)))

        learner.train = train_observed
        return learner

    by_merged: list[float] = []

    def evaluate(learner: Any) -> float:
        nonlocal merges
        merges += 1
        if merges == rounds - 1:
            merged_observer.snapshot(learner)
        elif merges == rounds:
            scores = merged_observer.score_records(learner)
            by_merged.extend(_auc(rows, trained_on[name], scores[rows]) for name, rows in parts.items())
        return 0.0

    simulate(
        make_observed_learner,
        data,
        partition=lambda *_: trained_on,
        evaluate=evaluate,
        method="fedavg",
        seed=seed,
        **settings,
    )
    return mean(by_updates), mean(by_merged)


class _Observer:
    """An attacker who knows all candidate records, and sees a model before and after a change."""

    def __init__(self, data: tuple[Any, Any], loss: Loss) -> None:
        self._data = data
        self._loss = loss
        self._before: tuple[torch.Tensor, torch.Tensor] | None = None

    def snapshot(self, learner: Any) -> None:
        """Record the weights and the candidates' gradients before the change."""
        model = _module(learner)
        x, y = (torch.as_tensor(np.asarray(part)) for part in self._data)
        if x.is_floating_point():
            x = x.to(next(model.parameters()).dtype)
        with getattr(learner, "evaluating", nullcontext)():
            self._before = as_rows(per_sample_gradients(model, self._loss, x, y)), flatten_weights(model)

    def score_records(self, learner: Any) -> NDArray[np.float64]:
        """Return each candidate's membership score after the change."""
        assert self._before is not None
        sample_gradients, weights = self._before
        return membership_scores(sample_gradients, flatten_weights(_module(learner)) - weights)


def _module(learner: Any) -> torch.nn.Module:
    model = getattr(learner, "model", None)
    if not isinstance(model, torch.nn.Module):
        raise ConfigError(f"The {type(learner).__name__} has no PyTorch module as `model`.", "Use a TorchLearner.")
    return model


def _auc(rows: Rows, trained_on: Rows, scores: NDArray[np.float64]) -> float:
    return float(roc_auc_score(np.isin(rows, trained_on), scores))


def _spread(results: list[float]) -> float:
    """The standard deviation over the runs."""
    return stdev(results) if len(results) > 1 else 0.0
