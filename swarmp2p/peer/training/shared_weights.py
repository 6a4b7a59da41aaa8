"""Detection of learners in one process that train the same weights in memory, although they are different objects.

Learners that have no array in common are left alone. Those that have one are watched for their first rounds, and fail
only if two facts hold for the same tensor:

* It is shared: between two calls of one learner, it has taken the very values that the other's call has produced.
* It is trained: a call of `train` has changed it while neither loaded a model. A merge also rounds the constants.
"""

import hashlib
import threading
from collections.abc import Hashable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

from swarmp2p.core.errors import LearnerFailed
from swarmp2p.ml.merge.tensors import read_weights, tensor_to_little_endian_bytes
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities, TensorChecksums
from swarmp2p.peer.training.weight_holders import find_weight_holders

SAMPLE_SIZE = 16384
"""The number of evenly spaced elements from which the checksum of a larger tensor is computed."""
WATCHED_TRAININGS = 4
"""The number of calls of `train` for which a learner is watched."""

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
    """Return the checksums of a learner's tensors. With `find_trained_model`, they are read without `get_weights`."""
    learner = LearnerCapabilities(learner).unwrapped
    capabilities = LearnerCapabilities(learner)
    if capabilities.checksum_weights is not None:
        return capabilities.checksum_weights()
    model: Any = capabilities.trained_model
    if model is not learner:
        if isinstance(model, Mapping):
            return checksum_tensors(model)
        if hasattr(model, "trainable_weights"):  # With the PyTorch backend, a Keras model is also a module.
            return checksum_tensors({each.path: each.numpy() for each in model.weights})
        if hasattr(model, "named_parameters"):
            parameters = {name: each for name, each in model.named_parameters() if each.requires_grad}
            statistics = {name: each for name, each in model.named_buffers() if name.endswith("running_mean")}
            return checksum_tensors(parameters | statistics)
    return checksum_tensors(learner.get_weights())


class WeightWatch:
    """The comparison of a learner's weights before and after its calls, if another member's learner may share them."""

    def __init__(self, learner: object) -> None:
        self._learner = learner
        self._rivals: set[WeightWatch] = set()
        """The watches of those other learners."""
        self._trainings = 0
        self._last_watched_training = WATCHED_TRAININGS
        self._is_loading = False
        self._has_call_trained = False
        self._has_rival_loaded = False
        """Whether a rival has loaded a model during this learner's call."""
        self._after_last_call: TensorChecksums | None = None
        self._produced_by_rivals: set[tuple[str, bytes]] = set()
        """The values that the rivals' calls have produced since this learner's last call."""
        self._found_by_rivals: set[tuple[str, bytes]] = set()
        """The unexplained values that rivals have found in their learners during this learner's call."""
        self._shared_names: set[str] = set()
        self._trained_names: set[str] = set()

    @cached_property
    def _holders(self) -> set[Hashable]:
        return find_weight_holders(self._learner)

    @contextmanager
    def compared_with(self, others: Iterable["WeightWatch"]) -> Iterator[None]:
        """Link this watch to those of `others` whose learners share an array with this one, and unlink them on exit."""
        rivals = [*self._select_rivals(others)]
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

    def _select_rivals(self, others: Iterable["WeightWatch"]) -> Iterator["WeightWatch"]:
        confirmed: set[Hashable] = set()
        for other in others:
            common = self._holders & other._holders
            if common and not common & confirmed:
                # An object of this learner may merely have the address of one that the other has since freed.
                confirmed |= common & find_weight_holders(other._learner)
            if common & confirmed:
                yield other

    @contextmanager
    def observe_call(self) -> Iterator[None]:
        """Watch the block, which calls the learner. Use this in the learner's thread.

        Raises:
            LearnerFailed: If the learner and another member's train the same tensor. All later calls then fail, too.
        """
        with _lock:
            is_watching = bool(self._rivals) and self._trainings < self._last_watched_training
            previous, self._after_last_call = self._after_last_call, None
            self._found_by_rivals = set()
            self._has_call_trained = False
            self._has_rival_loaded = any(rival._is_loading for rival in self._rivals)
        before = self._read_checksums() if is_watching else None
        if before is not None and previous is not None:
            self._report_unexplained(before - previous)
        self._require_own_weights()
        yield
        if before is not None and (after := self._read_checksums()) is not None:
            self._after_last_call = after
            self._report_produced(after - before)
        self._require_own_weights()

    def note_training(self) -> None:
        """Record that the running call trains."""
        self._has_call_trained = True

    @contextmanager
    def observe_load(self) -> Iterator[None]:
        """Record that the block loads a model into the learner."""
        with _lock:
            self._is_loading = True
            for rival in self._rivals:
                rival._has_rival_loaded = True
        try:
            yield
        finally:
            self._is_loading = False

    def _read_checksums(self) -> TensorChecksums | None:
        try:
            return None if LearnerCapabilities(self._learner).has_finished() else checksum_learner(self._learner)
        except Exception:  # If the weights cannot be read when the peer needs them, that call reports it.
            return None

    def _report_unexplained(self, values: TensorChecksums) -> None:
        with _lock:
            self._shared_names.update(name for name, _ in values & self._produced_by_rivals)
            for rival in self._rivals:
                rival._found_by_rivals |= values

    def _report_produced(self, values: TensorChecksums) -> None:
        with _lock:
            self._shared_names.update(name for name, _ in values & self._found_by_rivals)
            self._produced_by_rivals = set()
            for rival in self._rivals:
                rival._produced_by_rivals |= values
                if self._trainings < WATCHED_TRAININGS:  # A late member needs the others to watch along with it.
                    rival._last_watched_training = rival._trainings + WATCHED_TRAININGS
            self._trainings += self._has_call_trained
            if self._has_call_trained and not self._has_rival_loaded:
                for watch in (self, *self._rivals):
                    watch._trained_names.update(name for name, _ in values)

    def _require_own_weights(self) -> None:
        with _lock:
            names = self._shared_names & self._trained_names
        if names:
            raise LearnerFailed(
                f"Another open peer in this program trains the same weights in memory (the tensor {min(names)!r}), so "
                "each has overwritten the other's training.",
                "Build the learner, its model and its optimizer separately for each member, and train again. Copy "
                "shared initial weights with `copy.deepcopy`.",
            )
