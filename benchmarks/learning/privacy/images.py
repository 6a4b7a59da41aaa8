"""Gradient inversion: reconstructing images from one member's update, and from the sum of ten updates."""

from dataclasses import dataclass
from statistics import mean
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from sklearn.datasets import load_digits
from torch.nn import Linear, ReLU, Sequential

from benchmarks.learning.privacy.noise import NoisyNetwork, noise_for
from examples.network import ClassifierLearner
from swarmp2p.adapters.torch_learner import TorchLearner

MEMBERS = 10
HIDDEN_UNITS = 32
LEARNING_RATE = 0.1
HELD_OUT_IMAGES = 16


@dataclass(frozen=True)
class Interval:
    """The local training that precedes an update."""

    images: int
    steps: int = 1
    batch_size: int = 1
    epsilon: float | None = None


@dataclass(frozen=True)
class ReconstructionScores:
    """The mean correlation between images and their closest reconstructions."""

    update: float
    """The score of a member's training images, reconstructed from its update."""
    total: float
    """The score of a member's training images, reconstructed from the sum of ten updates."""
    strangers: tuple[float, float]
    """The baselines for `update` and `total`: the scores of held-out images, since all digits look somewhat alike."""


def reconstruct_inputs(weight: torch.Tensor, bias: torch.Tensor) -> NDArray[np.float64]:
    """Reconstruct inputs, one per row, from the change of a model's first linear layer.

    The gradient of a neuron's weights is the input times the gradient of its bias. Their quotient is therefore the
    input, or a weighted mean of the inputs that activated the neuron (Geiping et al., "Inverting gradients", 2020).
    """
    active = bias.abs() > 1e-9
    reconstructions: NDArray[np.float64] = (weight[active] / bias[active, None]).double().numpy()
    return reconstructions


def best_correlation(images: NDArray[np.float64], reconstructions: NDArray[np.float64]) -> float:
    """Return the mean absolute correlation between each image and its closest reconstruction."""
    if not len(reconstructions):
        return 0.0
    correlations = np.abs(np.corrcoef(images, reconstructions)[: len(images), len(images) :])
    return float(np.nan_to_num(correlations).max(axis=1).mean())


def measure(interval: Interval, seeds: range) -> ReconstructionScores:
    """Return the means over `seeds`, each of which selects different images and a different initial model."""
    runs = [_run(interval, seed) for seed in seeds]
    update, total, *strangers = (mean(run[column] for run in runs) for column in range(4))
    return ReconstructionScores(update, total, (strangers[0], strangers[1]))


def _run(interval: Interval, seed: int) -> tuple[float, float, float, float]:
    pixels, labels = load_digits(return_X_y=True)
    rows = np.random.default_rng(seed).permutation(len(pixels))
    images = pixels[rows] / 16
    classes = torch.from_numpy(labels[rows])
    x = torch.tensor(images, dtype=torch.float32)
    torch.manual_seed(seed)
    model = Sequential(Linear(64, HIDDEN_UNITS), ReLU(), Linear(HIDDEN_UNITS, 10))
    initial = {name: value.clone() for name, value in model.state_dict().items()}
    changes = []
    for member in range(MEMBERS):
        shard = slice(member * interval.images, (member + 1) * interval.images)
        model.load_state_dict(initial)
        _learner(model, x[shard], classes[shard], interval).train(interval.steps)
        changes.append([model.state_dict()[name] - initial[name] for name in ("0.weight", "0.bias")])
    total: list[Any] = [sum(parts) for parts in zip(*changes, strict=True)]
    from_update = reconstruct_inputs(*changes[0])
    from_sum = reconstruct_inputs(*total)
    trained_on = images[: interval.images]
    strangers = images[-HELD_OUT_IMAGES:]
    return (
        best_correlation(trained_on, from_update),
        best_correlation(trained_on, from_sum),
        best_correlation(strangers, from_update),
        best_correlation(strangers, from_sum),
    )


def _learner(model: torch.nn.Module, x: torch.Tensor, y: torch.Tensor, interval: Interval) -> TorchLearner:
    if interval.epsilon is None:
        return ClassifierLearner(model, x, y, rate=LEARNING_RATE, batch_size=interval.batch_size)
    sample_rate = interval.batch_size / interval.images
    noise = noise_for(interval.epsilon, delta=1e-3, sample_rate=sample_rate, steps=interval.steps)
    return NoisyNetwork(model, x, y, rate=LEARNING_RATE, batch_size=interval.batch_size, noise=noise)
