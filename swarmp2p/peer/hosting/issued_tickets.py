"""The inviter's records of its tickets, whether they are for partners, devices or the sites of a consortium."""

import hashlib
import hmac
import logging
import secrets
from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any

from multiaddr.utils import is_wildcard

from swarmp2p.common.identity import Key
from swarmp2p.common.state_files import read_saved_command_state, update_command_state
from swarmp2p.common.ticket_format import TICKET_SECRET_LENGTH_BYTES, slugify_swarm_name
from swarmp2p.common.urls import is_loopback_url
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.types import Address
from swarmp2p.dataplane.dialing.relay_list import read_relays
from swarmp2p.dataplane.network.addresses import (
    addresses_to_announce,
    format_host_port,
    host_and_port,
    parse_listen_address,
)
from swarmp2p.peer.hosting.invitation_ticket import (
    TICKET_VALIDITY_DAYS,
    InvitationTicket,
    current_unix_day,
    ticket_possession_hmac,
)
from swarmp2p.peer.hosting.node_settings import NodeSettings

TICKETS_DIR = "tickets"

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class IssuedTicket:
    """The record of a ticket. Subclasses add what the ticket grants and who has presented it."""

    name: str
    _: KW_ONLY
    secret: str = field(default_factory=lambda: secrets.token_hex(TICKET_SECRET_LENGTH_BYTES), repr=False)
    last_day: int = field(default_factory=lambda: current_unix_day() + TICKET_VALIDITY_DAYS)
    """The last day on which the ticket is valid, in days since the Unix epoch."""

    @property
    def has_expired(self) -> bool:
        """Whether the ticket's last day has passed."""
        return current_unix_day() > self.last_day

    @property
    def valid_until(self) -> datetime:
        return datetime.fromtimestamp(0, UTC) + timedelta(days=self.last_day + 1)

    @property
    def digest(self) -> str:
        """The SHA-256 digest of the secret, which identifies the ticket in public."""
        return hashlib.sha256(bytes.fromhex(self.secret)).hexdigest()

    def ticket(
        self, swarm_name: str, inviter: Key, endpoints: Iterable[tuple[str, int]], home: Path | None = None
    ) -> InvitationTicket:
        """Build the invitation ticket to send to the prospective member. `endpoints` are the hosts and ports at which
        the inviter is reached. The ticket also carries the relays that are stored in `home`.
        """
        folder, secret = slugify_swarm_name(swarm_name), bytes.fromhex(self.secret)
        relays = () if home is None else read_relays(home)
        ticket = InvitationTicket(folder, secret, inviter.public, self.last_day, (*endpoints,), relays=relays)
        if home is not None and not relays and _are_loopback(ticket.endpoints):
            _warn_of_unintended_loopback(home.absolute(), ticket.endpoints_text)
        return ticket


def _are_loopback(endpoints: Iterable[tuple[str, int]]) -> bool:
    return all(is_loopback_url(f"http://{format_host_port(*endpoint)}") for endpoint in endpoints)


@cache  # A fleet issues many tickets at once.
def _warn_of_unintended_loopback(home: Path, addresses: str) -> None:
    """Warn if the inviter has asked for all of its interfaces, and got only the loopback interface."""
    settings = NodeSettings.load(home)
    listening = map(parse_listen_address, settings.listen or ["0.0.0.0:0"])
    wildcards = [address for address in listening if is_wildcard(host_and_port(address)[0])]
    if wildcards and not settings.announce and _are_loopback(map(host_and_port, addresses_to_announce(wildcards))):
        _log.warning(
            "The tickets lead to %s, so they work only on this machine, which has no other address of that kind. "
            "Connect it to a network and listen on 0.0.0.0:PORT, or pass its address as --announce or announce=.",
            addresses,
        )


def read_issued_tickets[TicketT: IssuedTicket](directory: Path, record: type[TicketT]) -> dict[str, TicketT]:
    """Return the records in `directory` by file stem."""
    return {path.stem: record(**read_saved_command_state(path)) for path in sorted(directory.glob("*.json"))}


def save_issued_ticket(path: Path, record: dict[str, Any], *, is_update: bool) -> None:
    """Store a ticket's record.

    Raises:
        MessageRefused: If this is an update, which would revive a ticket that has been renewed or revoked meanwhile.
    """

    def change(stored: dict[str, Any]) -> dict[str, Any]:
        if is_update and stored.get("secret") != record["secret"]:
            raise MessageRefused("The inviter has just replaced or revoked this ticket.")
        return record

    update_command_state(path, change)


def find_presented_ticket[TicketT: IssuedTicket](
    tickets: Iterable[TicketT], caller: Address, proof: str
) -> TicketT | None:
    """Return the ticket whose secret `caller` has proved to know. It may have expired, or be bound to another key."""
    for issued in tickets:
        expected = ticket_possession_hmac(bytes.fromhex(issued.secret), caller)
        if hmac.compare_digest(expected.encode(), proof.encode(errors="replace")):
            return issued
    return None
