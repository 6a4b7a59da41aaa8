"""Encodings that several parts of the specification share."""

import base64
import json
from typing import Any


def base32(data: bytes) -> str:
    """Return lowercase base32 without padding."""
    return base64.b32encode(data).decode().rstrip("=").lower()


def canonical_json(value: Any) -> str:
    """Return JSON with sorted keys, without whitespace, and with escapes for all characters outside ASCII."""
    return json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=True)
