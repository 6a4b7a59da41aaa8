"""A small softmax classifier with named classes, for the tests of releases and of models that grow."""

import numpy as np

from swarmp2p.adapters.numpy import NumpyLearner

ALL_CLASSES = ("card", "fee", "loan", "pin", "rate")
_ROWS = 60


def make_rows(classes, seed):
    rng = np.random.default_rng(seed)
    labels = np.arange(_ROWS) % len(classes)
    centers = np.eye(8)[[ALL_CLASSES.index(classes[label]) for label in labels]]
    return (centers + rng.normal(0, 0.15, centers.shape)).astype(np.float32), labels


def compute_logits(weights, rows):
    return rows @ weights.get("hidden", np.eye(8)) @ weights["weight"] + weights["bias"]


def measure_accuracy(model, classes):
    """Return a `MergedModel`'s accuracy on new rows of these classes."""
    rows, labels = make_rows(classes, seed=99)
    predicted = np.array(model.classes)[compute_logits(model.weights, rows).argmax(1)]
    return float((predicted == np.array(classes)[labels]).mean())


class Classifier(NumpyLearner):
    """With `has_hidden`, a layer of zeros hides the head until it has been trained."""

    def __init__(self, classes, seed=0, *, has_hidden=False):
        self.rows, self.labels = make_rows(classes, seed)
        weights = {"weight": np.zeros((8, len(classes)), np.float32), "bias": np.zeros(len(classes), np.float32)}
        if has_hidden:
            weights["hidden"] = np.zeros((8, 8), np.float32)
        super().__init__(weights, self._descend, evaluate=self._score, weight=_ROWS, classes=classes)

    def _descend(self, weights):
        error = np.exp(compute_logits(weights, self.rows))
        error /= error.sum(1, keepdims=True)
        error[np.arange(_ROWS), self.labels] -= 1
        error /= _ROWS
        features = self.rows @ weights.get("hidden", np.eye(8))
        if "hidden" in weights:
            weights["hidden"] -= self.rows.T @ error @ weights["weight"].T
        weights["weight"] -= features.T @ error
        weights["bias"] -= error.sum(0)

    def _score(self, weights):
        return {"accuracy": float((compute_logits(weights, self.rows).argmax(1) == self.labels).mean())}
