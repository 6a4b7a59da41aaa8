"""The Ethereum address of a public key, by which relays and their callers name each other.

Keccak-256 is in none of a light device's three libraries, and an address needs only one block of it (FIPS 202, section 3).
"""

from functools import lru_cache, reduce
from operator import xor

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from swarmp2p.core.types import Address

_ROUNDS = 24
_RATE_BYTES = 136


@lru_cache(maxsize=64)
def address_of(public_key: bytes) -> Address:
    """Return the address of a compressed secp256k1 key, or raise `ValueError`."""
    key = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256K1(), public_key)
    coordinates = key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)[1:]
    block = ((coordinates + b"\x01").ljust(_RATE_BYTES - 1, b"\0") + b"\x80").ljust(200, b"\0")
    lanes = _permute([int.from_bytes(block[start : start + 8], "little") for start in range(0, len(block), 8)])
    return b"".join(lane.to_bytes(8, "little") for lane in lanes)[12:32]


def _rotate(lane: int, bits: int) -> int:
    return (lane << bits | lane >> 64 - bits) % 2**64


def _permute(lanes: list[int]) -> list[int]:
    """Apply Keccak-f[1600]. The lane at (x, y) has the index x + 5 y."""
    register = 1
    for _ in range(_ROUNDS):
        parities = [reduce(xor, lanes[x::5]) for x in range(5)]
        lanes = [
            lane ^ parities[(index - 1) % 5] ^ _rotate(parities[(index + 1) % 5], 1) for index, lane in enumerate(lanes)
        ]

        moved = lanes.copy()
        x, y = 1, 0
        for step in range(24):
            lane = lanes[x + 5 * y]
            x, y = y, (2 * x + 3 * y) % 5
            moved[x + 5 * y] = _rotate(lane, (step + 1) * (step + 2) // 2 % 64)

        rows = [moved[start : start + 5] for start in range(0, 25, 5)]
        lanes = [row[x] ^ ~row[(x + 1) % 5] & row[(x + 2) % 5] for row in rows for x in range(5)]

        for power in range(7):
            lanes[0] ^= (register & 1) << 2**power - 1
            register = (register << 1 ^ (register >> 7) * 0x71) % 256
    return lanes
