"""Digests of the constant tensors that members do not exchange but must have in common, such as a random projection.

An initial model stores one entry for each tensor, so members compare only the tensors that both of them have. An entry
has the form `NAME SHAPE DIGEST DIGEST`. The digests cover a sample of the values, rounded to bfloat16 and to float16,
so that a cast changes at most one of them.
"""

import hashlib
import json
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.core.errors import SchemaMismatch

CONSTANT_DIGESTS_METADATA_KEY = "swarmp2p.constants"
"""The metadata key of a JSON list of entries. Their sample, rounding and hash must never change."""
MAX_CONSTANT_DIGESTS = 256
"""The number of tensors that are described, largest first, because every model and update repeats the header."""
CONSTANT_SAMPLE_SIZE = 256
UNKNOWN_DIGEST = "-"
"""The digest for the one 16-bit format if the tensor has already been rounded to the other."""


def is_comparable_constant(dtype: str, size: int) -> bool:
    """Return whether to describe a tensor with this dtype name and number of elements."""
    if "float" in dtype or "complex" in dtype:
        return dtype in ("float64", "float32", "float16", "bfloat16")
    return size > 1  # A single integer is usually a counter.


def select_constants(shapes: Mapping[str, Sequence[int]]) -> list[str]:
    """Return the names of the tensors to describe, given the shapes of all constant tensors."""
    sizes = {name: math.prod(shape) for name, shape in shapes.items() if all(shape)}
    return sorted(sizes, key=lambda name: (-sizes[name], name))[:MAX_CONSTANT_DIGESTS]


def sample_constant(values: Any) -> Any:
    """Return evenly spaced elements of a flat array or tensor."""
    return values[:: len(values) // CONSTANT_SAMPLE_SIZE | 1]


def describe_constant(name: str, shape: Sequence[int], dtype: str, sample: NDArray[Any]) -> str:
    """Return the entry of a tensor.

    Args:
        name: The tensor's name.
        shape: The tensor's shape.
        dtype: The name of the tensor's dtype, such as `"bfloat16"`.
        sample: The result of `sample_constant`, in any dtype that holds its values.
    """
    if "float" not in dtype:
        digests = [_digest(sample.astype("<i8"))] * 2
    else:
        with np.errstate(over="ignore", invalid="ignore"):
            values = sample.astype(np.float32)
            as_bfloat16 = _round_to_bfloat16(values)
            as_float16 = values.astype(np.float16)
        # The values show an earlier cast even after their conversion back to float32, as in QLoRA.
        was_bfloat16 = dtype != "float16" and np.array_equal(values, as_bfloat16, equal_nan=True)
        was_float16 = not was_bfloat16 and np.array_equal(values, as_float16, equal_nan=True)
        digests = [
            UNKNOWN_DIGEST if was_float16 else _digest_floats(as_bfloat16),
            UNKNOWN_DIGEST if was_bfloat16 else _digest_floats(as_float16),
        ]
    return " ".join([name, "x".join(map(str, shape)), *digests])


def constants_metadata(entries: Iterable[str]) -> dict[str, str]:
    """Return the header metadata that holds `entries`, which is empty if there are none."""
    listed = sorted(entries)
    return {CONSTANT_DIGESTS_METADATA_KEY: json.dumps(listed)} if listed else {}


def require_same_constants(local_entries: Iterable[str], swarm_entries: Iterable[str]) -> None:
    """Raise `SchemaMismatch` if a tensor has the same name and shape in both lists, but other values."""
    swarm = _parse_entries(swarm_entries)
    differing = []
    for (name, shape), digests in _parse_entries(local_entries).items():
        pairs = [
            pair for pair in zip(digests, swarm.get((name, shape), ()), strict=False) if UNKNOWN_DIGEST not in pair
        ]
        if pairs and all(own != other for own, other in pairs):
            differing.append(name)
    if differing:
        others = f" (and {len(differing) - 1} more)" if differing[1:] else ""
        raise SchemaMismatch(
            f"The constant tensor {differing[0]:.200}{others}, which members do not exchange, differs from that of the "
            "swarm's initial model.",
            "Give it the same values at every site, such as with a fixed seed, or create a swarm whose `share` includes "
            "it, for which it must be a persistent buffer or a Keras weight. "
            f'If it is meant to be personal, exclude it by name, as in share="!{differing[0]:.200}".',
        )


def _parse_entries(entries: Iterable[str]) -> dict[tuple[str, str], list[str]]:
    """Return the digests by name and shape. Malformed entries are ignored."""
    fields = (entry.rsplit(" ", 3) for entry in entries)
    return {(parts[0], parts[1]): parts[2:] for parts in fields if len(parts) == 4}


def _round_to_bfloat16(values: NDArray[np.float32]) -> NDArray[np.float32]:
    """Round to the nearest bfloat16 value, with ties to even."""
    bits = values.view(np.uint32)
    rounded: NDArray[np.uint32] = (bits + np.uint32(0x7FFF) + (bits >> 16 & np.uint32(1))) & np.uint32(0xFFFF0000)
    return np.where(np.isnan(values), values, rounded.view(np.float32))


def _digest_floats(values: NDArray[Any]) -> str:
    """Hash floats, without regard to the sign of a zero or the bits of a NaN."""
    canonical = np.where(np.isnan(values), np.nan, values + 0.0)
    return _digest(canonical.astype("<f4"))


def _digest(values: NDArray[Any]) -> str:
    return hashlib.sha256(values.tobytes()).hexdigest()[:8]
