"""Secure aggregation by pairwise masking (docs/reference/protocol.md, section 11).

Each masked update looks like noise, and only the sum of the updates reveals anything.
"""

import hashlib
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import IO

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from swarmp2p.common.files import open_atomic_write
from swarmp2p.core.errors import ConfigError, InvalidUpdate
from swarmp2p.core.tensor_schema import ModelFileSchema, canonical_model_file_schema
from swarmp2p.core.types import Address, Digest, abi_word
from swarmp2p.ml.merge.chunk_layout import (
    TENSOR_ELEMENTS_PER_BATCH,
    ChunkedTensorReader,
    MemoryMappedModelFile,
    TensorElementRange,
    iter_tensor_element_batches,
    read_in_compute_dtype,
    tensors_by_name,
)
from swarmp2p.ml.merge.codecs import Wire
from swarmp2p.ml.merge.floats import FLOATS, LIMITS, TensorElementArray, as_compute_dtype, narrow
from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE
from swarmp2p.ml.tabular.scaling import is_scaler_tensor

MAX_FIXED_POINT_SUM = 2**30
"""The largest total that all members together may add to an element.

It is half of the int32 range, so that a corrupted sum can be detected.
"""
INTEGER_TENSOR_DELTA_CLIP_RANGE = 2.0**20
"""The largest distance from the head that a masked update can encode for an integer element."""


class CorruptedMaskedSumError(InvalidUpdate):
    """The error for a sum of masked updates that honest members cannot produce.

    The offending update cannot be identified, but `group` is the index of the group of updates that were masked
    together with it.
    """

    def __init__(self, group: int) -> None:
        super().__init__(
            "Secure aggregation produced an invalid sum, so at least one member's masked update does not follow the protocol."
        )
        self.group = group


class MaskedCodec(Wire):
    """The `masked` update codec, which implements secure aggregation with one masked int32 per element.

    Each element is e = rint(clip(x - h, ±range) w / top · 2^30 / (range n)) + masks, modulo 2^32. Here x is the trained
    value, h its value in the latest merged model, w the update's weight, top the cap on weights, and n the number of
    members that mask together. Their masks cancel, so the sum of their updates gives the weighted mean, which the merge
    rule sees as a single update.

    There is no error feedback, so whatever clipping and rounding remove is lost. The range is 2^20 for integers and 1
    for bools, and their means are rounded.
    """

    name = "masked"
    heads = 1
    keep = 2
    masked = True

    def __init__(self, clip_range: float = 1.0, weight_cap: int = 1, group: int = 1) -> None:
        self.clip_range = clip_range
        self.weight_cap = weight_cap
        self.group = group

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
            merged.append(_add_delta_to_global_model(dtype, head_values, delta))
        return merged

    def clip_range_for(self, dtype: str) -> float:
        """Return the largest change from the latest merged model that a masked update can encode for an element of
        `dtype`.
        """
        return self.clip_range if dtype in FLOATS else 1 if dtype == "BOOL" else INTEGER_TENSOR_DELTA_CLIP_RANGE


def _add_delta_to_global_model(
    dtype: str, head_values: TensorElementArray, delta: TensorElementArray
) -> TensorElementArray:
    """Return the global model's elements `head_values` plus `delta`, rounded to the stored dtype."""
    if dtype in FLOATS:
        values = as_compute_dtype(dtype, head_values).astype(np.float64) + delta
        np.clip(values, -LIMITS[dtype], LIMITS[dtype], out=values)
        merged = np.empty(head_values.size, MEAN_KERNELS_BY_DTYPE[dtype][0])
        narrow(dtype, values.astype(FLOATS[dtype]), merged)
        return merged
    if dtype == "BOOL":
        flags: TensorElementArray = ((head_values != 0) + delta > 0.5).astype(np.uint8)
        return flags
    return (head_values.astype(np.int64) + np.rint(delta).astype(np.int64)).astype(head_values.dtype)


@lru_cache(maxsize=8)
def _masked_update_schema(weights: ModelFileSchema) -> ModelFileSchema:
    return canonical_model_file_schema((tensor.name, "U32", tensor.shape) for tensor in weights.tensors)


@dataclass(frozen=True, slots=True)
class PairwiseMask:
    """A pseudorandom secure-aggregation mask that this member shares with one other member. One of them adds it, and
    the other subtracts it.
    """

    seed: Digest
    adds: bool


def derive_pairwise_mask_seed(
    shared: Iterable[bytes], salt: Digest, round_: int, head: Digest, roster: Iterable[tuple[Address, bytes]]
) -> Digest:
    """Derive the seed of a pairwise secure-aggregation mask from secrets that only the two members know.

    The seed also covers the round and its whole roster (the members whose updates the round merges), in ascending order
    of address, with the key that each member joined with. Two members that were shown different rosters therefore
    derive different masks.
    """
    members = b"".join(address + key for address, key in roster)
    return hashlib.sha256(b"".join([b"swarmp2p pair", *shared, salt, abi_word(round_), head, members])).digest()


def write_masked_update(
    codec: MaskedCodec,
    weights: IO[bytes],
    head: Path,
    schemas: tuple[ModelFileSchema, ModelFileSchema],
    out: Path,
    contribution: "MemberMaskingParameters",
) -> int:
    """Write a model update that is masked for secure aggregation, atomically and with only one batch of elements in
    memory.

    Args:
        codec: The codec, with its clipping range and weight cap.
        weights: The open file of the trained weights.
        head: The model from which the weights were trained.
        schemas: The schemas of the weights and of the model.
        out: The file to write.
        contribution: This member's weight, group size and masks.

    Returns:
        The number of floats that were clipped because they moved further from `head` than the codec's range.

    Raises:
        ConfigError: If the statistics of a feature scaler would be clipped.
    """
    weights_schema, model = schemas
    update, masks = codec.schema(weights_schema), [_AesMaskKeystream(mask) for mask in contribution.masks]
    trained, clipped = MemoryMappedModelFile(weights_schema, weights), 0
    fraction = min(contribution.weight, codec.weight_cap) / codec.weight_cap / contribution.members
    with head.open("rb") as head_file, open_atomic_write(out, flush=False) as file:
        head_reader = MemoryMappedModelFile(model, head_file)
        require_unclipped_scalers(codec, trained, head_reader)
        file.write(update.head)
        for mask in masks:
            mask.skip(len(update.head))
        for batch in iter_tensor_element_batches(update):
            part = TensorElementRange(tensors_by_name(weights_schema)[batch.tensor.name], batch.first, batch.count)
            delta = _delta_from_global_model(part, trained, head_reader)
            if part.tensor.dtype in FLOATS:
                clipped += int(np.count_nonzero(np.abs(delta) > codec.clip_range))
            encoded = _to_fixed_point(delta, codec.clip_range_for(part.tensor.dtype), fraction)
            for mask in masks:
                mask.add_to(encoded)
            file.write(encoded.data)
    return clipped


def require_unclipped_scalers(codec: MaskedCodec, trained: MemoryMappedModelFile, head: MemoryMappedModelFile) -> None:
    """Raise `ConfigError` if masking would clip a feature scaler's statistics, which no later round would correct."""
    shared = tensors_by_name(head.schema)
    for name, tensor in tensors_by_name(trained.schema).items():
        if tensor.dtype in FLOATS and is_scaler_tensor(name, shared) and (count := math.prod(tensor.shape)):
            changes = np.abs(_delta_from_global_model(TensorElementRange(tensor, 0, count), trained, head))
            if changes.max() > codec.clip_range:
                raise ConfigError(
                    f"Secure aggregation would clip the statistics of the scaled column {changes.argmax()} (from 0) in "
                    f"the tensor {name}. They differ by {changes.max():.3g} from the swarm's model, but `range` is "
                    f"{codec.clip_range:g}.",
                    "Check the column's unit. If it is right, create the swarm with a larger `range`, or at a site that "
                    "has typical values in this column, or let the script divide the column by a typical value.",
                )


@dataclass(frozen=True, slots=True)
class MemberMaskingParameters:
    """This member's parameters for secure aggregation: its update's weight, the number of members in the sum, and its
    pairwise masks.

    `masks` normally has one mask for every other member. If it is empty, the update holds the fixed-point values
    unmasked.
    """

    weight: int
    members: int
    masks: Sequence[PairwiseMask] = ()


def _delta_from_global_model(
    part: TensorElementRange, weights: MemoryMappedModelFile, head: MemoryMappedModelFile
) -> TensorElementArray:
    """Return the trained `weights` minus the global model `head` for the tensor range `part`, in float64."""
    if part.tensor.dtype in FLOATS:
        difference = read_in_compute_dtype(part, weights).astype(np.float64)
        return np.subtract(difference, read_in_compute_dtype(part, head), out=difference)
    stored = [file.read(part) for file in (weights, head)]
    if part.tensor.dtype == "BOOL":
        stored = [values != 0 for values in stored]
    trained, head_values = (values.astype(np.int64) for values in stored)
    return np.subtract(trained, head_values).astype(np.float64)


def _to_fixed_point(difference: TensorElementArray, clip_range: float, fraction: float) -> TensorElementArray:
    np.clip(difference, -clip_range, clip_range, out=difference)
    np.multiply(difference, fraction * (MAX_FIXED_POINT_SUM / clip_range), out=difference)
    np.rint(difference, out=difference)
    return difference.astype(np.int32).view(np.uint32)


class _AesMaskKeystream:
    """The pseudorandom values of a mask: the AES-128 counter-mode keystream, starting at the update's first byte."""

    def __init__(self, mask: PairwiseMask) -> None:
        self._add = np.add if mask.adds else np.subtract
        self._cipher = Cipher(algorithms.AES(mask.seed[:16]), modes.CTR(bytes(16))).encryptor()
        self._zeros = bytes(4 * TENSOR_ELEMENTS_PER_BATCH)
        self._out = bytearray(4 * TENSOR_ELEMENTS_PER_BATCH + 15)

    def skip(self, size: int) -> None:
        """Advance the keystream past `size` bytes that are not masked."""
        self._cipher.update(bytes(size))

    def add_to(self, elements: TensorElementArray) -> None:
        """Add or subtract the next mask values to or from `elements` in place, modulo 2^32."""
        size = elements.nbytes
        self._cipher.update_into(memoryview(self._zeros)[:size], self._out)
        self._add(elements, np.frombuffer(self._out, "<u4", elements.size), out=elements)
