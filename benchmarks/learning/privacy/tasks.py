"""The tasks of examples/, with optional differential privacy."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from sklearn.datasets import load_digits
from torch.nn import Linear, ReLU, Sequential

import examples.heart.__main__ as heart
import examples.thyroid.__main__ as thyroid
from benchmarks.learning.privacy.noise import NoisyNetwork, noise_for
from examples.network import ClassifierLearner
from swarmp2p.adapters.torch_learner import TorchLearner
from swarmp2p.apps.demo.data import DIGIT_CLASSES_FOR_FOUR_PEERS


@dataclass(frozen=True)
class Training:
    """The hyperparameters of a run."""

    rate: float
    batch_size: int
    rounds: int
    sync_interval: int = 20
    apply: str = "replace"
    clip: float = 1.0


@dataclass(frozen=True)
class Task:
    """A dataset that is partitioned among members, and a model for it."""

    load: Callable[[], tuple[Any, Any, Any]]
    """A function that returns the inputs, the labels and each record's owner."""
    model: Callable[[int], torch.nn.Module]
    """A function that creates the model for a given number of features."""
    plain: Training
    noisy: Training
    rounds_factor: int
    """The factor on the number of rounds if epsilon is at least 8. More steps need more noise per step."""

    def data(self) -> tuple[torch.Tensor, torch.Tensor, Any]:
        """Return the data, standardized with pooled statistics. To stay private, real members would use public ones."""
        x, y, owner = self.load()
        deviation = np.nanstd(x, axis=0)
        scaled = np.nan_to_num((x - np.nanmean(x, axis=0)) / np.where(deviation > 0, deviation, 1))
        return torch.tensor(scaled, dtype=torch.float32), torch.from_numpy(y), owner

    def training(self, epsilon: float | None) -> Training:
        """Return the hyperparameters for `epsilon`, or for training without noise if it is None."""
        if epsilon is None:
            return self.plain
        return replace(self.noisy, rounds=self.rounds_factor * self.noisy.rounds) if epsilon >= 8 else self.noisy

    def make_learner(self, epsilon: float | None) -> Callable[[torch.Tensor, torch.Tensor], TorchLearner]:
        """Return a factory of learners with the per-record budget `epsilon`, or without noise if it is None."""

        def make(x: torch.Tensor, y: torch.Tensor) -> TorchLearner:
            model = self.model(x.shape[1])
            settings = self.training(epsilon)
            if epsilon is None:
                return ClassifierLearner(model, x, y, rate=settings.rate, batch_size=settings.batch_size)
            steps = settings.rounds * settings.sync_interval
            sample_rate = min(1.0, settings.batch_size / len(y))
            noise = noise_for(epsilon, delta=delta(len(y)), sample_rate=sample_rate, steps=steps)
            return NoisyNetwork(
                model, x, y, rate=settings.rate, batch_size=settings.batch_size, noise=noise, clip=settings.clip
            )

        return make


def delta(records: int) -> float:
    """Return a delta well below 1 / `records`, as is customary."""
    return 1 / (10 * records)


def _digits() -> tuple[Any, Any, Any]:
    """Partition the digits among four members that each have two or three classes, as in `make demo`."""
    images, labels = load_digits(return_X_y=True)
    return (
        images,
        labels,
        np.array(
            [next(n for n, known in enumerate(DIGIT_CLASSES_FOR_FOUR_PEERS) if label in known) for label in labels]
        ),
    )


def _classifier(inputs: int, hidden: int, classes: int) -> torch.nn.Module:
    return Sequential(Linear(inputs, hidden), ReLU(), Linear(hidden, classes))


TASKS = {
    "heart": Task(
        heart.load, lambda inputs: Sequential(Linear(inputs, 2)),
        Training(rate=0.02, batch_size=8, rounds=20), Training(rate=0.3, batch_size=64, rounds=10), rounds_factor=1,
    ),
    "thyroid": Task(
        thyroid.load, lambda inputs: _classifier(inputs, 32, 2),
        Training(rate=0.05, batch_size=16, rounds=100), Training(rate=0.3, batch_size=64, rounds=20), rounds_factor=3,
    ),
    "digits": Task(
        _digits, lambda inputs: _classifier(inputs, 64, 10),
        Training(rate=0.1, batch_size=16, rounds=200, sync_interval=5, apply="nesterov;momentum=0.9"),
        Training(rate=1.0, batch_size=512, rounds=20, sync_interval=5, clip=0.3), rounds_factor=3,
    ),
}  # fmt: skip
