"""The text of a ticket (docs/reference/protocol/joining.md). Light devices read it too, so it needs no dependency.

The text is a label, a dash, and the base32 encoding of the format version, the other fields and a checksum.
"""

import hashlib
import re
import struct
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import IntEnum
from pathlib import Path
from typing import Self, TypeAlias
from unicodedata import normalize

from swarmp2p.common.pasted_tokens import CHECKSUM_BYTES, MAX_LABEL_LENGTH, find_tokens, format_token
from swarmp2p.core.errors import ConfigError, contains_secret

HostAndPort: TypeAlias = tuple[str, int]

RELAY_FLAG = 64
"""The bit that is added to any version if the ticket has relays, whose passes then come before the endpoints."""
MAX_RELAYS = 4
TICKET_SECRET_LENGTH_BYTES = 16
DAMAGED_TICKET_HINT = "Copy the complete ticket from the invitation message again, or ask the inviter for a new ticket."
_CONSORTIUM_ID_BYTES = 32
_MAX_FILE_LENGTH = 1 << 20
_HEADER_STRUCT = struct.Struct(f">B{TICKET_SECRET_LENGTH_BYTES}s33sH")


class TicketKind(IntEnum):
    """The format version, which says what a ticket is for."""

    PROJECT = 1
    CONSORTIUM = 129
    """The consortium's ID comes before the endpoints."""
    MEMBER = 130
    """A peer with its own learner. No release uses such a ticket up with `swarmp2p accept`."""
    LIGHT_DEVICE = 131


@dataclass(frozen=True, slots=True)
class TicketFields:
    """A ticket's content. The inviter's public key and the relays' passes have not been validated."""

    kind: TicketKind
    label: str
    secret: bytes = field(repr=False)
    inviter: bytes
    last_day: int
    endpoints: tuple[HostAndPort, ...]
    consortium: bytes | None = None
    relays: tuple[bytes, ...] = field(default=(), repr=False)

    def __str__(self) -> str:
        version = self.kind | RELAY_FLAG if self.relays else self.kind
        body = _HEADER_STRUCT.pack(version, self.secret, self.inviter, self.last_day) + (self.consortium or b"")
        if self.relays:
            body += bytes([len(self.relays)]) + b"".join(len(data).to_bytes(2) + data for data in self.relays)
        return format_token(self.label, body + encode_endpoints(self.endpoints), _checksum)

    @classmethod
    def read(cls, text: str) -> Self:
        """Find the ticket in a text, which may be a quoted message or a file with comments.

        Raises:
            ConfigError: The text has no intact ticket, or has several tickets.
        """
        label, body = _find_only_token(text)
        version, secret, inviter, last_day = _HEADER_STRUCT.unpack_from(body)
        try:
            kind = TicketKind(version & ~RELAY_FLAG)
        except ValueError:
            raise ConfigError(
                "This invitation ticket was created by a newer version of swarmp2p.",
                "Upgrade swarmp2p on this machine.",
            ) from None
        rest = body[_HEADER_STRUCT.size :]
        consortium = None
        if kind is TicketKind.CONSORTIUM:
            consortium, rest = rest[:_CONSORTIUM_ID_BYTES], rest[_CONSORTIUM_ID_BYTES:]
            if not rest:
                raise ConfigError("Invalid invitation ticket: the inviter's address is missing.", DAMAGED_TICKET_HINT)
        try:
            relays, rest = _split_passes(rest) if version & RELAY_FLAG else ((), rest)
            endpoints = decode_endpoints(rest)
        except ValueError:
            raise malformed_endpoint_error() from None
        return cls(kind, label, secret, inviter, last_day, endpoints, consortium, relays)


def read_ticket_file(path: Path) -> str:
    """Return the text of a ticket's file, or raise `ConfigError`."""
    try:
        with path.open(encoding="utf-8-sig") as file:
            return file.read(_MAX_FILE_LENGTH)
    except (OSError, UnicodeError) as error:
        if contains_secret(path.name):
            raise ConfigError(
                "--ticket takes a file and not the ticket itself, because other users can see a command's arguments.",
                "Save the ticket in a file that only you can read. In Python, you can also pass it as a string.",
            ) from None
        reason = error.strerror if isinstance(error, OSError) else "it must be saved as UTF-8 text"
        raise ConfigError(
            f"Cannot read the ticket file {path}: {reason}.",
            "Get this member's ticket from the founder. `swarmp2p fleet` writes the files to tickets/.",
        ) from None


def malformed_endpoint_error() -> ConfigError:
    return ConfigError("Invalid invitation ticket: the inviter's host or port is malformed.", DAMAGED_TICKET_HINT)


def slugify_swarm_name(swarm_name: str) -> str:
    """Convert a swarm's name to a short ASCII slug, which names its project directory and labels its tickets."""
    letters = normalize("NFKD", swarm_name).encode("ascii", "ignore").decode().lower()
    return "-".join(re.findall("[a-z0-9]+", letters))[:MAX_LABEL_LENGTH].strip("-") or "swarm"


def encode_endpoints(endpoints: Iterable[HostAndPort]) -> bytes:
    """Encode each host with its length, followed by its port."""
    return b"".join(bytes([len(host.encode())]) + host.encode() + port.to_bytes(2) for host, port in endpoints)


def decode_endpoints(data: bytes) -> tuple[HostAndPort, ...]:
    """Undo `encode_endpoints`, or raise `ValueError`."""
    endpoints = []
    while data:
        end = 1 + data[0]
        host, port, data = data[1:end], data[end : end + 2], data[end + 2 :]
        if not re.fullmatch(rb"[\w.:-]+", host) or len(port) != 2:
            raise ValueError("a host or port is malformed")
        endpoints.append((host.decode(), int.from_bytes(port)))
    return (*endpoints,)


def _find_only_token(text: str) -> tuple[str, bytes]:
    tokens, damaged_labels = find_tokens(text, _checksum)
    label, body = tokens[0] if tokens else ("", b"")
    if (count := len(tokens) + damaged_labels.count(label.rpartition("-")[2])) > 1:
        raise ConfigError(
            f"The text has {count} tickets, but each member needs exactly one.",
            "Pass only this member's ticket, or start the other lines with #.",
        )
    if len(body) <= _HEADER_STRUCT.size or label != slugify_swarm_name(label):
        raise ConfigError(
            "Invalid invitation ticket: the text is incomplete, mistyped or not a ticket.", DAMAGED_TICKET_HINT
        )
    return label, body


def _split_passes(data: bytes) -> tuple[tuple[bytes, ...], bytes]:
    """Return the relays' passes at the start of `data` and the rest of it, or raise `ValueError`."""
    if not data or not 1 <= data[0] <= MAX_RELAYS:
        raise ValueError("the number of relays is invalid")
    passes, rest = [], data[1:]
    for _ in range(data[0]):
        end = 2 + int.from_bytes(rest[:2])
        passes.append(rest[2:end])
        rest = rest[end:]
    return (*passes,), rest


def _checksum(label: str, body: bytes) -> bytes:
    return hashlib.sha256(label.encode() + body).digest()[:CHECKSUM_BYTES]
