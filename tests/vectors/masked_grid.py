"""Updates of the codec `masked.2`, from the declarations to the merged model (docs/reference/protocol.md, section 11)."""

import json
import math
import struct
from fractions import Fraction
from hashlib import sha256
from itertools import combinations

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from swarmp2p.common.identity import Key
from tests.ml.merge.reference import FORMATS, encode, nearest

TENSORS = {"steps": ("I64", [1]), "bias": ("F32", [3]), "weight": ("BF16", [64, 64]), "flags": ("BOOL", [2])}
"""The dtype and shape of each of the model's tensors, in canonical order. Only `weight` is large."""
SALT = sha256(b"salt").digest()
ROUND = 2


def _file(tensors):
    """Return the safetensors file of the dtypes, shapes and data in `tensors`, in their order."""
    entries = {}
    offset = 0
    for name, (dtype, shape, data) in tensors.items():
        entries[name] = {"dtype": dtype, "shape": shape, "data_offsets": [offset, offset + len(data)]}
        offset += len(data)
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return struct.pack("<Q", len(text)) + text + b"".join(data for _, _, data in tensors.values())


def _model_file(values):
    return _file({name: (dtype, shape, encode(dtype, values[name])) for name, (dtype, shape) in TENSORS.items()})


def _model(seed, size):
    """Return arbitrary values, which repeat after seven elements. The floats are between -`size` and `size`."""
    values = {}
    for name, (dtype, shape) in TENSORS.items():
        draws = [int.from_bytes(sha256(f"{seed} {name} {i}".encode()).digest()[:8]) for i in range(7)]
        if dtype in FORMATS:
            period = [nearest((Fraction(draw, 2**63) - 1) * size, dtype) for draw in draws]
        else:
            period = [Fraction(draw % (2 if dtype == "BOOL" else 1000)) for draw in draws]
        values[name] = [period[i % 7] for i in range(math.prod(shape))]
    return values


HEAD = _model(0, 1)
HEAD_DIGEST = sha256(_model_file(HEAD)).digest()


def _join(index, weight, has_tiny_row):
    trained = _model(index + 1, 3**index)
    if has_tiny_row:
        trained["weight"][:64] = [Fraction(1, 2**20)] * 64
    exponent = math.frexp(max(abs(x - h) for x, h in zip(trained["weight"], HEAD["weight"], strict=True)))[1]
    secrets = (sha256(f"draft {index} {draw}".encode()).digest() for draw in range(10_000))
    keys = map(X25519PrivateKey.from_private_bytes, secrets)
    stated = exponent + 127 + 256 * has_tiny_row
    draft = next(key for key in keys if int.from_bytes(key.public_key().public_bytes_raw(), "little") % 512 == stated)
    return {
        "key": Key.from_seed(f"member {index}"),
        "draft": draft,
        "weight": weight,
        "exponent": exponent,
        "needs_fractions": has_tiny_row,
        "x": trained,
    }


def _encode(member, share, code, step, parts_of_step):
    """Return the bits, the shape and the integers of each of an update's tensors, in canonical order."""
    tensors = {}
    for name in sorted(TENSORS):
        changes = [float(x) - float(h) for x, h in zip(member["x"][name], HEAD[name], strict=True)]
        if name != "weight":
            parts = [math.modf(change * share) for change in changes]
            words = [word for fraction, whole in parts for word in (int(whole), round(fraction * 2**54))]
            tensors[f"{name}@0"] = (64, [len(changes), 2], words)
        tensors[f"{name}@0:step"] = (64, [1], [code])
    changes = [float(x) - float(h) for x, h in zip(member["x"]["weight"], HEAD["weight"], strict=True)]
    steps = [change * (share / step) for change in changes]
    return tensors | {
        "weight@0": (16, [len(steps)], [round(each) for each in steps]),
        "weight@0:fraction": (16, [len(steps)], [round((each - round(each)) * parts_of_step) for each in steps]),
    }


def _pair(lower, higher, group):
    ecdh = lower["key"].exchange(higher["key"].public)
    x25519 = lower["draft"].exchange(higher["draft"].public_key())
    weights = b"".join(member["weight"].to_bytes(4) for member in group)
    members = b"".join(member["key"].address + member["draft"].public_key().public_bytes_raw() for member in group)
    context = weights + SALT + ROUND.to_bytes(32) + HEAD_DIGEST + members
    key = sha256(b"swarmp2p pair" + ecdh + x25519 + context).digest()[:16]
    return {"adds": group.index(lower), "subtracts": group.index(higher), "x25519": x25519.hex(), "aes_key": key.hex()}


def _mask(tensors, position, pairs, has_fractions):
    streams = [
        (sign, Cipher(algorithms.AES(bytes.fromhex(pair["aes_key"])), modes.CTR(bytes(16))).encryptor())
        for pair in pairs
        for sign, role in ((1, "adds"), (-1, "subtracts"))
        if pair[role] == position
    ]
    masked = {}
    for name, (bits, shape, integers) in tensors.items():
        size = bits // 8
        used = streams if has_fractions or not name.endswith(":fraction") else []
        values = [
            integer + sum(sign * int.from_bytes(stream.update(bytes(size)), "little") for sign, stream in used)
            for integer in integers
        ]
        masked[name] = (f"U{bits}", shape, b"".join((value % 2**bits).to_bytes(size, "little") for value in values))
    return _file(masked)


def _merge(encoded, step, parts_of_step):
    merged = {}
    for name, (dtype, _) in TENSORS.items():
        sums = [float(sum(column)) for column in zip(*(each[f"{name}@0"][2] for each in encoded), strict=True)]
        if name == "weight":
            fractions = map(sum, zip(*(each["weight@0:fraction"][2] for each in encoded), strict=True))
            changes = [(total + parts / parts_of_step) * step for total, parts in zip(sums, fractions, strict=True)]
        else:
            changes = [whole + fraction / 2**54 for whole, fraction in zip(sums[::2], sums[1::2], strict=True)]
        pairs = zip(HEAD[name], changes, strict=True)
        if dtype in FORMATS:
            merged[name] = [nearest(nearest(Fraction(float(h) + d), "F32"), dtype) for h, d in pairs]
        else:
            merged[name] = [Fraction(float(h) + d > 0.5) if dtype == "BOOL" else h + round(d) for h, d in pairs]
    return _model_file(merged)


def _case(name, weights, *, has_fractions):
    joined = (_join(index, weight, has_fractions and index == 1) for index, weight in enumerate(weights))
    group = sorted(joined, key=lambda member: member["key"].address)
    parts_of_step = 2 * (2**15 // len(group) - 2)
    bound = sum(member["weight"] * Fraction(2) ** member["exponent"] for member in group) / sum(weights)
    code = int.from_bytes(struct.pack(">d", float(bound / (2**15 - 1 - len(group))))[:4]) + 1
    (step,) = struct.unpack(">d", code.to_bytes(4) + bytes(4))
    pairs = [_pair(lower, higher, group) for lower, higher in combinations(group, 2)]
    encoded = [
        _encode(member, member["weight"] / sum(weights), code, step, parts_of_step * has_fractions) for member in group
    ]
    members = [
        {
            "weight": member["weight"],
            "exponent": member["exponent"],
            "needs_fractions": member["needs_fractions"],
            "secret": member["key"].secret.hex(),
            "draft_secret": member["draft"].private_bytes_raw().hex(),
            "trained": _model_file(member["x"]).hex(),
            "update": _mask(tensors, position, pairs, has_fractions).hex(),
        }
        for position, (member, tensors) in enumerate(zip(group, encoded, strict=True))
    ]
    return {
        "name": name,
        "rule": "weighted_mean/1;mask_bits=16;wire=masked.2",
        "step_code": code,
        "members": members,
        "pairs": pairs,
        "merged": _merge(encoded, step, parts_of_step).hex(),
    }


def vectors():
    return {
        "about": "Updates of the codec masked.2 and their merge (docs/reference/protocol.md, section 11).",
        "salt": SALT.hex(),
        "round": ROUND,
        "head": _model_file(HEAD).hex(),
        "head_digest": HEAD_DIGEST.hex(),
        "cases": [
            _case("unequal weights and exponents", [8_000_000, 1000, 350_000], has_fractions=False),
            _case("one member needs fractions", [20, 30, 50], has_fractions=True),
        ],
    }
