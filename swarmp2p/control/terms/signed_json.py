"""Signatures on JSON values, which a swarm's roster and a consortium's documents share."""

import json
import re
from typing import Any

from swarmp2p.common.identity import Key, keccak256, recover_address
from swarmp2p.core.types import Address


def canonical_json(value: Any) -> bytes:
    """Serialize a value so that equal values have equal bytes."""
    return json.dumps(value, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()


def sign_json(content: bytes, key: Key, domain: bytes) -> str:
    """Return the hexadecimal signature of serialized JSON. `domain` keeps it from being valid for another purpose."""
    return key.sign(keccak256(domain + content)).hex()


def recover_json_signer(content: bytes, signature: str, domain: bytes) -> Address | None:
    """Return who made the result of `sign_json`, or None if it is invalid. Raise `ValueError` if it is malformed."""
    if not re.fullmatch("[0-9a-f]{130}", signature):  # A site that passes a signature on must not be able to pad it.
        raise ValueError("its signature does not consist of 130 hexadecimal digits")
    return recover_address(keccak256(domain + content), bytes.fromhex(signature))
