"""The binary form of the CIDs of stored blocks, as Bitswap messages, CAR files and dag-pb nodes contain it."""

import swarmp2p.common.name_servers  # noqa: F401

from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.unixfs import HASH_SIZE

RAW_CODEC = 0x55
DAG_PB_CODEC = 0x70
_SHA2_256_PREFIX = bytes([0x12, HASH_SIZE])


def cid_bytes(codec: int, digest: Digest) -> bytes:
    """Return the binary CIDv1 for a codec and a SHA-256 digest."""
    return bytes([1, codec]) + _SHA2_256_PREFIX + digest


def block_cid_prefix(cid: bytes) -> bytes:
    """Return a CID without its digest, as sent with a block. For a CIDv0, version 0 and dag-pb are spelled out."""
    return bytes([0, DAG_PB_CODEC]) + _SHA2_256_PREFIX if len(cid) == 2 + HASH_SIZE else cid[:-HASH_SIZE]


def parse_binary_cid(cid: bytes) -> tuple[int, Digest] | None:
    """Return the codec and SHA-256 digest of a binary CIDv1 or CIDv0 (which implies dag-pb).

    Returns None for any other hash function or codec, because no stored block uses one.
    """
    if len(cid) == 2 + HASH_SIZE and cid.startswith(_SHA2_256_PREFIX):
        return DAG_PB_CODEC, cid[2:]
    codec = cid[1] if len(cid) == 4 + HASH_SIZE else 0
    if codec not in (RAW_CODEC, DAG_PB_CODEC) or cid[0] != 1 or cid[2:4] != _SHA2_256_PREFIX:
        return None
    return codec, cid[4:]
