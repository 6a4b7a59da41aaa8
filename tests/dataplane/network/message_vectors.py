"""Test vectors of the wire format: gossip messages, receipts, decisions, and greetings over streams.

Run `python -m tests.dataplane.network.message_vectors` to write interop/vectors/messages.json. Bytes that are in
this file change only with the protocol number.
"""

import json
import struct
from pathlib import Path
from typing import Any

import cbor2

from swarmp2p.common.identity import Key
from swarmp2p.control.chain.json_rpc import to_hex
from swarmp2p.core.best_model import MaskedGain, ScoreComparison
from swarmp2p.core.capacity import Capacity, CapacityAnnouncement, PlanAdvice
from swarmp2p.core.contributions import RoleNotice
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.member_status import CapacityReport, MemberStatus, UpdateSize
from swarmp2p.core.messages import Attestation, Claim, Hint, Invite, Objection, Receipt, RoundMessage, Vote
from swarmp2p.core.progress import BUSY_PHASES, Progress, WorkPhase
from swarmp2p.core.types import UpdateObjectionReason, VoteKind
from swarmp2p.dataplane.network.messages import (
    decode_invitation_or_vote,
    decode_model_announcement,
    decode_round_message_or_notification,
    decode_score_comparison,
    decode_status,
    decode_transfer_receipts,
    encode_change_notification,
    encode_invitation_or_vote,
    encode_model_announcement,
    encode_score_comparison,
    encode_signed_round_message,
    encode_status,
    encode_transfer_receipts,
)
from swarmp2p.dataplane.network.peer_ids import create_member_tls_certificate
from swarmp2p.dataplane.network.tls_endpoint_info import decode_tls_endpoint_info, encode_tls_endpoint_info

FILE = Path(__file__).parents[3] / "interop" / "vectors" / "messages.json"

DIGEST, INPUTS, ACCOUNT, SIGNATURE = b"\x11" * 32, b"\x22" * 32, b"\x33" * 20, b"\x44" * 64 + b"\x1b"
CLAIM = Claim(1, INPUTS, 0, 0, DIGEST)
SIGNED: dict[str, RoundMessage] = {
    "claim": CLAIM,
    "claim without two members, of the last slice": Claim(2**32 - 1, INPUTS, 1 << 255 | 1 << 8, 15, DIGEST),
    "objection: the update cannot be had": Objection(23, INPUTS, 0, UpdateObjectionReason(1), 0),
    "objection: the update is wrong at a chunk": Objection(24, INPUTS, 255, UpdateObjectionReason(2), 65536),
    "attestation": Attestation(256, INPUTS, 2, DIGEST, (DIGEST, INPUTS), 3),
    "attestation of no model": Attestation(65535, INPUTS, 0, bytes(32), (), 0),
}
HINTS = {
    "hint": Hint(5, DIGEST),
    "hint with the leaf list of an update": Hint(6, DIGEST, INPUTS + DIGEST),
}
DECISIONS: dict[str, Invite | Vote] = {
    "vote": Vote(VoteKind.EXPEL, ACCOUNT, 0, 3, 1_800_000_000),
    "vote on a number of rounds": Vote(VoteKind.REOPEN, bytes(20), 300, 4, 2**40 - 1),
    "invite": Invite(ACCOUNT, 0, 1000, 1_900_000_000, 0, DIGEST, 1_800_000_000),
    "invite with a stake of more than 64 bits": Invite(ACCOUNT, 7, 1, 1_900_000_000, 2**100, DIGEST, 1_800_000_000),
}
RECEIPTS = {"receipts": [(Receipt(9, ACCOUNT, 2**40), SIGNATURE), (Receipt(9, DIGEST[:20], 1), SIGNATURE)]}
GREETINGS: dict[str, list[tuple[str, int]]] = {
    "greeting without a listener": [],
    "greeting": [("192.0.2.7", 4002)],
    "greeting with two listeners": [("192.0.2.7", 443), ("2001:db8::7", 65535)],
}
MODEL_CID = "bafkreicwu6tt7sdv7lqvsy5kptn2safxil35ed3v56wl45o7tnzrzmb3iq"
SCORES = {
    "score": ScoreComparison(7, 5, 0.1, 300),
    "score of a worse model": ScoreComparison(2**32 - 1, 0, -1e200, 2**32 - 1),
    "score with a loss": ScoreComparison(7, 5, 0.1, 300, 0.75),
    "score with a key for masks": ScoreComparison(7, 5, 0.1, 300, 0.0, DIGEST),
    "score with a masked gain": ScoreComparison(7, 5, -0.4, 300, 100.0, DIGEST, MaskedGain(0b1011, 2**1023 + 5)),
    "score without a gain": ScoreComparison(1, 0, None, 1),
}
CAPACITY = CapacityAnnouncement(30, Capacity(0, 4, 2), Capacity(40, 255, 255, merges=False))
STATUSES = {
    "status with nothing to say": MemberStatus(1),
    "status with a capacity": MemberStatus(30, capacity=CAPACITY, run=7, serial=2),
    "status with every part": MemberStatus(
        30,
        is_ready=True,
        work=Progress(30, WorkPhase.READY, 50, dict(zip(BUSY_PHASES, (1, 2, 300), strict=True))),
        is_finished=True,
        end_request=0,
        final_model=DIGEST,
        role=RoleNotice("limited", 28, 30, 240),
        size=UpdateSize(INPUTS, (255, 7), is_question=True),
        capacity=CAPACITY,
        report=CapacityReport(0, CAPACITY, 3),
        advice=PlanAdvice(30, 0x1FF, 2, hub=0),
        run=2**32 - 1,
        serial=1000,
    ),
}

OUT_OF_RANGE = {
    "score with a gain of four bytes": ["score", 7, 5, struct.pack(">f", 0.5), 300],
    "score with a gain as a number": ["score", 7, 5, 1, 300],
    "score with a gain above 1e200": ["score", 7, 5, struct.pack(">d", 2e200), 300],
    "score with NaN": ["score", 7, 5, struct.pack(">d", float("nan")), 300],
    "score with a weight of 0": ["score", 7, 5, b"", 0],
    "score with a weight of 2^32": ["score", 7, 5, b"", 2**32],
    "capacity with a rate of 42": ["status", 0, 0, 1, ["capacity", 1, [42, 0, 0, 1], [0, 0, 0, 1]]],
    "capacity with 256 paths": ["status", 0, 0, 1, ["capacity", 1, [0, 0, 0, 1], [0, 256, 0, 1]]],
    "capacity with the relay 256": ["status", 0, 0, 1, ["capacity", 1, [0, 1, 256, 1], [0, 0, 0, 1]]],
    "capacity in which merges is 2": ["status", 0, 0, 1, ["capacity", 1, [0, 0, 0, 2], [0, 0, 0, 1]]],
    "capacity in which merges is true": ["status", 0, 0, 1, ["capacity", 1, [0, 0, 0, True], [0, 0, 0, 1]]],
    "capacity for one round only": ["status", 0, 0, 1, ["capacity", 1, [0, 0, 0, 1]]],
    "status with a part twice": ["status", 0, 0, 1, ["ready"], ["ready"]],
    "status with an unknown part": ["status", 0, 0, 1, ["steps", 5]],
    "model with a CID in uppercase": ["model", 3, MODEL_CID.upper()],
}
"""Messages in valid CBOR with an invalid field."""

ONE_FIELD = {
    "a half float": "f93c00", "a double": "fb3ff0000000000000", "null": "f6", "undefined": "f7", "true": "f5",
    "a simple value": "e0", "a number that is not in its shortest form": "1801", "a negative number": "20",
    "a large number, which has a tag": "c249010000000000000000", "a date": "c100", "a CID": "d82a450001551200",
    "text that is no UTF-8": "61ff", "text in pieces": "7f6161ff", "bytes in pieces": "5f4101ff",
    "a map": "a0", "a map whose keys are not sorted": "a2616201616102", "a map with a key twice": "a2616101616102",
    "lists in lists in lists": "81818181818100", "a list that is longer than the message": "9b7fffffffffffffff",
    "a reference to another value": "d81d00",
}  # fmt: skip
"""CBOR values that are invalid in every message."""


def encoded(certificate: bytes) -> dict[str, bytes]:
    """Return the encoded messages by description. Greetings have no length prefix."""
    found = {about: encode_signed_round_message(body, SIGNATURE) for about, body in SIGNED.items()}
    found["claim with its leaf list"] = encode_signed_round_message(CLAIM, SIGNATURE, DIGEST * 3)
    found |= {about: encode_change_notification(hint) for about, hint in HINTS.items()}
    found |= {about: encode_invitation_or_vote(body, SIGNATURE) for about, body in DECISIONS.items()}
    found |= {about: encode_transfer_receipts(receipts) for about, receipts in RECEIPTS.items()}
    found |= {about: encode_tls_endpoint_info(certificate, shown)[2:] for about, shown in GREETINGS.items()}
    found["model"] = encode_model_announcement(3, MODEL_CID)
    found |= {about: encode_score_comparison(score) for about, score in SCORES.items()}
    return found | {about: encode_status(status) for about, status in STATUSES.items()}


def refused(messages: dict[str, bytes]) -> dict[str, bytes]:
    """Return inputs that every decoder must reject."""
    found = {f"{what}, in a list": b"\x81" + bytes.fromhex(data) for what, data in ONE_FIELD.items()}
    found |= {f"{what}, alone": bytes.fromhex(data) for what, data in ONE_FIELD.items()}
    for about in ("claim", "vote", "receipts", "greeting"):
        good = messages[about]
        found[f"{about}, cut off"] = good[:-1]
        found[f"{about}, and a byte more"] = good + b"\0"
        found[f"{about}, in a list of no length"] = b"\x9f" + good[1:] + b"\xff"
        found[f"{about}, with a longer head"] = bytes([0x98, good[0] & 0x1F]) + good[1:]
        found[f"{about}, with a tag"] = b"\xd9\xd9\xf7" + good
    return found | {"nothing": b""} | {about: cbor2.dumps(fields) for about, fields in OUT_OF_RANGE.items()}


def decode_any(data: bytes, sender: bytes) -> Any:
    """Decode with the first decoder that accepts the data. Raises MessageRefused if none does."""
    readers = (
        decode_round_message_or_notification,
        decode_invitation_or_vote,
        decode_transfer_receipts,
        decode_model_announcement,
        decode_score_comparison,
        decode_status,
        lambda each: decode_tls_endpoint_info(each, sender),
    )
    for read in readers:
        try:
            return read(data)
        except MessageRefused:
            continue
    raise MessageRefused("No reader takes it.")


def main() -> None:
    """Write the vector file, keeping its existing certificate."""
    key = Key.from_seed("greeting")
    if FILE.exists():
        certificate = bytes.fromhex(json.loads(FILE.read_text())["certificate"][2:])
    else:
        certificate, _ = create_member_tls_certificate(key.secret)
    messages = encoded(certificate)
    content = {
        "about": "What members say to each other, in canonical dag-cbor, and what none of them may take (section 7).",
        "certificate": to_hex(certificate),
        "sender": to_hex(key.address),
        "messages": {about: to_hex(data) for about, data in messages.items()},
        "refused": {about: to_hex(data) for about, data in refused(messages).items()},
    }
    FILE.write_text(json.dumps(content, indent=1) + "\n")


if __name__ == "__main__":
    main()
