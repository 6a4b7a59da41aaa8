"""Top-k sparsification of a difference between two models, for the update codec `topk` (docs/reference/protocol/files.md).

A block of 4,096 elements keeps its 128 largest differences. Their positions are Elias-Fano coded: each entry's byte
holds the low five bits of its position, and a bitmap holds the high bits of all positions in unary. Every sequence of
bytes has a defined meaning, so decoding another member's update cannot fail.
"""

import numpy as np

from swarmp2p.ml.merge.floats import TensorElementArray
from swarmp2p.ml.merge.quantization import reshape_to_padded_blocks

TOP_K_BLOCK_ELEMENTS = 4096
TOP_K_ENTRIES_PER_BLOCK = 128
_LOW_POSITION_BITS = 5
_LOW_POSITION_MASK = 2**_LOW_POSITION_BITS - 1
_BITMAP_BITS = TOP_K_ENTRIES_PER_BLOCK + (TOP_K_BLOCK_ELEMENTS >> _LOW_POSITION_BITS)
TOP_K_BLOCK_BYTES = TOP_K_ENTRIES_PER_BLOCK + _BITMAP_BITS // 8
"""The size of an encoded block without its scale: one byte per entry, followed by the bitmap."""

_MAGNITUDES = np.array([1, 5 / 8, 3 / 8, 3 / 16], np.float32)
"""The multiples of a block's scale that an entry can have."""
_MULTIPLE_BY_VALUE_CODE = np.concatenate([_MAGNITUDES, -_MAGNITUDES])
_MAGNITUDE_MIDPOINTS = (_MAGNITUDES[:-1] + _MAGNITUDES[1:]) / np.float32(2)
_REVERSED_POSITIONS = np.arange(TOP_K_BLOCK_ELEMENTS, dtype=np.int64)[::-1].copy()


def encode_top_k(
    difference: TensorElementArray, count: int = TOP_K_ENTRIES_PER_BLOCK
) -> tuple[TensorElementArray, TensorElementArray]:
    """Encode the `count` largest elements in each block of `difference`, and return the bytes and each block's scale.

    A block's scale is its largest magnitude, which is not finite if an element is not. Among equal magnitudes, the
    lower position is kept. An element that is nearer to zero than to the smallest multiple of the scale is omitted.
    """
    blocks = reshape_to_padded_blocks(difference, TOP_K_BLOCK_ELEMENTS)
    # The keys of a block are distinct, so the selection does not depend on NumPy's partitioning algorithm.
    keys = np.abs(blocks).view(np.int32).astype(np.int64) * TOP_K_BLOCK_ELEMENTS + _REVERSED_POSITIONS
    keys.partition(-count, axis=1)
    positions = np.sort(_REVERSED_POSITIONS[keys[:, -count:] % TOP_K_BLOCK_ELEMENTS], axis=1)
    values = np.take_along_axis(blocks, positions, axis=1)
    scales = np.abs(values).max(axis=1)
    ratios = np.abs(values) / np.where(scales > 0, scales, np.float32(1))[:, None]
    codes = sum(ratios < midpoint for midpoint in _MAGNITUDE_MIDPOINTS) + _MAGNITUDES.size * (values < 0)

    kept = ratios >= _MAGNITUDES[-1] / np.float32(2)
    rows, entries = np.nonzero(kept)[0], (np.cumsum(kept, axis=1) - 1)[kept]
    stored = np.zeros((len(blocks), TOP_K_BLOCK_BYTES), np.uint8)
    stored[rows, entries] = codes[kept] << _LOW_POSITION_BITS | positions[kept] & _LOW_POSITION_MASK
    bitmap = np.zeros((len(blocks), _BITMAP_BITS), np.uint8)
    bitmap[rows, (positions[kept] >> _LOW_POSITION_BITS) + entries] = 1
    stored[:, TOP_K_ENTRIES_PER_BLOCK:] = np.packbits(bitmap, axis=1, bitorder="little")
    return stored.reshape(-1), scales


def decode_top_k(stored: TensorElementArray, scales: TensorElementArray) -> TensorElementArray:
    """Decode whole blocks to a float32 difference, which is zero wherever a block has no entry.

    An entry is ignored if it has no byte, lies outside its block, or has the position of an earlier entry or a lower
    one. `encode_top_k` writes no such entries.
    """
    blocks = stored.reshape(-1, TOP_K_BLOCK_BYTES)
    bitmap = np.unpackbits(blocks[:, TOP_K_ENTRIES_PER_BLOCK:], axis=1, bitorder="little").view(np.bool_)
    rows, bits = np.nonzero(bitmap)
    entries = (np.cumsum(bitmap, axis=1) - 1)[bitmap]
    in_range = (entries < TOP_K_ENTRIES_PER_BLOCK) & (bits - entries < TOP_K_BLOCK_ELEMENTS >> _LOW_POSITION_BITS)
    rows, bits, entries = rows[in_range], bits[in_range], entries[in_range]
    entry_bytes = blocks[rows, entries]
    positions = (
        rows * TOP_K_BLOCK_ELEMENTS + ((bits - entries) << _LOW_POSITION_BITS) + (entry_bytes & _LOW_POSITION_MASK)
    )
    ascending = np.diff(np.maximum.accumulate(positions), prepend=-1) > 0
    difference = np.zeros(len(blocks) * TOP_K_BLOCK_ELEMENTS, np.float32)
    difference[positions[ascending]] = (_MULTIPLE_BY_VALUE_CODE[entry_bytes >> _LOW_POSITION_BITS] * scales[rows])[
        ascending
    ]
    return difference
