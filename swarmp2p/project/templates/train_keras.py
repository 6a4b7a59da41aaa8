"""Training script for every member. It reads program/ and data/, writes to results/, and has no network access."""

import os

import numpy as np

os.environ.setdefault("KERAS_BACKEND", "torch")

import keras

from swarmp2p import ClassificationResults, partition_indices
from swarmp2p.adapters.keras import SwarmCallback

# YOUR DATA: replace this synthetic data with yours from data/. x has one sample per row, and y the class labels.
rng = np.random.default_rng(0)
y = rng.integers(3, size=2000)
x = np.eye(3, 8)[y] + rng.normal(scale=0.4, size=(2000, 8))

test_rows, train_rows = np.array_split(
    partition_indices(y), [40]
)  # In a simulation, partition_indices() selects this member's samples.

# YOUR MODEL.
model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(16, "relu"), keras.layers.Dense(3, "softmax")])
model.compile(keras.optimizers.Adam(0.01), "sparse_categorical_crossentropy")


def evaluate() -> ClassificationResults:
    return ClassificationResults(y[test_rows], model.predict_on_batch(x[test_rows]), rows=test_rows)


callback = SwarmCallback(evaluate=evaluate, weight=len(train_rows))
# The swarm decides when to stop.
model.fit(x[train_rows], y[train_rows], batch_size=25, epochs=10**9, verbose=0, callbacks=[callback])
# `model` now holds the weights that all members trained together.
