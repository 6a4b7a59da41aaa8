"""A home's record of when each light device and reader was last heard, and whether its last difference was clipped.

It has one row for each ticket. A later fact replaces an earlier one, so the founder can add the other gateways' rows in any
order, and any number of times. Training does not depend on the record, and the devices fill a lost one again.
"""

import sqlite3
from collections.abc import Collection, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from swarmp2p.common.files import SqliteStoreBase
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.core.types import Address

ACTIVITY_FILE = "device-activity.sqlite"
_SCHEMA = """
CREATE TABLE IF NOT EXISTS devices (
    ticket TEXT PRIMARY KEY, name TEXT NOT NULL, trains INTEGER NOT NULL, member BLOB NOT NULL, heard REAL NOT NULL,
    combined REAL NOT NULL, was_clipped INTEGER NOT NULL, is_reported INTEGER NOT NULL DEFAULT 0
);
CREATE INDEX IF NOT EXISTS unreported_devices ON devices (ticket) WHERE NOT is_reported;
"""
_SELECT = "SELECT ticket, name, trains, member, heard, combined, was_clipped FROM devices"
_UPSERT = """
INSERT INTO devices VALUES (?, ?, ?, ?, ?, ?, ?, 0) ON CONFLICT (ticket) DO UPDATE SET
    member = CASE WHEN excluded.heard > heard THEN excluded.member ELSE member END,
    was_clipped = CASE WHEN excluded.combined > combined THEN excluded.was_clipped ELSE was_clipped END,
    heard = max(heard, excluded.heard), combined = max(combined, excluded.combined), is_reported = 0
"""


class Contact(NamedTuple):
    """What is known of one ticket's holder. The times are Unix times.

    Attributes:
        ticket: The digest of its ticket, as in its pass.
        name: The name on its ticket.
        trains: Whether it is a light device rather than a reader.
        member: The member that has heard it last.
        heard: The time of that request.
        combined: The time of the last step that had a new difference from it, or 0.
        was_clipped: Whether that step has clipped the difference.
    """

    ticket: str
    name: str
    trains: bool
    member: Address
    heard: float
    combined: float = 0.0
    was_clipped: bool = False


class DeviceActivity(SqliteStoreBase):
    """The record in `home`. The cost of a change does not depend on the number of devices."""

    def __init__(self, home: Path) -> None:
        super().__init__(home / ACTIVITY_FILE, _SCHEMA, "record of devices", "Delete it.")

    def add(self, contacts: Iterable[Contact]) -> None:
        with self._transaction() as db:
            db.executemany(_UPSERT, contacts)

    def add_step(self, combined: Iterable[str], clipped: Collection[str], now: float) -> None:
        with self._transaction() as db:
            db.executemany(
                "UPDATE devices SET combined = ?, was_clipped = ?, is_reported = 0 WHERE ticket = ?",
                ((now, ticket in clipped, ticket) for ticket in combined),
            )

    def list_contacts(self) -> list[Contact]:
        with self._mutex:
            return [*map(Contact._make, self._db.execute(_SELECT))]

    def list_unreported(self, limit: int) -> list[Contact]:
        """Return some of the contacts that have changed since the founder got them."""
        with self._mutex:
            return [*map(Contact._make, self._db.execute(f"{_SELECT} WHERE NOT is_reported LIMIT ?", (limit,)))]

    def mark_reported(self, contacts: Iterable[Contact]) -> None:
        with self._transaction() as db:
            db.executemany(
                "UPDATE devices SET is_reported = 1 WHERE ticket = ? AND heard = ? AND combined = ?",
                ((contact.ticket, contact.heard, contact.combined) for contact in contacts),
            )

    def read_version(self) -> int:
        """Return a number that changes whenever another `DeviceActivity` has changed the record."""
        with self._mutex:
            return int(self._db.execute("PRAGMA data_version").fetchone()[0])


def open_activity(home: Path) -> DeviceActivity:
    """Open the record for the home's running peer, which replaces a damaged one."""
    try:
        return DeviceActivity(home)
    except ConfigError as error:
        if getattr(error.__context__, "sqlite_errorcode", None) not in (sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CORRUPT):
            raise
    for path in home.glob(f"{ACTIVITY_FILE}*"):
        path.unlink(missing_ok=True)
    return DeviceActivity(home)


@contextmanager
def ignore_record_errors() -> Iterator[None]:
    """Let a peer go on serving devices although it cannot keep the record, as on a full disk."""
    with suppress(SwarmError, sqlite3.Error, OSError):
        yield


def read_contacts(home: Path) -> list[Contact]:
    if not (home / ACTIVITY_FILE).exists():
        return []
    with closing(DeviceActivity(home)) as activity:
        return activity.list_contacts()
