"""Block-wise 4-bit and 8-bit quantization of differences from an earlier model.

A difference is stored as an integer number of *steps* of its block's scale. Both updates and merged models can be
transmitted in this form.

Even steps lose every difference that is far below the largest in its block, such as that of an unscaled column's
coefficient. A *curved* step q therefore stands for q⁴ scales. Differences near the largest are then off by up to 1.6%,
one that is 50,000 times smaller by up to a quarter, and none by more than its own size.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from swarmp2p.ml.merge.floats import LIMITS, TensorElementArray, limit

if TYPE_CHECKING:
    from swarmp2p.ml.merge.chunk_layout import FileChunkBytes

try:
    from swarmp2p.ml.merge import _steps
except ImportError:  # No C compiler was available when the package was installed.
    _steps = None  # type: ignore[assignment]

ELEMENTS_PER_SCALE_FACTOR = 256
"""The number of elements that share one quantization scale."""


class StepFormat(NamedTuple):
    """The bits of a step, which are 4 or 8, and whether it stands for its fourth power."""

    bits: int
    is_curved: bool = False

    @property
    def largest(self) -> int:
        return (1 << self.bits - 1) - 1


INT4_STEPS = StepFormat(4)
INT8_STEPS = StepFormat(8)
CURVED_STEPS = StepFormat(8, is_curved=True)

_NIBBLES_BY_BYTE = (np.arange(256)[:, None] >> np.array([0, 4]) & 15).astype(np.int8)
_INT4_PAIR_BY_BYTE = np.where(INT4_STEPS.largest < _NIBBLES_BY_BYTE, _NIBBLES_BY_BYTE - 16, _NIBBLES_BY_BYTE).astype(
    np.float32
)
"""The two signed 4-bit values that each byte encodes."""
_SINGLE_INPUT_AVERAGING_WEIGHTS = np.ones(1, np.float32)
"""The normalized weights of a mean with a single input."""


def reshape_to_padded_blocks(
    difference: TensorElementArray, block: int = ELEMENTS_PER_SCALE_FACTOR
) -> TensorElementArray:
    """Reshape `difference` into float32 rows of `block` elements that share a scale, padding the last with zeros."""
    rows = np.zeros(-(-difference.size // block) * block, np.float32)
    rows[: difference.size] = difference
    return rows.reshape(-1, block)


def quantize_delta(
    target: TensorElementArray, head: TensorElementArray, form: StepFormat, *, coarse: bool = False
) -> tuple[TensorElementArray, TensorElementArray]:
    """Quantize the difference `target - head` to the nearest steps of a per-block scale.

    Args:
        target: The new values.
        head: The values of the earlier model.
        form: The format of the steps.
        coarse: Whether each scale must be recoverable from the values to which its steps lead. It is then rounded to
            no more significant bits than a step has, or for curved steps, up to twice a power of 16.

    Returns:
        The packed steps and the scale of each block. An odd number of 4-bit steps is padded with a zero.
    """
    if _steps is not None:
        stored, scales = _allocate_quantized_buffers(target.size, form.bits)
        operands = (target, head) if target.dtype == np.float32 else ((target - head).astype(np.float32), None)
        _steps.nearest(operands[0], None, operands[1], *form, coarse, 0.0, stored, scales, None)
        return stored, scales
    rows = reshape_to_padded_blocks(target - head)
    scales = _choose_scales(np.abs(rows).max(axis=1), form, coarse=coarse)
    quotients = rows / np.where(scales > 0, scales, np.float32(1))[:, None]
    nearest = _round_to_curve(quotients) if form.is_curved else np.clip(np.rint(quotients), -form.largest, form.largest)
    steps = nearest.astype(np.int8).view(np.uint8).reshape(-1)
    if form.bits == 8:
        return steps[: target.size], scales
    nibbles = steps[: -(-target.size // 2) * 2] & 15
    return nibbles[::2] | nibbles[1::2] << np.uint8(4), scales


def _fourth_power(steps: TensorElementArray) -> TensorElementArray:
    powers: TensorElementArray = (steps * np.abs(steps)) * (steps * steps)
    return powers


def _choose_scales(maxima: TensorElementArray, form: StepFormat, *, coarse: bool) -> TensorElementArray:
    largest = np.array(form.largest + 0.5 if form.is_curved and coarse else form.largest, np.float32)
    scales: TensorElementArray = maxima / (_fourth_power(largest) if form.is_curved else largest)
    raw = scales.view(np.uint32)
    if coarse and form.is_curved:
        # Each step at this scale is a step at a sixteenth of it, so no rounding can change which values are reachable.
        raw[:] = (raw >> 23 | 3) + 1 << 23
    elif coarse:
        dropped_bits = 24 - form.bits
        raw[:] = (raw + (1 << dropped_bits - 1)) >> dropped_bits << dropped_bits
    return scales


def _round_to_curve(quotients: TensorElementArray) -> TensorElementArray:
    sizes = np.abs(quotients)
    below = np.floor(np.fmin(np.sqrt(np.sqrt(sizes)), CURVED_STEPS.largest - 1))
    above = below + 1
    is_below_nearer = sizes + sizes <= _fourth_power(below) + _fourth_power(above)
    steps: TensorElementArray = np.copysign(np.where(is_below_nearer, below, above), quotients)
    return steps


def _allocate_quantized_buffers(count: int, bits: int) -> tuple[TensorElementArray, TensorElementArray]:
    return np.empty(-(-count * bits // 8), np.uint8), np.empty(-(-count // ELEMENTS_PER_SCALE_FACTOR), np.float32)


def add_quantized_delta(
    dtype: str,
    base: TensorElementArray,
    stored: TensorElementArray,
    scales: TensorElementArray,
    form: StepFormat,
    first: int,
    out: TensorElementArray,
) -> None:
    """Dequantize a difference that is stored as integer multiples (steps) of per-block scales, and write `base` plus it
    to `out`.

    The product of step and scale is computed in float32. The sum is clipped to the dtype's `LIMITS`, and -0 becomes +0.

    Args:
        dtype: The safetensors dtype of the tensor.
        base: The values of the earlier model, in the float dtype used for arithmetic.
        stored: The packed steps, starting with the byte that holds element `first`.
        scales: The scales, starting with that of the block that holds element `first`.
        form: The format of the steps.
        first: The index of the first element in its tensor.
        out: The array that receives the result.
    """
    if _steps is not None and out.dtype == np.float32:
        _steps.mean(base, (stored,), (scales,), _SINGLE_INPUT_AVERAGING_WEIGHTS, first, *form, LIMITS[dtype], out)
        return
    if form.bits == 8:
        steps = stored.view(np.int8)[: out.size].astype(np.float32)
    else:
        steps = np.take(_INT4_PAIR_BY_BYTE, stored, axis=0).reshape(-1)[first % 2 :][: out.size]
    add_scaled_delta(
        dtype,
        base,
        _fourth_power(steps) if form.is_curved else steps,
        np.repeat(scales, ELEMENTS_PER_SCALE_FACTOR)[first % ELEMENTS_PER_SCALE_FACTOR :][: out.size],
        out,
    )


def c_kernels_support_dtype(dtype: str) -> bool:
    """Return whether the C kernels `quantize_with_residual`, `weighted_mean_of_quantized_updates` and
    `fused_adaptive_optimizer_step` support `dtype`.
    """
    return _steps is not None and dtype == "F32"


def quantize_with_residual(
    weights: TensorElementArray,
    previous_residual: TensorElementArray | None,
    head: TensorElementArray,
    form: StepFormat,
) -> tuple[TensorElementArray, TensorElementArray, TensorElementArray]:
    """Quantize the change of `weights` from the base model `head` with error feedback, in one pass.

    The quantized value is `weights + previous_residual - head`. Return the packed integers, the scale of each block,
    and the new residual (the quantization error).
    """
    (stored, scales), residual = (
        _allocate_quantized_buffers(weights.size, form.bits),
        np.empty(weights.size, np.float32),
    )
    _steps.nearest(weights, previous_residual, head, *form, False, LIMITS["F32"], stored, scales, residual)
    return stored, scales, residual


def weighted_mean_of_quantized_updates(
    head: TensorElementArray,
    stored: Sequence["FileChunkBytes"],
    scales: Sequence["FileChunkBytes"],
    shares: Sequence[float],
    form: StepFormat,
    first: int,
    out: TensorElementArray,
) -> None:
    """Write to `out` the weighted mean of the members' quantized model updates, each decoded as in
    `add_quantized_delta`.
    """
    _steps.mean(head, (*stored,), (*scales,), np.array(shares, np.float32), first, *form, LIMITS["F32"], out)


def fused_adaptive_optimizer_step(
    updates: Sequence[TensorElementArray],
    shares: Sequence[float],
    heads: Sequence[TensorElementArray],
    rates: tuple[float, ...],
    role: int,
    out: TensorElementArray,
    *,
    yogi: bool,
) -> None:
    """Compute the new weights, first moments or second moments of a FedAdam or FedYogi step in a single pass with the C
    kernel.

    Args:
        updates: The float32 elements of each update.
        shares: The normalized weight of each update.
        heads: The previous global model's weights, first moments and second moments.
        rates: The constants beta1, 1 - beta1, beta2, 1 - beta2, rate and tau, followed by the magnitude limit and the
            cap on the second moment.
        role: The index in `heads` of the array whose new value is computed.
        out: The array that receives the result.
        yogi: Whether to update the second moment as FedYogi does, rather than as FedAdam does.
    """
    _steps.adaptive(heads[0], (*updates,), np.array(shares, np.float32), heads[1], heads[2], rates, yogi, role, out)


def add_scaled_delta(
    dtype: str,
    base: TensorElementArray,
    multiples: TensorElementArray,
    scales: TensorElementArray,
    out: TensorElementArray,
) -> None:
    """Write `base + multiples * scales` to `out`, clipped to the dtype's `LIMITS` and without -0.

    `multiples` is a float32 array and is overwritten. `scales` has one entry per element.
    """
    np.multiply(multiples, scales, out=multiples)
    add_delta_within_limits(dtype, base, multiples, out)


def add_delta_within_limits(
    dtype: str, base: TensorElementArray, difference: TensorElementArray, out: TensorElementArray
) -> None:
    """Write `base + difference` to `out`, clipped to the dtype's `LIMITS` and without -0."""
    np.add(base, difference, out=out)
    limit(dtype, out)
    np.add(out, out.dtype.type(0.0), out=out)


MERGED_MODEL_STEPS_BY_CODEC = {"int8": INT8_STEPS, "int8.2": CURVED_STEPS, "int4": INT4_STEPS}
"""The format of a merged model's quantized differences, by the value of the rule parameter `down`."""
