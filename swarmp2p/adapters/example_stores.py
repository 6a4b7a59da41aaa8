"""The recognition of shared tensors that store single examples, such as queues, memory banks and replay buffers.

A store gives each example a slot, which is a row or a column. Training therefore sweeps over it: successive batches write
other slots, until most of those in use have been written once. Or it shifts all slots, to make room at one end. An
aggregate, such as running statistics, an EMA codebook or class prototypes, has the same slots written again and again.

Slots are compared by their checksums, so no tensor is copied.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.core.errors import LearnerFailed

MIN_SLOTS = 16
"""The number of slots below which an aggregate could pass for a store by chance."""
MIN_SWEPT_SHARE = 0.75
"""The share of the slots in use that a sweep must reach. A loader may drop an epoch's last batch."""
MAX_WRITES = 64
"""The number of writes after which a tensor is no longer observed."""
MAX_BATCHES_BETWEEN_WRITES = 16
"""The pause after which a single write counts as an event of its own, such as the prototypes of a finished task."""
MIN_SHIFTED_VALUES = 4


def may_be_store(shape: Sequence[int]) -> bool:
    """Return whether a tensor of this shape has enough slots to be observed."""
    return all(shape) and max(shape, default=0) >= MIN_SLOTS


def checksum_slots(bits: Any) -> list[Any]:
    """Return the sums of an integer array's or tensor's rows, and of its columns if it is a matrix.

    With more dimensions, a row is an item, such as an image, and the vectors of the last dimension count as slots too.
    """
    rows = bits.reshape(len(bits), -1).sum(1, dtype=bits.dtype)
    if bits.ndim == 1:
        return [rows]
    others = bits.sum(0 if bits.ndim == 2 else -1, dtype=bits.dtype)
    return [rows, others.reshape(-1)]


class ExampleStoreCheck(ABC):
    """An observer of the way in which training writes to tensors that no optimizer trains."""

    def __init__(self) -> None:
        self._slots: dict[str, list[_Slots]] = {}
        self._versions: Mapping[str, object] = {}
        self._batch = self._first_batch = 0
        self.names: list[str] = []
        """The tensors that are still observed."""

    @abstractmethod
    def _checksum(self, name: str) -> list[NDArray[Any]]:
        """Return the result of `checksum_slots` for a tensor's bits."""

    def start(self, shapes: Mapping[str, Sequence[int]]) -> None:
        """Observe the tensors with these names and shapes from their current values on. Call this after loading a model."""
        self._first_batch = self._batch
        self.names = [name for name, shape in shapes.items() if may_be_store(shape) and not self._is_known(name)]
        for name in self.names:
            checksums = self._checksum(name)
            if name not in self._slots:
                self._slots[name] = [_Slots(each, math.prod(shapes[name]) == len(each)) for each in checksums]
            for slots, each in zip(self._slots[name], checksums, strict=True):
                slots.checksums = each

    def _is_known(self, name: str) -> bool:
        return any(slots.writes >= MAX_WRITES for slots in self._slots.get(name, ()))

    def after_batch(self, versions: Mapping[str, object]) -> None:
        """Record a batch's writes. After an interval's first batches, a constant is read only if its version changes."""
        self._batch += 1
        is_early = self._batch - self._first_batch <= 2
        for name in self.names:
            is_written = any(slots.writes for slots in self._slots[name])
            if is_early or is_written or versions.get(name) != self._versions.get(name):
                for slots, checksums in zip(self._slots[name], self._checksum(name), strict=False):
                    slots.record(checksums, self._batch)
        self._versions = versions
        self.names = [name for name in self.names if not self._is_known(name)]

    def check(self) -> None:
        """Raise `LearnerFailed` if a tensor stores single examples."""
        stores = [name for name, each in self._slots.items() if any(slots.is_store(self._batch) for slots in each)]
        if stores:
            patterns = ", ".join(f'"!{name}"' for name in stores)
            raise LearnerFailed(
                f"Training fills {' and '.join(stores)} batch by batch, like a queue or a memory bank, so an update "
                f"would send single examples or their embeddings to the other members.",
                f"To keep them local, start a new experiment with share=[{patterns}] at every site, and also exclude "
                f"any pointer or labels that belong to them. If a tensor holds only aggregates of many examples, "
                f'share it by name, as in share=["*", "{stores[0]}"].',
            )


class _Slots:
    """The writes to the rows or to the columns of one tensor."""

    def __init__(self, checksums: NDArray[Any], are_numbers: bool) -> None:
        self.checksums = checksums
        self.writes = 0
        self._max_logged = int(are_numbers)
        """The number of slots per write that make only a log, such as that of the losses."""
        self._has_shifted = False
        self._last_batch = 0
        self._forget_sweep()

    def _forget_sweep(self) -> None:
        self._is_used = np.zeros(len(self.checksums), bool)
        self._sweep: list[NDArray[Any]] = []
        """The checksums that each batch wrote, until one wrote a slot again."""
        self._has_repeated = False

    def record(self, checksums: NDArray[Any], batch: int) -> None:
        earlier, self.checksums = self.checksums, checksums
        if not len(checksums) == len(earlier) == len(self._is_used) or not (is_changed := checksums != earlier).any():
            return
        if len(self._sweep) == 1 and not self._has_repeated and batch - self._last_batch > MAX_BATCHES_BETWEEN_WRITES:
            self._forget_sweep()
        self.writes += 1
        self._last_batch = batch
        self._has_shifted |= self._is_shift(earlier, checksums) or self._is_shift(earlier[::-1], checksums[::-1])
        if not is_changed.all():  # A store may be initialized as a whole.
            self._has_repeated |= bool((is_changed & self._is_used).any())
            self._is_used |= is_changed
            if not self._has_repeated:
                self._sweep.append(checksums[is_changed])

    def _is_shift(self, earlier: NDArray[Any], later: NDArray[Any]) -> bool:
        """Return whether the earlier slots have moved toward the end, behind new ones."""
        offsets = np.flatnonzero(later == earlier[0])
        return len(later) >= MIN_SLOTS and any(
            np.array_equal(later[offset:], earlier[:-offset])
            and len(np.unique(later[offset:])) >= MIN_SHIFTED_VALUES
            and not np.array_equal(later[:offset], earlier[-offset:])
            for offset in offsets[offsets > self._max_logged][:MAX_WRITES]
        )

    def is_store(self, batch: int) -> bool:
        if self._has_shifted or not self._sweep or len(self._is_used) < MIN_SLOTS:
            return self._has_shifted
        swept = np.concatenate(self._sweep)
        if len(swept) <= self._max_logged * len(self._sweep) or (swept == swept[0]).all():  # A log, a mask or flags.
            return False
        if self._has_repeated:
            return len(self._sweep) > 1 and len(swept) >= max(MIN_SLOTS, MIN_SWEPT_SHARE * int(self._is_used.sum()))
        is_one_of_many_batches = batch == self._last_batch and MIN_SLOTS <= len(swept) <= len(self._is_used) / 4
        return len(self._sweep) > 1 or is_one_of_many_batches
