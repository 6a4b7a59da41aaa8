"""A founder's tickets for light devices and readers. The functions block, and work whether or not a peer is running."""

from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Unpack

from multiaddr import Multiaddr

from swarmp2p.common.identity import Key
from swarmp2p.common.ticket_format import TicketFields, TicketKind, slugify_swarm_name
from swarmp2p.control.terms.roster import Roster
from swarmp2p.core.errors import ConfigError
from swarmp2p.dataplane.dialing.relay_list import read_relays
from swarmp2p.dataplane.network.addresses import host_and_port
from swarmp2p.peer.devices.activity import ignore_record_errors, read_contacts
from swarmp2p.peer.devices.passes import DEVICE_TICKETS_FILE, DeviceTicket, DeviceTickets
from swarmp2p.peer.hosting.invitation_ticket import current_unix_day
from swarmp2p.peer.hosting.keywords import TicketKeywords
from swarmp2p.peer.hosting.ticket_planning import require_valid_limits
from swarmp2p.peer.hosting.ticket_store import require_valid_member_name

DEFAULT_MAX_ROWS = 1000
"""The most rows that one device counts for. Devices state their own rows, and nobody can verify them."""
DEFAULT_TICKET_DAYS = 365
"""The days within which a device must first check in. It may be installed long after it was prepared."""


def find_device_ticket(home: Path, name: str) -> DeviceTicket | None:
    if not isinstance(name, str) or not (home / DEVICE_TICKETS_FILE).exists():
        return None
    with closing(DeviceTickets(home)) as tickets:
        return tickets.find(name)


def list_ticket_digests(home: Path, name: str) -> set[str]:
    """Return the light tickets with a name. One that is newer than a restored backup is known only from its holder's pass."""
    digests: set[str] = set()
    with ignore_record_errors():
        digests |= {each.ticket for each in read_contacts(home) if each.name.casefold() == str(name).casefold()}
    if (ticket := find_device_ticket(home, name)) is not None:
        digests.add(ticket.digest)
    return digests


def plan_device_ticket(name: str, *, trains: bool, **limits: Unpack[TicketKeywords]) -> DeviceTicket:
    """Return the record for a new ticket, or raise `ConfigError` for an invalid name or limit. Nothing is stored."""
    require_valid_member_name(name)
    require_valid_limits(**limits)
    max_weight = int(limits.get("max_weight") or DEFAULT_MAX_ROWS) if trains else 0
    days = limits.get("days")
    last_day = current_unix_day() + int(limits.get("ticket_days") or DEFAULT_TICKET_DAYS)
    return DeviceTicket.generate(name, max_weight, days and float(days), last_day)


def issue_device_ticket(
    home: Path, roster: Roster, name: str, *, trains: bool, max_weight: int | None, days: float | None
) -> DeviceTicket:
    """Return the ticket with this name. A new one replaces one that has been revoked, or has expired unused."""
    new = plan_device_ticket(name, trains=trains, max_weight=max_weight, days=days)
    with closing(DeviceTickets(home)) as tickets:
        old = tickets.find(name)
        if (
            old is None
            or old.digest in roster.revoked_tickets
            or (not old.holder and old.last_day < current_unix_day())
        ):
            return tickets.put(new)
    if (
        (old.name, old.max_weight > 0) != (name, trains)
        or max_weight not in (None, old.max_weight)
        or days not in (None, old.days)
    ):
        raise ConfigError(
            f"The ticket of {old.name} has already been issued with other arguments.",
            f"Use another name, or first call revoke({old.name!r}).",
        )
    return old


def format_device_ticket(
    ticket: DeviceTicket, swarm_name: str, founder: Key, multiaddrs: Iterable[str], home: Path
) -> str:
    """Return the text of a ticket whose holder reaches the founder at `multiaddrs`, or through the relays in `home`."""
    endpoints = tuple(host_and_port(Multiaddr(address)) for address in multiaddrs)
    relays = tuple(relay.to_bytes() for relay in read_relays(home))
    label = slugify_swarm_name(swarm_name)
    kind = TicketKind.LIGHT_DEVICE
    return str(TicketFields(kind, label, ticket.secret, founder.public, ticket.last_day, endpoints, relays=relays))
