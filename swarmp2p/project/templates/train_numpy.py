"""Training script for every member. It reads program/ and data/, writes to results/, and has no network access."""

import numpy as np

from swarmp2p import ClassificationResults, partition_indices
from swarmp2p.adapters.numpy import SwarmCallback

# YOUR DATA: replace this synthetic data with yours from data/. x has one sample per row, and y the class labels.
rng = np.random.default_rng(0)
y = rng.integers(3, size=2000)
x = np.eye(3, 8)[y] + rng.normal(scale=0.4, size=(2000, 8))

test_rows, train_rows = np.array_split(
    partition_indices(y), [40]
)  # In a simulation, partition_indices() selects this member's samples.

# YOUR MODEL, as a dictionary of named arrays.
weights = {"weight": np.zeros((8, 3)), "bias": np.zeros(3)}


def evaluate() -> ClassificationResults:
    exp_logits = np.exp(x[test_rows] @ weights["weight"] + weights["bias"])
    return ClassificationResults(y[test_rows], exp_logits / exp_logits.sum(axis=1, keepdims=True), rows=test_rows)


with SwarmCallback(weights=weights, weight=len(train_rows), evaluate=evaluate) as callback:
    while not callback.stopped:
        batch = np.random.choice(train_rows, 25)
        exp_logits = np.exp(x[batch] @ weights["weight"] + weights["bias"])
        error = exp_logits / exp_logits.sum(axis=1, keepdims=True) - np.eye(3)[y[batch]]
        weights["weight"] -= 0.5 * x[batch].T @ error / len(batch)
        weights["bias"] -= 0.5 * error.mean(axis=0)
        callback.on_batch_end()
# `weights` now holds the model that all members trained together.
