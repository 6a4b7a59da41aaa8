"""Creates alternative valid ECDSA signatures of a digest."""

from coincurve import PrivateKey

from swarmp2p.common.identity import Key

ORDER = 0xFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFEBAAEDCE6AF48A03BBFD25E8CD0364141


def another_signature(key: Key, digest: bytes, nonce: int) -> bytes:
    """Sign with a chosen nonce. A key holder can produce any number of signatures of one digest."""
    secret, about = int.from_bytes(key.secret, "big"), int.from_bytes(digest, "big")
    point = PrivateKey(nonce.to_bytes(32, "big")).public_key.format(compressed=False)
    r, v = int.from_bytes(point[1:33], "big") % ORDER, point[64] & 1
    s = pow(nonce, -1, ORDER) * (about + r * secret) % ORDER
    if s > ORDER // 2:
        s, v = ORDER - s, v ^ 1
    return r.to_bytes(32, "big") + s.to_bytes(32, "big") + bytes([27 + v])
