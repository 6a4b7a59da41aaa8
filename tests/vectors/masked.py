"""Masked updates, from the members' keys to the merged model (docs/reference/protocol.md, section 11)."""

import json
import math
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction
from hashlib import sha256
from itertools import combinations
from typing import Any

from coincurve import PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from swarmp2p.common.identity import Key
from tests.ml.merge.reference import FORMATS, encode, nearest, weighted_mean

Values = dict[str, list[Fraction]]

TENSORS = {
    "steps": ("I64", []),
    "double": ("F64", [6]),
    "weight": ("F32", [2, 3]),
    "brain": ("BF16", [2]),
    "half": ("F16", [2]),
    "flags": ("BOOL", [3]),
}
"""The dtype and shape of each of the model's tensors, in canonical order."""
DTYPES = {name: dtype for name, (dtype, _) in TENSORS.items()}
COUNTS = {name: math.prod(shape) for name, (_, shape) in TENSORS.items()}
SALT = sha256(b"salt").digest()
SEED = sha256(b"seed").digest()
ROUND = 2
DEFAULTS = {"group": 1, "range": 8.0, "top": 5000}
"""The values of the parameters that a rule's ID omits."""


@dataclass(frozen=True)
class _Member:
    index: int
    weight: int
    key: Key
    draft_key: X25519PrivateKey
    trained: Values

    @property
    def draft_public(self) -> bytes:
        return self.draft_key.public_key().public_bytes_raw()


def _file(tensors: dict[str, tuple[str, bytes]]) -> bytes:
    """Return the safetensors file of the dtypes and data in `tensors`, in their order."""
    entries = {}
    offset = 0
    for name, (dtype, data) in tensors.items():
        entries[name] = {"dtype": dtype, "shape": TENSORS[name][1], "data_offsets": [offset, offset + len(data)]}
        offset += len(data)
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return struct.pack("<Q", len(text)) + text + b"".join(data for _, data in tensors.values())


def _model_file(values: Values) -> bytes:
    return _file({name: (dtype, encode(dtype, values[name])) for name, dtype in DTYPES.items()})


def _update_file(elements: Sequence[int]) -> bytes:
    remaining = iter(elements)
    tensors = {}
    for name in sorted(TENSORS):
        tensors[name] = ("U32", b"".join(struct.pack("<I", next(remaining) % 2**32) for _ in range(COUNTS[name])))
    return _file(tensors)


def _model(seed: int) -> Values:
    """Return arbitrary values. The floats are between -1 and 1."""
    values = {}
    for name, dtype in DTYPES.items():
        draws = [int.from_bytes(sha256(f"{seed} {name} {i}".encode()).digest()[:8]) for i in range(COUNTS[name])]
        if dtype in FORMATS:
            values[name] = [nearest(Fraction(draw, 2**63) - 1, dtype) for draw in draws]
        else:
            values[name] = [Fraction(draw % (2 if dtype == "BOOL" else 1000)) for draw in draws]
    return values


HEAD = _model(0)
HEAD_DIGEST = sha256(_model_file(HEAD)).digest()


def _range_of(dtype: str, clip_range: float) -> float:
    return clip_range if dtype in FORMATS else {"BOOL": 1.0}.get(dtype, 2.0**20)


def _encode_changes(member: _Member, clip_range: float, top: int, n: int) -> list[int]:
    """Return a member's elements before masking, in the order of the update's file."""
    elements = []
    for name in sorted(TENSORS):
        limit = _range_of(DTYPES[name], clip_range)
        factor = ((min(member.weight, top) / top) / n) * (2**30 / limit)
        for x, h in zip(member.trained[name], HEAD[name], strict=True):
            change = max(-limit, min(limit, float(x) - float(h)))
            elements.append(round(change * factor))
    return elements


def _pair(lower: _Member, higher: _Member, group: Sequence[_Member]) -> dict[str, Any]:
    ecdh = sha256(PublicKey(higher.key.public).multiply(lower.key.secret).format(compressed=True)).digest()
    x25519 = lower.draft_key.exchange(higher.draft_key.public_key())
    members = b"".join(member.key.address + member.draft_public for member in group)
    context = SALT + ROUND.to_bytes(32, "big") + HEAD_DIGEST + members
    key = sha256(b"swarmp2p pair" + ecdh + x25519 + context).digest()[:16]
    count = sum(COUNTS.values())
    zeros = bytes(len(_update_file([0] * count)))
    keystream = Cipher(algorithms.AES(key), modes.CTR(bytes(16))).encryptor().update(zeros)
    return {
        "adds": lower.index,
        "subtracts": higher.index,
        "ecdh": ecdh.hex(),
        "x25519": x25519.hex(),
        "aes_key": key.hex(),
        "mask": list(struct.unpack(f"<{count}I", keystream[-4 * count :])),
    }


def _mask(elements: Sequence[int], index: int, pairs: Sequence[dict[str, Any]]) -> list[int]:
    added = [pair["mask"] for pair in pairs if pair["adds"] == index]
    subtracted = [[-value for value in pair["mask"]] for pair in pairs if pair["subtracts"] == index]
    return [sum(column) % 2**32 for column in zip(elements, *added, *subtracted, strict=True)]


def _decode_element(dtype: str, h: Fraction, change: float) -> Fraction:
    if dtype in FORMATS:
        compute_dtype = "F64" if dtype == "F64" else "F32"
        return nearest(nearest(Fraction(float(h) + change), compute_dtype), dtype)
    if dtype == "BOOL":
        return Fraction(float(h) + change > 0.5)
    return h + round(change)


def _decode_sum(total: Sequence[int], clip_range: float, top: int, n: int, weight: int) -> Values:
    remaining = iter(total)
    values = {}
    for name in sorted(TENSORS):
        dtype = DTYPES[name]
        step = _range_of(dtype, clip_range) * n * top / (2**30 * weight)
        values[name] = [_decode_element(dtype, h, next(remaining) * step) for h in HEAD[name]]
    return values


def _form_groups(members: Sequence[_Member], mask_group: int) -> list[list[_Member]]:
    count = 1 if mask_group == 1 else len(members) // mask_group
    in_turn = sorted(members, key=lambda member: sha256(SEED + member.index.to_bytes(32, "big")).digest())
    return [in_turn[first::count] for first in range(count)]


def _case(name: str, weights: Sequence[int], clip_range: float, top: int, mask_group: int = 1) -> dict[str, Any]:
    members = []
    for index, weight in enumerate(weights):
        draft_key = X25519PrivateKey.from_private_bytes(sha256(f"draft {index}".encode()).digest())
        members.append(_Member(index, weight, Key.from_seed(f"member {index}"), draft_key, _model(index + 1)))
    described = {}
    groups = []
    means = []
    for assigned in _form_groups(members, mask_group):
        group = sorted(assigned, key=lambda member: member.key.address)
        pairs = [_pair(lower, higher, group) for lower, higher in combinations(group, 2)]
        updates = []
        for member in group:
            elements = _encode_changes(member, clip_range, top, len(group))
            updates.append(_mask(elements, member.index, pairs))
            described[member.index] = _describe_member(member, elements, updates[-1])
        total = [(sum(column) + 2**31) % 2**32 - 2**31 for column in zip(*updates, strict=True)]
        weight = sum(min(member.weight, top) for member in group)
        means.append(_decode_sum(total, clip_range, top, len(group), weight))
        groups.append(
            {
                "members": [member.index for member in assigned],
                "pairs": pairs,
                "sum": total,
                "weight": weight,
                "mean": _model_file(means[-1]).hex(),
            }
        )
    group_weights = [group["weight"] for group in groups]
    merged = {
        tensor: (dtype, weighted_mean(dtype, [encode(dtype, mean[tensor]) for mean in means], group_weights))
        for tensor, dtype in DTYPES.items()
    }
    settings = {"group": mask_group, "range": clip_range, "top": top}
    parameters = [f"{key}={value}" for key, value in settings.items() if value != DEFAULTS[key]]
    return {
        "name": name,
        "rule": ";".join(["weighted_mean/1", *parameters, "wire=masked"]),
        **settings,
        "members": [described[member.index] for member in members],
        "groups": groups,
        "merged": _file(merged).hex(),
    }


def _describe_member(member: _Member, elements: list[int], masked: Sequence[int]) -> dict[str, Any]:
    return {
        "index": member.index,
        "weight": member.weight,
        "secret": member.key.secret.hex(),
        "public": member.key.public.hex(),
        "address": member.key.address.hex(),
        "draft_secret": member.draft_key.private_bytes_raw().hex(),
        "draft_public": member.draft_public.hex(),
        "trained": _model_file(member.trained).hex(),
        "elements": elements,
        "update": _update_file(masked).hex(),
    }


def vectors() -> dict[str, Any]:
    return {
        "about": "Masked updates, from the members' keys to the merged model (docs/reference/protocol.md, section 11).",
        "salt": SALT.hex(),
        "round": ROUND,
        "seed": SEED.hex(),
        "head": _model_file(HEAD).hex(),
        "head_digest": HEAD_DIGEST.hex(),
        "cases": [
            _case("the default parameters", [300, 450, 700], clip_range=8.0, top=5000),
            _case("a small range, and a weight above top", [40, 25, 7000, 33], clip_range=0.3, top=70),
            _case("two groups", [10, 12, 14, 16, 18, 20, 22], clip_range=2.5, top=30, mask_group=3),
        ],
    }
