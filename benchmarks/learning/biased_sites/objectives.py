"""The losses that the tasks minimize, and the scores by which their models are compared."""

import math
from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, mse_loss

ALPHABET_SIZE = 95
"""The number of printable ASCII characters, which are the tokens of the language models."""
POINTS_PER_RELATIVE_LOSS = 50
"""The factor by which 2% of a loss counts as one point."""


@dataclass(frozen=True)
class Objective:
    """A training loss, and a test score that is a fraction and improves as it rises. Both take outputs and targets.

    Attributes:
        name: The name of the figure that `format_score` returns.
        failure_score: The score of a run that produces no model.
    """

    name: str
    loss: Callable[[Tensor, Tensor], Tensor]
    score: Callable[[Tensor, Tensor], Tensor]
    failure_score: float = 0.0

    def format_score(self, score: float) -> str:
        return f"{100 * score:.1f}"

    def points_behind(self, score: float, reference: float) -> float:
        """Return by how many points `score` is worse than `reference`. The result is negative if it is better."""
        return 100 * (reference - score)

    def has_collapsed(self, latest: float, best: float) -> bool:
        """Return whether the latest model has lost half of the best one's score."""
        return latest < best / 2


class Perplexity(Objective):
    """An objective whose score is the cross-entropy. It is compared in relative terms, and printed as a perplexity."""

    def format_score(self, score: float) -> str:
        return f"{math.exp(score):.2f}" if score < math.log(1e6) else "over 1e6"

    def points_behind(self, score: float, reference: float) -> float:
        return POINTS_PER_RELATIVE_LOSS * (score - reference) / reference

    def has_collapsed(self, latest: float, best: float) -> bool:
        return latest > 2 * best


def _accuracy(logits: Tensor, labels: Tensor) -> Tensor:
    return (logits.argmax(1) == labels).float().mean()


def _r_squared(predictions: Tensor, targets: Tensor) -> Tensor:
    return 1 - mse_loss(predictions, targets) / targets.var(correction=0)


def _overlap(predicted: Tensor, masks: Tensor) -> Tensor:
    return 2 * (predicted * masks).sum() / (predicted.sum() + masks.sum()).clamp(min=1)


def _dice(logits: Tensor, masks: Tensor) -> Tensor:
    return _overlap((logits > 0).float(), masks)


def _segmentation_loss(logits: Tensor, masks: Tensor) -> Tensor:
    """Return the sum of the cross-entropy and the soft Dice loss."""
    return binary_cross_entropy_with_logits(logits, masks) + (1 - _overlap(logits.sigmoid(), masks))


def _next_character_loss(logits: Tensor, characters: Tensor) -> Tensor:
    return cross_entropy(logits.flatten(0, 1), characters.flatten())


ACCURACY = Objective("accuracy", cross_entropy, _accuracy)
R_SQUARED = Objective("R²", mse_loss, _r_squared)
DICE = Objective("Dice", _segmentation_loss, _dice)
PERPLEXITY = Perplexity("perplexity", _next_character_loss, _next_character_loss, math.log(ALPHABET_SIZE))
