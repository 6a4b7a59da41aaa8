"""Helpers that `test_weighted_mean.py` shares with other tests."""

from swarmp2p.core.tensor_schema import ITEM_SIZE_BY_DTYPE
from tests.ml.merge import reference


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
