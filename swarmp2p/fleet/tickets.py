"""The tickets of a fleet: the founder's records of them, and the files that go to the devices."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from multiaddr import Multiaddr

from swarmp2p.common.default_outputs import is_foreign_text, move_aside
from swarmp2p.common.file_names import MANIFEST_FILE
from swarmp2p.common.files import write_atomically
from swarmp2p.common.git_ignore import keep_secrets_out_of_git
from swarmp2p.common.home import key_of
from swarmp2p.common.identity import Key
from swarmp2p.common.ticket_format import slugify_swarm_name
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.errors import ConfigError
from swarmp2p.dataplane.dialing.relay_list import read_relays
from swarmp2p.dataplane.network.addresses import format_host_port, host_and_port
from swarmp2p.fleet.light_tickets import LightTickets
from swarmp2p.peer.devices.passes import DeviceTicket
from swarmp2p.peer.hosting.device_tickets import find_device_ticket
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.invitation_ticket import current_unix_day
from swarmp2p.peer.hosting.keywords import TicketKeywords
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.peer.hosting.ticket_planning import format_ticket, lacks_seats, plan_ticket
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket

TICKET_FILES_DIR = "tickets"
"""The directory next to `swarm.toml` that holds the file `NAME.ticket` for each device that has not joined yet."""
MAX_FLEET_DEVICES = 255
"""The largest number of devices in a swarm. The contract has 256 places, and the founder takes one."""
_MAX_LISTED_DEVICES = 10


@dataclass(frozen=True, slots=True)
class TicketRequest:
    """The options of `swarmp2p fleet` that concern tickets. A limit of None selects the default."""

    names: Sequence[str] = ()
    """The devices that need a ticket unless they already have one."""
    renew: Sequence[str] = ()
    """The devices whose tickets are revoked and issued again."""
    days: float | None = None
    max_weight: int | None = None
    ticket_days: int | None = None
    seats: Sequence[str] = ()
    """The devices that run a validator."""
    light: Sequence[str] = ()
    """The light devices that need a ticket unless they already have one."""
    readers: Sequence[str] = ()

    @property
    def limits(self) -> TicketKeywords:
        return TicketKeywords(days=self.days, max_weight=self.max_weight, ticket_days=self.ticket_days)


class FleetTickets:
    """The tickets of the fleet whose founder works in `folder` and has the home directory `home`."""

    def __init__(self, folder: Path, home: Path, report: Callable[[str], None]) -> None:
        self._home = home
        self._files = folder / TICKET_FILES_DIR
        self._records = FounderRecords(home, key_of(home))
        self._store = self._records.tickets
        self._light = LightTickets(self._records, self._files, report)
        self._report = report

    def has_light_devices(self) -> bool:
        return any(ticket.max_weight for ticket in self._light.read_all().values())

    def plan(self, request: TicketRequest, *, has_validators: bool = False) -> dict[str, IssuedInvitationTicket]:
        """Check a request, and return all members' tickets as they will be after it, by name, without storing them.

        Raises:
            ConfigError: If a name is invalid, there would be no devices or too many, or a ticket cannot be changed.
        """
        tickets, defaults = self._store.all(), NodeSettings()
        light = self._plan_light(request)
        renewed = [name for name in request.renew if name not in light]
        for name in renewed:
            if name not in tickets:
                raise ConfigError(
                    f"Cannot renew the ticket of {name}: no device has that name.",
                    "To add a device, pass its name without --renew.",
                )
        names = {*tickets, *request.names}
        if len({name.casefold() for name in (defaults.name, *names)}) <= len(names):
            raise ConfigError(
                f"Device names must be unique, ignoring case, and none can be {defaults.name!r}.",
                "Use a different name for each device.",
            )
        # The founder can choose the seats. Devices that are added with --days get none, because a seat never expires.
        gives_default_seats = has_validators and not request.seats and not (request.days and tickets)
        for name in dict.fromkeys([*(name for name in request.names if name not in tickets), *renewed]):
            default = tickets[name].seat if name in tickets else gives_default_seats and lacks_seats(tickets.values())
            seat = name in request.seats or default
            tickets[name] = plan_ticket(
                tickets, name, has_validators, seat=seat, days=None if seat else request.days,
                max_weight=request.max_weight, ticket_days=request.ticket_days,
            )  # fmt: skip
        joined = {admission.name for admission in self._records.roster.current.current_admissions}
        for name in request.seats:
            if not ((name in tickets and tickets[name].seat) or (has_validators and name in joined)):
                raise ConfigError(
                    f"--seat {name} applies only to a new ticket, or to a member of a fleet with --validators.",
                    "List the name as a DEVICE too, or replace its unused ticket with --renew NAME.",
                )
        _require_limits_apply(request, [*(tickets[name] for name in (*request.names, *renewed)), *light.values()])
        count = sum(not issued.is_revoked for issued in tickets.values())
        if not (tickets or request.light or self._light.read_all()) or count > MAX_FLEET_DEVICES:
            raise ConfigError(
                f"A fleet needs 1 to {MAX_FLEET_DEVICES} devices, but this one would have {count}.",
                "Pass their number, as in `swarmp2p fleet --devices 8`, or their names. For more devices, or for ones that "
                "are rarely online together, pass --light NUMBER.",
            )
        return tickets

    def _plan_light(self, request: TicketRequest) -> dict[str, DeviceTicket]:
        """Return the light tickets that a request names, as they will be after it."""
        members = {
            NodeSettings().name,
            *self._store.all(),
            *self._records.roster.current.names.values(),
            *request.names,
        }
        planned = {
            each.name: each for each in self._light.plan(request.light, request.readers, members, request.limits)
        }
        for old in self._find_renewed_light(request):
            if old.holder is not None or old.digest in self._records.roster.current.revoked_tickets:
                raise ConfigError(
                    f"Cannot renew the ticket of {old.name}: it has been used or revoked.",
                    f"To give its name to another key, run `swarmp2p fleet --replace {old.name}`.",
                )
            planned[old.name] = replace(
                old, days=request.days or old.days, max_weight=request.max_weight or old.max_weight
            )
        return planned

    def _find_renewed_light(self, request: TicketRequest) -> list[DeviceTicket]:
        found = (find_device_ticket(self._home, name) for name in dict.fromkeys(request.renew))
        return [ticket for ticket in found if ticket is not None and ticket.name in request.renew]

    def store_light(self, request: TicketRequest) -> None:
        """Issue the tickets of the light devices and readers in a request that `plan` has accepted."""
        for old in self._find_renewed_light(request):
            self._records.replace_device(old, **request.limits)
        self._light.store([*self._plan_light(replace(request, renew=())).values()])

    def offer_seats(self, names: Sequence[str]) -> None:
        """Offer a seat to those of `names` that have joined without one."""
        roster = self._records.roster.refresh()
        unseated = {admission.name for admission in roster.current_admissions if admission.key not in roster.seated}
        self._records.offer_seats(names)
        if offered := [name for name in names if name in unseated]:
            self._report(
                f"Offered a seat to {_list_names(offered)}. A device takes it once it runs with --allow-validator, or "
                "with ALLOW_VALIDATOR=yes in the example's node.conf."
            )

    def store(self, planned: dict[str, IssuedInvitationTicket]) -> None:
        """Record the new tickets of a plan. The others are left alone, because a running node may have updated them."""
        existing = self._store.all()
        for name, issued in planned.items():
            if name not in existing or existing[name].secret != issued.secret:
                self._records.store(issued)

    def write_files(self, swarm_name: str, founder: Key, multiaddrs: Sequence[str]) -> None:
        """Write a file for each ticket that can still be used, delete those of the others, and report the result.

        Only the owner can read the files. `multiaddrs` are the addresses at which devices reach the founder.
        """
        endpoints = [host_and_port(Multiaddr(address)) for address in multiaddrs]
        tickets = self._store.all()
        unused = [name for name, issued in tickets.items() if not issued.used]
        expired = [name for name in unused if tickets[name].has_expired]
        usable = [name for name in unused if name not in expired]
        self._files.mkdir(mode=0o700, exist_ok=True)
        keep_secrets_out_of_git(self._files)
        for name, issued in tickets.items():
            path = self._files / f"{name}.ticket"
            is_foreign = is_foreign_text(path, f"{slugify_swarm_name(swarm_name)}-")
            if name in usable:
                if is_foreign:
                    move_aside(path)
                ticket = format_ticket(issued, swarm_name, founder, multiaddrs, self._home)
                write_atomically(path, f"{ticket}\n".encode())
            elif not is_foreign:
                path.unlink(missing_ok=True)
        count = sum(not issued.is_revoked for issued in tickets.values())
        # Among light devices, the other members are usually gateways.
        kind, learner = (
            ("further members", "--gateway MODEL") if self.has_light_devices() else ("devices", "MODULE:LEARNER")
        )
        if tickets:
            self._report(f"{count - len(unused)} of {count} {kind} have joined.")
        if expired:
            self._report(f"The tickets of {_list_names(expired)} have expired. Replace each one with --renew NAME.")
        if usable:
            is_app = (self._home / MANIFEST_FILE).exists()
            usage = "pass its path to join()." if is_app else f"run there: swarmp2p run {learner} --ticket FILE"
            days_left = min(tickets[name].last_day for name in usable) - current_unix_day()
            self._report(
                f"The tickets of {_list_names(usable)} are in {self._files}/. Use them within {days_left} days. Copy "
                f"each file to its device over a trusted channel, and {usage}"
            )
        if not self._light.write_files(swarm_name, multiaddrs) and not usable:
            return
        addresses = [format_host_port(*endpoint) for endpoint in endpoints]
        if relays := read_relays(self._home):
            names = " or ".join(format_host_port(*relay.endpoints[0]) for relay in relays)
            self._report(f"The devices must be able to reach the relay at {names}.")
            return
        self._report(f"The devices must be able to reach {' or '.join(addresses)}.")


def _require_limits_apply(request: TicketRequest, named: Sequence[IssuedInvitationTicket | DeviceTicket]) -> None:
    """Raise `ConfigError` if the request sets a limit that none of the tickets which it names will have.

    Repeating the command that issued the tickets is allowed, so that it can serve as the founder's start command.
    """
    for option, wanted, actual in (
        ("--days", request.days, [issued.days for issued in named]),
        ("--max-weight", request.max_weight, [issued.max_weight for issued in named]),
        ("--ticket-days", request.ticket_days, [request.ticket_days for _ in named]),  # Only the last day is stored.
    ):
        if wanted is not None and wanted not in actual:
            kind = "new tickets without a seat" if option == "--days" else "new tickets"
            raise ConfigError(
                f"{option} applies only to {kind}, and this command issues none.",
                f"Omit {option}, or replace an unused ticket with --renew NAME."
                + (" To change a member's limit, pass --weight-limit NAME WEIGHT." if option == "--max-weight" else ""),
            )


def _list_names(names: Sequence[str]) -> str:
    others = len(names) - _MAX_LISTED_DEVICES
    return join_with_and([*names[:_MAX_LISTED_DEVICES], *([f"{others} more"] if others > 0 else [])])
