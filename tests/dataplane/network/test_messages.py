"""Message encoding: round trips and rejection of invalid input."""

import json

import cbor2
import pytest
import trio
import trio.testing
from hypothesis import example, given
from hypothesis import strategies as st

from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.messages import (
    Attestation,
    Claim,
    Hint,
    Invite,
    Objection,
    RoundMessage,
    Vote,
)
from swarmp2p.core.types import UpdateObjectionReason, VoteKind
from swarmp2p.dataplane.network.messages import (
    MAX_CHUNK_HASH_LIST_BYTES,
    SignedRoundMessage,
    decode_change_notification,
    decode_invitation_or_vote,
    decode_round_message_or_notification,
    decode_transfer_receipts,
    encode_cbor_list,
    encode_change_notification,
    encode_invitation_or_vote,
    encode_signed_round_message,
    receive_round_messages_response,
    send_round_messages_response,
)
from tests.dataplane.network import message_vectors

digests = st.binary(min_size=32, max_size=32)
rounds = st.integers(0, 2**32 - 1)
bitmaps = st.integers(0, 2**256 - 1)
signatures = st.binary(min_size=65, max_size=65)
claims = st.builds(Claim, rounds, digests, bitmaps, st.integers(0, 15), digests)
objections = st.builds(
    Objection, rounds, digests, st.integers(0, 255), st.sampled_from(UpdateObjectionReason), st.integers(0, 2**32 - 1)
)


@st.composite
def attestations(draw: st.DrawFn) -> Attestation:
    slices = tuple(draw(st.lists(digests, max_size=16)))
    mask = draw(st.integers(0, 2 ** len(slices) - 1))
    return Attestation(draw(rounds), draw(digests), draw(bitmaps), draw(digests), slices, mask)


bodies: st.SearchStrategy[RoundMessage] = st.one_of(claims, objections, attestations())


@given(bodies, signatures)
def test_signed_messages_round_trip(body: RoundMessage, signature: bytes) -> None:
    data = encode_signed_round_message(body, signature)
    assert decode_round_message_or_notification(data) == SignedRoundMessage(body, signature)


@given(claims, signatures, digests)
def test_claim_includes_its_leaf_list_only_if_short(claim: Claim, signature: bytes, leaf: bytes) -> None:
    assert decode_round_message_or_notification(
        encode_signed_round_message(claim, signature, 3 * leaf)
    ) == SignedRoundMessage(claim, signature, 3 * leaf)
    assert decode_round_message_or_notification(
        encode_signed_round_message(claim, signature, MAX_CHUNK_HASH_LIST_BYTES * leaf)
    ) == SignedRoundMessage(claim, signature)


@given(rounds, digests.filter(any))
def test_hints_round_trip(round_: int, digest: bytes) -> None:
    hints = [Hint(round_), Hint(round_, digest), Hint(round_, digest, 3 * digest)]
    for decode in (decode_change_notification, decode_round_message_or_notification):
        assert [decode(encode_change_notification(hint)) for hint in hints] == hints
    too_long = Hint(round_, digest, MAX_CHUNK_HASH_LIST_BYTES * digest)
    assert decode_change_notification(encode_change_notification(too_long)) == Hint(round_, digest)
    with pytest.raises(MessageRefused):
        decode_change_notification(encode_change_notification(Hint(round_, leaves=digest)))


accounts, times = st.binary(min_size=20, max_size=20), st.integers(0, 2**40 - 1)
decisions = st.one_of(
    st.builds(Vote, st.sampled_from(VoteKind), accounts, rounds, rounds, times),
    st.builds(Invite, accounts, st.integers(0, 2**24 - 1), rounds, times, st.integers(0, 2**128 - 1), digests, times),
)


@given(decisions, signatures)
def test_invitations_and_votes_round_trip(body: Invite | Vote, signature: bytes) -> None:
    data = encode_invitation_or_vote(body, signature)
    assert decode_invitation_or_vote(data) == (body, signature)
    with pytest.raises(MessageRefused):
        decode_round_message_or_notification(data)


@given(st.binary(max_size=300))
def test_garbage_is_refused(data: bytes) -> None:
    for decode in (decode_round_message_or_notification, decode_invitation_or_vote):
        with pytest.raises(MessageRefused):
            decode(data)


@pytest.mark.parametrize(
    "fields",
    [
        ["vote", 0, bytes(20), 0, 0, 0, bytes(65)],
        ["vote", 7, bytes(20), 0, 0, 0, bytes(65)],
        ["vote", 1, bytes(19), 0, 0, 0, bytes(65)],
        ["vote", 1, bytes(20), 2**32, 0, 0, bytes(65)],
        ["vote", 1, bytes(20), 0, 0, 2**40, bytes(65)],
        ["vote", 1, bytes(20), 0, 0, 0, bytes(64)],
        ["invite", bytes(20), 2**24, 1, 1, b"", bytes(32), 1, bytes(65)],
        ["invite", bytes(20), 0, 1, 1, b"\0", bytes(32), 1, bytes(65)],
        ["invite", bytes(20), 0, 1, 1, b"\1" * 17, bytes(32), 1, bytes(65)],
        ["invite", bytes(20), 0, 1, 1, b"", bytes(31), 1, bytes(65)],
    ],
)
def test_invitations_and_votes_with_invalid_fields_are_rejected(fields: list[object]) -> None:
    with pytest.raises(MessageRefused):
        decode_invitation_or_vote(encode_cbor_list(fields))


def cid_of(content: bytes) -> bytes:
    """A list of one CID: CBOR's tag 42."""
    return b"\x81\xd8\x2a\x58" + bytes([len(content)]) + content


@given(st.sampled_from([b"", b"\0", b"\0\1", b"\0\1\x71", b"\0\1\x71\x12\x20", b"\0\x12\x20"]), st.binary(max_size=60))
@example(bytes.fromhex("000196"), bytes.fromhex("68e7d3ff5515c51640966fd4d5dd816e3335d4e9b8c3eba5bd0ec97c13f4255a1fe2"))
def test_cbor_cid_tags_are_rejected(start: bytes, rest: bytes) -> None:
    for decode in (decode_round_message_or_notification, decode_invitation_or_vote, decode_transfer_receipts):
        with pytest.raises(MessageRefused):
            decode(cid_of(start + rest))


@pytest.mark.parametrize(
    "data",
    [
        "c240",  # a large number
        "c48200 01",  # a decimal fraction
        "c5821b00000000ffffffff01",  # a power of two with more digits than there is memory for
        "d81c80",  # a shareable value
        "d82342285b",  # a regular expression
        "d9d9f780",  # a list with the self-described CBOR tag
        "d9fffe80",  # an unknown tag
        "a0",
        "f6",
        "f97e00",  # not a number
        "1800",  # 0, not in its shortest form
        "818181818181818100",
    ],
)
def test_unsupported_cbor_values_are_rejected(data: str) -> None:
    for fields in (b"\x81" + bytes.fromhex(data), bytes.fromhex(data)):
        for decode in (decode_round_message_or_notification, decode_invitation_or_vote, decode_transfer_receipts):
            with pytest.raises(MessageRefused):
                decode(fields)


scalars = st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.binary(max_size=70) | st.text(max_size=8)
values = scalars | st.lists(scalars | st.lists(scalars, max_size=3), max_size=9)


@pytest.mark.integration
@given(st.sampled_from(["claim", "attest", "object", "hint"]), st.lists(values, max_size=8))
def test_arbitrary_fields_are_rejected_or_round_trip_exactly(kind: str, fields: list[object]) -> None:
    data = encode_cbor_list([kind, *fields])
    try:
        message = decode_change_notification(data) if kind == "hint" else decode_round_message_or_notification(data)
    except MessageRefused:
        return
    again = (
        encode_signed_round_message(*message)
        if isinstance(message, SignedRoundMessage)
        else encode_change_notification(message)
    )
    assert again == data


def test_oversized_and_non_canonical_messages_are_rejected() -> None:
    claim = encode_signed_round_message(Claim(1, bytes(32), 0, 0, bytes(32)), bytes(65))
    with pytest.raises(MessageRefused):
        decode_round_message_or_notification(claim + b"\0")
    with pytest.raises(MessageRefused):
        decode_round_message_or_notification(bytes(33_000))
    with pytest.raises(MessageRefused):
        decode_round_message_or_notification(b"\x9f" + claim[1:] + b"\xff")  # the same list, of indefinite length


async def test_sync_responses_round_trip_and_truncated_ones_are_rejected() -> None:
    messages = [SignedRoundMessage(Claim(1, bytes(32), 0, n, bytes(32)), bytes(65)) for n in range(9)]
    ours, theirs = trio.testing.memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(send_round_messages_response, ours, messages)  # type: ignore[arg-type]
        assert await receive_round_messages_response(theirs) == messages  # type: ignore[arg-type]
    await ours.send_all(b"\0\0\0\x05ab")
    await ours.aclose()
    with pytest.raises(MessageRefused, match="in the middle of a message"):
        await receive_round_messages_response(theirs)  # type: ignore[arg-type]


RECORDED = json.loads(message_vectors.FILE.read_text())
SENDER = bytes.fromhex(RECORDED["sender"][2:])


def test_encoding_matches_the_recorded_vectors() -> None:
    """Peers of other releases are in the same swarm."""
    messages = message_vectors.encoded(bytes.fromhex(RECORDED["certificate"][2:]))
    assert {about: "0x" + data.hex() for about, data in messages.items()} == RECORDED["messages"]
    for data in messages.values():
        message_vectors.decode_any(data, SENDER)


def test_recorded_scores_and_capacities_have_the_specified_fields() -> None:
    fields = {
        "score": ["score", 7, 5, bytes.fromhex("3fb999999999999a"), 300],
        "score without a gain": ["score", 1, 0, b"", 1],
        "status with nothing to say": ["status", 0, 0, 1],
        "status with a capacity": ["status", 7, 2, 30, ["capacity", 30, [1, 4, 2, 1], [41, 255, 255, 0]]],
    }
    assert {about: cbor2.loads(bytes.fromhex(RECORDED["messages"][about][2:])) for about in fields} == fields


def test_recorded_invalid_vectors_are_up_to_date() -> None:
    refused = message_vectors.refused(message_vectors.encoded(bytes.fromhex(RECORDED["certificate"][2:])))
    assert {about: "0x" + data.hex() for about, data in refused.items()} == RECORDED["refused"]


@pytest.mark.parametrize("about", RECORDED["refused"])
def test_recorded_invalid_vectors_are_rejected(about: str) -> None:
    with pytest.raises(MessageRefused):
        message_vectors.decode_any(bytes.fromhex(RECORDED["refused"][about][2:]), SENDER)
