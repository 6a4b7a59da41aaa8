"""The synthetic tasks of the conformance table, and the scores by which two models are compared."""

from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy import ndimage, special, stats
from sklearn.metrics import log_loss, roc_auc_score

COLUMNS = 8
IMAGE_SIZE = 16
CALIBRATION_BINS = 10
MAX_POINTS_LOST = 0.02
MAX_ERROR_GAINED = 0.05

Array = NDArray[Any]


class Scores(NamedTuple):
    """A model's quality on the test rows."""

    ranking: float
    """The rank correlation for numbers, the AUC for two classes, and otherwise the accuracy."""
    error: float
    """The root mean squared error for numbers, and otherwise the log loss."""
    calibration: float
    """The mean gap between the predicted and the observed mean, in tenths of the rows sorted by their prediction."""


@dataclass(frozen=True)
class Task:
    """A prediction task whose outcome has a nonlinear signal and irreducible noise."""

    outcome: Literal["number", "count", "class"]
    outputs: int = 1
    has_state: bool = False
    """Whether the columns are far from 0, and the model has running statistics or a scaler for them."""
    scales_outcome: bool = False
    """Whether a network learns the outcome in standard deviations from its mean, or a count as a multiple of its mean."""

    @property
    def standardizes_outcome(self) -> bool:
        return self.scales_outcome and self.outcome == "number"

    def draw(self, rows: int, seed: int, *, as_voxels: bool = False) -> tuple[Array, Array]:
        """Return inputs and outcomes. With `as_voxels`, consecutive rows form smooth images."""
        rng = np.random.default_rng(seed)
        x = rng.normal(size=(rows, COLUMNS))
        if as_voxels:
            images = ndimage.gaussian_filter(x.reshape(-1, IMAGE_SIZE, IMAGE_SIZE, COLUMNS), (0, 1, 1, 0), mode="wrap")
            x = images.reshape(x.shape) / images.std()
        y = self._draw_outcomes(x, rng)
        return (50 + 10 * x if self.has_state else x).astype(np.float32), y

    def _draw_outcomes(self, x: Array, rng: np.random.Generator) -> Array:
        signal = 0.7 * x[:, 0] + 0.4 * x[:, 1] * x[:, 2] + 0.6 * (np.abs(x[:, 3]) - 0.8) + 0.3 * x[:, 4]
        if self.outcome == "number":
            return np.asarray(130 + 10 * signal + rng.normal(0, 5, len(x)), np.float32)
        if self.outcome == "count":
            return np.asarray(rng.negative_binomial(30, 30 / (30 + 120 * np.exp(0.4 * signal))), np.float32)
        if self.outputs == 2:
            return np.asarray(rng.random(len(x)) < special.expit(1.5 * signal - 4.8), np.int64)
        logits = 2 * np.column_stack([signal, -signal, x[:, 5], x[:, 6] - 0.5])
        return np.asarray((logits + rng.gumbel(size=logits.shape)).argmax(axis=1), np.int64)

    def score(self, predictions: Array, y: Array) -> Scores:
        """Score predicted means, or probabilities with one column for each class."""
        if self.outcome != "class":
            error = float(np.sqrt(np.mean((predictions - y) ** 2)))
            return Scores(float(stats.spearmanr(predictions, y).statistic), error, _calibration_gap(predictions, y))
        ranking = roc_auc_score(y, predictions[:, 1]) if self.outputs == 2 else np.mean(predictions.argmax(axis=1) == y)
        gaps = [_calibration_gap(column, y == label) for label, column in enumerate(predictions.T)]
        return Scores(float(ranking), float(log_loss(y, predictions)), float(np.mean(gaps)))

    def find_misses(self, swarm: Scores, pooled: Scores) -> list[str]:
        """Return the scores in which the swarm is more than two points, or 5% of the error, behind pooled training."""
        allowed_gap = MAX_POINTS_LOST if self.outcome == "class" else MAX_ERROR_GAINED * pooled.error
        holds = {
            "ranking": swarm.ranking >= pooled.ranking - MAX_POINTS_LOST,
            "error": swarm.error <= pooled.error * (1 + MAX_ERROR_GAINED),
            "calibration": swarm.calibration <= pooled.calibration + allowed_gap,
        }
        return [name for name, is_close in holds.items() if not is_close]


def _calibration_gap(predictions: Array, observed: Array) -> float:
    bins = np.array_split(np.argsort(predictions, kind="stable"), CALIBRATION_BINS)
    return float(np.mean([abs(predictions[rows].mean() - observed[rows].mean()) for rows in bins]))


TASKS = {
    "far from 0": Task("number", scales_outcome=True),
    "unscaled": Task("number"),
    "counts": Task("count", scales_outcome=True),
    "rare class": Task("class", 2),
    "four classes": Task("class", 4),
    "state": Task("class", 4, has_state=True),
}
