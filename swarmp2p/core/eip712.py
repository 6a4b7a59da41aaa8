"""EIP-712 hashing of off-chain messages, their JSON form for wallets, and the running hash of a round's inputs.

See docs/reference/protocol.md, section 7.
"""

from collections.abc import Iterable
from dataclasses import dataclass, fields
from functools import cache, lru_cache
from typing import Any, TypeAlias

from swarmp2p.core.messages import Attestation, Claim, Invite, NodeKey, Objection, ProgramChange, Receipt, Vote
from swarmp2p.core.types import Address, Digest, Keccak, abi_word

DOMAIN_NAME = "swarmp2p"
DOMAIN_VERSION = "1"

DOMAIN_TYPE_STRING = b"EIP712Domain(string name,string version,uint256 chainId,address verifyingContract,bytes32 salt)"
MERGE_ATTESTATION_TYPE_STRING = (
    b"Attestation(uint32 round,bytes32 inputs,uint256 excluded,bytes32 merged,bytes32 slices,uint256 mask)"
)
MERGED_SLICE_CLAIM_TYPE_STRING = b"Claim(uint32 round,bytes32 inputs,uint256 excluded,uint8 slice,bytes32 digest)"
UPDATE_OBJECTION_TYPE_STRING = b"Objection(uint32 round,bytes32 inputs,uint8 member,uint8 reason,uint32 chunk)"
INVITE_TYPE_STRING = (
    b"Invite(address invitee,uint24 term,uint32 maxWeight,uint40 expires,uint128 stake,bytes32 purpose,uint40 deadline)"
)
VOTE_TYPE_STRING = b"Vote(uint8 kind,address target,uint32 arg,uint32 ballot,uint40 deadline)"
TRAINING_SCRIPT_CHANGE_TYPE_STRING = b"Program(bytes32 files,uint32 number,uint40 deadline)"
NODE_KEY_CONSENT_TYPE_STRING = b"NodeKey(address owner)"
TRANSFER_RECEIPT_TYPE_STRING = b"Receipt(uint32 round,address server,uint64 bytes)"


TypedMessage: TypeAlias = Attestation | Claim | Objection | Invite | Vote | Receipt | NodeKey | ProgramChange
_TYPE_STRINGS: dict[type[TypedMessage], bytes] = {
    Attestation: MERGE_ATTESTATION_TYPE_STRING,
    Claim: MERGED_SLICE_CLAIM_TYPE_STRING,
    Objection: UPDATE_OBJECTION_TYPE_STRING,
    Invite: INVITE_TYPE_STRING,
    Vote: VOTE_TYPE_STRING,
    NodeKey: NODE_KEY_CONSENT_TYPE_STRING,
    ProgramChange: TRAINING_SCRIPT_CHANGE_TYPE_STRING,
    Receipt: TRANSFER_RECEIPT_TYPE_STRING,
}
"""The EIP-712 type string of each message class. A class's fields are in the same order as its type's members."""


@dataclass(frozen=True, slots=True)
class Domain:
    """The EIP-712 domain, which binds a signature to one chain, contract and deployment."""

    chain_id: int
    contract: Address
    salt: Digest


def address_to_word(address: Address) -> bytes:
    """Left-pad a 20-byte address to one 32-byte ABI word."""
    if len(address) != 20:
        raise ValueError(f"An Ethereum address must be 20 bytes long, but this one has {len(address)} bytes.")
    return address.rjust(32, b"\0")


def extend_round_submissions_hash(
    inputs: Digest, account: Address, index: int, digest: Digest, weight: int, keccak: Keccak
) -> Digest:
    """Return the running hash of the model updates submitted to a round (`inputs`) after one more submission.

    The result is `keccak256(abi.encode(inputs, account << 8 | index, digest, weight))`, with all values as uint256. The
    hash starts from the round's seed. It includes the account as well as the index, so that the holder of an index in a
    past round can still be proven after the index is reassigned.
    """
    return keccak(inputs + abi_word(int.from_bytes(account, "big") << 8 | index) + digest + abi_word(weight))


def hash_model_slice_digests(slices: Iterable[Digest], keccak: Keccak) -> Digest:
    """Return the Keccak-256 of the concatenated digests of a merged model's slices.

    This is the EIP-712 encoding of the `slices` field of an attestation, a member's signature on the merged model.
    """
    return keccak(b"".join(slices))


def domain_separator(domain: Domain, keccak: Keccak) -> Digest:
    """Return the EIP-712 domain separator, which equals `ISwarm.domainSeparator()`."""
    return keccak(
        keccak(DOMAIN_TYPE_STRING)
        + keccak(DOMAIN_NAME.encode())
        + keccak(DOMAIN_VERSION.encode())
        + abi_word(domain.chain_id)
        + address_to_word(domain.contract)
        + domain.salt
    )


def struct_hash(body: TypedMessage, keccak: Keccak) -> Digest:
    """Return the EIP-712 struct hash of a message, which does not include the domain."""
    encoded = _TYPE_STRINGS[type(body)]
    words = [_type_hash(encoded, keccak)]
    for (_, kind), value in zip(_parse_type_string_members(encoded), _field_values(body), strict=True):
        if isinstance(value, tuple):
            words.append(hash_model_slice_digests(value, keccak))
        elif isinstance(value, int):
            words.append(abi_word(value))
        else:
            words.append(address_to_word(value) if kind == "address" else value)
    return keccak(b"".join(words))


def signing_digest(body: TypedMessage, separator: Digest, keccak: Keccak) -> Digest:
    """Return the 32 bytes to sign for a message: `keccak256(0x1901 || domain separator || struct hash)`."""
    return keccak(b"\x19\x01" + separator + struct_hash(body, keccak))


_JS_SAFE_INTEGER_LIMIT = 2**53
"""The bound below which JavaScript represents integers exactly."""


def to_eip712_typed_data(body: Invite | Vote | NodeKey | ProgramChange, domain: Domain) -> dict[str, Any]:
    """Return a message as EIP-712 typed data (types, domain and message) for a wallet to sign.

    The hash of the result equals `signing_digest`.
    """
    encoded = _TYPE_STRINGS[type(body)]
    return {
        "types": {
            _struct_name_of_type_string(type_string): [
                {"name": name, "type": kind} for name, kind in _parse_type_string_members(type_string)
            ]
            for type_string in (DOMAIN_TYPE_STRING, encoded)
        },
        "primaryType": _struct_name_of_type_string(encoded),
        "domain": {
            "name": DOMAIN_NAME,
            "version": DOMAIN_VERSION,
            "chainId": _to_json_value(domain.chain_id),
            "verifyingContract": _to_json_value(domain.contract),
            "salt": _to_json_value(domain.salt),
        },
        "message": {
            name: _to_json_value(value)
            for (name, _), value in zip(_parse_type_string_members(encoded), _field_values(body), strict=True)
        },
    }


def _field_values(body: TypedMessage) -> list[Any]:
    return [getattr(body, field.name) for field in fields(body)]


def _struct_name_of_type_string(encoded: bytes) -> str:
    return encoded.decode().partition("(")[0]


@lru_cache(maxsize=32)
def _type_hash(encoded: bytes, keccak: Keccak) -> Digest:
    return keccak(encoded)


@cache  # Every incoming message is hashed.
def _parse_type_string_members(encoded: bytes) -> tuple[tuple[str, str], ...]:
    """Return the name and type of each member of an EIP-712 type string."""
    inside = encoded.decode().partition("(")[2].removesuffix(")")
    return tuple((name, kind) for kind, name in (member.split(" ") for member in inside.split(",")))


def _to_json_value(value: bytes | int) -> str | int:
    if isinstance(value, bytes):
        return "0x" + value.hex()
    return int(value) if value < _JS_SAFE_INTEGER_LIMIT else str(int(value))
