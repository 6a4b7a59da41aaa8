"""Deterministic pseudo-random model files, and finite bit patterns for property tests."""

from swarmp2p.core.tensor_schema import ITEM_SIZE_BY_DTYPE, ModelFileSchema
from tests.ml.merge import reference


def file_with(schema: ModelFileSchema, seed: int) -> bytes:
    """A file of noise; second moments and scales are not negative."""
    parts = [schema.head]
    for number, tensor in enumerate(schema.tensors):
        unit = bytearray(reference.noise(tensor.dtype, seed + 31 * number, 331))
        item = ITEM_SIZE_BY_DTYPE[tensor.dtype]
        if tensor.name.endswith((":v", ":scale")):
            unit[item - 1 :: item] = bytes(byte & 0x7F for byte in unit[item - 1 :: item])
        size = tensor.stop - tensor.start
        parts.append(bytes(unit * (size // len(unit) + 1))[:size])
    return b"".join(parts)


def finite(dtype: str, bits: int) -> int:
    """The same bits, with an exponent of all ones made a smaller one; bools become 0 or 1; float32 stays below 1e38."""
    if dtype == "BOOL":
        return bits & 1
    if dtype in reference.FORMATS:
        top = 1 << (8 * ITEM_SIZE_BY_DTYPE[dtype] - 2)
        fraction = reference.FORMATS[dtype][0] - 1
        exponent = (2 * top - 1) >> fraction << fraction
        if bits & exponent >= exponent - (2 << fraction):
            bits &= ~top
    return bits
