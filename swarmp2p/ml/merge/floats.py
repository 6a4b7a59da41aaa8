"""Conversion of floats to and from the compute dtype, with identical bits on every machine (docs/reference/protocol.md,
section 8).

float16 and bfloat16 are computed in float32 and rounded once at the end, with ties to even. float32 and float64 are
computed in their own precision. NumPy has no bfloat16, so its bits, which are the upper half of a float32, are stored
as uint16.
"""

from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

TensorElementArray: TypeAlias = NDArray[Any]

FLOATS: Mapping[str, np.dtype[Any]] = {
    "F64": np.dtype("<f8"),
    "F32": np.dtype("<f4"),
    "F16": np.dtype("<f4"),
    "BF16": np.dtype("<f4"),
}
"""The NumPy dtype in which each safetensors float dtype is computed."""
LIMITS: Mapping[str, float] = {"F64": 1e36, "F32": 1e36, "F16": 65504.0, "BF16": 1e36}
"""The largest magnitude, by dtype, that a merge rule may produce when it can leave the range of its inputs.

256 times the limit is still finite in the compute dtype.
"""

_POSITIVE_ZERO_16_BIT_PATTERN = np.uint16(0)
_NEGATIVE_ZERO_16_BIT_PATTERN = np.uint16(0x8000)


@cache
def _tabulate_float16() -> TensorElementArray:
    """Return the float32 value of each float16 bit pattern. A lookup is 2.5 times as fast as NumPy's conversion."""
    with np.errstate(all="ignore"):
        return np.arange(2**16, dtype="<u2").view("<f2").astype(np.float32)


def widen(dtype: str, values: TensorElementArray, out: TensorElementArray) -> None:
    """Convert stored floats exactly to the dtype used for arithmetic (float32 for 16-bit floats), preserving negative
    zero.

    Args:
        dtype: The safetensors dtype of `values`, such as `"BF16"`.
        values: The elements in the stored dtype.
        out: The array that receives the result. Its dtype must be `FLOATS[dtype]`.
    """
    if dtype == "F16":
        np.take(_tabulate_float16(), values.view(np.uint16), out=out, mode="clip")
    elif dtype == "BF16":
        bits = out.view(np.uint32)
        np.copyto(bits, values)
        np.left_shift(bits, np.uint32(16), out=bits)
    else:
        np.copyto(out, values)


def as_compute_dtype(
    dtype: str, values: TensorElementArray, out: TensorElementArray | None = None
) -> TensorElementArray:
    """Return `values` in the compute dtype (the float type used for arithmetic, float32 for 16-bit floats), converted
    into `out` or into a new array.

    If the stored dtype is already the compute dtype, `values` itself is returned.
    """
    if values.dtype == FLOATS[dtype]:
        return values
    result = np.empty(values.size, FLOATS[dtype]) if out is None else out
    widen(dtype, values, result)
    return result


def narrow(dtype: str, values: TensorElementArray, out: TensorElementArray) -> None:
    """Round floats from the dtype used for arithmetic to the stored dtype, with ties to even, and turn -0 into +0.

    A number beyond the range of the stored dtype becomes infinite, so call `limit` first if that can happen.

    Args:
        dtype: The safetensors dtype to round to.
        values: The elements, of dtype `FLOATS[dtype]`. They may be overwritten.
        out: The array of the stored dtype that receives the result.
    """
    if dtype == "BF16":
        bits = values.view(np.uint32)
        # Add half a unit in the last retained place, minus one if that place is even, so that ties go to even.
        odd = np.right_shift(bits, np.uint32(16))
        np.bitwise_and(odd, np.uint32(1), out=odd)
        np.add(odd, np.uint32(0x7FFF), out=odd)
        np.add(bits, odd, out=bits)
        np.right_shift(bits, np.uint32(16), out=bits)
        np.copyto(out, bits, casting="same_kind")
    elif dtype == "F16":
        np.copyto(out, values, casting="same_kind")
    else:
        np.add(values, values.dtype.type(0.0), out=out)
        return
    # Rounding turns small negative numbers into -0, so negative zeros are detected in the rounded bits.
    bits = out.view(np.uint16)
    np.copyto(bits, _POSITIVE_ZERO_16_BIT_PATTERN, where=np.equal(bits, _NEGATIVE_ZERO_16_BIT_PATTERN))


def limit(dtype: str, values: TensorElementArray) -> None:
    """Clip `values` in place to plus or minus `LIMITS[dtype]`, the largest magnitude allowed for that dtype.

    Args:
        dtype: The safetensors dtype whose limit applies.
        values: The elements in the dtype used for arithmetic. They must not contain NaN.
    """
    bound = values.dtype.type(LIMITS[dtype])
    np.minimum(values, bound, out=values)
    np.maximum(values, -bound, out=values)


def sum_of_products(
    values: Sequence[TensorElementArray],
    coefficients: Sequence[float],
    out: TensorElementArray,
    scratch: TensorElementArray,
) -> None:
    """Compute a linear combination of arrays reproducibly: acc = c_0 x_0, then acc + c_i x_i in order.

    The coefficients, and then the result of each operation, are rounded to the dtype of `out`.

    Args:
        values: The arrays x_i.
        coefficients: One coefficient c_i for each array.
        out: The array that receives the result.
        scratch: Working memory with the size and dtype of `out`.
    """
    scalar_type = out.dtype.type
    np.multiply(values[0], scalar_type(coefficients[0]), out=out)
    for array, coefficient in zip(values[1:], coefficients[1:], strict=True):
        np.multiply(array, scalar_type(coefficient), out=scratch)
        np.add(out, scratch, out=out)
