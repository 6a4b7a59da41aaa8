"""Passes, members' addresses and differences (docs/reference/protocol/light-devices.md)."""

from hashlib import sha256
from typing import Any

import numpy as np
from safetensors.numpy import save

from swarmp2p.common.identity import Key, keccak256
from tests.vectors.encoding import canonical_json

FOUNDER, DEVICE, STRANGER = map(Key.from_seed, ("founder", "device", "stranger"))
DOMAIN = b"swarmp2p device pass 1\0"
BLOCK = 256
POWERS = (np.arange(128) ** 4).astype(np.float32)


def _pass(name: str, max_weight: int, is_renewable: bool, signer: Key = FOUNDER) -> dict[str, Any]:
    secret = sha256(name.encode()).digest()[:16]
    fact = {
        "name": name,
        "ticket": sha256(secret).hexdigest(),
        "key": DEVICE.address.hex(),
        "max_weight": max_weight,
        "expires": 1_900_000_000,
        "is_renewable": is_renewable,
    }
    signed_hash = keccak256(DOMAIN + canonical_json(fact).encode())
    return {
        "name": name,
        "secret": secret.hex(),
        "canonical": canonical_json(fact),
        "signed_hash": signed_hash.hex(),
        "pass": {"fact": fact, "signature": signer.sign(signed_hash).hex()},
    }


def _refused_passes() -> dict[str, Any]:
    valid = _pass("kiosk-7", 1000, True)["pass"]
    return {
        "signed by another key": _pass("kiosk-7", 1000, True, STRANGER)["pass"],
        "changed after signing": {**valid, "fact": {**valid["fact"], "max_weight": 1001}},
    }


def _server(endpoints: list[tuple[str, int]]) -> dict[str, Any]:
    encoded = b"".join(bytes([len(host)]) + host.encode() + port.to_bytes(2) for host, port in endpoints)
    return {"text": (FOUNDER.public + encoded).hex(), "endpoints": [[*endpoint] for endpoint in endpoints]}


def _flatten(model: dict[str, np.ndarray]) -> np.ndarray:
    names = sorted((name for name in model if model[name].dtype.kind == "f"), key=str.encode)
    return np.concatenate([model[name].astype(np.float32).ravel() for name in names])


def _difference(name: str, start: dict[str, np.ndarray], trained: dict[str, np.ndarray]) -> dict[str, Any]:
    difference = _flatten(trained) - _flatten(start)
    scales, steps, decoded = [], [], []
    for first in range(0, difference.size, BLOCK):
        block = difference[first : first + BLOCK]
        scales.append(scale := np.abs(block).max() / POWERS[127])
        for value in block:
            size = abs(value) / scale if scale else 0
            step = next((k for k in range(127) if 2 * size <= POWERS[k] + POWERS[k + 1]), 127)
            steps.append(-step if value < 0 else step)
            decoded.append(np.copysign(POWERS[step], np.float32(steps[-1])) * scale)
    encoded = np.array(scales, "<f4").tobytes() + np.array(steps, np.int8).tobytes()
    return {
        "name": name,
        "start": save(start).hex(),
        "trained": save(trained).hex(),
        "difference": encoded.hex(),
        "id": sha256(encoded).hexdigest(),
        "decoded": np.array(decoded, "<f4").tobytes().hex(),
    }


def _numbers(seed: str, count: int) -> np.ndarray:
    """Return numbers of both signs and of sizes from 2^-20 to 8."""
    digests = [sha256(f"{seed} {index}".encode()).digest() for index in range(count)]
    return np.array([int.from_bytes(each[:2], signed=True) / 2 ** (12 + each[2] % 20) for each in digests])


def _model(seed: str) -> dict[str, np.ndarray]:
    """Return tensors whose order in the file, by their bytes, and by UTF-16 code units differ."""
    return {
        "layer.10": _numbers(seed + "a", 200).astype(np.float32).reshape(20, 10),
        "layer.2": _numbers(seed + "b", 90),
        "Zoom": _numbers(seed + "c", 5).astype(np.float16),
        "steps": np.array([len(seed)]),
        "\uff21": _numbers(seed + "d", 2).astype(np.float32),
        "\U0001d400": _numbers(seed + "e", 3).astype(np.float32),
    }


def vectors() -> dict[str, Any]:
    zeros = {"w": np.zeros(BLOCK + 9, np.float32)}
    # The scale of the second block is 1, so 0.5, 8.5 and 48.5 lie midway between two steps.
    ties = np.array([0] * BLOCK + [POWERS[127], 0.5, 0.51, 8.5, 8.51, -48.5, -48.51, 1e-30, -POWERS[127]], np.float32)
    return {
        "about": "The passes, addresses and differences of light devices. See README.md.",
        "founder": {"secret": FOUNDER.secret.hex(), "public": FOUNDER.public.hex(), "address": FOUNDER.address.hex()},
        "device": {"secret": DEVICE.secret.hex(), "address": DEVICE.address.hex()},
        "passes": [_pass("kiosk-7", 1000, True), _pass("Zürich", 25, False), _pass("reader", 0, True)],
        "refused_passes": _refused_passes(),
        "servers": [_server([("192.0.2.7", 4001)]), _server([("gateway.example", 443), ("2001:db8::1", 4001)])],
        "differences": [
            _difference("blocks across tensors of several dtypes", _model("start"), _model("trained")),
            _difference("an unchanged block, and ties", zeros, {"w": ties}),
        ],
    }
