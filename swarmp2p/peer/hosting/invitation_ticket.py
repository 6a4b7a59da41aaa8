"""Tickets: single lines of text with which a partner reaches its inviter and proves that it was invited."""

import hashlib
import hmac
import re
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from swarmp2p.common.identity import (
    PEER_ID_PREFIX,
    address_from_public_key,
    peer_id_from_public_key,
    public_key_from_peer_id,
)
from swarmp2p.common.relay_pass import RelayPass
from swarmp2p.common.ticket_format import DAMAGED_TICKET_HINT, TicketFields, TicketKind, malformed_endpoint_error
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.dataplane.dialing.address_book import AddressBook
from swarmp2p.dataplane.dialing.relay_list import RelayList
from swarmp2p.dataplane.network.addresses import format_host_port, tcp_multiaddr

TICKET_VALIDITY_DAYS = 30
"""The number of days for which a new ticket is valid."""


def current_unix_day() -> int:
    """Return the number of whole days since the Unix epoch."""
    return int(time.time() // SECONDS_PER_DAY)


@dataclass(frozen=True, slots=True)
class InvitationTicket:
    """A credential with which a prospective member contacts its inviter, downloads the swarm's project files and
    obtains an invitation. `TicketFields` defines its text.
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
        kind = TicketKind.MEMBER if self.for_device else TicketKind.PROJECT
        if self.consortium is not None:
            kind = TicketKind.CONSORTIUM
        relays = tuple(relay.to_bytes() for relay in self.relays)
        return str(
            TicketFields(
                kind, self.folder, self.secret, self.inviter, self.last_day, self.endpoints, self.consortium, relays
            )
        )

    @classmethod
    def read(cls, text: str) -> "InvitationTicket":
        """Find the ticket in a text, which may be a quoted message or a file with comments.

        Raises:
            ConfigError: The text has no intact ticket, or has several tickets.
        """
        fields = TicketFields.read(text)
        if fields.kind is TicketKind.LIGHT_DEVICE:
            raise ConfigError(
                "This ticket is for a light device or a reader, which does not become a member.",
                "Pass it to swarmp2p.check_in(), `swarmp2p run` or `swarmp2p export`, or ask for a member's ticket.",
            )
        if public_key_from_peer_id(PEER_ID_PREFIX + fields.inviter) is None:
            raise ConfigError("Invalid invitation ticket: the inviter's public key is malformed.", DAMAGED_TICKET_HINT)
        try:
            relays = tuple(map(RelayPass.from_bytes, fields.relays))
        except ValueError:
            raise malformed_endpoint_error() from None
        return cls(
            fields.label, fields.secret, fields.inviter, fields.last_day, fields.endpoints, fields.consortium,
            fields.kind is TicketKind.MEMBER, relays,
        )  # fmt: skip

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
