"""DP-SGD and the calibration of its noise.

Use this module only for measurements. The noise comes from PyTorch's seeded generator, which an attacker could predict.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch.nn.functional import cross_entropy

from benchmarks.learning.privacy.gradients import Loss, as_rows, per_sample_gradients
from swarmp2p.adapters.torch_learner import TorchLearner


def noise_for(epsilon: float, *, delta: float, sample_rate: float, steps: int) -> float:
    """Return the smallest noise multiplier that keeps all `steps` within (`epsilon`, `delta`).

    `sample_rate` is the probability that a record is in a batch.
    """
    from swarmp2p.ml.privacy.epsilon import calibrate_noise  # This needs the optional dp-accounting.

    multiplier = calibrate_noise(frozenset(), sample_rate, steps, epsilon, delta)
    assert multiplier is not None  # None of the budget has been spent.
    return multiplier


def highest_auc(epsilon: float) -> float:
    """Return the highest AUC that any membership inference attack can reach at `epsilon`, ignoring delta.

    See Kairouz et al., "The composition theorem for differential privacy", 2015.
    """
    return 1 / (1 + math.exp(-epsilon))


@dataclass(frozen=True)
class PoissonBatches:
    """Batches that include each record independently, as the accountant assumes. A batch may be empty."""

    x: torch.Tensor
    y: torch.Tensor
    sample_rate: float

    def __iter__(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        while True:
            rows = torch.rand(len(self.y)) < self.sample_rate
            yield self.x[rows], self.y[rows]


class NoisyNetwork(TorchLearner):
    """A learner that trains with DP-SGD (Abadi et al., "Deep learning with differential privacy", 2016).

    Only trainable parameters are protected. Buffers, such as a scaler's means, get no noise.

    Args:
        x, y: This member's samples and labels.
        rate: The learning rate.
        batch_size: The expected batch size.
        noise: The noise multiplier, as `noise_for` returns it.
        clip: The maximum norm of a record's gradient.
    """

    def __init__(
        self, model: torch.nn.Module, x: torch.Tensor, y: torch.Tensor, *,
        rate: float, batch_size: int, noise: float, clip: float = 1.0, loss: Loss = cross_entropy,
    ) -> None:  # fmt: skip
        expected = min(batch_size, len(y))

        def step(x: torch.Tensor, y: torch.Tensor) -> None:
            sample_gradients = per_sample_gradients(model, loss, x, y)
            clip_factors = (clip / as_rows(sample_gradients).norm(dim=1).clamp(min=1e-12)).clamp(max=1)
            with torch.no_grad():
                for name, weight in model.named_parameters():
                    if name in sample_gradients:
                        total = torch.tensordot(clip_factors, sample_gradients[name], dims=1)
                        noisy = total + noise * clip * torch.randn_like(total)
                        weight.sub_(noisy, alpha=rate / expected)

        super().__init__(model, PoissonBatches(x, y, expected / len(y)), step, weight=len(y))
