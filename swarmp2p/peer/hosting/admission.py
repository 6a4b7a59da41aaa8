"""The founder's side of the tickets for members that bring their own learner: issuing them and answering them."""

import logging
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from numbers import Integral, Real
from pathlib import Path
from typing import Unpack

import trio
from multiaddr import Multiaddr

from swarmp2p.common.identity import Key
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.core.round_rules import count_awaited_members
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.addresses import host_and_port
from swarmp2p.peer.context import Context
from swarmp2p.peer.hosting.invitation_ticket import TICKET_VALIDITY_DAYS, current_unix_day
from swarmp2p.peer.hosting.keywords import TicketKeywords
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.peer.hosting.orders import Orders
from swarmp2p.peer.hosting.seats import MAX_SEATS, Seats
from swarmp2p.peer.hosting.ticket_messages import (
    FILE_DOWNLOAD_CHUNK_BYTES,
    MAX_MEMBER_AGGREGATION_WEIGHT,
    MAX_MEMBERSHIP_DAYS,
    MODEL_HEADER_FILE,
    MembershipOffer,
    StepRequest,
)
from swarmp2p.peer.hosting.ticket_server import TicketRefusal, TicketServer
from swarmp2p.peer.hosting.ticket_store import (
    IssuedInvitationTicket,
    TicketStore,
    require_valid_member_name,
    unused_ticket_names,
)
from swarmp2p.peer.options import require_known_keywords

_log = logging.getLogger(__name__)

MAX_TICKET_DAYS = 3650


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
        raise ConfigError(
            f"Cannot renew the ticket of {name}: that member has already joined.",
            "To add or replace a member, use a new name.",
        )
    if old is None and name.casefold() in map(str.casefold, (defaults.name, *existing)):
        raise ConfigError(
            f"The name {name!r} is taken. Names must be unique, ignoring case, and none can be {defaults.name!r}.",
            "Use a different name for each member.",
        )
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
    if (seat := options.get("seat")) is None:
        seat = old.seat if old else has_validators
    if seat:
        _require_free_seat([item for item in existing.values() if item is not old], has_validators, options.get("days"))
    days = options.get("days") or (old.days if old and not old.seat else defaults.days)
    return IssuedInvitationTicket(
        name,
        float(MAX_MEMBERSHIP_DAYS if seat else days),
        int(options.get("max_weight") or (old or defaults).max_weight),
        last_day=current_unix_day() + int(options.get("ticket_days") or TICKET_VALIDITY_DAYS),
        seat=bool(seat),
    )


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
    if 1 + sum(item.seat for item in others) >= MAX_SEATS:
        raise ConfigError(f"All {MAX_SEATS} seats have been given out.", "Pass seat=False.")


def format_ticket(
    issued: IssuedInvitationTicket, swarm_name: str, founder: Key, multiaddrs: Iterable[str], home: Path
) -> str:
    """Return the text of a ticket whose holder reaches the founder at `multiaddrs`, or through the relays in `home`."""
    endpoints = [host_and_port(Multiaddr(address)) for address in multiaddrs]
    return str(replace(issued.ticket(swarm_name, founder, endpoints, home), for_device=True))


def order_revocation(home: Path, names: Iterable[str]) -> tuple[Address, ...]:
    """Order the members to drop and expel the holders of tickets, and return their addresses.

    Raises:
        ConfigError: If a name has no ticket, or nobody has presented it.
    """
    tickets = TicketStore(home).all()
    holders = []
    for name in names:
        if name not in tickets:
            raise ConfigError(f"Cannot revoke {name!r}: no ticket has that name.", "Check the member's name.")
        if (holder := tickets[name].address) is None:
            raise ConfigError(
                f"Cannot revoke {name}: nobody has used its ticket yet.",
                f"To void the ticket, renew it with renew=True (--renew {name}).",
            )
        holders.append(holder)
    Orders.update(home, lambda old: replace(old, revoked=tuple(dict.fromkeys([*old.revoked, *holders]))))
    return tuple(holders)


def order_extension(home: Path, days: float) -> None:
    """Order the present members to renew their memberships, so that they last for at least `days` from now."""
    if not (isinstance(days, int | float) and 0 < days <= MAX_MEMBERSHIP_DAYS):
        raise ConfigError(
            f"Invalid value for `days`: {days!r:.60}.", f"Pass a number of at most {MAX_MEMBERSHIP_DAYS:,}."
        )
    until = int(time.time() + days * SECONDS_PER_DAY)
    holders = {issued.address for issued in TicketStore(home).all().values() if issued.address}
    Orders.update(home, lambda old: replace(old, members_until=until, extended=tuple(sorted(holders - {*old.revoked}))))


class MemberTicketServer(TicketServer):
    """The ticket server of a running founder. It offers no code, and of the model only the header."""

    def __init__(self, ctx: Context, manifest: Path, seats: Seats | None, report: Callable[[str], object]) -> None:
        super().__init__(manifest, ctx.home.path, ctx.key, ctx.manifest, report)
        self._ctx = ctx
        self._seats = seats
        self.set_founded(ctx.manifest, ctx.contract, ctx.clock)

    def issue(self, name: str, multiaddrs: Iterable[str], **options: Unpack[TicketKeywords]) -> str:
        """Implement `SwarmPeer.ticket`."""
        require_known_keywords("ticket", options, TicketKeywords)
        existing = self._tickets.all()
        issued = existing.get(name)
        if issued is None or options.get("renew") or (issued.has_expired and not issued.used):
            issued = self._tickets.put(plan_ticket(existing, name, self._seats is not None, **options))
        for argument, stored in (("seat", issued.seat), ("max_weight", issued.max_weight), ("days", issued.days)):
            if options.get(argument) not in (None, stored):
                raise ConfigError(
                    f"The ticket of {name} has already been issued with {argument}={stored}.",
                    f"Omit `{argument}`, or replace an unused ticket with renew=True.",
                )
        return format_ticket(issued, self._terms.name, self._key, multiaddrs, self._home)

    def revoke(self, name: str) -> None:
        order_revocation(self._home, [name])

    def extend_memberships(self, days: float) -> None:
        order_extension(self._home, days)

    def awaited_names(self) -> list[str]:
        """Return the names on the unused tickets, for as long as the first round waits for members to join."""
        ctx = self._ctx
        with suppress(SwarmError, OSError):  # A status must not fail over a damaged file.
            if count_awaited_members(ctx.view, ctx.config):
                return unused_ticket_names(self._home, ctx.view)
        return []

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Answer ticket holders on the peer's port, and record which of them have joined, until cancelled."""
        ctx = self._ctx
        assert ctx.tls is not None
        marked = {member.owner for member in ctx.view.members}
        self.mark_joined(marked)
        self.attach(ctx.tls.relay)
        task_status.started()
        while True:
            while (owners := {member.owner for member in ctx.view.members}) == marked:
                await ctx.wait_for_new_view()
            try:
                self.mark_joined(owners)
            except (SwarmError, OSError) as error:
                _log.warning("Could not record which members have joined: %s", error)
            marked = owners

    async def _complete_offer(
        self, offer: MembershipOffer, issued: IssuedInvitationTicket, caller: Address, request: StepRequest
    ) -> MembershipOffer:
        if caller in self._ctx.revoked:
            raise TicketRefusal("This key has been revoked.", "Ask for a new ticket, and use a new home directory.")
        if issued.seat and not request.revision:
            raise TicketRefusal("The holder of this ticket runs one of the swarm's validators.", "Upgrade swarmp2p.")
        if request.observer:
            issued = replace(issued, max_weight=0)
        if self._seats is not None:
            if issued.seat and request.yes:
                self._seats.grant(caller, self._key)
            offer = replace(offer, seat=issued.seat, seats=str(self._seats.signed))
        return await super()._complete_offer(replace(offer, max_weight=issued.max_weight), issued, caller, request)

    def _list_files(self) -> dict[str, tuple[int, str]]:
        schema = trio.from_thread.run(self._ctx.models.schema)
        return {MODEL_HEADER_FILE: (len(schema.head), schema.digest.hex())}

    def _read_piece(self, name: str, offset: int) -> bytes:
        return trio.from_thread.run(self._ctx.models.schema).head[offset : offset + FILE_DOWNLOAD_CHUNK_BYTES]
