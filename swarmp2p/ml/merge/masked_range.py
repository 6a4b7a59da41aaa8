"""Masked updates within a fixed range (docs/reference/protocol.md, section 11).

The statistics and the table model choose their sums to fit this range, and need only four bytes for each. Stored swarms
also train other models with it.
"""

import logging
import math
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path

import numpy as np

from swarmp2p.common.files import open_atomic_write
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.tensor_schema import ModelFileSchema, canonical_model_file_schema
from swarmp2p.ml.merge.chunk_layout import (
    ChunkedTensorReader,
    TensorElementRange,
    TensorElementReader,
    iter_tensor_element_batches,
    tensors_by_name,
)
from swarmp2p.ml.merge.floats import FLOATS, TensorElementArray
from swarmp2p.ml.merge.secure_aggregation import (
    CorruptedMaskedSumError,
    Declaration,
    MaskedCodec,
    MaskStream,
    PairwiseMask,
    add_changes,
    read_changes,
)
from swarmp2p.ml.tabular.scaling import is_scaler_tensor

_log = logging.getLogger(__name__)

MAX_FIXED_POINT_SUM = 2**30
"""The largest total that all members together may add to an element.

It is half of the int32 range, so that a corrupted sum can be detected.
"""
INTEGER_TENSOR_DELTA_CLIP_RANGE = 2.0**20
"""The largest distance from the head that a masked update can encode for an integer element."""


class MaskedRangeCodec(MaskedCodec):
    """The first version of the codec `masked`, with one masked int32 per element.

    Each element is e = rint(clip(x - h, ±range) w / top · 2^30 / (range n)) + masks, modulo 2^32. Here x is the trained
    value, h its value in the latest merged model, w the update's weight, top the cap on weights, and n the number of
    members that mask together. Their masks cancel, so the sum of their updates gives the weighted mean, which the merge
    rule sees as a single update.

    There is no error feedback, so whatever clipping and rounding remove is lost. The range is 2^20 for integers and 1
    for bools, and their means are rounded.
    """

    name = "masked"
    keep = 2

    def __init__(
        self, clip_range: float = 1.0, weight_cap: int = 1, group: int = 1, *, caps_weights: bool = True
    ) -> None:
        self.clip_range = clip_range
        self.weight_cap = weight_cap
        self.group = group
        self._caps_weights = caps_weights
        """Whether declared weights are capped. Otherwise, they only report a site's part of the data."""

    def declare(self, weight: int, trained: TensorElementReader, head: TensorElementReader) -> Declaration:
        return Declaration(min(weight, self.weight_cap) if self._caps_weights else weight)

    def weigh(self, own: Declaration, group: Sequence[Declaration]) -> int:
        others = sum(each.weight for each in group) - own.weight
        return min(own.weight, others) if self._caps_weights and others else own.weight

    def write(
        self,
        trained: TensorElementReader,
        head: TensorElementReader,
        out: Path,
        own: Declaration,
        group: Sequence[Declaration],
        masks: Sequence[PairwiseMask] = (),
    ) -> None:
        self.require_unclipped_scalers(trained, head)
        update = self.schema(trained.schema)
        streams = [MaskStream(mask) for mask in masks]
        fraction = min(self.weigh(own, group), self.weight_cap) / self.weight_cap / len(group)
        clipped = 0
        with open_atomic_write(out, flush=False) as file:
            file.write(update.head)
            for stream in streams:
                stream.skip(len(update.head))
            for batch in iter_tensor_element_batches(update):
                part = TensorElementRange(tensors_by_name(trained.schema)[batch.tensor.name], batch.first, batch.count)
                changes = read_changes(part, trained, head)
                if part.tensor.dtype in FLOATS:
                    clipped += int(np.count_nonzero(np.abs(changes) > self.clip_range))
                encoded = _to_fixed_point(changes, self.clip_range_for(part.tensor.dtype), fraction)
                for stream in streams:
                    stream.add_to(encoded)
                file.write(encoded.data)
        if clipped:
            _log.warning(
                "Clipped the changes of %d weights to this swarm's `range` of %g. A new swarm with "
                'rule = "weighted_mean;codec=masked" clips nothing.',
                clipped,
                self.clip_range,
            )

    def require_unclipped_scalers(self, trained: TensorElementReader, head: TensorElementReader) -> None:
        """Raise `ConfigError` if masking would clip a feature scaler's statistics, which no later round would correct."""
        shared = tensors_by_name(head.schema)
        for name, tensor in tensors_by_name(trained.schema).items():
            if tensor.dtype in FLOATS and is_scaler_tensor(name, shared) and (count := math.prod(tensor.shape)):
                changes = np.abs(read_changes(TensorElementRange(tensor, 0, count), trained, head))
                if changes.max() > self.clip_range:
                    raise ConfigError(
                        f"Secure aggregation would clip the statistics of the scaled column {changes.argmax()} (from 0) in "
                        f"the tensor {name}. They differ by {changes.max():.3g} from the swarm's model, but `range` is "
                        f"{self.clip_range:g}.",
                        "Check the column's unit. If it is right, create a new swarm with "
                        'rule = "weighted_mean;codec=masked", which clips nothing.',
                    )

    def schema(self, weights: ModelFileSchema) -> ModelFileSchema:
        return _masked_update_schema(weights)

    def merged_weights(self, weights: Sequence[int], groups: Sequence[Sequence[int]]) -> Sequence[int]:
        return [sum(min(weights[index], self.weight_cap) for index in group) for group in groups]

    def read_all(
        self,
        updates: Sequence[ChunkedTensorReader],
        parts: Sequence[TensorElementRange],
        head: ChunkedTensorReader | None,
        weights: Sequence[int],
        groups: Sequence[Sequence[int]],
    ) -> list[TensorElementArray]:
        """Sum each group of updates that were masked together, so that their masks cancel, and return each group's
        weighted mean.

        Raises:
            CorruptedMaskedSumError: An update was not masked as agreed, or exceeds the clipping range.
        """
        assert head is not None
        dtype, head_values, merged = parts[0].tensor.dtype, head.read(parts), list[TensorElementArray]()
        for group_index, (group, group_weight) in enumerate(
            zip(groups, self.merged_weights(weights, groups), strict=True)
        ):
            total = np.zeros(head_values.size, np.uint32)
            for index in group:
                np.add(total, updates[index].read(parts), out=total)
            sums = total.view(np.int32)
            if max(int(sums.max()), -int(sums.min())) > MAX_FIXED_POINT_SUM + len(group):
                raise CorruptedMaskedSumError(group_index)
            delta = sums.astype(np.float64) * (
                self.clip_range_for(dtype) * len(group) * self.weight_cap / (MAX_FIXED_POINT_SUM * group_weight)
            )
            merged.append(add_changes(dtype, head_values, delta))
        return merged

    def clip_range_for(self, dtype: str) -> float:
        """Return the largest change from the latest merged model that a masked update can encode for an element of
        `dtype`.
        """
        return self.clip_range if dtype in FLOATS else 1 if dtype == "BOOL" else INTEGER_TENSOR_DELTA_CLIP_RANGE


@lru_cache(maxsize=8)
def _masked_update_schema(weights: ModelFileSchema) -> ModelFileSchema:
    return canonical_model_file_schema((tensor.name, "U32", tensor.shape) for tensor in weights.tensors)


def _to_fixed_point(difference: TensorElementArray, clip_range: float, fraction: float) -> TensorElementArray:
    np.clip(difference, -clip_range, clip_range, out=difference)
    np.multiply(difference, fraction * (MAX_FIXED_POINT_SUM / clip_range), out=difference)
    np.rint(difference, out=difference)
    return difference.astype(np.int32).view(np.uint32)
