"""The hash with which members compare the training instructions that their copies of a strategy have produced.

Each update carries the hash as an integer tensor, which every rule and codec merges without momentum or quantization.
The merged tensor therefore equals a member's own if all included members had the same instructions. Each setting is
hashed into one row, so that a mismatch can be traced to its name. Each element holds one bit, as 0 or `SET_BIT`.
"""

import hashlib
from collections.abc import Mapping
from typing import Any

import cbor2
import numpy as np
from numpy.typing import NDArray

HASH_TENSOR = "swarmp2p.instructions.1"
"""The tensor's name, which ends in the version of its format."""
ROWS, BYTES_PER_ROW = 32, 4
SET_BIT = 2**19
TOLERANCE = SET_BIT // 100
"""The allowance for the rounding of secure aggregation."""


def hash_settings(settings: Mapping[str, Any]) -> NDArray[np.int32]:
    """Return the tensor for settings with plain values."""
    rows = np.zeros((ROWS, BYTES_PER_ROW), np.uint8)
    for name, value in settings.items():
        digest = hashlib.sha256(cbor2.dumps([name, _round_floats(value)], canonical=True)).digest()
        rows[_row_of(name)] ^= np.frombuffer(digest[:BYTES_PER_ROW], np.uint8)
    return np.unpackbits(rows, axis=1).astype(np.int32) * SET_BIT


def describe_difference(settings: Mapping[str, Any], merged: NDArray[Any]) -> str | None:
    """Name the settings in which other members differed, or return `None` if the merged tensor matches `settings`."""
    differs = (np.abs(merged.astype(np.int64) - hash_settings(settings)) > TOLERANCE).any(axis=1)
    if not differs.any():
        return None
    suspects = [f"{name} (here {value!r:.60})" for name, value in settings.items() if differs[_row_of(name)]]
    return " or ".join(suspects) or "a setting that this member does not have"


def _row_of(name: str) -> int:
    return hashlib.sha256(name.encode()).digest()[0] % ROWS


def _round_floats(value: Any) -> Any:
    """Keep nine digits, because the last bits of a cosine schedule, for example, depend on the machine."""
    if isinstance(value, list):
        return [*map(_round_floats, value)]
    return float(f"{value:.9g}") if isinstance(value, float) else value
