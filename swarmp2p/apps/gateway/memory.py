"""A gateway's memory of each device's latest difference, and the step that follows from it.

The step is the mean of all remembered differences, plus the mean change among the devices that have just reported. This is
FedVARP (Jhunjhunwala et al., 2022). Sleeping devices thereby keep their pull on the model, and a repeated upload replaces
itself.

A device has up to three differences: a *partial* one that is arriving, a *new* one, and the one that was last *applied*.

Invariants:

* A difference is on disk before its last piece is acknowledged. A new one leaves only through a step, through its device's
  next upload, revocation or move, or with its line of models.
* Each difference takes one of a fixed number of places, so the file has a limit.
* `_total` is the weighted sum of the applied differences, or None until a step has read them.
"""

import hashlib
import sqlite3
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from http import HTTPStatus
from pathlib import Path
from statistics import median_low
from typing import NamedTuple

import numpy as np

from swarmp2p.common.files import SqliteStoreBase
from swarmp2p.core.errors import ConfigError
from swarmp2p.device.differences import count_difference_bytes, decode_difference
from swarmp2p.device.protocol import DeviceRefusal

CLIP_FACTOR = 3.0
"""The longest difference that counts in full, as a multiple of the median among the devices."""
MAX_AGE = 200
"""The number of steps after which a silent device is forgotten, and a model is too old to have trained from."""
ENOUGH_DEVICES = 10
MIN_DEVICES = 3
"""The fewest differences among which a median exposes a broken one."""
MAX_WAIT_SECONDS = 3600.0
"""The longest time for which a difference waits for those of other devices."""
PARTIAL, NEW, APPLIED = range(3)

_SCHEMA = """
PRAGMA secure_delete = ON;
PRAGMA foreign_keys = ON;
CREATE TABLE IF NOT EXISTS differences (
    number INTEGER PRIMARY KEY, device TEXT NOT NULL, state INTEGER NOT NULL, name TEXT NOT NULL, rows INTEGER NOT NULL,
    sequence INTEGER NOT NULL, time REAL NOT NULL, received INTEGER NOT NULL DEFAULT 0, norm REAL, factor REAL, step INTEGER,
    arrival TEXT, uploads INTEGER, UNIQUE (device, state)
);
CREATE INDEX IF NOT EXISTS differences_by_age ON differences (state, time);
CREATE TABLE IF NOT EXISTS contents (number INTEGER PRIMARY KEY REFERENCES differences ON DELETE CASCADE, data BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS starts (id TEXT PRIMARY KEY, step INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS steps (count INTEGER NOT NULL);
INSERT INTO steps SELECT 0 WHERE NOT EXISTS (SELECT * FROM steps);
"""


class Upload(NamedTuple):
    """What a device says about a difference. `id` is its SHA-256 hash, and `start` that of the model before the training."""

    device: str
    id: str
    start: str
    rows: int
    sequence: int

    @property
    def name(self) -> str:
        """The text by which a repeated upload is recognized."""
        return self.id + self.start


class Step(NamedTuple):
    """The change of the flattened weights, the rows of all remembered devices, and the devices of this step.

    `heard` and `clipped` name devices as `Upload.device` does. Each clipped device is also among those that were heard.
    """

    change: np.ndarray
    rows: int
    heard: frozenset[str]
    clipped: frozenset[str]


class GatewayMemory(SqliteStoreBase):
    """The differences of a model with `elements` floats, of which at most `max_bytes` are stored."""

    def __init__(self, path: Path, elements: int, max_bytes: int) -> None:
        self._elements = elements
        self.difference_bytes = count_difference_bytes(elements)
        self._places = max_bytes // self.difference_bytes
        if self._places < 3:
            raise ConfigError(
                f"`max_bytes` is {max_bytes:,}, but each device's difference takes {self.difference_bytes:,} bytes.",
                "Allow for at least one difference for each device, and two more.",
            )
        super().__init__(
            path, _SCHEMA, "gateway's memory", "Delete it. The devices fill it again at their next check-ins."
        )
        self._total: np.ndarray | None = None
        with self._transaction() as db:
            (length,) = db.execute("SELECT length(data) FROM contents").fetchone() or (self.difference_bytes,)
        if length != self.difference_bytes:
            self.clear()

    @contextmanager
    def _transaction(self, *, flush: bool = False) -> Iterator[sqlite3.Connection]:
        try:
            with super()._transaction(flush=flush) as db:
                yield db
        except DeviceRefusal:  # It comes before any change of `_total`.
            raise
        except BaseException:
            with self._mutex:
                self._total = None
            raise

    # The line of models

    def add_start(self, id_: str) -> None:
        """Accept differences that were trained from this model."""
        with self._transaction(flush=True) as db:
            db.execute("INSERT OR REPLACE INTO starts SELECT ?, count FROM steps", (id_,))

    def clear(self) -> None:
        """Forget all differences and models, and overwrite their bytes."""
        with self._transaction(flush=True) as db:
            db.execute("DELETE FROM differences")
            db.execute("DELETE FROM starts")
            self._total = None
        with self._mutex:
            self._db.executescript("VACUUM; PRAGMA wal_checkpoint(TRUNCATE);")

    # Uploads

    def receive(self, upload: Upload, at: int, piece: bytes, round_: str) -> int:
        """Store a piece that arrives in the round `round_`, and return how many of the difference's bytes are stored.

        Raises:
            DeviceRefusal: The difference is outdated, or there is no place for it now.
            ValueError: It is malformed.
        """
        if not piece or at + len(piece) > self.difference_bytes:
            raise ValueError("the piece is empty, or ends beyond the difference")
        is_last = at + len(piece) == self.difference_bytes
        with self._transaction(flush=is_last) as db:
            if db.execute("SELECT 1 FROM starts WHERE id = ?", (upload.start,)).fetchone() is None:
                raise DeviceRefusal(
                    HTTPStatus.CONFLICT, "The difference is from a model that this gateway does not continue."
                )
            complete = db.execute(
                "UPDATE differences SET sequence = max(sequence, ?) WHERE device = ? AND name = ? AND state != ?",
                (upload.sequence, upload.device, upload.name, PARTIAL),
            )
            if complete.rowcount:  # The device has missed the acknowledgment.
                return self.difference_bytes
            number, received = self._find_place(db, upload)
            if at != received:
                return received
            with db.blobopen("contents", "data", number) as blob:
                blob.seek(at)
                blob.write(piece)
            db.execute(
                "UPDATE differences SET received = ?, time = ? WHERE number = ?", (at + len(piece), time.time(), number)
            )
            is_valid = not is_last or self._complete(db, number, upload, round_)
        if not is_valid:
            raise ValueError("the difference is not finite, or does not have its stated hash")
        return at + len(piece)

    def _find_place(self, db: sqlite3.Connection, upload: Upload) -> tuple[int, int]:
        """Return the number of an upload's partial difference, and the count of its bytes."""
        db.execute(
            "DELETE FROM differences WHERE device = ? AND state = ? AND name != ?",
            (upload.device, PARTIAL, upload.name),
        )
        query = "SELECT number, received FROM differences WHERE device = ? AND state = ?"
        if (found := db.execute(query, (upload.device, PARTIAL)).fetchone()) is not None:
            return found[0], found[1]
        (used,) = db.execute("SELECT count(*) FROM differences").fetchone()
        if used >= self._places:
            query = "SELECT number FROM differences WHERE state != ? ORDER BY time LIMIT ?"
            oldest = [number for (number,) in db.execute(query, (NEW, used - self._places + 1))]
            if len(oldest) <= used - self._places:
                raise DeviceRefusal(HTTPStatus.SERVICE_UNAVAILABLE, "Its memory is full until the next round.")
            self._delete(db, oldest)
        (number,) = db.execute(
            "INSERT INTO differences (device, state, name, rows, sequence, time) VALUES (?, ?, ?, ?, ?, ?) RETURNING number",
            (upload.device, PARTIAL, upload.name, upload.rows, upload.sequence, time.time()),
        ).fetchall()[0]
        db.execute("INSERT INTO contents VALUES (?, zeroblob(?))", (number, self.difference_bytes))
        return number, 0

    def _complete(self, db: sqlite3.Connection, number: int, upload: Upload, round_: str) -> bool:
        """Make a partial difference the device's new one, or delete it and return False if it is invalid."""
        data = self._read_data(db, number)
        try:
            if hashlib.sha256(data).hexdigest() != upload.id:
                raise ValueError("the hash differs")
            difference = decode_difference(data, self._elements)
        except ValueError:
            self._delete(db, [number])
            return False
        norm = float(np.sqrt(np.square(difference, dtype=np.float64).sum()))
        query = "SELECT 1 FROM differences WHERE device = ? AND state = ? AND sequence = ?"
        has_moved_here = upload.sequence and not db.execute(query, (upload.device, APPLIED, upload.sequence)).fetchone()
        query = "DELETE FROM differences WHERE device = ? AND state = ? RETURNING uploads"
        uploads = 1 + sum(count for (count,) in db.execute(query, (upload.device, NEW)).fetchall())
        db.execute(
            "UPDATE differences SET state = ?, norm = ?, sequence = ?, arrival = ?, uploads = ? WHERE number = ?",
            (NEW, norm, upload.sequence, round_ if has_moved_here else None, uploads, number),
        )
        return True

    # Devices that leave

    def list_moved_devices(self) -> dict[str, int]:
        """Return the sequence number of each device that has come from another gateway."""
        with self._transaction() as db:
            query = "SELECT device, max(sequence) FROM differences WHERE sequence > 0 AND state != ? GROUP BY device"
            return dict(db.execute(query, (PARTIAL,)))

    def forget(self, revoked: Collection[str] = (), moved: Mapping[str, int] | None = None) -> None:
        """Delete the differences of revoked devices, and of those that have a higher sequence number elsewhere."""
        elsewhere = moved or {}
        with self._transaction() as db:
            stored = db.execute("SELECT number, device, sequence FROM differences").fetchall()
            gone = [
                number
                for number, device, sequence in stored
                if device in revoked or elsewhere.get(device, 0) > sequence
            ]
            self._delete(db, gone)

    def _delete(self, db: sqlite3.Connection, numbers: Collection[int]) -> None:
        for number in numbers:
            query = "SELECT rows * factor FROM differences WHERE number = ? AND state = ?"
            if self._total is not None and (applied := db.execute(query, (number, APPLIED)).fetchone()):
                self._total -= self._read(db, number, applied[0])
            db.execute("DELETE FROM differences WHERE number = ?", (number,))

    # Steps

    def count_rows(self) -> int:
        with self._transaction() as db:
            query = (
                "SELECT total(rows) FROM (SELECT max(rows) AS rows FROM differences WHERE state != ? GROUP BY device)"
            )
            return int(db.execute(query, (PARTIAL,)).fetchone()[0])

    def has_enough_news(self) -> bool:
        """Return whether ten devices have reported, or half of a smaller fleet, or one has waited for an hour."""
        with self._transaction() as db:
            query = "SELECT count(*), total(uploads), min(time) FROM differences WHERE state = ?"
            new, uploads, oldest = db.execute(query, (NEW,)).fetchone()
            (known,) = db.execute(
                "SELECT count(DISTINCT device) FROM differences WHERE state != ?", (PARTIAL,)
            ).fetchone()
        if not new:
            return False
        if new >= self._places - 1 or time.time() - oldest > MAX_WAIT_SECONDS:
            return True
        if known < MIN_DEVICES:  # More devices may be about to check in for the first time, unless these have returned.
            return bool(uploads >= MIN_DEVICES)
        return bool(new >= min(ENOUGH_DEVICES, max(MIN_DEVICES, known / 2)))

    def take_step(self, round_: str) -> Step:
        """Apply the new differences. One that has moved here in `round_` waits, as its old gateway may still count it."""
        with self._transaction(flush=True) as db:
            (step,) = db.execute("UPDATE steps SET count = count + 1 RETURNING count").fetchall()[0]
            db.execute("DELETE FROM starts WHERE step < ?", (step - MAX_AGE,))
            expired = db.execute(
                "SELECT number FROM differences WHERE state = ? AND step < ?", (APPLIED, step - MAX_AGE)
            )
            self._delete(db, [number for (number,) in expired])
            before = self._sum_applied(db).copy()
            (earlier_rows,) = db.execute("SELECT total(rows) FROM differences WHERE state = ?", (APPLIED,)).fetchone()
            query = "SELECT number, device, rows, norm FROM differences WHERE state = ? AND arrival IS NOT ?"
            news = db.execute(query, (NEW, round_)).fetchall()
            limit = self._choose_limit(db)
            for number, device, rows, norm in news:
                self._apply(db, number, device, rows, limit / norm if norm > limit else 1.0, step)
            (all_rows,) = db.execute("SELECT total(rows) FROM differences WHERE state = ?", (APPLIED,)).fetchone()
            new_rows = sum(rows for _, _, rows, _ in news)
            change = before / max(1, earlier_rows) + (self._sum_applied(db) - before) / max(1, new_rows)
        heard = frozenset(device for _, device, _, _ in news)
        clipped = frozenset(device for _, device, _, norm in news if norm > limit)
        return Step(change.astype(np.float32), int(all_rows), heard, clipped)

    def _choose_limit(self, db: sqlite3.Connection) -> float:
        """The lower median keeps one broken device of two from setting the limit."""
        query = "SELECT norm, min(state) FROM differences WHERE state != ? AND norm > 0 GROUP BY device"
        norms: list[float] = [norm for norm, _ in db.execute(query, (PARTIAL,))]
        return CLIP_FACTOR * median_low(norms or [0.0])

    def _apply(self, db: sqlite3.Connection, number: int, device: str, rows: int, factor: float, step: int) -> None:
        earlier = db.execute("SELECT number FROM differences WHERE device = ? AND state = ?", (device, APPLIED))
        self._delete(db, [each for (each,) in earlier])
        total = self._sum_applied(db)
        total += self._read(db, number, rows * factor)
        db.execute(
            "UPDATE differences SET state = ?, factor = ?, step = ? WHERE number = ?", (APPLIED, factor, step, number)
        )

    def _sum_applied(self, db: sqlite3.Connection) -> np.ndarray:
        if self._total is None:
            total = np.zeros(self._elements)
            applied = db.execute("SELECT number, rows * factor FROM differences WHERE state = ?", (APPLIED,)).fetchall()
            for number, weight in applied:
                total += self._read(db, number, weight)
            self._total = total
        return self._total

    def _read(self, db: sqlite3.Connection, number: int, weight: float) -> np.ndarray:
        weighted: np.ndarray = np.multiply(
            decode_difference(self._read_data(db, number), self._elements), weight, dtype=np.float64
        )
        return weighted

    @staticmethod
    def _read_data(db: sqlite3.Connection, number: int) -> bytes:
        data: bytes = db.execute("SELECT data FROM contents WHERE number = ?", (number,)).fetchone()[0]
        return data
