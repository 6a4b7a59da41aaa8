"""The demo's learner: a NumPy neural network with 64 inputs, one hidden layer and 10 outputs, trained with plain SGD.

`DigitsLearner` shows the methods that the library requires of an application: `train`, `evaluate`, `get_weights` and
`set_weights`. `MemberLearner` adds the training method `auto`, and the validation loss that selects the best model.
"""

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p import AutoLearner
from swarmp2p.apps.demo.data import DigitImageDataset

BATCH_SIZE = 16
LEARNING_RATE = 0.2
LEARNING_RATE_HALVING_EPOCHS = 10
"""The number of epochs after which the learning rate has fallen to half of its initial value.

With a constant rate, the merged model would keep moving between members, none of which has all digits.
"""
MAX_HIDDEN_WIDTH_AT_FULL_LR = 1024
"""The hidden layer width above which the learning rate is scaled down, because sums over the layer grow with it."""


def first_weights(hidden: int, seed: int) -> dict[str, NDArray[np.float32]]:
    """Return the demo network's initial weights, which are the same for everyone who uses the same seed.

    Args:
        hidden: The width of the hidden layer.
        seed: The random seed.

    Returns:
        The weights, with the names and shapes of `torch.nn.Sequential(Linear, ReLU, Linear)`.
    """
    rng = np.random.default_rng(seed)

    def uniform(inputs: int, *shape: int) -> NDArray[np.float32]:
        weights: NDArray[np.float32] = (2 * rng.random(shape, np.float32) - 1) / np.float32(inputs**0.5)
        return weights.astype(np.float32, copy=False)

    return {
        "0.weight": uniform(64, hidden, 64),
        "0.bias": uniform(64, hidden),
        "2.weight": uniform(hidden, 10, hidden),
        "2.bias": uniform(hidden, 10),
    }


class DigitsLearner:
    """A NumPy learner that trains a small digit classifier on one peer's data.

    Args:
        own: The peer's training data.
        held_out: The data on which models are evaluated.
        hidden: The width of the hidden layer.
        seed: The seed of the initial weights and of the batch order.
        stream: An additional seed for the batch order, such as the peer's index.
    """

    def __init__(
        self, own: DigitImageDataset, held_out: DigitImageDataset, hidden: int, seed: int, stream: int
    ) -> None:
        self._training_data, self._held_out = own, held_out
        self._weights = first_weights(hidden, seed)
        self._initial_rate = LEARNING_RATE * min(1.0, MAX_HIDDEN_WIDTH_AT_FULL_LR / hidden)
        self._batches_trained = 0
        self._seed, self._stream = seed, stream
        self._batches = self._iterate_batches()

    @property
    def weight(self) -> int:
        """The number of training samples, which is the weight of this peer's updates."""
        return len(self._training_data.labels)

    @property
    def epoch(self) -> int:
        """The number of batches in one epoch."""
        return -(-self.weight // BATCH_SIZE)

    def _iterate_batches(self) -> Iterator[DigitImageDataset]:
        epoch = 0
        while True:
            order = np.random.default_rng((self._seed, self._stream, epoch)).permutation(self.weight)
            for start in range(0, self.weight, BATCH_SIZE):
                yield self._training_data.select(order[start : start + BATCH_SIZE])
            epoch += 1

    def train(self, interval: int) -> None:
        """Train with SGD on the cross-entropy loss.

        Args:
            interval: The number of batches to train.
        """
        for batch in islice(self._batches, interval):
            self._step(
                batch, self._initial_rate / (1 + self._batches_trained / (LEARNING_RATE_HALVING_EPOCHS * self.epoch))
            )
            self._batches_trained += 1

    def _step(self, batch: DigitImageDataset, rate: float) -> None:
        images, labels = batch.images, batch.labels
        first, first_bias, second, second_bias = self._weights.values()
        hidden = np.maximum(images @ first.T + first_bias, 0)
        scores = hidden @ second.T + second_bias
        probabilities = np.exp(scores - scores.max(axis=1, keepdims=True))
        probabilities /= probabilities.sum(axis=1, keepdims=True)
        # This is the loss gradient, (probabilities - one-hot labels) / BATCH_SIZE, times the learning rate. The divisor
        # is fixed because an epoch's last batch, just before a merge, may have one image, which must not count as much
        # as sixteen.
        probabilities[np.arange(len(labels)), labels] -= 1
        score_grad = probabilities * (rate / BATCH_SIZE)
        hidden_grad = (score_grad @ second) * (hidden > 0)
        second -= score_grad.T @ hidden
        second_bias -= score_grad.sum(axis=0)
        first -= hidden_grad.T @ images
        first_bias -= hidden_grad.sum(axis=0)

    def _compute_logits(self, images: NDArray[np.float32]) -> Any:
        first, first_bias, second, second_bias = self._weights.values()
        return np.maximum(images @ first.T + first_bias, 0) @ second.T + second_bias

    def evaluate(self) -> float:
        """Return the accuracy on the held-out set."""
        return float((self._compute_logits(self._held_out.images).argmax(axis=1) == self._held_out.labels).mean())

    def compute_loss(self, data: DigitImageDataset) -> float:
        """Return the mean cross-entropy on `data`."""
        logits = self._compute_logits(data.images)
        return float((np.logaddexp.reduce(logits, axis=1) - logits[np.arange(len(logits)), data.labels]).mean())

    def get_weights(self) -> Mapping[str, Any]:
        """Return the current weights by name, without copying them."""
        return self._weights

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Replace the weights with those of a merged model.

        Args:
            weights: The arrays by name. The learner takes ownership of them and updates them in place.
        """
        self._weights = {name: weights[name] for name in self._weights}


class MemberLearner(AutoLearner):
    """A peer's learner, which trains with the method `auto` and validates on its own images.

    Args:
        learner: The learner with the peer's training data.
        validation: The peer's other images.
    """

    def __init__(self, learner: DigitsLearner, validation: DigitImageDataset) -> None:
        super().__init__(learner)
        self.validation = validation

    def evaluate(self) -> dict[str, float]:
        """Return the validation loss, which is the swarm's metric, and the held-out accuracy, which is only displayed."""
        return {"loss": self.compute_loss(self.validation), "accuracy": super().evaluate()}
