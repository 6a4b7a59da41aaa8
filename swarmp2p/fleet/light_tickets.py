"""The tickets of a fleet's light devices and readers, of which there may be many thousands, and their files."""

import os
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from swarmp2p.common.default_outputs import move_aside
from swarmp2p.common.files import translate_disk_full_errors
from swarmp2p.common.ticket_format import TicketFields, read_ticket_file
from swarmp2p.core.errors import ConfigError
from swarmp2p.peer.devices.passes import DeviceTicket, DeviceTickets, read_device_tickets
from swarmp2p.peer.hosting.device_tickets import format_device_ticket, plan_device_ticket
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.keywords import TicketKeywords
from swarmp2p.peer.status.status_text import list_first_names

MAX_LIGHT_DEVICES = 1_000_000


def expand_light_names(values: Sequence[str]) -> list[str]:
    """Return the names for the values of `--light`, each of which is a number of devices, or names between commas."""
    names: list[str] = []
    for value in values:
        if not (value.isascii() and value.isdigit()):
            names += split_names([value])
        elif len(value) > 9 or not 1 <= int(value) <= MAX_LIGHT_DEVICES:
            raise ConfigError(f"Invalid value for --light: {value:.20}.", f"Pass 1 to {MAX_LIGHT_DEVICES}, or names.")
        else:
            names += (f"light-{number + 1}" for number in range(int(value)))
    return names


def split_names(values: Sequence[str]) -> list[str]:
    return [name.strip() for value in values for name in value.removesuffix(",").split(",")]


class LightTickets:
    """The light tickets in a founder's `records`, whose files go to the directory `files`."""

    def __init__(self, records: FounderRecords, files: Path, report: Callable[[str], None]) -> None:
        self._records = records
        self._files = files
        self._report = report

    def read_all(self) -> dict[str, DeviceTicket]:
        return {ticket.name: ticket for ticket in read_device_tickets(self._records.home)}

    def plan(
        self, devices: Sequence[str], readers: Sequence[str], members: Collection[str], limits: TicketKeywords
    ) -> list[DeviceTicket]:
        """Return the tickets with the names `devices` and `readers`, without storing the new ones.

        A revoked name gets no new ticket, because the same command also restarts the founder's node.

        Raises:
            ConfigError: If a name is invalid, or is taken by one of `members` or by another kind of ticket.
        """
        known = {name.casefold(): ticket for name, ticket in self.read_all().items()}
        if shared := sorted(name for name in members if name.casefold() in known):
            raise ConfigError(f"A light device or a reader has the name {shared[0]!r}.", "Use a different name.")
        taken = {name.casefold() for name in members}
        planned = []
        for names, trains in ((devices, True), (readers, False)):
            for name in names:
                ticket = known.get(name.casefold()) or plan_device_ticket(name, trains=trains, **limits)
                if name.casefold() in taken or (ticket.name, ticket.max_weight > 0) != (name, trains):
                    raise ConfigError(
                        f"The name {name!r} is taken. Names must be unique, ignoring case.",
                        "Give each member, light device and reader a different name.",
                    )
                known[name.casefold()] = ticket
                planned.append(ticket)
        return planned

    def store(self, planned: Sequence[DeviceTicket]) -> None:
        if planned:
            with closing(DeviceTickets(self._records.home)) as tickets:
                tickets.add_missing(planned)

    def write_files(self, swarm_name: str, multiaddrs: Sequence[str]) -> bool:
        """Write a file for each ticket that can still be used, and delete the others'. Return whether any is left."""
        revoked = self._records.roster.refresh().revoked_tickets
        now = time.time()
        usable, expired = [], []
        for name, ticket in self.read_all().items():
            is_unused = ticket.holder is None and ticket.digest not in revoked
            if is_unused and not ticket.has_expired(now):
                usable.append(ticket)
                continue
            if is_unused:
                expired.append(name)
            if not self._is_foreign(path := self._files / f"{name}.ticket"):
                path.unlink(missing_ok=True)
        if expired:
            self._report(
                f"The tickets of {list_first_names(expired)} have expired. Replace each one with --renew NAME."
            )
        if not usable:
            return False
        first = format_device_ticket(usable[0], swarm_name, self._records.key, multiaddrs, self._records.home)
        fields = TicketFields.read(first)
        with translate_disk_full_errors(self._files):
            for ticket in usable:
                text = f"{replace(fields, secret=ticket.secret, last_day=ticket.last_day)}\n"
                self._write_file(self._files / f"{ticket.name}.ticket", text.encode())
        for trains, kind, command in ((True, "light device", "run MODULE:LEARNER"), (False, "reader", "export")):
            if names := [ticket.name for ticket in usable if (ticket.max_weight > 0) == trains]:
                self._report(
                    f"The tickets of {list_first_names(names)} are in {self._files}/. Copy each file to its "
                    f"{kind} over a trusted channel, and run there: swarmp2p {command} --ticket FILE"
                )
        return True

    def _is_foreign(self, path: Path) -> bool:
        """Return whether something other than an empty file or one of this founder's tickets is at `path`."""
        if not path.is_file() or not path.stat().st_size:
            return os.path.lexists(path) and not path.is_file()
        try:
            return TicketFields.read(read_ticket_file(path)).inviter != self._records.key.public
        except ConfigError:
            return True

    def _write_file(self, path: Path, content: bytes) -> None:
        """Write a ticket's file without waiting for the disk. After a power cut, the next command writes it again."""
        if path.is_file() and path.read_bytes() == content:
            return
        if self._is_foreign(path):
            move_aside(path)
        path.unlink(missing_ok=True)
        with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(content)
