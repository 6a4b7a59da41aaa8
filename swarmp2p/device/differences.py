"""The change that a device's training has made, with eight bits for each weight.

A difference covers the model's float tensors, in the order of their names. It has the curved steps of the codec `int8`, so
that the small coefficients of an unscaled column keep their precision.
"""

from collections.abc import Mapping
from typing import Any, TypeAlias

import numpy as np

from swarmp2p.ml.merge.quantization import CURVED_STEPS, ELEMENTS_PER_SCALE_FACTOR, add_quantized_delta, quantize_delta

Arrays: TypeAlias = Mapping[str, np.ndarray]

_MAX_SCALE = np.finfo(np.float32).max / np.float32(CURVED_STEPS.largest**4)


def as_arrays(weights: Mapping[str, Any]) -> dict[str, np.ndarray]:
    """Copy NumPy arrays or PyTorch tensors."""
    return {
        name: np.array(value.detach().cpu().numpy() if hasattr(value, "detach") else value, order="C")
        for name, value in weights.items()
    }


def list_float_tensors(weights: Arrays) -> list[str]:
    return sorted(name for name, values in weights.items() if values.dtype.kind == "f")


def flatten(weights: Arrays) -> np.ndarray:
    return np.concatenate([weights[name].reshape(-1) for name in list_float_tensors(weights)], dtype=np.float32)


def add_flattened(weights: Arrays, change: np.ndarray) -> dict[str, np.ndarray]:
    """Return `weights` plus a change that has the layout of `flatten`."""
    changed = dict(weights)
    first = 0
    for name in list_float_tensors(weights):
        values = weights[name]
        changed[name] = np.asarray(values + change[first : first + values.size].reshape(values.shape), values.dtype)
        first += values.size
    return changed


def count_difference_bytes(elements: int) -> int:
    return 4 * _count_scales(elements) + elements


def encode_difference(trained: np.ndarray, start: np.ndarray) -> bytes:
    steps, scales = quantize_delta(trained, start, CURVED_STEPS)
    return scales.astype("<f4").tobytes() + steps.tobytes()


def decode_difference(data: bytes, elements: int) -> np.ndarray:
    """Return an untrusted difference of the right length in float32, or raise `ValueError` if it is not finite."""
    scales = np.frombuffer(data, "<f4", _count_scales(elements))
    if not (np.abs(scales) <= _MAX_SCALE).all():
        raise ValueError("the difference is not finite")
    steps = np.frombuffer(data, np.uint8, offset=scales.nbytes)
    difference = np.empty(elements, np.float32)
    with np.errstate(over="ignore"):
        add_quantized_delta("F32", np.zeros(elements, np.float32), steps, scales, CURVED_STEPS, 0, difference)
    return difference


def _count_scales(elements: int) -> int:
    return -(-elements // ELEMENTS_PER_SCALE_FACTOR)
