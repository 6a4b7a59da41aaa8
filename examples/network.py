"""A learner for a PyTorch classifier, which several examples use."""

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch.nn.functional import cross_entropy

from swarmp2p import TorchLearner

torch.set_num_threads(1)  # A small model is no faster on several threads.


@dataclass(frozen=True)
class ShuffledBatches:
    """An iterable of batches that reshuffles on each pass, like a `DataLoader` but without fetching samples one by one."""

    x: torch.Tensor
    y: torch.Tensor
    batch_size: int
    drop_last: bool = False
    """Whether to drop a final partial batch, provided that there is at least one full batch."""

    def __iter__(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        order, full_batch_rows = torch.randperm(len(self.y)), len(self.y) // self.batch_size * self.batch_size
        for rows in (order[:full_batch_rows] if self.drop_last and full_batch_rows else order).split(self.batch_size):
            yield self.x[rows], self.y[rows]


class ClassifierLearner(TorchLearner):
    """A learner that trains a PyTorch classifier with plain SGD.

    Args:
        model: The classifier, which returns logits.
        x: This member's samples.
        y: The class index of each sample.
        rate: The learning rate.
        batch_size: The number of samples in a batch.
        drop_last: Whether to drop a final partial batch, as batch normalization requires.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        x: torch.Tensor,
        y: torch.Tensor,
        *,
        rate: float,
        batch_size: int,
        drop_last: bool = False,
    ) -> None:
        self.rate, self.batch_size = rate, batch_size
        optimizer = torch.optim.SGD(model.parameters(), lr=rate)

        def step(x: torch.Tensor, y: torch.Tensor) -> None:
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            optimizer.step()

        super().__init__(model, ShuffledBatches(x, y, batch_size, drop_last), step, weight=len(y), optimizer=optimizer)

    def predict(self, x: torch.Tensor) -> torch.Tensor:
        """Return the predicted probability of each class for each sample."""
        self.model.eval()
        with torch.no_grad():
            probabilities: torch.Tensor = self.model(x).softmax(1)
            return probabilities
