"""Per-client quotas for private inference. Results reveal information about the model, so the counts survive restarts."""

import sqlite3
from collections.abc import Mapping
from pathlib import Path

from swarmp2p.common.damaged_files import damaged_file_error, find_database_damage
from swarmp2p.common.files import SqliteStoreBase
from swarmp2p.core.types import Address

QUOTA_FILE = "answered.sqlite"
"""The name of the quota database in a member's home."""
_SCHEMA = """
CREATE TABLE IF NOT EXISTS answered (
    swarm BLOB NOT NULL, asker BLOB NOT NULL, time REAL NOT NULL, records INTEGER NOT NULL, model TEXT NOT NULL
);
CREATE INDEX IF NOT EXISTS by_asker ON answered (swarm, asker, time);
"""


class ClientQueryQuotaStore(SqliteStoreBase):
    """A persistent count of the records that each client has queried, across all models of a swarm.

    `limits` gives the number of records that each client may query within any `period` seconds. The period may be
    infinite.
    """

    def __init__(self, path: Path, swarm: Address, limits: Mapping[Address, int], period: float) -> None:
        hint = "Restore the file from a backup. Without it, every client's quota usage is reset to zero."
        if damage := find_database_damage(path):
            raise damaged_file_error(path, damage, hint)
        super().__init__(path, _SCHEMA, "inference quota database", hint)
        self.limits = limits
        self._swarm = swarm
        self._period = period

    def remaining(self, client: Address, now: float) -> int:
        """Return the number of records that a client may still query."""
        with self._transaction() as db:
            return self._remaining(db, client, now)

    def spend(self, client: Address, records: int, model: str, now: float) -> bool:
        """Deduct records from a client's quota and write that to disk. Return `False` without deducting if too few
        remain.
        """
        with self._transaction(flush=True) as db:
            if records > self._remaining(db, client, now):
                return False
            db.execute("INSERT INTO answered VALUES (?, ?, ?, ?, ?)", (self._swarm, client, now, records, model))
        return True

    def _remaining(self, db: sqlite3.Connection, client: Address, now: float) -> int:
        query = "SELECT total(records) FROM answered WHERE swarm = ? AND asker = ? AND time > ?"
        (spent,) = db.execute(query, (self._swarm, client, now - self._period)).fetchone()
        return max(0, self.limits.get(client, 0) - int(spent))
