"""Training script for every member. It reads program/ and data/, writes to results/, and has no network access."""

import numpy as np
import torch
from torch.utils.data import DataLoader, TensorDataset

from swarmp2p import ClassificationResults, SwarmCallback, partition_indices

# YOUR DATA: replace this synthetic data with yours from data/. x has one sample per row, and y the class labels.
rng = np.random.default_rng(0)
y = torch.tensor(rng.integers(3, size=2000))
x = torch.eye(3, 8)[y] + torch.tensor(rng.normal(scale=0.4, size=(2000, 8)), dtype=torch.float32)

test_rows, train_rows = np.array_split(
    partition_indices(y), [40]
)  # In a simulation, partition_indices() selects this member's samples.
loader = DataLoader(TensorDataset(x[train_rows], y[train_rows]), batch_size=25, shuffle=True)

# YOUR MODEL.
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.ReLU(), torch.nn.Linear(16, 3))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)


def evaluate() -> ClassificationResults:
    return ClassificationResults(y[test_rows], model.eval()(x[test_rows]).softmax(dim=1), rows=test_rows)


with SwarmCallback(model=model, weight=len(train_rows), evaluate=evaluate) as callback:
    while not callback.stopped:
        for inputs, targets in loader:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(inputs), targets).backward()
            optimizer.step()
            callback.on_batch_end()
            if callback.stopped:
                break
# `model` now holds the weights that all members trained together.
