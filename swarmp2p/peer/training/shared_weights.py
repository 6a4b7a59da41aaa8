"""Detection of learners that keep their weights in the same memory, whatever objects they have in common.

The evidence is exact: between two calls of one learner, a tensor takes the very values that a call of another learner
has produced in that time. Learners with equal data, shared constants and programs that edit a model never show that.
"""

import hashlib
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from swarmp2p.core.errors import LearnerFailed
from swarmp2p.ml.merge.tensors import read_weights, tensor_to_little_endian_bytes
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities, TensorChecksums

SAMPLE_SIZE = 16384
"""The number of evenly spaced elements from which the checksum of a larger tensor is computed."""
WATCHED_CHANGES = 6
"""The number of calls with changed weights for which a learner is watched. A round has at least two."""

_lock = threading.Lock()


def checksum_tensors(weights: Mapping[str, Any] | Path) -> TensorChecksums:
    """Return the name and a checksum of each tensor."""
    checksums = set()
    for name, tensor in (read_weights(weights) if isinstance(weights, Path) else weights).items():
        if hasattr(tensor, "reshape"):
            flat = tensor.reshape(-1)
            sample = tensor_to_little_endian_bytes(flat[:: len(flat) // SAMPLE_SIZE | 1])
            checksums.add((name, hashlib.sha256(sample).digest()))
    return frozenset(checksums)


def checksum_learner(learner: Any) -> TensorChecksums:
    """Return the checksums of a learner's tensors. If it names its model, they are read without calling `get_weights`."""
    learner = LearnerCapabilities(learner).unwrapped
    capabilities = LearnerCapabilities(learner)
    if capabilities.checksum_weights is not None:
        return capabilities.checksum_weights()
    model: Any = capabilities.trained_model
    if model is not learner:
        if isinstance(model, Mapping):
            return checksum_tensors(model)
        if hasattr(model, "trainable_weights"):  # With the PyTorch backend, a Keras model is also a module.
            return checksum_tensors({str(index): each.numpy() for index, each in enumerate(model.trainable_weights)})
        if hasattr(model, "named_parameters"):
            return checksum_tensors({name: each for name, each in model.named_parameters() if each.requires_grad})
    return checksum_tensors(learner.get_weights())


class WeightWatch:
    """The comparison of a learner's weights before and after its calls, while other members train in the same process."""

    def __init__(self, learner: object) -> None:
        self._learner = learner
        self._rivals: set[WeightWatch] = set()
        """The watches of those other members."""
        self._changes = 0
        self._last_watched_change = WATCHED_CHANGES
        self._after_last_call: TensorChecksums | None = None
        self._produced_by_rivals: set[tuple[str, bytes]] = set()
        """The values that the rivals' calls have produced since this learner's last call."""
        self._found_by_rivals: set[tuple[str, bytes]] = set()
        """The unexplained values that rivals have found in their learners during this learner's call."""
        self._shared_tensor: str | None = None

    @contextmanager
    def compared_with(self, rivals: Iterable["WeightWatch"]) -> Iterator[None]:
        """Let this watch and each of `rivals` compare their learners until the block ends."""
        with _lock:
            for rival in rivals:
                self._rivals.add(rival)
                rival._rivals.add(self)
        try:
            yield
        finally:
            with _lock:
                while self._rivals:
                    self._rivals.pop()._rivals.remove(self)

    @contextmanager
    def observe_call(self) -> Iterator[None]:
        """Watch the block, which calls the learner. Use this in the learner's thread.

        Raises:
            LearnerFailed: If the learner shares a tensor with another member's. All later calls then fail, too.
        """
        is_watching = bool(self._rivals) and self._changes < self._last_watched_change
        previous, self._after_last_call = self._after_last_call, None
        self._found_by_rivals = set()
        before = self._read_checksums() if is_watching else None
        if before is not None and previous is not None:
            self._report_unexplained(before - previous)
        self._require_own_weights()
        yield
        if before is not None and (after := self._read_checksums()) is not None:
            self._after_last_call = after
            self._report_produced(after - before)
        self._require_own_weights()

    def _read_checksums(self) -> TensorChecksums | None:
        try:
            return None if LearnerCapabilities(self._learner).has_finished() else checksum_learner(self._learner)
        except Exception:  # If the weights cannot be read when the peer needs them, that call reports it.
            return None

    def _report_unexplained(self, values: TensorChecksums) -> None:
        with _lock:
            self._note_shared(values & self._produced_by_rivals)
            for rival in self._rivals:
                rival._found_by_rivals |= values

    def _report_produced(self, values: TensorChecksums) -> None:
        with _lock:
            self._note_shared(values & self._found_by_rivals)
            self._produced_by_rivals = set()
            if not values:
                return
            self._changes += 1
            for rival in self._rivals:
                rival._produced_by_rivals |= values
                if self._changes <= WATCHED_CHANGES:  # A late member needs the others to watch along with it.
                    rival._last_watched_change = rival._changes + WATCHED_CHANGES

    def _note_shared(self, values: TensorChecksums) -> None:
        if values:
            self._shared_tensor = min(values)[0]

    def _require_own_weights(self) -> None:
        if self._shared_tensor is not None:
            raise LearnerFailed(
                f"Another open peer in this program trains the same weights in memory (the tensor "
                f"{self._shared_tensor!r}), so each has overwritten the other's training.",
                "Build the learner, its model and its optimizer separately for each member, and train again. Copy "
                "shared initial weights with `copy.deepcopy`.",
            )
