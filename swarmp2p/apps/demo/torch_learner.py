"""The demo's digit classifier in PyTorch, which `swarmp2p demo --torch` uses."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from swarmp2p.apps.demo.data import DigitImageDataset
from swarmp2p.apps.demo.learner import BATCH_SIZE, DigitsLearner


class TorchLearner(DigitsLearner):
    """A PyTorch version of `DigitsLearner`, with the same data, batches and initial weights."""

    def __init__(
        self, own: DigitImageDataset, held_out: DigitImageDataset, hidden: int, seed: int, stream: int
    ) -> None:
        super().__init__(own, held_out, hidden, seed, stream)
        torch.set_num_threads(1)
        self._model = torch.nn.Sequential(torch.nn.Linear(64, hidden), torch.nn.ReLU(), torch.nn.Linear(hidden, 10))
        self._model.load_state_dict({name: torch.from_numpy(array) for name, array in self._weights.items()})
        self._optimizer = torch.optim.SGD(self._model.parameters(), lr=self._initial_rate)

    def _step(self, batch: DigitImageDataset, rate: float) -> None:
        self._optimizer.param_groups[0]["lr"] = rate
        self._optimizer.zero_grad()
        scores = self._model(torch.from_numpy(batch.images))
        loss = torch.nn.functional.cross_entropy(scores, torch.from_numpy(batch.labels), reduction="sum") / BATCH_SIZE
        loss.backward()  # type: ignore[no-untyped-call]
        self._optimizer.step()

    def _compute_logits(self, images: NDArray[np.float32]) -> Any:
        with torch.no_grad():
            return self._model(torch.from_numpy(images)).numpy()

    def get_weights(self) -> Mapping[str, Any]:
        return self._model.state_dict()

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self._model.load_state_dict(dict(weights))
