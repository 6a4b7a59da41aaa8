"""Measuring and scaling an update, which is the difference between trained weights and the model that they started from.

All functions hold one batch of elements in memory at a time. No merge depends on their results, which may therefore
differ between machines.
"""

import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from functools import lru_cache
from typing import IO

import numpy as np

from swarmp2p.common.files import pwrite_all
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.merge.buffers import NON_TRAINABLE_METADATA_KEY, non_trainable_tensor_names
from swarmp2p.ml.merge.chunk_layout import (
    TENSOR_ELEMENTS_PER_BATCH,
    MemoryMappedModelFile,
    TensorElementRange,
    TensorElementReader,
    iter_tensor_element_batches,
    read_in_compute_dtype,
)
from swarmp2p.ml.merge.floats import FLOATS, TensorElementArray, as_compute_dtype, narrow
from swarmp2p.ml.tabular.scaling import is_scaler_tensor

SAMPLED_BATCHES = 16
"""The approximate number of batches in a sample of a large model, besides the first batch of each tensor."""
SKETCH_ELEMENTS = 4096
"""The approximate number of elements in the result of `sketch_weights`."""

_RUNNING_STATISTIC_PATTERN = re.compile(r"(running|moving)_(mean|var)")


class TensorRole(Enum):
    """The kind of values in a float tensor. Sizes are compared only within one kind."""

    TRAINED = auto()
    RUNNING_STATISTICS = auto()
    """The means and variances of normalization layers, which have the data's units."""
    OTHER_STATE = auto()
    """Any other non-trainable tensor, such as a control variate. It is never measured, but is scaled with the rest."""


@dataclass(frozen=True, slots=True)
class UpdateNorms:
    """The Euclidean norms of some elements of an update, and of the same elements of the model that it started from."""

    change: float
    model: float


@lru_cache(maxsize=8)
def tensor_roles(schema: ModelFileSchema) -> Mapping[str, TensorRole]:
    """Return the role of each tensor that may be scaled.

    Integers and bools have none. Nor do a feature scaler's floats, whose meaning depends on its integers.
    """
    names = schema.by_name().keys()
    # Without a list, biases would count as non-trainable.
    untrained = non_trainable_tensor_names(schema) if NON_TRAINABLE_METADATA_KEY in schema.metadata else frozenset()
    roles = {}
    for tensor in schema.tensors:
        if tensor.dtype not in FLOATS or is_scaler_tensor(tensor.name, names):
            continue
        if _RUNNING_STATISTIC_PATTERN.search(tensor.name):
            roles[tensor.name] = TensorRole.RUNNING_STATISTICS
        else:
            roles[tensor.name] = TensorRole.OTHER_STATE if tensor.name in untrained else TensorRole.TRAINED
    return roles


def sample_batches(schema: ModelFileSchema) -> Iterator[TensorElementRange]:
    """Yield evenly spaced batches of every tensor. For a model of up to a million elements, these are all batches."""
    stride = max(1, _count_elements(schema) // (SAMPLED_BATCHES * TENSOR_ELEMENTS_PER_BATCH))
    for part in iter_tensor_element_batches(schema):
        if part.first // TENSOR_ELEMENTS_PER_BATCH % stride == 0:
            yield part


def measure_update(
    schema: ModelFileSchema,
    parts: Iterable[TensorElementRange],
    read_weights: Callable[[TensorElementRange], TensorElementArray],
    read_base: Callable[[TensorElementRange], TensorElementArray],
) -> dict[TensorRole, UpdateNorms]:
    """Return the norms of an update's trained tensors and of its running statistics, as far as `parts` has any.

    Args:
        schema: The schema of the learners' weights.
        parts: The elements to measure.
        read_weights: A function that returns trained weights in their stored dtype.
        read_base: A function that returns the same elements of the model that they started from.
    """
    roles = tensor_roles(schema)
    totals: dict[TensorRole, UpdateNorms] = {}
    for part in parts:
        role = roles.get(part.tensor.name, TensorRole.OTHER_STATE)
        if role is TensorRole.OTHER_STATE:
            continue
        weights = as_compute_dtype(part.tensor.dtype, read_weights(part))
        base = as_compute_dtype(part.tensor.dtype, read_base(part))
        total = totals.get(role, UpdateNorms(0.0, 0.0))
        with np.errstate(all="ignore"):
            totals[role] = UpdateNorms(
                math.hypot(total.change, _norm(weights - base)), math.hypot(total.model, _norm(base))
            )
    return totals


def _norm(values: TensorElementArray) -> float:
    """Return the Euclidean norm. `np.dot` is avoided, because it may start threads."""
    square = float(np.einsum("i,i->", values, values))
    if math.isinf(square):  # Valid weights have squares that float32 cannot hold.
        square = float(np.square(values, dtype=np.float64).sum())
    return math.sqrt(square)


def sketch_weights(schema: ModelFileSchema, weights: TensorElementReader) -> TensorElementArray:
    """Return evenly spaced elements of the tensors that have a role, as a small float64 array."""
    roles = tensor_roles(schema)
    stride = max(1, _count_elements(schema) // SKETCH_ELEMENTS)
    parts = (part for part in iter_tensor_element_batches(schema) if part.tensor.name in roles)
    return np.concatenate([read_in_compute_dtype(part, weights)[::stride].astype(np.float64) for part in parts])


def _count_elements(schema: ModelFileSchema) -> int:
    return sum(math.prod(tensor.shape) for tensor in schema.tensors)


def scale_update(file: IO[bytes], schema: ModelFileSchema, base: TensorElementReader, factor: float) -> None:
    """Overwrite the weights in the open, flushed `file` with `base` plus `factor` times their difference from it.

    Tensors without a role keep their values.
    """
    roles, weights = tensor_roles(schema), MemoryMappedModelFile(schema, file)
    for part in iter_tensor_element_batches(schema):
        if part.tensor.name not in roles:
            continue
        start = read_in_compute_dtype(part, base)
        stored = np.empty_like(weights.read(part))
        with np.errstate(all="ignore"):
            scaled = start + (read_in_compute_dtype(part, weights) - start) * start.dtype.type(factor)
            narrow(part.tensor.dtype, scaled, stored)
        pwrite_all(file.fileno(), stored.data.cast("B"), part.tensor.start + part.first * stored.itemsize)
