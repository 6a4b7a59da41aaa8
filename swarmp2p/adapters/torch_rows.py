"""The number of rows that a PyTorch loader can reach, which is a member's default weight."""

import copy
import logging
import random
from collections.abc import Iterable, Iterator, Mapping, Sized
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from swarmp2p.adapters.torch_distributed import world_size
from swarmp2p.adapters.torch_wrappers import inherits
from swarmp2p.core.errors import ConfigError

_log = logging.getLogger(__name__)

MAX_DRAWS_PER_ROW = 10
"""The draws after which an unknown sampler has shown its rows. A uniform one has then missed one row in 20,000."""
_KNOWN_SAMPLER_PACKAGES = ("torch", "accelerate", "lightning", "pytorch_lightning")


class RowCounter:
    """A counter of the rows in use, which counts again only when the dataset or the sampler has changed."""

    def __init__(self, *, warns: bool = True) -> None:
        self._version: object = None
        self._rows = 0
        self._has_warned = not warns

    def count(self, loader: Any, dataset: Any = None) -> int:
        """Return the number of distinct rows that `loader` can draw, on all ranks together.

        Args:
            loader: A `DataLoader`, or any other iterable of batches.
            dataset: The data behind it, if the loader's own `dataset` is missing or holds only this rank's part.

        Raises:
            ConfigError: If the dataset has no length.
        """
        own_dataset: Any = getattr(loader, "dataset", None)
        draws_rows = isinstance(loader, DataLoader) and not isinstance(own_dataset, IterableDataset)
        size = _measure(own_dataset if draws_rows or dataset is None else dataset)
        if not draws_rows:
            return size
        sampler = _find_sampler(loader)
        listed = getattr(sampler, "indices", getattr(sampler, "weights", sampler))
        version = size, id(listed), find_length(listed)
        if version != self._version:
            rows = _count_reachable_rows(sampler, own_dataset, size)
            if rows is None:
                self._ask_for_weight(sampler, size)
            self._rows = size if rows is None else min(rows, size)
            self._version = version
        return self._rows

    def _ask_for_weight(self, sampler: Any, size: int) -> None:
        if not self._has_warned:
            self._has_warned = True
            _log.warning(
                "Cannot tell how many rows the sampler %s draws from, so this site's weight is the length of its "
                "dataset, %d. Pass the number of training samples as weight=….",
                type(sampler).__name__,
                size,
            )


class KnownRows:
    """A counter of a loader's rows for the site's minimum, which does not guess and has no effect on the weight."""

    def __init__(self) -> None:
        self._counter = RowCounter(warns=False)

    def count(self, loader: Any) -> int | None:
        """Return the number of rows that `loader` can draw, or None if the items of its dataset may be whole batches."""
        if not _collates_rows(loader) or isinstance(loader.dataset, IterableDataset):
            return None
        return None if find_length(loader.dataset) is None else self._counter.count(loader)


def count_batch_rows(loader: Any, batch: Any) -> int | None:
    """Return the number of rows in a batch that `loader` has yielded, or None if that cannot be told."""
    length = _find_leading_length(batch)
    if not _collates_rows(loader):
        return length if isinstance(loader, Sized) and not isinstance(loader, DataLoader) else None
    # A custom collation may put another dimension first, and only an epoch's last batch is shorter than the others.
    size: int | None = loader.batch_size or getattr(loader.batch_sampler, "batch_size", None)
    return min(filter(None, (length, size)), default=None)


def _collates_rows(loader: Any) -> bool:
    return isinstance(loader, DataLoader) and loader.batch_sampler is not None


def _find_leading_length(batch: Any) -> int | None:
    """Return the longest first dimension of the tensors in a batch."""
    if isinstance(batch, torch.Tensor):
        return len(batch) if batch.ndim else None
    if not isinstance(batch, Mapping | tuple | list):
        return None
    parts = batch.values() if isinstance(batch, Mapping) else batch
    return max(filter(None, map(_find_leading_length, parts)), default=None)


def find_length(items: Any) -> int | None:
    """Return the length of `items`, or None if it has none. A `DataLoader` has `__len__` in either case."""
    with suppress(TypeError, NotImplementedError):
        return len(items)
    return None


def _measure(dataset: Any) -> int:
    if (size := find_length(dataset)) is None:
        raise ConfigError(
            "Cannot determine the number of training samples, because the batches have no dataset with a length.",
            "Pass the number of samples as weight=….",
        )
    return size


def _is_known(sampler: Any, *classes: type) -> bool:
    """Return whether a sampler has one of the classes, and its user has not changed how it draws."""
    module: str = getattr(getattr(type(sampler), "__iter__", None), "__module__", "")
    return isinstance(sampler, classes) and module.partition(".")[0] in _KNOWN_SAMPLER_PACKAGES


def _find_sampler(loader: DataLoader[Any]) -> Any:
    """Return the sampler that chooses a loader's rows, without those that only group them or deal them to ranks."""
    sampler: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    while True:
        if _is_known(sampler, BatchSampler):  # Accelerate's batch samplers wrap another one.
            sampler = sampler.batch_sampler if hasattr(sampler, "batch_sampler") else sampler.sampler
        elif inherits(sampler, "DistributedSamplerWrapper") and hasattr(sampler.dataset, "_sampler"):  # Lightning's.
            sampler = sampler.dataset._sampler
        else:
            return sampler


def _count_reachable_rows(sampler: Any, dataset: Any, size: int) -> int | None:
    if _is_known(sampler, SequentialSampler, RandomSampler):
        return len(sampler.data_source)
    if _is_known(sampler, SubsetRandomSampler):
        return len({*_to_rows(sampler.indices)})
    if _is_known(sampler, WeightedRandomSampler):
        return int(torch.as_tensor(sampler.weights, device="cpu").count_nonzero())
    if _is_known(sampler, DistributedSampler):  # Some programs use it to deal one dataset to several sites.
        return len(sampler.dataset) if sampler.num_replicas == world_size() else len(sampler) * world_size()
    try:
        rows = _observe_rows(sampler, dataset, size)
    except Exception as error:  # The sampler is the user's code, and may not allow a copy.
        _log.debug("Cannot observe the sampler", exc_info=error)
        return None
    # On several ranks, it may draw only this rank's part.
    return rows if rows == size or (rows and world_size() == 1) else None


def _observe_rows(sampler: Any, dataset: Sized, size: int) -> int:
    """Draw from a copy of an unknown sampler, without loading any data, and count the distinct rows."""
    if iter(sampler) is sampler:
        raise TypeError("Drawing from an iterator would use it up.")
    twin = copy.deepcopy(sampler, {id(dataset): dataset})
    seen: set[object] = set()
    remaining = MAX_DRAWS_PER_ROW * size
    with _preserving_random_state():
        while remaining and len(seen) < size:
            before = remaining
            for row in islice(_to_rows(twin), remaining):
                seen.add(row)
                remaining -= 1
                if len(seen) == size:
                    break
            if remaining == before:
                break
    return len(seen)


def _to_rows(drawn: Iterable[Any]) -> Iterator[object]:
    """Yield the rows among a sampler's items, which may be batches or tensors."""
    for item in drawn.tolist() if hasattr(drawn, "tolist") else drawn:
        value = item.tolist() if hasattr(item, "tolist") else item
        if isinstance(value, list | range):
            yield from _to_rows(value)
        else:
            yield value


@contextmanager
def _preserving_random_state() -> Iterator[None]:
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    try:
        with torch.random.fork_rng(devices=()):
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
