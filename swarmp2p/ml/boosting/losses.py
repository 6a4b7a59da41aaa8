"""The losses for numeric, binary and multiclass outcomes. Scores and targets have the shape (rows, outputs)."""

from dataclasses import dataclass

import numpy as np

from swarmp2p.ml.tabular.scaling import FloatArray


@dataclass(frozen=True, slots=True)
class Loss:
    """The log loss for a number of classes, or half the squared error if that number is 0."""

    classes: int

    @property
    def outputs(self) -> int:
        """The number of scores per row. Two classes need only the log-odds of the second."""
        return self.classes if self.classes > 2 else 1

    def predict(self, scores: FloatArray) -> FloatArray:
        """Return the expected targets, which are probabilities if there are classes."""
        return np.exp(scores - self._log_partition(scores)) if self.classes else scores

    def mean(self, scores: FloatArray, targets: FloatArray) -> float:
        """Return the mean loss per row."""
        if not self.classes:
            return float(np.square(scores - targets).mean() / 2)
        return float(self._log_partition(scores).sum() - np.vdot(scores, targets)) / len(scores)

    def curvature(self, predicted: FloatArray) -> FloatArray:
        """Return the loss's second derivative by each score, given the result of `predict`."""
        return predicted * (1 - predicted) if self.classes else np.ones_like(predicted)

    def _log_partition(self, scores: FloatArray) -> FloatArray:
        if self.classes == 2:
            return np.asarray(np.maximum(scores, 0) + np.log1p(np.exp(-np.abs(scores))))
        largest = scores.max(axis=1, keepdims=True)
        return np.asarray(largest + np.log(np.exp(scores - largest).sum(axis=1, keepdims=True)))
