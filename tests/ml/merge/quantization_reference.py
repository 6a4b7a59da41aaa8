"""Slow reference implementations of the quantization codecs in exact fractions."""

import math
import struct
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from fractions import Fraction
from itertools import groupby, pairwise

from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.merge.rule import Rule
from tests.ml.merge.reference import decode, encode, nearest

BITS = {"int8": 8, "int8.2": 8, "int8.3": 8, "int8.4": 8, "int4": 4, "int4.2": 4}
BLOCK = dict.fromkeys(BITS, 256) | {"sparse": 1024, "sparse.2": 1024, "topk": 4096}
"""Elements that share a scale, by wire."""
IN_SECTIONS = ("int8.3", "int8.4", "int4.2", "sparse.2", "topk")
LIMIT = 10**36


def multiples_in(wire: str, stored: bytes, count: int) -> Sequence[Fraction | int]:
    """Decode each element of an update as a multiple of its scale."""
    if wire == "topk":
        return top_k_in(stored, count)
    if wire == "int8.4":
        return [_fourth_power(step) for step in steps_in(stored, 8, count)]
    return steps_in(stored, BITS[wire], count) if wire in BITS else sparse_in(stored, count)


def _fourth_power(step: int) -> Fraction:
    return nearest(Fraction(step**3 * abs(step)), "F32")


def sparse_in(stored: bytes, count: int) -> list[Fraction]:
    """One element of each column of 32 by 32 blocks: 5 bits say which, 2 its size, and one its sign."""
    multiples = [Fraction(0)] * (32 * len(stored))
    for place, byte in enumerate(stored):
        block, column = divmod(place, 32)
        size = (Fraction(1), Fraction(1, 2), Fraction(1, 4), Fraction(0))[byte // 32 % 4]
        multiples[1024 * block + 32 * (byte % 32) + column] = -size if byte > 127 else size
    return multiples[:count]


def top_k_in(stored: bytes, count: int) -> list[Fraction]:
    """Decode the multiples of a `topk` update, entry by entry, as docs/reference/protocol/files.md describes."""
    multiples = [Fraction(0)] * (len(stored) // 160 * 4096)
    for block in range(len(stored) // 160):
        data, last = stored[160 * block :][:160], -1
        bitmap = int.from_bytes(data[128:], "little")
        for entry, bit in enumerate([bit for bit in range(256) if bitmap >> bit & 1][:128]):
            position = 32 * (bit - entry) + data[entry] % 32
            if last < position < 4096:
                size = (Fraction(1), Fraction(5, 8), Fraction(3, 8), Fraction(3, 16))[data[entry] // 32 % 4]
                multiples[4096 * block + position], last = -size if data[entry] > 127 else size, position
    return multiples[:count]


def steps_in(stored: bytes, bits: int, count: int) -> list[int]:
    """Steps in two's complement, the first of two in the lower half of a byte."""
    if bits == 8:
        return list(struct.unpack(f"{count}b", stored))
    halves = [half for byte in stored for half in (byte % 16, byte // 16)]
    return [half - 16 if half > 7 else half for half in halves[:count]]


def as_steps(
    rule: Rule, model: ModelFileSchema, merged: Mapping[str, bytes], head: Mapping[str, bytes]
) -> dict[str, bytes]:
    """Apply the rule's `down` quantization to a one-chunk merged model. Adjacent tensors share scales."""
    down = rule.id.partition("down=")[2].partition(";")[0]
    flat = all(len(tensor.shape) < 2 for tensor in model.tensors)

    def kind(name: str) -> str:
        tensor = model.by_name()[name]
        trained = ":" not in name and (flat or len(tensor.shape) > 1)
        if down == "int8.2" and math.prod(tensor.shape) < 4096:
            return ""
        return tensor.dtype if trained and tensor.dtype in ("F32", "F64") else ""

    made = dict(merged)
    for dtype, names in groupby([tensor.name for tensor in model.tensors], kind):
        if not dtype:
            continue
        some = list(names)
        new = [value for name in some for value in decode(dtype, merged[name])]
        old = [value for name in some for value in decode(dtype, head[name])]
        stepped: list[Fraction] = []
        if down == "sparse" and len(new) < 4:
            continue
        for at in range(0, len(new), 256):
            block = new[at : at + 256], old[at : at + 256]
            if down == "int8.2":
                stepped += _curved_block(dtype, *block)
            else:
                stepped += _sparse_block(dtype, *block) if down == "sparse" else _block(dtype, *block, BITS[down])
        for name in some:
            count = len(merged[name]) // (8 if dtype == "F64" else 4)
            made[name], stepped = encode(dtype, stepped[:count]), stepped[count:]
    return made


def _sparse_block(dtype: str, new: Sequence[Fraction], old: Sequence[Fraction]) -> list[Fraction]:
    """Round a block as docs/reference/protocol.md describes for `down=sparse`."""
    changes = []
    for x, h in zip(new, old, strict=True):
        difference = nearest(nearest(x - h, dtype), "F32")
        unit = max(_power_of_two_at_most(abs(difference)), Fraction(1, 2**126)) / 2
        size = math.floor(abs(difference) / unit + Fraction(1, 2)) * unit
        kept = size >= max(Fraction(1, 2**126), nearest(abs(h) / 2**19, dtype))
        changes.append((size if difference > 0 else -size) if kept else Fraction(0))
    smallest = _power_of_two_at_most(max(map(abs, changes))) / 128
    return [
        max(Fraction(-LIMIT), min(Fraction(LIMIT), nearest(h + change * (abs(change) >= smallest), dtype)))
        for h, change in zip(old, changes, strict=True)
    ]


def _power_of_two_at_most(value: Fraction) -> Fraction:
    return Fraction(2) ** (math.frexp(value)[1] - 1) if value else Fraction(0)


def _block(dtype: str, new: Sequence[Fraction], old: Sequence[Fraction], bits: int) -> list[Fraction]:
    most = 2 ** (bits - 1) - 1
    differences = [nearest(nearest(x - h, dtype), "F32") for x, h in zip(new, old, strict=True)]
    scale = nearest(max(map(abs, differences)) / most, "F32")
    pattern = struct.unpack("<I", struct.pack("<f", float(scale)))[0]
    unit = 2 ** (24 - bits)
    pattern = (pattern + unit // 2) // unit * unit
    (rounded,) = struct.unpack("<f", struct.pack("<I", pattern))
    made = []
    for h, difference in zip(old, differences, strict=True):
        step = round(nearest(difference / Fraction(rounded), "F32")) if rounded else 0
        moved = nearest(max(-most, min(most, step)) * Fraction(rounded), "F32")
        made.append(max(Fraction(-LIMIT), min(Fraction(LIMIT), nearest(h + moved, dtype))))
    return made


def _curved_block(dtype: str, new: Sequence[Fraction], old: Sequence[Fraction]) -> list[Fraction]:
    """Round a block as docs/reference/protocol.md describes for `down=int8.2`."""
    differences = [nearest(nearest(x - h, dtype), "F32") for x, h in zip(new, old, strict=True)]
    least = nearest(max(map(abs, differences)) / nearest(Fraction(255, 2) ** 4, "F32"), "F32")
    scale = Fraction(1, 2**123)
    while scale <= least:
        scale *= 16
    powers = [_fourth_power(step) for step in range(128)]
    bounds = [nearest(low + high, "F32") / 2 for low, high in pairwise(powers)]
    made = []
    for h, difference in zip(old, differences, strict=True):
        moved = powers[bisect_left(bounds, abs(difference) / scale)] * scale
        made.append(
            max(Fraction(-LIMIT), min(Fraction(LIMIT), nearest(h + (moved if difference > 0 else -moved), dtype)))
        )
    return made
