"""Masked updates without a range or a cap on weights, the codec `masked.2` (docs/reference/protocol.md, section 11).

Masks cancel only among integers, so a group must agree on a *step* before anyone has seen another's update. Each member
therefore declares a power of two that bounds the changes of its large tensors. The step is the finest with which the
weighted sum of those bounds fits into an integer.

Invariants:

* No sum can wrap around, so nothing is clipped, and no weight is capped.
* Rounding is random and unbiased, so a site with a tiny share still counts. An unchanged element stays unchanged.
* The same weights give the same integers, because the changes themselves seed the rounding.
* Where 16 bits would blur a part of the model, a second word holds the *fraction* of a step. Otherwise that word is an
  unmasked zero, which takes no time to send.
* All other tensors need no step. They have 64 bits before the point, and 54 after it.

For example, three members with the weights 8, 1 and 1 change an element by 0, 1 and 1. They declare 2^-127, 2 and 2, so
with 16 bits the step is 0.4 / 32,764. They send 0, 8,191 and 8,191, whose sum stands for 0.2.
"""

import math
import struct
import zlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

import numpy as np

from swarmp2p.common.files import open_atomic_write
from swarmp2p.core.errors import InvalidUpdate
from swarmp2p.core.tensor_schema import ITEM_SIZE_BY_DTYPE, ModelFileSchema, TensorHeaderEntry, TensorSpec
from swarmp2p.ml.merge.alignment import (
    TENSOR_NAME_OFFSET_SEPARATOR,
    chunk_aligned_update_schema,
    split_range_at_section_boundaries,
)
from swarmp2p.ml.merge.buffers import large_trained_tensor_names
from swarmp2p.ml.merge.chunk_layout import (
    TENSOR_ELEMENTS_PER_BATCH,
    ChunkedTensorReader,
    TensorElementRange,
    TensorElementReader,
    iter_tensor_element_batches,
    tensors_by_name,
)
from swarmp2p.ml.merge.floats import FLOATS, TensorElementArray
from swarmp2p.ml.merge.masked_precision import has_fine_detail, is_thin
from swarmp2p.ml.merge.secure_aggregation import (
    CorruptedMaskedSumError,
    Declaration,
    MaskedCodec,
    MaskStream,
    PairwiseMask,
    add_changes,
    read_changes,
)

MIN_EXPONENT = -127
"""The lowest exponent that a member declares. A byte holds this one and the next 255."""
STEP_SUFFIX = ":step"
"""The suffix of the tensor with a piece's step. It is masked too, so its sum shows whether the masks have cancelled."""
FRACTION_SUFFIX = ":fraction"
"""The suffix of the tensor with the fractions of a piece's 16-bit steps."""
FRACTION_UNIT = 2.0**-54
"""The value of 1 in the second word of an exact element. The fractions of 256 members add up to less than 2^63."""
MAX_EXACT_CHANGE = 2.0**62
_MAX_STEP_CODE = (1023 + 128) << 20
"""The upper half of the float64 2^128, which exceeds any step."""


class MaskedGridCodec(MaskedCodec):
    """The codec whose large trained tensors have `bits` bits per element, which is 16 or 64, besides any fractions."""

    name = "masked.2"
    keep = 3
    padded = True

    def __init__(self, bits: int, group: int = 1) -> None:
        self.bits = bits
        self.group = group

    def schema(self, weights: ModelFileSchema) -> ModelFileSchema:
        return _lay_out_update(weights, self.bits)

    def pieces(self, update: ModelFileSchema, part: TensorElementRange) -> Iterable[TensorElementRange]:
        return split_range_at_section_boundaries(update, part)

    def sources(self, update: ModelFileSchema, part: TensorElementRange) -> list[TensorElementRange]:
        return [source for piece in self.pieces(update, part) for source in _locate(update, piece)]

    def sent(self, update: ModelFileSchema) -> int:
        """Return the payload size of an update in a round without fractions."""
        fractions = (tensor for tensor in update.tensors if tensor.name.endswith(FRACTION_SUFFIX))
        return super().sent(update) - sum(tensor.stop - tensor.start for tensor in fractions)

    def merged_weights(self, weights: Sequence[int], groups: Sequence[Sequence[int]]) -> Sequence[int]:
        return [sum(weights[index] for index in group) for group in groups]

    # A member's side

    def declare(self, weight: int, trained: TensorElementReader, head: TensorElementReader) -> Declaration:
        large = large_trained_tensor_names(trained.schema)
        bounds: dict[TensorHeaderEntry, float] = {}
        for part in iter_tensor_element_batches(trained.schema):
            changes = read_changes(part, trained, head)
            largest = max(float(changes.max()), -float(changes.min()))
            if part.tensor.name in large:
                bounds[part.tensor] = max(bounds.get(part.tensor, 0.0), largest)
            elif largest >= MAX_EXACT_CHANGE:
                raise InvalidUpdate(
                    f"Tensor {part.tensor} has changed by {largest:.3g}, but secure aggregation can add up changes "
                    f"only below {MAX_EXACT_CHANGE:.3g}.",
                    "Check whether training has diverged. If such values are expected, express them in a larger unit.",
                )
        bound = max(bounds.values(), default=0.0)
        exponent = max(MIN_EXPONENT, math.frexp(bound)[1]) if bound else MIN_EXPONENT
        return Declaration(weight, exponent, needs_fractions=self.bits == 16 and has_fine_detail(trained, bounds))

    def bind(self, group: Sequence[Declaration]) -> bytes:
        """Return the weights. Members who were shown different ones could otherwise add up to one member's update."""
        return b"".join(each.weight.to_bytes(4) for each in group)

    def write(
        self,
        trained: TensorElementReader,
        head: TensorElementReader,
        out: Path,
        own: Declaration,
        group: Sequence[Declaration],
        masks: Sequence[PairwiseMask] = (),
    ) -> None:
        update = self.schema(trained.schema)
        streams = [MaskStream(mask) for mask in masks]
        encoder = _Encoder(
            trained,
            head,
            share=own.weight / sum(each.weight for each in group),
            step_code=self._choose_step_code(group),
            members=len(group),
            all_need_fractions=any(each.needs_fractions for each in group),
        )
        with open_atomic_write(out, flush=False) as file:
            file.write(update.head)
            for tensor in update.tensors:
                if encoder.is_unused(tensor):  # Such a tensor is not masked, so that it compresses.
                    file.write(bytes(tensor.stop - tensor.start))
                    continue
                for integers in encoder.encode(tensor):
                    for stream in streams:
                        stream.add_to(integers)
                    file.write(integers.data)

    def _choose_step_code(self, group: Sequence[Declaration]) -> int:
        """Return the upper half of the step as a float64, rounded up. Each member gets one spare level for rounding."""
        bounds = sum(each.weight << (each.exponent or 0) - MIN_EXPONENT for each in group)
        levels = min(2 ** (self.bits - 1), 2**62) - 1 - len(group)
        step = bounds / (sum(each.weight for each in group) * levels << -MIN_EXPONENT)
        return int.from_bytes(struct.pack(">d", step)[:4]) + 1

    # A merger's side

    def read_all(
        self,
        updates: Sequence[ChunkedTensorReader],
        parts: Sequence[TensorElementRange],
        head: ChunkedTensorReader | None,
        weights: Sequence[int],
        groups: Sequence[Sequence[int]],
    ) -> list[TensorElementArray]:
        """Return each group's weighted mean, or raise `CorruptedMaskedSumError` if its masks do not cancel."""
        assert head is not None
        dtype = parts[0].tensor.dtype
        head_values = head.read(parts)
        pieces = [piece for part in parts for piece in self.pieces(updates[0].schema, part)]
        means = []
        for number, group in enumerate(groups):
            members = [updates[index] for index in group]
            changes = np.concatenate([_decode_sum(members, piece, number) for piece in pieces])
            if dtype not in FLOATS:  # The conversion of a larger number to an integer depends on the processor.
                np.clip(changes, -MAX_EXACT_CHANGE, MAX_EXACT_CHANGE, out=changes)
            means.append(add_changes(dtype, head_values, changes))
        return means


@lru_cache(maxsize=8)
def _lay_out_update(weights: ModelFileSchema, bits: int) -> ModelFileSchema:
    large = large_trained_tensor_names(weights)

    def encode_entries(tensor: TensorHeaderEntry, name: str, shape: tuple[int, ...]) -> list[TensorSpec]:
        step = (name + STEP_SUFFIX, "U64", (1,))
        if tensor.name not in large:
            return [(name, "U64", (*shape, 2)), step]
        if bits == 64:
            return [(name, "U64", shape), step]
        return [(name, "U16", shape), (name + FRACTION_SUFFIX, "U16", shape), step]

    return chunk_aligned_update_schema(weights, encode_entries)


def _is_exact(stored: TensorHeaderEntry) -> bool:
    return len(stored.shape) == 2


def _locate(update: ModelFileSchema, piece: TensorElementRange) -> list[TensorElementRange]:
    """Return the ranges of an update that hold a piece's step, its integers, and any fractions of 16-bit steps."""
    tensors = tensors_by_name(update)
    stored = tensors[piece.tensor.name]
    words = 2 if _is_exact(stored) else 1
    ranges = [
        TensorElementRange(tensors[stored.name + STEP_SUFFIX], 0, 1),
        TensorElementRange(stored, piece.first * words, piece.count * words),
    ]
    if stored.dtype == "U16":
        ranges.append(TensorElementRange(tensors[stored.name + FRACTION_SUFFIX], piece.first, piece.count))
    return ranges


def _count_fractions_per_step(members: int) -> int:
    """Return the finest division of a step with which the members' fractions, of up to half a step, fit into 16 bits."""
    return 2 * (2**15 // members - 2)


def _decode_step(code: int) -> float:
    step: float = struct.unpack(">d", code.to_bytes(4) + bytes(4))[0]
    return step


@dataclass(frozen=True, slots=True)
class _Encoder:
    """The source of one member's unmasked integers in one round."""

    trained: TensorElementReader
    head: TensorElementReader
    share: float
    step_code: int
    members: int
    all_need_fractions: bool

    def is_unused(self, stored: TensorHeaderEntry) -> bool:
        """Return whether an update's tensor is padding, or holds fractions that this round does without."""
        if TENSOR_NAME_OFFSET_SEPARATOR not in stored.name:
            return True
        return stored.name.endswith(FRACTION_SUFFIX) and not self._has_fractions(stored)

    def encode(self, stored: TensorHeaderEntry) -> Iterator[TensorElementArray]:
        """Yield the integers of an update's tensor in batches."""
        if stored.name.endswith(STEP_SUFFIX):
            yield np.array([self.step_code], "<u8")
            return
        tensor, start = self._find_origin(stored)
        end = start + stored.shape[0]
        for first in range(start, end, TENSOR_ELEMENTS_PER_BATCH):
            part = TensorElementRange(tensor, first, min(TENSOR_ELEMENTS_PER_BATCH, end - first))
            changes = read_changes(part, self.trained, self.head)
            if _is_exact(stored):
                yield _split_at_point(changes * self.share)
            else:
                changes *= self.share / _decode_step(self.step_code)
                size = ITEM_SIZE_BY_DTYPE[stored.dtype]
                yield self._round(stored, changes).astype(f"<i{size}").view(f"<u{size}")

    def _round(self, stored: TensorHeaderEntry, steps: TensorElementArray) -> TensorElementArray:
        if not self._has_fractions(stored):
            return _round_at_random(steps)
        wholes: TensorElementArray = np.rint(steps)
        if stored.name.endswith(FRACTION_SUFFIX):
            return _round_at_random((steps - wholes) * _count_fractions_per_step(self.members))
        return wholes

    def _has_fractions(self, stored: TensorHeaderEntry) -> bool:
        tensor, _ = self._find_origin(stored)
        return stored.dtype == "U16" and (self.all_need_fractions or is_thin(tensor))

    def _find_origin(self, stored: TensorHeaderEntry) -> tuple[TensorHeaderEntry, int]:
        """Return the model's tensor of which an update's tensor holds a piece, and the piece's first element."""
        name, _, first = stored.name.removesuffix(FRACTION_SUFFIX).rpartition(TENSOR_NAME_OFFSET_SEPARATOR)
        return tensors_by_name(self.trained.schema)[name], int(first)


def _split_at_point(changes: TensorElementArray) -> TensorElementArray:
    """Return each change's integer part and its fraction, which has the same sign, as two words."""
    fractions, wholes = np.modf(changes)
    words = np.stack([wholes, np.rint(fractions / FRACTION_UNIT)], axis=1)
    return words.astype("<i8").view("<u8").reshape(-1)


def _round_at_random(levels: TensorElementArray) -> TensorElementArray:
    levels += np.random.default_rng(zlib.crc32(levels.data)).random(levels.size, np.float32)
    floors: TensorElementArray = np.floor(levels, out=levels)
    return floors


def _decode_sum(updates: Sequence[ChunkedTensorReader], piece: TensorElementRange, group: int) -> TensorElementArray:
    """Return the weighted mean of a group's changes in float64."""
    step_part, integers_part, *fractions_parts = _locate(updates[0].schema, piece)
    code, remainder = divmod(int(_add_up(updates, step_part)[0]), len(updates))
    if remainder or not 0 < code <= _MAX_STEP_CODE:
        raise CorruptedMaskedSumError(group)
    sums = _add_up(updates, integers_part).astype(np.float64)
    if _is_exact(integers_part.tensor):
        return sums[::2] + sums[1::2] * FRACTION_UNIT
    for part in fractions_parts:
        if (fractions := _add_up(updates, part)).any():
            sums += fractions / _count_fractions_per_step(len(updates))
    return sums * _decode_step(code)


def _add_up(updates: Sequence[ChunkedTensorReader], part: TensorElementRange) -> TensorElementArray:
    """Return the sum in which the masks have cancelled, as signed integers."""
    total = updates[0].read([part]).copy()
    for update in updates[1:]:
        np.add(total, update.read([part]), out=total)
    return total.view(f"<i{total.itemsize}")
