"""EIP-712 hashes match those of eth-account (docs/reference/protocol.md, section 7)."""

from typing import Any

import pytest
from eth_account.messages import _hash_eip191_message, encode_typed_data
from hypothesis import given
from hypothesis import strategies as st

from swarmp2p.common.identity import keccak256
from swarmp2p.core import eip712
from swarmp2p.core.eip712 import Domain, TypedMessage, domain_separator, extend_round_submissions_hash, signing_digest
from swarmp2p.core.messages import Attestation, Claim, Invite, Objection, Receipt, Vote
from swarmp2p.core.types import NO_DIGEST, UpdateObjectionReason, VoteKind, abi_word


def uint(size: int) -> st.SearchStrategy[int]:
    return st.integers(0, 2**size - 1)


words = st.binary(min_size=32, max_size=32)
accounts = st.binary(min_size=20, max_size=20)
attestations = st.builds(
    Attestation, uint(32), words, uint(256), words, st.lists(words, max_size=16).map(tuple), uint(256)
)
claims = st.builds(Claim, uint(32), words, uint(256), uint(8), words)
objections = st.builds(Objection, uint(32), words, uint(8), st.sampled_from(UpdateObjectionReason), uint(32))
invites = st.builds(Invite, accounts, uint(24), uint(32), uint(40), uint(128), words, uint(40))
votes = st.builds(Vote, st.sampled_from(VoteKind), accounts, uint(32), uint(32), uint(40))
receipts = st.builds(Receipt, uint(32), accounts, uint(64))
bodies: st.SearchStrategy[TypedMessage] = st.one_of(attestations, claims, objections, invites, votes, receipts)
domains = st.builds(Domain, uint(64), accounts, words)

TYPES = {
    Attestation: eip712.MERGE_ATTESTATION_TYPE_STRING,
    Claim: eip712.MERGED_SLICE_CLAIM_TYPE_STRING,
    Objection: eip712.UPDATE_OBJECTION_TYPE_STRING,
    Invite: eip712.INVITE_TYPE_STRING,
    Vote: eip712.VOTE_TYPE_STRING,
    Receipt: eip712.TRANSFER_RECEIPT_TYPE_STRING,
}
NAMES = {"maxWeight": "max_weight", "bytes": "size"}


def fields_of(declaration: bytes) -> list[dict[str, str]]:
    inside = declaration.decode().partition("(")[2].rstrip(")")
    return [dict(zip(("type", "name"), field.split(" "), strict=True)) for field in inside.split(",")]


def value(body: TypedMessage, name: str) -> Any:
    if name == "slices" and isinstance(body, Attestation):
        return keccak256(b"".join(body.slices))
    found = getattr(body, NAMES.get(name, name))
    return "0x" + found.hex() if isinstance(found, bytes) and len(found) == 20 else found


def digest_of_eth_account(body: TypedMessage, domain: Domain) -> bytes:
    kind, declaration = type(body).__name__, TYPES[type(body)]
    message = {
        "types": {"EIP712Domain": fields_of(eip712.DOMAIN_TYPE_STRING), kind: fields_of(declaration)},
        "primaryType": kind,
        "domain": {
            "name": "swarmp2p",
            "version": "1",
            "chainId": domain.chain_id,
            "verifyingContract": "0x" + domain.contract.hex(),
            "salt": domain.salt,
        },
        "message": {field["name"]: value(body, field["name"]) for field in fields_of(declaration)},
    }
    return bytes(_hash_eip191_message(encode_typed_data(full_message=message)))


@given(bodies, domains)
def test_digests_match_eth_account(body: TypedMessage, domain: Domain) -> None:
    separator = domain_separator(domain, keccak256)
    assert signing_digest(body, separator, keccak256) == digest_of_eth_account(body, domain)


@given(bodies, domains, domains)
def test_digests_differ_between_domains(body: TypedMessage, one: Domain, other: Domain) -> None:
    digests = {signing_digest(body, domain_separator(domain, keccak256), keccak256) for domain in (one, other)}
    assert len(digests) == len({one, other})


@given(bodies, bodies)
def test_different_messages_have_different_digests(one: TypedMessage, other: TypedMessage) -> None:
    separator = domain_separator(Domain(1, bytes(20), NO_DIGEST), keccak256)
    assert (one == other) == (
        signing_digest(one, separator, keccak256) == signing_digest(other, separator, keccak256)
    )  # fmt: skip


def test_address_of_the_wrong_length_is_rejected() -> None:
    with pytest.raises(ValueError, match="must be 20 bytes long, but this one has 19 bytes"):
        domain_separator(Domain(1, bytes(19), NO_DIGEST), keccak256)


@given(words, st.lists(st.tuples(accounts, uint(8), words, uint(32)), max_size=5))
def test_inputs_depend_on_every_submission_and_its_order(
    seed: bytes, submissions: list[tuple[bytes, int, bytes, int]]
) -> None:
    def run(items: list[tuple[bytes, int, bytes, int]]) -> bytes:
        state = seed
        for account, index, digest, weight in items:
            assert extend_round_submissions_hash(state, account, index, digest, weight, keccak256) == keccak256(
                state + bytes(11) + account + bytes([index]) + digest + abi_word(weight)
            )
            state = extend_round_submissions_hash(state, account, index, digest, weight, keccak256)
        return state

    assert (run(submissions) == run(submissions[::-1])) == (submissions == submissions[::-1])
    assert run(submissions) == seed or submissions
