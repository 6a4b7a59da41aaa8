"""Measuring and scaling an update, which is the difference between trained weights and the model that they started from.

All functions hold one batch of elements in memory at a time. No merge depends on their results, which may therefore
differ between machines.
"""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from functools import lru_cache
from typing import IO

import numpy as np

from swarmp2p.common.files import pwrite_all
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.merge.buffers import NON_TRAINABLE_METADATA_KEY, is_state_tensor, non_trainable_tensor_names
from swarmp2p.ml.merge.chunk_layout import (
    MemoryMappedModelFile,
    TensorElementReader,
    iter_tensor_element_batches,
    read_in_compute_dtype,
)
from swarmp2p.ml.merge.floats import FLOATS, TensorElementArray, narrow
from swarmp2p.ml.tabular.scaling import is_scaler_tensor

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

    Integers and bools have none. Nor do a feature scaler's floats, whose meaning depends on its integers, or
    those of the extra state, which have the data's units.
    """
    names = schema.by_name().keys()
    # Without a list, biases would count as non-trainable.
    untrained = non_trainable_tensor_names(schema) if NON_TRAINABLE_METADATA_KEY in schema.metadata else frozenset()
    roles = {}
    for tensor in schema.tensors:
        if tensor.dtype not in FLOATS or is_scaler_tensor(tensor.name, names) or is_state_tensor(tensor.name):
            continue
        if _RUNNING_STATISTIC_PATTERN.search(tensor.name):
            roles[tensor.name] = TensorRole.RUNNING_STATISTICS
        else:
            roles[tensor.name] = TensorRole.OTHER_STATE if tensor.name in untrained else TensorRole.TRAINED
    return roles


def measure_update(trained: TensorElementReader, start: TensorElementReader) -> dict[TensorRole, UpdateNorms]:
    """Return the norms of the trained tensors and of the running statistics, as far as there are any.

    Args:
        trained: The trained weights.
        start: The model that they started from, which may also have the state of a merge rule.
    """
    roles = tensor_roles(trained.schema)
    totals: dict[TensorRole, UpdateNorms] = {}
    for part in iter_tensor_element_batches(trained.schema):
        role = roles.get(part.tensor.name, TensorRole.OTHER_STATE)
        if role is TensorRole.OTHER_STATE:
            continue
        weights = read_in_compute_dtype(part, trained)
        base = read_in_compute_dtype(part, start)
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
