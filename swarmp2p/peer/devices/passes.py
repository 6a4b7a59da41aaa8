"""The tickets of light devices and readers, and the passes for which the founder trades them.

Thousands of admissions would not fit into the roster. Each device therefore carries its own, which any member can verify.
Only revocations enter the roster.
"""

import hashlib
import math
import secrets
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from http import HTTPStatus
from pathlib import Path
from typing import Any, Self, TypeAlias

from swarmp2p.common.files import SqliteStoreBase
from swarmp2p.common.identity import Key
from swarmp2p.common.ticket_format import TICKET_SECRET_LENGTH_BYTES
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from swarmp2p.control.terms.signed_json import canonical_json, recover_json_signer, sign_json
from swarmp2p.core.types import Address
from swarmp2p.device.protocol import DeviceRefusal, Message

DEVICE_TICKETS_FILE = "device-tickets.sqlite"
RENEWABLE_PASS_DAYS = 365
NEW_TICKET_HINT = "Ask the founder for a new ticket, and use it with a new home directory."
_PASS_DOMAIN = b"swarmp2p device pass 1\0"
_SCHEMA = """
CREATE TABLE IF NOT EXISTS tickets (
    name TEXT PRIMARY KEY COLLATE NOCASE, secret BLOB NOT NULL, max_weight INTEGER NOT NULL, days REAL,
    last_day INTEGER NOT NULL, holder BLOB, first_use REAL, digest TEXT NOT NULL UNIQUE
);
"""
_SELECT = "SELECT name, secret, max_weight, days, last_day, holder, first_use FROM tickets"


@dataclass(frozen=True, slots=True)
class DevicePass:
    """The founder's statement that one key may check in.

    Attributes:
        name: The name on the device's ticket.
        ticket: The SHA-256 digest of the ticket's secret in hexadecimal, which identifies the device.
        key: The address of the device's key in hexadecimal.
        max_weight: The most rows that its differences count for. It is 0 for a reader.
        expires: The Unix time from which the pass is invalid.
        is_renewable: Whether the founder replaces it with a later one.
    """

    name: str
    ticket: str
    key: str
    max_weight: int
    expires: int
    is_renewable: bool


DeviceHandler: TypeAlias = Callable[[DevicePass, Message], Awaitable[Message]]


def sign_pass(pass_: DevicePass, founder: Key) -> dict[str, Any]:
    return {"fact": asdict(pass_), "signature": sign_json(canonical_json(asdict(pass_)), founder, _PASS_DOMAIN)}


def read_signed_pass(signed: Message, founder: Address, caller: Address) -> DevicePass:
    """Return the pass that the key `caller` presents. Raise `DeviceRefusal` for a foreign one, or `ValueError`."""
    fact = signed.get("fact", dict)
    signer = recover_json_signer(canonical_json(fact), signed.get("signature", str), _PASS_DOMAIN)
    if signer != founder or fact.get("key") != caller.hex():
        raise DeviceRefusal(HTTPStatus.FORBIDDEN, "The pass is for another swarm or another key.", NEW_TICKET_HINT)
    return DevicePass(**fact)


@dataclass(frozen=True, slots=True)
class DeviceTicket:
    """The founder's record of one ticket. `days` is None if its pass is renewed, and `last_day` limits its first use."""

    name: str
    secret: bytes
    max_weight: int
    days: float | None
    last_day: int
    holder: Address | None = None
    first_use: float | None = None

    @property
    def digest(self) -> str:
        return hashlib.sha256(self.secret).hexdigest()

    @classmethod
    def generate(cls, name: str, max_weight: int, days: float | None, last_day: int) -> Self:
        return cls(name, secrets.token_bytes(TICKET_SECRET_LENGTH_BYTES), max_weight, days, last_day)

    def has_expired(self, now: float) -> bool:
        """Return whether it is too late for the first use, or the days since that are over."""
        if self.first_use is None:
            return now // SECONDS_PER_DAY > self.last_day
        return self.days is not None and now >= self.first_use + self.days * SECONDS_PER_DAY


class DeviceTickets(SqliteStoreBase):
    """The light tickets that a founder has issued, with an index by name and by secret."""

    def __init__(self, home: Path) -> None:
        super().__init__(home / DEVICE_TICKETS_FILE, _SCHEMA, "list of devices", "Restore it from a backup.")

    def find(self, name: str) -> DeviceTicket | None:
        with self._transaction() as db:
            row = db.execute(f"{_SELECT} WHERE name = ?", (name,)).fetchone()
        return None if row is None else DeviceTicket(*row)

    def find_by_digest(self, digest: str) -> DeviceTicket | None:
        with self._mutex:
            row = self._db.execute(f"{_SELECT} WHERE digest = ?", (digest,)).fetchone()
        return None if row is None else DeviceTicket(*row)

    def all(self) -> list[DeviceTicket]:
        """Return the tickets in the order in which they were issued."""
        with self._mutex:
            return [DeviceTicket(*row) for row in self._db.execute(f"{_SELECT} ORDER BY rowid")]

    def put(self, ticket: DeviceTicket) -> DeviceTicket:
        """Store an unused ticket, in place of any that has its name."""
        self._insert("REPLACE", [ticket])
        return ticket

    def add_missing(self, tickets: Iterable[DeviceTicket]) -> None:
        """Store those of many unused tickets whose names are free, with one flush."""
        self._insert("IGNORE", tickets)

    def _insert(self, on_conflict: str, tickets: Iterable[DeviceTicket]) -> None:
        rows = ((each.name, each.secret, each.max_weight, each.days, each.last_day, each.digest) for each in tickets)
        with self._transaction(flush=True) as db:
            db.executemany(f"INSERT OR {on_conflict} INTO tickets VALUES (?, ?, ?, ?, ?, NULL, NULL, ?)", rows)

    def trade(self, secret: bytes, caller: Address, now: float) -> DevicePass:
        """Return the pass for a ticket, whose first use binds it to the key `caller`. Raise `DeviceRefusal` otherwise."""
        with self._transaction(flush=True) as db:
            row = db.execute(f"{_SELECT} WHERE digest = ?", (hashlib.sha256(secret).hexdigest(),)).fetchone()
            if row is None:
                raise DeviceRefusal(HTTPStatus.FORBIDDEN, "The founder does not know this ticket.", NEW_TICKET_HINT)
            ticket = DeviceTicket(*row)
            if ticket.holder is None:
                if ticket.has_expired(now):
                    raise DeviceRefusal(HTTPStatus.FORBIDDEN, "This ticket has expired unused.", NEW_TICKET_HINT)
                db.execute("UPDATE tickets SET holder = ?, first_use = ? WHERE name = ?", (caller, now, ticket.name))
                ticket = replace(ticket, holder=caller, first_use=now)
        if ticket.holder != caller:
            raise DeviceRefusal(
                HTTPStatus.FORBIDDEN,
                f"The ticket of {ticket.name} has already been used by another device, or with another home directory.",
                "Each device needs its own ticket. If you have not used this one before, notify the founder.",
            )
        start = now if ticket.days is None else ticket.first_use or now
        expires = math.ceil(start + (ticket.days or RENEWABLE_PASS_DAYS) * SECONDS_PER_DAY)
        return DevicePass(ticket.name, ticket.digest, caller.hex(), ticket.max_weight, expires, ticket.days is None)


def read_device_tickets(home: Path) -> list[DeviceTicket]:
    """Return the light tickets that a home has issued, if any."""
    if not (home / DEVICE_TICKETS_FILE).exists():
        return []
    with closing(DeviceTickets(home)) as tickets:
        return tickets.all()
