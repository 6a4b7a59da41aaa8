"""Only the one canonical form of a signature names its signer."""

import math
from unittest.mock import Mock

import pytest

from swarmp2p.common.identity import Key, recover_address, recover_vote_or_invite_signer
from swarmp2p.control.terms.signed_json import canonical_json, recover_json_signer, sign_json

KEY = Key.from_seed("signer")
DIGEST = b"d" * 32
SIGNATURE = KEY.sign(DIGEST)
HALF_CURVE_ORDER = 0x7FFFFFFFFFFFFFFFFFFFFFFFFFFFFFFF5D576E7357A4501DDFE92F46681B20A0
"""The largest s that EIP-2 allows."""


def test_signatures_with_either_recovery_byte_name_their_signer():
    signatures = {digest: KEY.sign(digest) for digest in (bytes([number]) * 32 for number in range(8))}
    assert {signature[64] for signature in signatures.values()} == {27, 28}
    assert {recover_address(digest, signature) for digest, signature in signatures.items()} == {KEY.address}
    assert recover_address(b"x" * 32, SIGNATURE) != KEY.address


@pytest.mark.parametrize(
    "signature",
    [
        SIGNATURE[:64],
        SIGNATURE + b"\0",
        SIGNATURE[:64] + b"\x1a",
        SIGNATURE[:64] + b"\x1d",
        bytes(32) + SIGNATURE[32:],
        b"\xff" * 32 + SIGNATURE[32:],
    ],
    ids=["short", "long", "v of 26", "v of 29", "r of 0", "r beyond the curve"],
)
def test_a_malformed_signature_names_nobody(signature):
    assert recover_address(DIGEST, signature) is None


@pytest.mark.parametrize(
    ("s", "is_valid"), [(0, False), (1, True), (HALF_CURVE_ORDER, True), (HALF_CURVE_ORDER + 1, False)]
)
def test_a_malleable_signature_names_nobody(s, is_valid):
    signature = SIGNATURE[:32] + s.to_bytes(32) + SIGNATURE[64:]
    assert (recover_address(DIGEST, signature) is not None) is is_valid


def test_a_longer_signature_names_the_wallet_contract_that_must_confirm_it():
    assert recover_vote_or_invite_signer(DIGEST, SIGNATURE) == KEY.address
    assert recover_vote_or_invite_signer(DIGEST, b"w" * 20 + bytes(46)) == b"w" * 20


def test_signed_json_has_one_form():
    assert canonical_json({"b": [1, 2], "a": None}) == b'{"a":null,"b":[1,2]}'
    with pytest.raises(ValueError, match="JSON"):
        canonical_json(math.nan)


def test_a_signature_of_json_holds_only_for_its_content_and_purpose():
    signature = sign_json(b"{}", KEY, b"roster")
    assert recover_json_signer(b"{}", signature, b"roster") == KEY.address
    assert recover_json_signer(b"[]", signature, b"roster") != KEY.address
    assert recover_json_signer(b"{}", signature, b"study") != KEY.address
    with pytest.raises(ValueError, match="130"):
        recover_json_signer(b"{}", signature + " ", b"roster")


def test_only_the_librarys_own_failure_means_an_invalid_signature(monkeypatch):
    recover = Mock(side_effect=[Exception("failed to recover ECDSA public key"), MemoryError()])
    monkeypatch.setattr("coincurve.PublicKey.from_signature_and_message", recover)
    assert recover_address(DIGEST, SIGNATURE) is None
    with pytest.raises(MemoryError):
        recover_address(DIGEST, SIGNATURE)
