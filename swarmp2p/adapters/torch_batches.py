"""Endless iteration over PyTorch batches whose dataset may grow or shrink between two batches."""

import logging
from collections import deque
from collections.abc import Iterable, Iterator, Sized
from itertools import chain
from typing import Any

from torch.utils.data import (
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from swarmp2p.core.errors import ConfigError

_log = logging.getLogger(__name__)


def cycle_batches(batches: Iterable[Any]) -> Iterator[Any]:
    """Yield the batches of one epoch after another.

    Raises:
        ConfigError: If an epoch has no batch, or a sampler still draws rows that its dataset has lost.
    """
    epochs = _ResizableEpochs(batches) if _draws_indices(batches) else batches
    while True:
        is_empty = True
        for batch in _iterate_by_position(epochs) if isinstance(epochs, deque) else epochs:
            is_empty = False
            yield batch
        if is_empty:
            raise ConfigError(
                "The training data yielded no batches.",
                "Pass a DataLoader or a list, not a generator. If the dataset is smaller than one batch, do not "
                "set drop_last=True.",
            )


def discard_persistent_workers(loader: DataLoader[Any]) -> None:
    """Make the loader's next epoch start new worker processes, because each keeps its own copy of the dataset."""
    loader._iterator = None


def _draws_indices(batches: Iterable[Any]) -> bool:
    dataset = batches.dataset if isinstance(batches, DataLoader) else None
    return isinstance(dataset, Sized) and not isinstance(dataset, IterableDataset)


def _iterate_by_position(batches: deque[Any]) -> Iterator[Any]:
    """Yield the items of a deque, whose own iterator fails after any change."""
    position = 0
    while position < len(batches):
        yield batches[position]
        position += 1


class _ResizableEpochs:
    """The epochs of a `DataLoader`, which end early if the indices that it has drawn no longer suit its dataset."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        self._sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)
        self._size = len(loader.dataset)
        self._listed_rows = _count_listed_rows(self._sampler)
        self._resume_at = 0
        self._has_warned = False

    def __iter__(self) -> Iterator[Any]:
        dataset = self._loader.dataset
        if len(dataset) != self._size:
            self._follow_size(len(dataset))
        is_shuffled = isinstance(self._sampler, RandomSampler | WeightedRandomSampler | SubsetRandomSampler)
        first_row = self._resume_at if self._resume_at + (self._loader.batch_size or 0) <= self._size else 0
        self._resume_at = 0
        for count, batch in enumerate(self._iterate_from(first_row), 1):
            yield batch
            # Without shuffling, an epoch that restarted whenever the size changes might never reach the last rows.
            if len(dataset) < self._size or (len(dataset) > self._size and is_shuffled):
                if type(self._sampler) is SequentialSampler and self._loader.batch_size:
                    self._resume_at = first_row + count * self._loader.batch_size
                return

    def _iterate_from(self, first_row: int) -> Iterator[Any]:
        """Return the batches of a whole epoch, or those of an unshuffled one from `first_row` on."""
        loader = self._loader
        if not first_row:
            return iter(loader)
        loader.batch_sampler.sampler = range(first_row, self._size)
        try:
            batches = iter(loader)
            return chain([next(batches)], batches)  # The sampler is read when the first batch is drawn.
        finally:
            loader.batch_sampler.sampler = self._sampler

    def _follow_size(self, size: int) -> None:
        sampler, listed_rows = self._sampler, _count_listed_rows(self._sampler)
        if listed_rows is not None:
            attribute = "weights" if isinstance(sampler, WeightedRandomSampler) else "indices"
            change = f"The dataset's size has changed from {self._size} to {size}, but its {type(sampler).__name__}"
            hint = f"Update the sampler's `{attribute}` together with the dataset, or use shuffle=True instead."
            last_row = listed_rows - 1 if attribute == "weights" else max(sampler.indices, default=-1)
            if last_row >= size:
                raise ConfigError(f"{change} still draws row {last_row}.", hint)
            if size > self._size > last_row and listed_rows == self._listed_rows and not self._has_warned:
                self._has_warned = True
                _log.warning("%s draws none of the new rows. %s", change, hint)
        discard_persistent_workers(self._loader)
        self._size, self._listed_rows = size, listed_rows


def _count_listed_rows(sampler: Any) -> int | None:
    """Return the length of a sampler's own list of rows, or `None` if it has no such list."""
    if isinstance(sampler, WeightedRandomSampler):
        return len(sampler.weights)
    return len(sampler.indices) if isinstance(sampler, SubsetRandomSampler) else None
