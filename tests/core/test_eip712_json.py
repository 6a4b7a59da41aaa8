"""The EIP-712 JSON shown to wallets hashes to the digest that the contract checks."""

import pytest
from eth_account.messages import _hash_eip191_message, encode_typed_data

from swarmp2p.common.identity import keccak256
from swarmp2p.core.eip712 import Domain, domain_separator, signing_digest, to_eip712_typed_data
from swarmp2p.core.messages import Invite, NodeKey, Vote
from swarmp2p.core.types import VoteKind

DOMAIN = Domain(2**60, b"\xc0" * 20, b"\x05" * 32)


@pytest.mark.parametrize(
    "body",
    [
        Invite(b"\x01" * 20, 2, 300, 2**40 - 1, 2**100, b"\x04" * 32, 1_900_000_000),
        Vote(VoteKind.EXPEL, b"\x01" * 20, 0, 7, 1_900_000_000),
        NodeKey(b"\x01" * 20),
    ],
)
def test_typed_data_json_hashes_to_the_signing_digest(body: Invite | Vote | NodeKey) -> None:
    shown = to_eip712_typed_data(body, DOMAIN)
    digest = signing_digest(body, domain_separator(DOMAIN, keccak256), keccak256)
    assert _hash_eip191_message(encode_typed_data(full_message=shown)) == digest
