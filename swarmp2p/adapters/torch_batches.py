"""Endless iteration over PyTorch batches whose dataset may grow or shrink between two batches."""

import logging
import math
from collections import deque
from collections.abc import Iterable, Iterator, Sized
from itertools import chain, islice
from typing import Any, cast

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from swarmp2p.adapters.earlier_batches import locate_batch
from swarmp2p.adapters.torch_rows import find_length
from swarmp2p.core.errors import ConfigError

_log = logging.getLogger(__name__)

GROWTH_FOR_NEW_SHUFFLE = 0.1
"""The growth of a dataset at which a shuffled epoch ends early. Shuffling a million rows takes as long as many batches."""


def cycle_batches(batches: Iterable[Any], earlier_batches: int = 0) -> Iterator[Any]:
    """Yield the batches of one epoch after another, from the place that `earlier_batches` batches would have reached.

    Raises:
        ConfigError: If an epoch has no batch, or a sampler still draws rows that its dataset has lost.
    """
    epochs = _ResizableEpochs(batches) if _draws_indices(batches) else batches
    if earlier_batches and (rest := _finish_earlier_epoch(batches, epochs, earlier_batches)) is not None:
        yield from rest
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


def _finish_earlier_epoch(batches: Iterable[Any], epochs: Iterable[Any], earlier_batches: int) -> Iterator[Any] | None:
    """Return the rest of the epoch that a restart has interrupted, or None to start a new one."""
    if isinstance(batches, deque):  # A buffer of recent batches has no fixed order to continue in.
        return None
    if not (length := find_length(batches)):
        if isinstance(batches, DataLoader):
            _log.warning(
                "The DataLoader has no length, so this member cannot skip the batches of earlier rounds. Unless it "
                "reads a live stream, shuffle its data with another seed at each start, or give its dataset a length."
            )
        return None
    if isinstance(epochs, _ResizableEpochs):
        return epochs.continue_after(earlier_batches)
    return islice(batches, earlier_batches % length, None)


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


class _EmptyRows(Dataset[None]):
    def __getitem__(self, index: Any) -> None:
        return None


class _ResizableEpochs:
    """The epochs of a `DataLoader`, which end early if the indices that it has drawn no longer suit its dataset."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        self._sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)
        self._size = len(loader.dataset)
        self._listed_rows = _count_listed_rows(self._sampler)
        self._resume_at = 0
        self._has_warned = False

    def continue_after(self, earlier_batches: int) -> Iterator[Any]:
        """Draw the shuffles of the earlier epochs without loading data, and return the rest of the interrupted one."""
        loader = self._loader
        epochs, offset = locate_batch(earlier_batches, len(loader), self._size)
        sampling: dict[str, Any]
        if loader.batch_sampler is None:
            sampling = {"sampler": loader.sampler, "batch_size": None}
        else:
            sampling = {"batch_sampler": loader.batch_sampler}
        empty_loader = DataLoader(_EmptyRows(), collate_fn=bool, generator=loader.generator, **sampling)
        for _ in range(epochs):
            deque(islice(empty_loader, len(loader) + 1), maxlen=0)  # Some samplers have a length, but never end.
        if isinstance(
            getattr(loader, "iteration", None), int
        ):  # Accelerate's loader seeds its sampler with this count.
            loader.set_epoch(loader.iteration + epochs)
        if type(loader.batch_sampler) is not BatchSampler:
            return islice(self, offset, None)
        return self._iterate_epoch(offset * loader.batch_sampler.batch_size)

    def __iter__(self) -> Iterator[Any]:
        return self._iterate_epoch()

    def _iterate_epoch(self, skipped_rows: int = 0) -> Iterator[Any]:
        dataset = self._loader.dataset
        if len(dataset) != self._size:
            self._follow_size(len(dataset))
        is_shuffled = isinstance(self._sampler, RandomSampler | WeightedRandomSampler | SubsetRandomSampler)
        first_row = self._resume_at if self._resume_at + (self._loader.batch_size or 0) <= self._size else 0
        first_row = first_row or skipped_rows
        self._resume_at = 0
        # Without shuffling, an epoch that restarted whenever the dataset grows might never reach the last rows.
        max_size = self._size * (1 + GROWTH_FOR_NEW_SHUFFLE) if is_shuffled else math.inf
        for count, batch in enumerate(self._iterate_from(first_row), 1):
            yield batch
            if not self._size <= len(dataset) <= max_size:
                if type(self._sampler) is SequentialSampler and self._loader.batch_size:
                    self._resume_at = first_row + count * self._loader.batch_size
                return

    def _iterate_from(self, first_row: int) -> Iterator[Any]:
        """Return the batches of a whole epoch, or only those after the sampler's first `first_row` draws."""
        loader = self._loader
        if not first_row:
            return cast(Iterator[Any], iter(loader))
        loader.batch_sampler.sampler = islice(self._sampler, first_row, None)
        try:
            batches = iter(loader)
            return chain([*islice(batches, 1)], batches)  # The sampler is read when the first batch is drawn.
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
