"""Training script for every member. It reads program/ and data/, writes to results/, and has no network access."""

import lightning
import numpy as np
import torch
from torch.utils.data import DataLoader, TensorDataset

from swarmp2p import ClassificationResults, SwarmLightningCallback, partition_indices

# YOUR DATA: replace this synthetic data with yours from data/. x has one sample per row, and y the class labels.
rng = np.random.default_rng(0)
y = torch.tensor(rng.integers(3, size=2000))
x = torch.eye(3, 8)[y] + torch.tensor(rng.normal(scale=0.4, size=(2000, 8)), dtype=torch.float32)

test_rows, train_rows = np.array_split(
    partition_indices(y), [40]
)  # In a simulation, partition_indices() selects this member's samples.


class Model(lightning.LightningModule):
    """YOUR MODEL."""

    def __init__(self) -> None:
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.ReLU(), torch.nn.Linear(16, 3))

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        return torch.nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def evaluate(self) -> ClassificationResults:
        return ClassificationResults(
            y[test_rows], self.net.eval()(x[test_rows].to(self.device)).softmax(dim=1), rows=test_rows
        )

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=0.01)


model = Model()
trainer = lightning.Trainer(
    max_epochs=-1,  # The swarm decides when to stop.
    callbacks=[SwarmLightningCallback(evaluate=model.evaluate)],
    default_root_dir="results",
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
)
loader = DataLoader(TensorDataset(x[train_rows], y[train_rows]), 25, shuffle=True)
trainer.fit(model, loader)
# `model` now holds the weights that all members trained together.
