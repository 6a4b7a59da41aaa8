"""What a light device keeps between its check-ins: its key, its pass, the gateways, and an unfinished upload."""

import sqlite3
from pathlib import Path

from swarmp2p.common.file_names import DEVICE_DATABASE_FILE
from swarmp2p.common.ticket_format import TicketFields, TicketKind
from swarmp2p.core.errors import ConfigError, HomeLocked
from swarmp2p.device.protocol import Message
from swarmp2p.device.tls import generate_secret


class DeviceHome:
    """A device's directory, which is locked until `close`. `ticket` may be None once the directory has stored it."""

    def __init__(self, path: Path, ticket: TicketFields | None) -> None:
        self.path = path
        if ticket is None and not (path / DEVICE_DATABASE_FILE).exists():
            raise ConfigError(f"{path} is not the home of a light device yet.", "Pass the device's ticket.")
        self._db = _open_state(path)
        try:
            self.ticket, self.secret = self._load_identity(ticket)
        except BaseException:
            self.close()
            raise

    def _load_identity(self, ticket: TicketFields | None) -> tuple[TicketFields, bytes]:
        if (identity := self.load("identity")) is None:
            if ticket is None:
                raise ConfigError(f"{self.path} has no ticket.", "Pass the device's ticket.")
            identity = Message({"ticket": str(ticket)}, generate_secret())
            self.save("identity", identity)
        stored = TicketFields.read(identity.get("ticket", str))
        is_other = ticket is not None and (ticket.secret, ticket.inviter) != (stored.secret, stored.inviter)
        if is_other and self.load("pass") is not None:
            raise ConfigError(f"{self.path} belongs to another ticket.", "Use a new home directory for each ticket.")
        if ticket not in (None, stored):  # It replaces a refused one, or has other addresses or relays.
            self.save("identity", Message({"ticket": str(ticket)}, identity.payload))
        return ticket or stored, identity.payload

    def load(self, name: str) -> Message | None:
        row = self._db.execute("SELECT value FROM state WHERE name = ?", (name,)).fetchone()
        return None if row is None else Message.decode(row[0])

    def save(self, name: str, value: Message) -> None:
        """Store a value, which is on disk afterward."""
        self._db.execute("INSERT OR REPLACE INTO state VALUES (?, ?)", (name, value.encode()))

    def delete(self, name: str) -> None:
        self._db.execute("DELETE FROM state WHERE name = ?", (name,))

    def close(self) -> None:
        self._db.close()


def read_device_ticket(text: str) -> TicketFields:
    ticket = TicketFields.read(text)
    if ticket.kind is not TicketKind.LIGHT_DEVICE:
        raise ConfigError(
            "This ticket is for a member that runs a peer, and not for a light device or a reader.",
            "Pass it to join() or `swarmp2p run` in the full installation, or ask the founder for a light ticket.",
        )
    return ticket


def _open_state(home: Path) -> sqlite3.Connection:
    path = home / DEVICE_DATABASE_FILE
    try:
        if not home.exists():
            home.mkdir(mode=0o700, parents=True, exist_ok=True)
            (home / ".gitignore").write_text("*\n", encoding="utf-8")
        path.touch(mode=0o600)
    except OSError as error:
        raise ConfigError(
            f"Cannot write to {home}: {error.strerror}.", "Pass a writable directory as `home`."
        ) from None
    db = sqlite3.connect(path, timeout=0, isolation_level=None)
    try:
        db.executescript(
            "PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE;"
            "CREATE TABLE IF NOT EXISTS state (name TEXT PRIMARY KEY, value BLOB NOT NULL); COMMIT;"
        )
    except sqlite3.DatabaseError as error:
        db.close()
        if error.sqlite_errorcode == sqlite3.SQLITE_BUSY:
            raise HomeLocked(
                f"Another check-in is using {home}.", "Wait for it, or give each device its own home."
            ) from None
        raise ConfigError(f"Cannot open {path}: {error}.", "Restore it, or use a new home with a new ticket.") from None
    return db
