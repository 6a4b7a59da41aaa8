"""The example's learning task: recover a picture of the sky from noisy photographs.

Each member has a different number of photographs.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

IMAGE_SIZE = 320
"""The picture's width and height in pixels. Its 400 KiB of float32 are two chunks, one slice for each of two leaders."""
NOISE_STD = 0.5
LEARNING_RATE = 0.1
PHOTOGRAPHS_PER_MEMBER = (4, 9, 36, 100)
"""The number of photographs, and thus the weight, of each member. The square roots are 2, 3, 6 and 10."""


def initial_model() -> dict[str, Any]:
    """Return the initial model, an all-black picture."""
    return {"sky": np.zeros((IMAGE_SIZE, IMAGE_SIZE), np.float32)}


class SkyLearner:
    """A learner that moves its picture slightly toward one photograph after another.

    Args:
        member: The member's index, starting at 0.
    """

    def __init__(self, member: int) -> None:
        self._member = member
        self.weight = PHOTOGRAPHS_PER_MEMBER[member]
        self._sky = np.random.default_rng(0).random((IMAGE_SIZE, IMAGE_SIZE), np.float32)
        self._seen = 0
        self.picture = initial_model()["sky"]

    def _photograph(self, number: int) -> Any:
        noise = np.random.default_rng((1 + self._member, number)).standard_normal((IMAGE_SIZE, IMAGE_SIZE), np.float32)
        return self._sky + np.float32(NOISE_STD) * noise

    def train(self, interval: int) -> None:
        """Train on `interval` photographs, one per batch."""
        for _ in range(interval):
            photograph = self._photograph(self._seen % self.weight)
            self.picture = self.picture + np.float32(LEARNING_RATE) * (photograph - self.picture)
            self._seen += 1

    def evaluate(self) -> float:
        """Return the negative RMS distance from a held-out photograph. Its noise limits the result to about -0.5."""
        return -float(np.sqrt(np.mean((self._photograph(self.weight) - self.picture) ** 2)))

    def get_weights(self) -> Mapping[str, Any]:
        """Return the current picture as the model's weights."""
        return {"sky": self.picture}

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Replace the picture with the one in `weights`."""
        self.picture = weights["sky"]
