"""The number of rows that a PyTorch loader can reach, which is a member's default weight.

PyTorch's samplers and plain lists state their rows. Any other sampler is only asked for its attributes, because drawing
from it could take as long as an epoch, and could change what it draws next.
"""

import logging
from collections.abc import Mapping, Sequence, Sized
from contextlib import suppress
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
from swarmp2p.adapters.torch_wrappers import inherits, unwrap_loader
from swarmp2p.core.errors import ConfigError

_log = logging.getLogger(__name__)

_KNOWN_SAMPLER_PACKAGES = ("torch", "accelerate", "lightning", "pytorch_lightning")


class RowCounter:
    """A counter of the rows in use, which counts again only when the dataset or the sampler has changed."""

    def __init__(self, *, warns: bool = True) -> None:
        self._version: object = None
        self._rows = 0
        self.is_exact = True
        """Whether the sampler has stated the latest count, which is otherwise the dataset's length."""
        self._has_warned = not warns

    def count(self, loader: Any, dataset: Any = None) -> int:
        """Return the number of distinct rows that `loader` can draw, on all ranks together.

        Args:
            loader: A `DataLoader`, or any other iterable of batches.
            dataset: The data behind it, if the loader's own `dataset` is missing or holds only this rank's part.

        Raises:
            ConfigError: If the dataset has no length.
        """
        loader = unwrap_loader(loader)
        own_dataset: Any = getattr(loader, "dataset", None)
        draws_rows = isinstance(loader, DataLoader) and not isinstance(own_dataset, IterableDataset)
        size = _measure(own_dataset if draws_rows or dataset is None else dataset)
        if not draws_rows:
            return size
        sampler = _find_sampler(loader)
        listed = getattr(sampler, "indices", getattr(sampler, "weights", sampler))
        version = size, id(listed), find_length(listed)
        if version != self._version:
            rows = _count_reachable_rows(sampler, size)
            self.is_exact = rows is not None
            if rows is None and _count_draws(loader) != size:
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
        loader = unwrap_loader(loader)
        if not _collates_rows(loader) or isinstance(loader.dataset, IterableDataset):
            return None
        if find_length(loader.dataset) is None:
            return None
        rows = self._counter.count(loader)
        # A sampler that does not state its rows may have no more of them than it draws in an epoch.
        return rows if self._counter.is_exact else min(rows, _count_draws(loader) or rows)


def count_batch_rows(loader: Any, batch: Any) -> int | None:
    """Return the number of rows in a batch that `loader` has yielded, or None if that cannot be told."""
    loader = unwrap_loader(loader)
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


def _count_reachable_rows(sampler: Any, size: int) -> int | None:
    """Return the number of distinct rows that a sampler states, or None if it does not."""
    if _is_known(sampler, SequentialSampler, RandomSampler):
        return len(sampler.data_source)
    if _is_known(sampler, SubsetRandomSampler):
        return _count_distinct_rows(sampler.indices)
    if _is_known(sampler, WeightedRandomSampler):
        return int(torch.as_tensor(sampler.weights, device="cpu").count_nonzero())
    if _is_known(sampler, DistributedSampler):  # Some programs use it to deal one dataset to several sites.
        return len(sampler.dataset) if sampler.num_replicas == world_size() else len(sampler) * world_size()
    listed = sampler if isinstance(sampler, torch.Tensor) else getattr(sampler, "indices", sampler)
    if listed is not sampler and (find_length(listed) or 0) < (find_length(sampler) or 1):
        return None  # It fills or empties that list while it draws.
    rows = _count_distinct_rows(listed)
    # On several ranks, it may list only this rank's part.
    return rows if rows == size or world_size() == 1 else None


def _count_distinct_rows(listed: Any) -> int | None:
    """Return the number of distinct rows in a list of indices or of batches, or None if `listed` is no such list."""
    if isinstance(listed, range):
        return len(listed)
    items = listed.tolist() if isinstance(listed, torch.Tensor | np.ndarray) else listed
    if not isinstance(items, Sequence):
        return None
    if not items or isinstance(items[0], int | str | tuple):
        with suppress(TypeError):
            return len(set(items))
    rows: set[object] = set()
    for item in items:
        value = item.tolist() if hasattr(item, "tolist") else item
        try:
            rows.update(value if isinstance(value, list | range) else [value])
        except TypeError:  # The dataset takes other keys than indices.
            return None
    return len(rows)


def _count_draws(loader: DataLoader[Any]) -> int | None:
    """Return the number of rows that a loader's sampler says it draws in an epoch, on all ranks together."""
    sampler = _find_sampler(loader)
    draws = find_length(sampler)
    if sampler is loader.batch_sampler:
        batch_size = getattr(sampler, "batch_size", None)
        draws = getattr(sampler, "num_samples", draws * batch_size if draws and isinstance(batch_size, int) else None)
    if not isinstance(draws, int):
        return None
    return draws if draws == find_length(loader.dataset) else draws * world_size()
