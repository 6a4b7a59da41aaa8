"""A PyTorch classifier and its data as a learner, which several examples train."""

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch.nn.functional import cross_entropy

from swarmp2p.adapters.torch_learner import TorchLearner

torch.set_num_threads(1)  # a small model is not faster on several


@dataclass(frozen=True)
class Shuffled:
    """All samples in batches, in another order each time. A DataLoader does the same, one sample after the other."""

    x: torch.Tensor
    y: torch.Tensor
    size: int
    whole: bool = False
    """What is left over after the last whole batch is left out, if there is one."""

    def __iter__(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        order, whole = torch.randperm(len(self.y)), len(self.y) // self.size * self.size
        for rows in (order[:whole] if self.whole and whole else order).split(self.size):
            yield self.x[rows], self.y[rows]


class Network(TorchLearner):
    """Trains a classifier by plain SGD.

    Args:
        x, y: this member's samples, and the numbers of their classes.
        rate: the learning rate.
        drop_last: leave out a last, smaller batch, as a BatchNorm needs it.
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

        super().__init__(model, Shuffled(x, y, batch_size, drop_last), step, weight=len(y), optimizer=optimizer)

    def predict(self, x: torch.Tensor) -> torch.Tensor:
        """The probability of each class."""
        self.model.eval()
        with torch.no_grad():
            chances: torch.Tensor = self.model(x).softmax(1)
            return chances
