"""Encoding and strict decoding of the messages in gossip and in the sync exchange (protocol section 7)."""

import re
import struct
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import cbor2

from swarmp2p.core.best_model import MAX_GAIN, MaskedGain, ScoreComparison
from swarmp2p.core.capacity import MAX_RATE_CLASS, Capacity, CapacityAnnouncement, PlanAdvice
from swarmp2p.core.contributions import RoleNotice, TrainingRole
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.gain_sums import SUMMAND_SIZE
from swarmp2p.core.member_status import CapacityReport, MemberStatus, UpdateSize
from swarmp2p.core.messages import Attestation, Claim, Hint, Invite, Objection, Receipt, RoundMessage, Vote
from swarmp2p.core.progress import BUSY_PHASES, Progress, WorkPhase
from swarmp2p.core.types import NO_DIGEST, Digest, UpdateObjectionReason, VoteKind
from swarmp2p.dataplane.network.interface import MAX_MESSAGE, PREFIX, Stream
from swarmp2p.dataplane.network.streams import (
    receive_exactly,
)

ROUND_MESSAGE_SYNC_PROTOCOL_ID = f"{PREFIX}/sync"
MAX_MESSAGES_PER_SYNC_RESPONSE = 16_384
"""The maximum number of messages in a sync response: 64 for each of 256 members."""
MAX_MODEL_SLICES = 16
"""The maximum number of slices into which a round's merge is divided."""
MAX_TRANSFER_RECEIPTS_PER_MESSAGE = 200
"""The maximum number of receipts in one message, which then takes at most 24 KiB."""
MAX_CHUNK_HASH_LIST_BYTES = 31 * 1024
"""The maximum size of a leaf list (the 32-byte hashes of a file's chunks) in a message.

This covers an update or a slice of up to 248 MiB.
"""
MAX_SIGNED_EVALUATION_REPORT_BYTES = 1 << 25
"""The maximum size of a member's signed statement of its evaluation results."""
MAX_RECEIPT_DOWNLOADED_BYTE_COUNT = 2**64 - 1
"""The largest number of received bytes that one receipt can confirm. It does not limit the size of the message."""
_MAX_CBOR_DEPTH = 3
"""The maximum nesting of a message, which is a list of fields that may themselves be lists."""


class SignedRoundMessage(NamedTuple):
    """A member's protocol message about one training round, together with its signature, as it is sent over the network."""

    body: RoundMessage
    signature: bytes
    leaves: bytes = b""
    """The leaf list of a claim's slice. It is not signed, because the claim's digest authenticates it."""


class _FieldCodec(NamedTuple):
    """The encoder and decoder of one message field. `read` raises `MessageRefused` for an invalid value."""

    write: Callable[[Any], Any]
    read: Callable[[object], Any]


def _int_field_codec(max_value: int, kind: Callable[[int], int] = int, min_value: int = 0) -> _FieldCodec:
    def read(value: object) -> int:
        if isinstance(value, bool) or not isinstance(value, int) or not min_value <= value <= max_value:
            raise MessageRefused("An integer field of the peer's message is missing or out of range.")
        return kind(value)

    return _FieldCodec(int, read)


def _big_int_field_codec(length: int) -> _FieldCodec:
    """Return a codec for integers of up to `length` bytes, as minimal byte strings. dag-cbor integers end at 64 bits."""

    def read(value: object) -> int:
        if not isinstance(value, bytes) or len(value) > length or value[:1] == b"\0":
            raise MessageRefused(
                "A big-integer field of the peer's message is missing, out of range, or not minimally encoded."
            )
        return int.from_bytes(value, "big")

    return _FieldCodec(lambda value: value.to_bytes(-(-value.bit_length() // 8), "big"), read)


def _bytes_field_codec(length: int) -> _FieldCodec:
    def read(value: object) -> bytes:
        if not isinstance(value, bytes) or len(value) != length:
            raise MessageRefused(f"A {length}-byte field of the peer's message is missing or has the wrong length.")
        return value

    return _FieldCodec(bytes, read)


_ROUND_NUMBER_CODEC, _TIMESTAMP_CODEC, _BITMAP_CODEC = (
    _int_field_codec(2**32 - 1),
    _int_field_codec(2**40 - 1),
    _big_int_field_codec(32),
)
_WEIGHT_CODEC = _int_field_codec(2**32 - 1, min_value=1)
_GAIN_FORMAT = struct.Struct(">d")
_MASK_KEY_CODEC = _bytes_field_codec(32)
_SUMMAND_CODEC = _bytes_field_codec(SUMMAND_SIZE)
_ACCOUNT_ADDRESS_CODEC, _DIGEST_CODEC, _SIGNATURE_CODEC = (
    _bytes_field_codec(20),
    _bytes_field_codec(32),
    _bytes_field_codec(65),
)


def _decode_model_slice_digests(value: object) -> tuple[Digest, ...]:
    if not isinstance(value, list) or len(value) > MAX_MODEL_SLICES:
        raise MessageRefused(
            f"The peer's signed aggregation result must contain a list of at most {MAX_MODEL_SLICES} model slices."
        )
    return tuple(map(_DIGEST_CODEC.read, value))


_MESSAGE_SCHEMAS: dict[type, tuple[str, tuple[_FieldCodec, ...]]] = {
    Claim: (
        "claim",
        (_ROUND_NUMBER_CODEC, _DIGEST_CODEC, _BITMAP_CODEC, _int_field_codec(MAX_MODEL_SLICES - 1), _DIGEST_CODEC),
    ),
    Attestation: (
        "attest",
        (
            _ROUND_NUMBER_CODEC,
            _DIGEST_CODEC,
            _BITMAP_CODEC,
            _DIGEST_CODEC,
            _FieldCodec(list, _decode_model_slice_digests),
            _int_field_codec(2**MAX_MODEL_SLICES - 1),
        ),
    ),
    Objection: (
        "object",
        (
            _ROUND_NUMBER_CODEC,
            _DIGEST_CODEC,
            _int_field_codec(255),
            _int_field_codec(max(UpdateObjectionReason), UpdateObjectionReason, 1),
            _ROUND_NUMBER_CODEC,
        ),
    ),
    Vote: (
        "vote",
        (
            _int_field_codec(max(VoteKind), VoteKind, 1),
            _ACCOUNT_ADDRESS_CODEC,
            _ROUND_NUMBER_CODEC,
            _ROUND_NUMBER_CODEC,
            _TIMESTAMP_CODEC,
        ),
    ),
    Invite: (
        "invite",
        (
            _ACCOUNT_ADDRESS_CODEC,
            _int_field_codec(2**24 - 1),
            _ROUND_NUMBER_CODEC,
            _TIMESTAMP_CODEC,
            _big_int_field_codec(16),
            _DIGEST_CODEC,
            _TIMESTAMP_CODEC,
        ),
    ),
    Receipt: (
        "receipt",
        (_ROUND_NUMBER_CODEC, _ACCOUNT_ADDRESS_CODEC, _int_field_codec(MAX_RECEIPT_DOWNLOADED_BYTE_COUNT)),
    ),
}
"""The wire name and the field codecs of each signed message class, in the order of the class's fields."""


def _signed_message_to_fields(body: Any, signature: bytes) -> list[Any]:
    """Convert a signed message to a list of its serialized type name, its fields and its signature."""
    name, fields = _MESSAGE_SCHEMAS[type(body)]
    values = [getattr(body, attribute) for attribute in body.__match_args__]
    return [name, *(field.write(value) for field, value in zip(fields, values, strict=True)), signature]


def _signed_message_from_fields(data: list[Any], *kinds: type) -> tuple[Any, bytes]:
    """Convert the output of `_signed_message_to_fields` back into a message of one of `kinds` and its signature."""
    for kind in kinds:
        name, fields = _MESSAGE_SCHEMAS[kind]
        if data[:1] == [name] and len(data) == len(fields) + 2:
            values = [field.read(value) for field, value in zip(fields, data[1:-1], strict=True)]
            return kind(*values), _SIGNATURE_CODEC.read(data[-1])
    raise MessageRefused("The peer's message has a type or format that this version of swarmp2p does not recognize.")


def encode_signed_round_message(body: RoundMessage, signature: bytes, leaves: bytes = b"") -> bytes:
    """Encode a member's signed message about a training round.

    For a claim (a message that the member merged a slice of the model), the slice's chunk hashes, `leaves`, are
    included unless they are too long.
    """
    return encode_cbor_list([*_signed_message_to_fields(body, signature), *_encode_optional_chunk_hashes_field(leaves)])


def _encode_optional_chunk_hashes_field(leaves: bytes) -> list[bytes]:
    """Return the concatenated chunk hashes `leaves` as a trailing message field, or no field if they are empty or too
    long.
    """
    return [leaves] if 0 < len(leaves) <= MAX_CHUNK_HASH_LIST_BYTES else []


def _decode_chunk_hashes_field(trailing: list[object]) -> bytes:
    """Decode a message's optional last field, the concatenated chunk hashes that `_encode_optional_chunk_hashes_field`
    encodes.
    """
    leaves = trailing[0] if trailing else b""
    if not isinstance(leaves, bytes) or len(leaves) % 32 or _encode_optional_chunk_hashes_field(leaves) != trailing:
        raise MessageRefused("The list of chunk hashes in the peer's message is malformed or too long.")
    return leaves


def decode_round_message_or_notification(data: bytes) -> SignedRoundMessage | Hint:
    """Decode a member's signed message about a training round, or a `Hint` (an unsigned prompt to check for news).

    Raises:
        MessageRefused: The data is neither, or is not in the canonical encoding.
    """
    fields = decode_cbor_list(data)
    if fields[:1] == ["hint"]:
        return decode_change_notification(data)
    leaves = _decode_chunk_hashes_field(fields[7:]) if fields[:1] == ["claim"] else b""
    body, signature = _signed_message_from_fields(fields[:7] if leaves else fields, Claim, Attestation, Objection)
    if isinstance(body, Attestation) and body.mask >> len(body.slices):
        raise MessageRefused(
            "The peer's signed aggregation result refers to model slices (parts of the model) that are missing "
            "from that result."
        )
    return SignedRoundMessage(body, signature, leaves)


def encode_change_notification(hint: Hint) -> bytes:
    """Encode a `Hint`, an unsigned prompt for other members to check for news. Its chunk hashes are omitted if they are
    too long.
    """
    return encode_cbor_list(["hint", hint.round, hint.digest, *_encode_optional_chunk_hashes_field(hint.leaves)])


def decode_change_notification(data: bytes) -> Hint:
    """Decode a `Hint`, an unsigned prompt to check for news. Raise `MessageRefused` for any other data."""
    fields = decode_cbor_list(data)
    if fields[:1] != ["hint"] or len(fields) < 3:
        raise MessageRefused(
            "The peer's message is not a valid change notification (a prompt to check for new swarm activity)."
        )
    hint = Hint(
        _ROUND_NUMBER_CODEC.read(fields[1]), _DIGEST_CODEC.read(fields[2]), _decode_chunk_hashes_field(fields[3:])
    )
    if hint.leaves and hint.digest == NO_DIGEST:
        raise MessageRefused(
            "The peer's notification contains the chunk hashes of a model update, but the hash of the whole "
            "update is missing."
        )
    return hint


def encode_model_announcement(round_: int, cid: str) -> bytes:
    """Encode the announcement that a round has merged the model with this CID."""
    return encode_cbor_list(["model", round_, cid])


def decode_model_announcement(data: bytes) -> tuple[int, str]:
    """Return the round and the CID in the announcement of a merged model. Raise `MessageRefused` for any other data."""
    match decode_cbor_list(data):
        case ["model", round_, str(cid)] if re.fullmatch("b[a-z2-7]{58}", cid):
            return _ROUND_NUMBER_CODEC.read(round_), cid
    raise MessageRefused("The peer's message is not a valid announcement of a merged model.")


def encode_score_comparison(comparison: ScoreComparison) -> bytes:
    """Encode a member's comparison of a merged model with the best one."""
    gain = b"" if comparison.gain is None else _GAIN_FORMAT.pack(comparison.gain)
    fields = ["score", comparison.round, comparison.best_round, gain, comparison.weight]
    if comparison.loss is not None:
        fields.append(_GAIN_FORMAT.pack(comparison.loss))
    if comparison.mask_key:
        fields.append(comparison.mask_key)
    if masked := comparison.masked:
        fields += [_BITMAP_CODEC.write(masked.members), masked.value.to_bytes(SUMMAND_SIZE, "big")]
    return encode_cbor_list(fields)


def decode_score_comparison(data: bytes) -> ScoreComparison:
    """Decode a member's comparison of a merged model with the best one. Raise `MessageRefused` for any other data."""
    match decode_cbor_list(data):
        case ["score", round_, best_round, gain, weight, *rest] if len(rest) in (0, 1, 2, 4):
            return ScoreComparison(
                _ROUND_NUMBER_CODEC.read(round_),
                _ROUND_NUMBER_CODEC.read(best_round),
                None if gain == b"" else _decode_score_number(gain, -MAX_GAIN),
                _WEIGHT_CODEC.read(weight),
                _decode_score_number(rest[0], 0) if rest else None,
                _MASK_KEY_CODEC.read(rest[1]) if rest[1:] else b"",
                _decode_masked_gain(*rest[2:]) if rest[2:] else None,
            )
    raise MessageRefused("The peer's message is not a valid comparison of validation scores.")


def _decode_masked_gain(members: object, value: object) -> MaskedGain:
    return MaskedGain(_BITMAP_CODEC.read(members), int.from_bytes(_SUMMAND_CODEC.read(value), "big"))


def _decode_score_number(packed: object, minimum: float) -> float:
    if isinstance(packed, bytes) and len(packed) == _GAIN_FORMAT.size:
        (number,) = _GAIN_FORMAT.unpack(packed)
        if minimum <= number <= MAX_GAIN:
            return float(number)
    raise MessageRefused("The peer's comparison of validation scores has an invalid number.")


_STATED_ROLES: tuple[TrainingRole, ...] = (
    "trains",
    "finished",
    "evaluates",
    "unchanged",
    "no_data",
    "observes",
    "limited",
    "few_rows",
    "gateway",
)
_BYTE_CODEC = _int_field_codec(255)
_COUNTER_CODEC = _int_field_codec(2**32 - 1)


def encode_status(status: MemberStatus) -> bytes:
    """Encode a member's status, with one named list for each part that it has."""
    parts: list[list[Any]] = []
    if status.is_ready:
        parts.append(["ready"])
    if work := status.work:
        parts.append(["work", int(work.phase), work.lifetime, *(work.seconds.get(phase, 0) for phase in BUSY_PHASES)])
    if status.is_finished:
        parts.append(["finished"])
    if status.end_request is not None:
        parts.append(["end", status.end_request])
    if status.final_model is not None:
        parts.append(["final", status.final_model])
    if status.role is not None:
        parts.append(["role", *status.role])
    if size := status.size:
        parts.append(["size", size.base, int(size.is_question), *(size.magnitude or ())])
    if status.capacity is not None:
        parts.append(["capacity", *_write_announcement(status.capacity)])
    if report := status.report:
        parts.append(["report", report.coordinator, report.attempt, *_write_announcement(report.announcement)])
    if advice := status.advice:
        bitmaps = map(_BITMAP_CODEC.write, (advice.followers, advice.poor))
        parts.append(["plan", advice.round, *bitmaps, 0 if advice.hub is None else advice.hub + 1])
    return encode_cbor_list(["status", status.run, status.serial, status.round, *parts])


def decode_status(data: bytes) -> MemberStatus:
    """Decode a member's status. Raise `MessageRefused` for any other data."""
    match decode_cbor_list(data):
        case ["status", run, serial, round_, *parts]:
            round_ = _ROUND_NUMBER_CODEC.read(round_)
            values = dict(_read_status_part(part, round_) for part in parts)
            if len(values) == len(parts):
                return MemberStatus(round_, run=_COUNTER_CODEC.read(run), serial=_COUNTER_CODEC.read(serial), **values)
    raise MessageRefused("The peer's message is not a valid status.")


def _read_status_part(part: object, round_: int) -> tuple[str, Any]:
    """Return the name and the value of a field of `MemberStatus`."""
    match part:
        case ["ready"]:
            return "is_ready", True
        case ["work", phase, lifetime, *seconds] if len(seconds) == len(BUSY_PHASES):
            phase = _int_field_codec(max(WorkPhase), WorkPhase).read(phase)
            times = dict(zip(BUSY_PHASES, map(_TIMESTAMP_CODEC.read, seconds), strict=True))
            return "work", Progress(round_, phase, _TIMESTAMP_CODEC.read(lifetime), times)
        case ["finished"]:
            return "is_finished", True
        case ["end", ballot]:
            return "end_request", _COUNTER_CODEC.read(ballot)
        case ["final", digest]:
            return "final_model", _DIGEST_CODEC.read(digest)
        case ["role", role, since, until, weight] if role in _STATED_ROLES:
            until = _ROUND_NUMBER_CODEC.read(until)
            since = _int_field_codec(until, min_value=1).read(since)
            return "role", RoleNotice(role, since, until, _COUNTER_CODEC.read(weight))
        case ["size", base, is_question, *magnitude] if len(magnitude) in (0, 2):
            is_question = _int_field_codec(1, bool).read(is_question)
            norms = (_BYTE_CODEC.read(magnitude[0]), _BYTE_CODEC.read(magnitude[1])) if magnitude else None
            return "size", UpdateSize(_DIGEST_CODEC.read(base), norms, is_question)
        case ["capacity", *fields]:
            return "capacity", _read_announcement(fields)
        case ["report", coordinator, attempt, *fields]:
            announcement = _read_announcement(fields)
            return "report", CapacityReport(_BYTE_CODEC.read(coordinator), announcement, _COUNTER_CODEC.read(attempt))
        case ["plan", plan_round, followers, poor, hub]:
            bitmaps = _BITMAP_CODEC.read(followers), _BITMAP_CODEC.read(poor)
            number = _int_field_codec(256).read(hub)
            return "advice", PlanAdvice(_ROUND_NUMBER_CODEC.read(plan_round), *bitmaps, number - 1 if number else None)
    raise MessageRefused("The peer's status has an invalid part.")


def _write_announcement(announcement: CapacityAnnouncement) -> list[Any]:
    capacities = [
        [0 if item.rate_class is None else item.rate_class + 1, item.relayed_paths, item.relay, int(item.merges)]
        for item in (announcement.current, announcement.next)
    ]
    return [announcement.round, *capacities]


def _read_announcement(fields: Sequence[object]) -> CapacityAnnouncement:
    match fields:
        case [round_, [_, _, _, _] as current, [_, _, _, _] as next_]:
            return CapacityAnnouncement(_ROUND_NUMBER_CODEC.read(round_), read_capacity(current), read_capacity(next_))
    raise MessageRefused("The peer's status has an invalid capacity.")


def read_capacity(fields: Sequence[object]) -> Capacity:
    """Decode the list `[rate, paths, relay, merges]`, or raise `MessageRefused`."""
    limits = MAX_RATE_CLASS + 1, 255, 255, 1
    rate, paths, relay, merges = (
        _int_field_codec(limit).read(item) for limit, item in zip(limits, fields, strict=True)
    )
    return Capacity(rate - 1 if rate else None, paths, relay, bool(merges))


def encode_invitation_or_vote(body: Invite | Vote, signature: bytes) -> bytes:
    """Encode an invitation to join the swarm, or a governance vote, together with one signature."""
    return encode_cbor_list(_signed_message_to_fields(body, signature))


def decode_invitation_or_vote(data: bytes) -> tuple[Invite | Vote, bytes]:
    """Decode an invitation to join the swarm, or a governance vote, and its signature. Raise `MessageRefused` for any
    other data.
    """
    return _signed_message_from_fields(decode_cbor_list(data), Invite, Vote)


def encode_transfer_receipts(receipts: Sequence[tuple[Receipt, bytes]]) -> bytes:
    """Encode a member's signed receipts, which confirm how many bytes it downloaded from others, as one message.

    A message holds up to `MAX_TRANSFER_RECEIPTS_PER_MESSAGE` receipts, and is cheaper than one message for each.
    """
    return encode_cbor_list(["receipts", *(_signed_message_to_fields(*signed)[1:] for signed in receipts)])


def decode_transfer_receipts(data: bytes) -> list[tuple[Receipt, bytes]]:
    """Decode a message with receipts (confirmations of bytes downloaded from other members) and their signatures.

    Raise `MessageRefused` for any other data.
    """
    name, *receipts = decode_cbor_list(data) or [None]
    if name != "receipts" or not 1 <= len(receipts) <= MAX_TRANSFER_RECEIPTS_PER_MESSAGE:
        raise MessageRefused("The peer's message is not a valid list of download receipts.")
    return [
        _signed_message_from_fields(["receipt", *fields] if isinstance(fields, list) else [], Receipt)
        for fields in receipts
    ]


class _RejectAllCborTags(dict[int, Any]):
    """A table of CBOR tag decoders that rejects every tag. Messages use none, not even for CIDs."""

    def __missing__(self, tag: int) -> Any:
        raise MessageRefused(f"The peer's message contains the CBOR tag {tag}, but tags are not allowed.")


_REJECT_ALL_CBOR_TAGS = _RejectAllCborTags()


def encode_cbor_list(fields: list[Any]) -> bytes:
    """Encode lists, bytes, strings and integers of up to 64 bits as canonical CBOR, which for these types is dag-cbor.

    A dedicated dag-cbor package is 40 times slower, which matters with a dozen messages per round and member.
    """
    return cbor2.dumps(fields, canonical=True)


def decode_cbor_list(data: bytes) -> list[Any]:
    """Decode a message into its list of fields. The caller must check their types.

    Raises:
        MessageRefused: The data is too long, not a list, or not in the canonical encoding.
    """
    if len(data) > MAX_MESSAGE:
        raise MessageRefused(f"The peer's message of {len(data)} bytes exceeds the limit of {MAX_MESSAGE} bytes.")
    try:
        fields = cbor2.loads(data, max_depth=_MAX_CBOR_DEPTH, semantic_decoders=_REJECT_ALL_CBOR_TAGS)
        if not isinstance(fields, list) or encode_cbor_list(fields) != data:
            raise MessageRefused("The peer's message is not a list in canonical DAG-CBOR encoding.")
    except MessageRefused:
        raise
    except Exception as error:
        # Whatever the error, invalid bytes from a peer must affect only the message that contained them.
        raise MessageRefused(f"The peer's message is not valid DAG-CBOR ({type(error).__name__}).") from None
    return fields


async def send_frames(stream: Stream, *frames: bytes) -> None:
    await stream.send_all(b"".join(len(data).to_bytes(4, "big") + data for data in frames))


async def receive_frame(stream: Stream) -> bytes:
    length = int.from_bytes(await receive_exactly(stream, 4), "big")
    if length > MAX_MESSAGE:
        raise MessageRefused(f"The peer's message frame of {length} bytes exceeds the limit of {MAX_MESSAGE} bytes.")
    return await receive_exactly(stream, length)


async def send_round_messages_request(stream: Stream, round_: int) -> None:
    """Ask the peer at the other end of `stream` for the signed messages that it has for a training round."""
    await stream.send_all(round_.to_bytes(4, "big"))


async def receive_round_messages_request(stream: Stream) -> int:
    """Receive a peer's request for the signed messages of a training round, and return the round number."""
    return int.from_bytes(await receive_exactly(stream, 4), "big")


async def send_round_messages_response(stream: Stream, messages: Sequence[SignedRoundMessage]) -> None:
    """Answer a peer's request for the signed messages of a training round.

    Up to `MAX_MESSAGES_PER_SYNC_RESPONSE` messages are sent, one per frame, followed by an empty frame.
    """
    frames = [encode_signed_round_message(*message) for message in messages[:MAX_MESSAGES_PER_SYNC_RESPONSE]]
    await send_frames(stream, *frames, b"")


async def receive_round_messages_response(stream: Stream) -> list[SignedRoundMessage]:
    """Receive the signed messages of a training round that a peer sends in response to a request for them.

    Raises:
        MessageRefused: The response is malformed, contains an unsigned `Hint`, or has too many messages.
    """
    messages: list[SignedRoundMessage] = []
    while data := await receive_frame(stream):
        message = decode_round_message_or_notification(data)
        if isinstance(message, Hint) or len(messages) >= MAX_MESSAGES_PER_SYNC_RESPONSE:
            raise MessageRefused(
                "The peer's list of messages for this training round is too long or contains a message of the wrong type."
            )
        messages.append(message)
    return messages
