"""Tickets: single lines of text with which a partner reaches its inviter and proves that it was invited."""

import hashlib
import hmac
import re
import struct
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from unicodedata import normalize

from swarmp2p.common.identity import (
    PEER_ID_PREFIX,
    address_from_public_key,
    peer_id_from_public_key,
    public_key_from_peer_id,
)
from swarmp2p.common.pasted_tokens import CHECKSUM_BYTES, MAX_LABEL_LENGTH, find_tokens, format_token
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.dataplane.dialing.address_book import AddressBook
from swarmp2p.dataplane.dialing.relay_access import MAX_RELAYS, RelayPass, decode_endpoints, encode_endpoints
from swarmp2p.dataplane.dialing.relay_list import RelayList
from swarmp2p.dataplane.network.addresses import format_host_port, tcp_multiaddr

TICKET_FORMAT_VERSION = 1
CONSORTIUM_TICKET_FORMAT_VERSION = 129
"""The version of a consortium ticket, in which the consortium's ID comes before the endpoints."""
DEVICE_TICKET_FORMAT_VERSION = 130
"""The version of a device ticket. It has the layout of version 1, but no release uses it up with `swarmp2p accept`."""
RELAY_FLAG = 64
"""The bit that is added to any version if the ticket has relays, whose passes then come before the endpoints."""
_CONSORTIUM_ID_BYTES = 32
TICKET_SECRET_LENGTH_BYTES = 16
"""The length of a ticket's secret in bytes."""
TICKET_VALIDITY_DAYS = 30
"""The number of days for which a new ticket is valid."""
_HEADER_STRUCT = struct.Struct(f">B{TICKET_SECRET_LENGTH_BYTES}s33sH")
_DAMAGED_TICKET_HINT = (
    "Copy the complete ticket from the invitation message again, or ask the inviter for a new ticket."
)


def current_unix_day() -> int:
    """Return the number of whole days since the Unix epoch."""
    return int(time.time() // SECONDS_PER_DAY)


def slugify_swarm_name(swarm_name: str) -> str:
    """Convert a swarm's name to a short ASCII slug, which names its project directory and prefixes its invitation
    tickets.
    """
    letters = normalize("NFKD", swarm_name).encode("ascii", "ignore").decode().lower()
    return "-".join(re.findall("[a-z0-9]+", letters))[:MAX_LABEL_LENGTH].strip("-") or "swarm"


@dataclass(frozen=True, slots=True)
class InvitationTicket:
    """A credential with which a prospective member contacts its inviter, downloads the swarm's project files and
    obtains an invitation.

    Its text form is the project directory's name, a dash, and the base32 encoding of the format version, the other
    fields and a checksum.
    """

    folder: str
    """The default name of the partner's project directory."""
    secret: bytes = field(repr=False)
    inviter: bytes
    """The inviter's public key. The server at the ticket's endpoints must prove that it holds this key."""
    last_day: int
    """The last day on which the ticket is valid, in days since the Unix epoch."""
    endpoints: tuple[tuple[str, int], ...]
    """The hosts and ports at which the inviter is reached."""
    consortium: bytes | None = None
    """The ID of the consortium to whose roster the ticket invites, or None if it invites to a swarm."""
    for_device: bool = False
    """Whether the ticket is for a member that runs its own learner, such as an app or a device of a fleet."""
    relays: tuple[RelayPass, ...] = ()
    """The passes for the standalone relays through which the inviter and the other members are also reached."""

    def __str__(self) -> str:
        swarm_version = DEVICE_TICKET_FORMAT_VERSION if self.for_device else TICKET_FORMAT_VERSION
        version = swarm_version if self.consortium is None else CONSORTIUM_TICKET_FORMAT_VERSION
        if self.relays:
            version |= RELAY_FLAG
        body = _HEADER_STRUCT.pack(version, self.secret, self.inviter, self.last_day) + (self.consortium or b"")
        if self.relays:
            passes = [relay.to_bytes() for relay in self.relays]
            body += bytes([len(passes)]) + b"".join(len(data).to_bytes(2) + data for data in passes)
        body += encode_endpoints(self.endpoints)
        return format_token(self.folder, body, _checksum)

    @classmethod
    def read(cls, text: str) -> "InvitationTicket":
        """Find the ticket in a text, which may be a quoted message or a file with comments.

        Raises:
            ConfigError: The text has no intact ticket, or has several tickets.
        """
        tokens, damaged_labels = find_tokens(text, _checksum)
        folder, body = tokens[0] if tokens else ("", b"")
        if (count := len(tokens) + damaged_labels.count(folder.rpartition("-")[2])) > 1:
            raise ConfigError(
                f"The text has {count} tickets, but each member needs exactly one.",
                "Pass only this member's ticket, or start the other lines with #.",
            )
        if len(body) <= _HEADER_STRUCT.size or folder != slugify_swarm_name(folder):
            raise ConfigError(
                "Invalid invitation ticket: the text is incomplete, mistyped or not a ticket.",
                _DAMAGED_TICKET_HINT,
            )
        version, secret, inviter, last_day = _HEADER_STRUCT.unpack_from(body)
        has_relays = bool(version & RELAY_FLAG)
        version &= ~RELAY_FLAG
        if version not in (TICKET_FORMAT_VERSION, CONSORTIUM_TICKET_FORMAT_VERSION, DEVICE_TICKET_FORMAT_VERSION):
            raise ConfigError(
                "This invitation ticket was created by a newer version of swarmp2p.",
                "Upgrade swarmp2p on this machine.",
            )
        if public_key_from_peer_id(PEER_ID_PREFIX + inviter) is None:
            raise ConfigError("Invalid invitation ticket: the inviter's public key is malformed.", _DAMAGED_TICKET_HINT)
        rest = body[_HEADER_STRUCT.size :]
        consortium = None
        if version == CONSORTIUM_TICKET_FORMAT_VERSION:
            consortium, rest = rest[:_CONSORTIUM_ID_BYTES], rest[_CONSORTIUM_ID_BYTES:]
            if not rest:
                raise ConfigError("Invalid invitation ticket: the inviter's address is missing.", _DAMAGED_TICKET_HINT)
        try:
            relays, rest = _read_passes(rest) if has_relays else ((), rest)
            endpoints = decode_endpoints(rest)
        except ValueError:
            raise ConfigError(
                "Invalid invitation ticket: the inviter's host or port is malformed.", _DAMAGED_TICKET_HINT
            ) from None
        return cls(
            folder, secret, inviter, last_day, endpoints, consortium, version == DEVICE_TICKET_FORMAT_VERSION, relays
        )

    def store_routes(self, home: Path) -> None:
        """Add the inviter's addresses to a home's address book, and the ticket's relays unless they have been replaced."""
        if self.relays:
            RelayList.load_or_empty(home).with_ticket(self.relays, has_roster=self.for_device).save(home)
        AddressBook(home).add(self.address, self.endpoints)

    @property
    def address(self) -> Address:
        """The inviter's Ethereum address."""
        key = public_key_from_peer_id(PEER_ID_PREFIX + self.inviter)
        assert key is not None
        return address_from_public_key(key)

    @property
    def multiaddrs(self) -> list[str]:
        """The inviter's endpoints as multiaddrs that include its peer ID."""
        return [
            f"{tcp_multiaddr(*endpoint)}/p2p/{peer_id_from_public_key(self.inviter)}" for endpoint in self.endpoints
        ]

    @property
    def endpoints_text(self) -> str:
        """The inviter's endpoints and relays as human-readable text."""
        relays = [f"the relay {format_host_port(*relay.endpoints[0])}" for relay in self.relays]
        return " or ".join([*(format_host_port(*endpoint) for endpoint in self.endpoints), *relays])

    def choose_folder(self, requested: Path | None, is_own: Callable[[Path], bool]) -> Path:
        """Return the directory in which to accept the ticket: `requested`, the current one, or the one that it names.

        `is_own` tells whether an earlier `swarmp2p accept` has prepared a directory for the same swarm or consortium.

        Raises:
            ConfigError: If the ticket has expired, unless the directory is already prepared.
        """
        folder = requested or (Path() if is_own(Path()) else Path(self.folder))
        if current_unix_day() > self.last_day and not is_own(folder):
            raise ConfigError("This invitation ticket has expired.", "Ask the person who invited you for a new ticket.")
        return folder


def _read_passes(data: bytes) -> tuple[tuple[RelayPass, ...], bytes]:
    """Return the passes at the start of `data` and the rest of it, or raise `ValueError`."""
    if not data or not 1 <= data[0] <= MAX_RELAYS:
        raise ValueError("the number of relays is invalid")
    passes, rest = [], data[1:]
    for _ in range(data[0]):
        end = 2 + int.from_bytes(rest[:2])
        passes.append(RelayPass.from_bytes(rest[2:end]))
        rest = rest[end:]
    return (*passes,), rest


def _checksum(folder: str, body: bytes) -> bytes:
    return hashlib.sha256(folder.encode() + body).digest()[:CHECKSUM_BYTES]


def ticket_possession_hmac(secret: bytes, holder: Address) -> str:
    """Return the HMAC which proves that the account `holder` knows the secret of an invitation ticket.

    The secret itself is never sent, so an impostor at the inviter's address learns nothing that works with another key.
    """
    return hmac.new(secret, b"swarmp2p ticket" + holder, "sha256").hexdigest()


def address_set_fingerprint(*addresses: Address) -> str:
    """Return a 20-digit fingerprint of a set of addresses, which the parties compare by telephone.

    The order of the addresses does not matter.
    """
    number = int.from_bytes(hashlib.sha256(b"".join(sorted(addresses))).digest()) % 10**20
    return " ".join(re.findall("....", f"{number:020}"))
