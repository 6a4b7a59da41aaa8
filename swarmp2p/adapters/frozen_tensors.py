"""The check that frozen tensors, which members do not exchange, stay unchanged during training."""

import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from swarmp2p.core.errors import LearnerFailed

_log = logging.getLogger(__name__)

FINGERPRINT_SAMPLE_SIZE = 1024
MIN_ROUNDING_TOLERANCE = 1e-4
"""The relative error that a moving average of constant float32 values may accumulate."""


@dataclass(frozen=True, slots=True)
class TensorFingerprint:
    """A summary that reveals changes of a float tensor, whose copy might not fit in memory."""

    checksum: int
    sample: NDArray[np.float32]
    epsilon: float
    """The machine epsilon of the tensor's dtype."""
    is_trainable: bool

    def differs_from(self, earlier: "TensorFingerprint") -> bool:
        """Return whether the values have changed by more than a cast or weight averaging would round them."""
        if self.sample.shape != earlier.sample.shape:
            return True
        sample = np.nan_to_num(earlier.sample, posinf=0, neginf=0)
        change = np.abs(np.nan_to_num(self.sample, posinf=0, neginf=0) - sample).max()
        # Rounding affects values everywhere, so it does not explain a change that the sample has missed.
        if self.epsilon == earlier.epsilon and (self.is_trainable or not change):
            return bool(change) or self.checksum != earlier.checksum
        return bool(change > max(MIN_ROUNDING_TOLERANCE, 2 * self.epsilon, 2 * earlier.epsilon) * np.abs(sample).max())


class FrozenTensorCheck:
    """A check of the tensors that are neither shared nor trainable when training starts.

    Args:
        fingerprint: A function that returns the fingerprints of those of the named tensors that it can read.
        required: The tensors that were left out because they are frozen. A change is an error.
        expected: Further tensors, which may be personal on purpose. The first change causes a warning.
    """

    def __init__(
        self,
        fingerprint: Callable[[Collection[str]], dict[str, TensorFingerprint]],
        *,
        required: Collection[str] = (),
        expected: Collection[str] = (),
    ) -> None:
        self._fingerprint = fingerprint
        self._required = frozenset(required)
        self._names = self._required.union(expected)
        self._initial: dict[str, TensorFingerprint] = {}

    def start(self) -> None:
        """Record the tensors' values, unless that has been done."""
        if self._names and not self._initial:
            self._initial = self._fingerprint(self._names)
            self._names = frozenset(self._initial)

    def check(self) -> None:
        """Raise `LearnerFailed` or warn if a tensor has changed since `start`."""
        current = self._fingerprint(self._names) if self._names and self._initial else {}
        changed = [name for name, fingerprint in current.items() if fingerprint.differs_from(self._initial[name])]
        if required := [name for name in changed if name in self._required]:
            raise LearnerFailed(
                f'The tensor {required[0]} has changed, but share="trainable" left it out because it was frozen. '
                f"The swarm's saved model would differ from the model that this member trains and evaluates.",
                "Keep it frozen, or create a swarm whose `share` includes every layer that will be trained. To "
                'train a layer at this site only, exclude it by name, as in share="!head.*".',
            )
        if changed:
            self._names &= self._required
            _log.warning(
                "The tensor %s has changed, but it is not shared and was not trainable at the start. This member's "
                "metrics include the change, and the swarm's saved model does not. Unless the tensor is meant to be "
                "personal, create a swarm whose `share` includes it.",
                changed[0],
            )
