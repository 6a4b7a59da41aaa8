"""Sparse encoding of merged models, `down=sparse` (docs/reference/protocol.md, section 8).

The mean of a few sparse updates changes only the elements that one of them contains. Each change is rounded to a 5-bit
float, and only the changed elements are transmitted. No limit applies to their number, so the encoding suits any merge
rule and any number of members: it grows with the changes, up to six bits per element.
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from swarmp2p.ml.merge.chunk_layout import FileChunkBytes, SameDtypeElementRun
from swarmp2p.ml.merge.delta_codec import ModelDeltaCodec, _view_chunk_elements
from swarmp2p.ml.merge.floats import TensorElementArray
from swarmp2p.ml.merge.quantization import (
    ELEMENTS_PER_SCALE_FACTOR,
    add_delta_within_limits,
)

SPARSE_DELTA_NAME = "sparse"
"""The value of the rule parameter `down` that selects this encoding."""
SPARSE_DELTA_VALUE_BITS = 5
"""The bits of a change: a sign, three bits of exponent below the largest in its block, and one bit of mantissa."""
_EXPONENTS_PER_BLOCK = 8
_DROPPED_MANTISSA_BITS = 22
_MIN_RELATIVE_CHANGE = 2.0**-19
"""The smallest change that is kept, as a fraction of the element's value.

A smaller one could not be recovered by subtracting the two models. This also removes the rounding error of a mean of
equal values, which would otherwise count as a change.
"""
_MAX_RICE_PARAMETER = 15
_HEADER_BYTES = 5
"""The size of a sequence's header, which holds the Rice parameter (one byte) and the number of changes (four bytes)."""
_MIN_SEQUENCE_ELEMENTS = 4
"""The length below which a sequence stays unchanged, so that an encoded chunk is never larger than the chunk."""


@dataclass(frozen=True, slots=True)
class _Changes:
    """The rounded changes of a sequence of elements."""

    positions: TensorElementArray
    codes: TensorElementArray
    """The `SPARSE_DELTA_VALUE_BITS` bits of each change."""
    exponents: TensorElementArray
    """The largest biased float32 exponent among the changes of each block, or 0 if it has none."""

    def apply(self, dtype: str, old: TensorElementArray, out: TensorElementArray) -> None:
        """Write the elements `old` plus the changes to `out`."""
        exponents = self.exponents[self.positions // ELEMENTS_PER_SCALE_FACTOR].astype(np.int64) - (self.codes >> 1 & 7)
        bits = self.codes >> 4 << 31 | np.maximum(exponents, 0) << 23 | (self.codes & 1) << _DROPPED_MANTISSA_BITS
        difference = np.zeros(old.size, np.float32)
        difference[self.positions] = bits.astype(np.uint32).view(np.float32)
        add_delta_within_limits(dtype, old, difference, out)


def _round_changes(new: TensorElementArray, old: TensorElementArray) -> _Changes:
    """Round `new - old` to two significant bits, and omit the changes that are too small to be encoded."""
    difference = (new - old).astype(np.float32, copy=False)
    rounded = (np.abs(difference).view(np.int32) + (1 << _DROPPED_MANTISSA_BITS - 1)) >> _DROPPED_MANTISSA_BITS
    magnitudes = (rounded << _DROPPED_MANTISSA_BITS).view(np.float32)
    positions = np.flatnonzero((rounded > 1) & (magnitudes >= np.abs(old) * old.dtype.type(_MIN_RELATIVE_CHANGE)))
    rounded, blocks = rounded[positions].astype(np.int64), positions // ELEMENTS_PER_SCALE_FACTOR
    exponents = np.zeros(-(-old.size // ELEMENTS_PER_SCALE_FACTOR), np.int64)
    np.maximum.at(exponents, blocks, rounded >> 1)
    below_largest = exponents[blocks] - (rounded >> 1)
    codes = (difference[positions] < 0) << 4 | below_largest << 1 | rounded & 1
    kept = below_largest < _EXPONENTS_PER_BLOCK
    return _Changes(positions[kept], codes[kept], exponents.astype(np.uint8))


def _pack_changes(changes: _Changes) -> bytes:
    """Serialize changes, with the gaps between their positions in the shortest Rice code."""
    gaps = np.diff(changes.positions, prepend=-1) - 1
    rice = min(range(_MAX_RICE_PARAMETER + 1), key=lambda bits: gaps.size * bits + int((gaps >> bits).sum()))
    fields = (changes.codes | (gaps & (1 << rice) - 1) << SPARSE_DELTA_VALUE_BITS).astype("<u4")
    field_bits = np.unpackbits(
        fields.view(np.uint8).reshape(-1, 4), axis=1, count=SPARSE_DELTA_VALUE_BITS + rice, bitorder="little"
    )
    ends = np.cumsum((gaps >> rice) + 1)
    unary = np.zeros(ends[-1] if ends.size else 0, np.uint8)
    unary[ends - 1] = 1
    stream = np.packbits(np.concatenate([field_bits.reshape(-1), unary]), bitorder="little")
    return bytes([rice]) + gaps.size.to_bytes(4, "little") + changes.exponents.tobytes() + stream.tobytes()


def _unpack_changes(data: memoryview, elements: int) -> _Changes:
    """Parse the serialized changes of a sequence of `elements` elements.

    Malformed data gives wrong changes rather than an error. The receiver detects them by the chunk's hash.
    """
    rice, blocks = min(data[0], _MAX_RICE_PARAMETER), -(-elements // ELEMENTS_PER_SCALE_FACTOR)
    width, stream = SPARSE_DELTA_VALUE_BITS + rice, np.frombuffer(data[_HEADER_BYTES + blocks :], np.uint8)
    count = min(int.from_bytes(data[1:_HEADER_BYTES], "little"), 8 * stream.size // width)
    bits = np.unpackbits(stream, count=min(count * width + elements, 8 * stream.size), bitorder="little")
    quotients = np.diff(np.flatnonzero(bits[count * width :].view(np.bool_))[:count], prepend=-1) - 1
    fields = bits[: quotients.size * width].reshape(-1, width) @ (1 << np.arange(width, dtype=np.int64))
    positions = np.cumsum((quotients << rice | fields >> SPARSE_DELTA_VALUE_BITS) + 1) - 1
    inside = positions < elements
    codes = fields[inside] & (1 << SPARSE_DELTA_VALUE_BITS) - 1
    return _Changes(positions[inside], codes, np.frombuffer(data, np.uint8, blocks, _HEADER_BYTES))


@dataclass(frozen=True)
class SparseModelDeltaCodec(ModelDeltaCodec):
    """A thread-safe codec for chunks of a model as sparse differences from the same chunks of an earlier model.

    An encoding has the length that it would need if every element had changed. The unused part is filled with zeros,
    which compression removes in transit.
    """

    padded: ClassVar[bool] = True

    def _encode_run(
        self, run: SameDtypeElementRun, new: TensorElementArray, old: TensorElementArray
    ) -> list[bytes | memoryview]:
        return [_pack_changes(_round_changes(new, old)).ljust(self._encoded_run_size(run), b"\0")]

    def _decode_run(
        self, run: SameDtypeElementRun, data: memoryview, old: TensorElementArray, out: TensorElementArray
    ) -> None:
        _unpack_changes(data, old.size).apply(str(run.dtype), old, out)

    def round(self, index: int, merged: memoryview, before: FileChunkBytes) -> None:
        for run in filter(self._is_quantized, self._runs(index)):
            new, old = _view_chunk_elements(run, merged), _view_chunk_elements(run, before)
            with np.errstate(all="ignore"):
                _round_changes(new, old).apply(str(run.dtype), old, new)

    def _is_quantized(self, run: SameDtypeElementRun) -> bool:
        return super()._is_quantized(run) and self._element_count(run) >= _MIN_SEQUENCE_ELEMENTS

    def _encoded_run_size(self, run: SameDtypeElementRun) -> int:
        if not self._is_quantized(run):
            return run.stop - run.start
        return _HEADER_BYTES + self._block_count(run) + -(-self._element_count(run) * (self.bits + 1) // 8)
