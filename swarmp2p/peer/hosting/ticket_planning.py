"""The limits and the text of a new ticket for a member that brings its own learner."""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from numbers import Integral, Real
from pathlib import Path
from typing import Unpack

from multiaddr import Multiaddr

from swarmp2p.common.identity import Key
from swarmp2p.control.validator.program import MIN_VALIDATORS
from swarmp2p.core.errors import ConfigError
from swarmp2p.dataplane.network.addresses import host_and_port
from swarmp2p.peer.hosting.invitation_ticket import TICKET_VALIDITY_DAYS, current_unix_day
from swarmp2p.peer.hosting.keywords import TicketKeywords
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.peer.hosting.seats import MAX_SEATS
from swarmp2p.peer.hosting.ticket_messages import MAX_MEMBER_AGGREGATION_WEIGHT, MAX_MEMBERSHIP_DAYS
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket, require_valid_member_name
from swarmp2p.peer.options import require_true_or_false

MAX_TICKET_DAYS = 3650
DEFAULT_SEATS = MIN_VALIDATORS
"""The seats that a swarm gets unless its founder chooses them. Every further validator makes each block slower."""


def plan_ticket(
    existing: Mapping[str, IssuedInvitationTicket], name: str, has_validators: bool, **options: Unpack[TicketKeywords]
) -> IssuedInvitationTicket:
    """Return the record for a new ticket, which keeps the omitted limits of any that it replaces. Nothing is stored.

    Raises:
        ConfigError: If the name or a limit is invalid, the ticket to replace is used, or no seat is available.
    """
    defaults = NodeSettings()
    old = existing.get(require_valid_member_name(name))
    if old is not None and old.used:
        reason = "it has been revoked" if old.is_revoked else "that member has already joined"
        raise ConfigError(
            f"Cannot renew the ticket of {name}: {reason}.",
            f"To give its place to another key, call replace({name!r}) or run `swarmp2p fleet --replace {name}`.",
        )
    if old is None and name.casefold() in map(str.casefold, (defaults.name, *existing)):
        raise ConfigError(
            f"The name {name!r} is taken. Names must be unique, ignoring case, and none can be {defaults.name!r}.",
            "Use a different name for each member.",
        )
    require_valid_limits(**options)
    seat = options.get("seat")
    if seat is None:
        seat = old.seat if old else has_validators and lacks_seats(existing.values())
    require_true_or_false("seat", seat)
    if seat:
        _require_free_seat([item for item in existing.values() if item is not old], has_validators, options.get("days"))
    days = options.get("days") or (old.days if old and not old.seat else defaults.days)
    return IssuedInvitationTicket(
        name,
        float(MAX_MEMBERSHIP_DAYS if seat else days),
        int(options.get("max_weight") or (old or defaults).max_weight),
        last_day=current_unix_day() + int(options.get("ticket_days") or TICKET_VALIDITY_DAYS),
        seat=bool(seat),
        is_limit_ordered=old is not None and old.is_limit_ordered,
        has_own_days=not seat and (options.get("days") is not None or bool(old and not old.seat and old.has_own_days)),
    )


def require_valid_limits(**options: Unpack[TicketKeywords]) -> None:
    for argument, kind, limit in (
        ("max_weight", Integral, MAX_MEMBER_AGGREGATION_WEIGHT),
        ("days", Real, MAX_MEMBERSHIP_DAYS),
        ("ticket_days", Integral, MAX_TICKET_DAYS),
    ):
        if (value := options.get(argument)) is not None and not (isinstance(value, kind) and 0 < float(value) <= limit):
            raise ConfigError(
                f"Invalid value for `{argument}`: {value!r:.60}.",
                f"Pass a positive {'integer' if kind is Integral else 'number'} of at most {limit:,}.",
            )


def lacks_seats(tickets: Iterable[IssuedInvitationTicket]) -> bool:
    """Return whether the founder, and the holders of `tickets` who have or can still take a seat, are too few."""
    seats = 1 + sum(item.seat and not item.is_revoked and (item.used or not item.has_expired) for item in tickets)
    return seats < DEFAULT_SEATS


def _require_free_seat(others: Iterable[IssuedInvitationTicket], has_validators: bool, days: float | None) -> None:
    if not has_validators:
        raise ConfigError(
            "A ticket cannot carry a seat, because this swarm has no validators.",
            "Create a new swarm with validators=True (--validators).",
        )
    if days is not None:
        raise ConfigError(
            "A membership with a seat cannot expire, because the blockchain would stop if several did at once.",
            "Omit `days`, or pass seat=False.",
        )
    if 1 + sum(item.seat and not item.is_revoked for item in others) >= MAX_SEATS:
        raise ConfigError(f"All {MAX_SEATS} seats have been given out.", "Pass seat=False.")


def format_ticket(
    issued: IssuedInvitationTicket, swarm_name: str, founder: Key, multiaddrs: Iterable[str], home: Path
) -> str:
    """Return the text of a ticket whose holder reaches the founder at `multiaddrs`, or through the relays in `home`."""
    endpoints = [host_and_port(Multiaddr(address)) for address in multiaddrs]
    return str(replace(issued.ticket(swarm_name, founder, endpoints, home), for_device=True))
