"""A gateway's memory of each device's latest difference, and the step that follows from it.

The step is the mean of all remembered differences, plus the mean change among the devices that have just reported. This is
FedVARP (Jhunjhunwala et al., 2022). Sleeping devices thereby keep their pull on the model, and a repeated upload replaces
itself. The change of a device that reports for the first time is measured from that mean.

A device has up to three differences: a *partial* one that is arriving, a *new* one, and the one that was last *applied*.

Invariants:

* A difference is on disk before its last piece is acknowledged. A new one leaves only through a step, through its device's
  next upload, revocation or move, or with its line of models.
* Each difference takes one of a fixed number of places, so the file has a limit.
* `_total` is the weighted sum of the applied differences, or None until a step has read them.
* Only a round reads a line for each device. An upload or a poll reads those of the devices that have changed.
"""

import hashlib
import sqlite3
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from http import HTTPStatus
from pathlib import Path
from statistics import median_low
from typing import NamedTuple

import numpy as np

from swarmp2p.apps.gateway.pace import MAX_WAIT_SECONDS, MIN_DEVICES, RECENT_STEPS, Census, choose_damping, is_step_due
from swarmp2p.common.files import SqliteStoreBase
from swarmp2p.core.errors import ConfigError
from swarmp2p.device.differences import count_difference_bytes, decode_difference
from swarmp2p.device.protocol import DeviceRefusal

CLIP_FACTOR = 3.0
"""The longest difference that counts in full, as a multiple of the median among the devices."""
MIN_LIMIT_SHARE = 0.03
"""The share of its highest value that the limit keeps. Devices that the model fits must not silence the others."""
FRESH_SHARE = 0.03
"""The share of a step that is the plain mean of the new differences, as in FedStale (Rodio and Neglia, 2024).

A device that reports at fixed intervals cannot see an oscillation with that period, so the memory alone would not damp it.
"""
MAX_AGE = 200
"""The number of steps after which a silent device is forgotten, and a model is too old to have trained from."""
PARTIAL, NEW, APPLIED = range(3)

# `step` is that of a new difference's start, or the one that has applied a difference.
_SCHEMA = f"""
PRAGMA secure_delete = ON;
PRAGMA foreign_keys = ON;
CREATE TABLE IF NOT EXISTS differences (
    number INTEGER PRIMARY KEY, device TEXT NOT NULL, state INTEGER NOT NULL, name TEXT NOT NULL, rows INTEGER NOT NULL,
    sequence INTEGER NOT NULL, time REAL NOT NULL, received INTEGER NOT NULL DEFAULT 0, norm REAL, factor REAL, step INTEGER,
    arrival TEXT, uploads INTEGER, statistics_norm REAL, UNIQUE (device, state)
);
CREATE INDEX IF NOT EXISTS differences_by_age ON differences (state, time);
CREATE INDEX IF NOT EXISTS replaceable_differences ON differences (time) WHERE state != {NEW};
CREATE TABLE IF NOT EXISTS contents (number INTEGER PRIMARY KEY REFERENCES differences ON DELETE CASCADE, data BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS starts (id TEXT PRIMARY KEY, step INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS limits (norm TEXT PRIMARY KEY, highest REAL NOT NULL);
CREATE TABLE IF NOT EXISTS names (key TEXT PRIMARY KEY, text TEXT NOT NULL, device TEXT NOT NULL, swarm BLOB NOT NULL);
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
    `damping` is the share of the change to take.
    """

    change: np.ndarray
    rows: int
    heard: frozenset[str]
    clipped: frozenset[str]
    damping: float


class _NewDifference(NamedTuple):
    number: int
    device: str
    rows: int
    norm: float
    statistics_norm: float
    start_step: int


class GatewayMemory(SqliteStoreBase):
    """The differences of a model with `elements` floats, of which at most `max_bytes` are stored.

    `statistics` are the positions of running means and variances. They have the data's units, and a norm of their own. Their
    step is the mean of only the new differences, since one from the first rounds can far exceed a settled variance.
    """

    def __init__(self, path: Path, elements: int, max_bytes: int, statistics: np.ndarray | None = None) -> None:
        self._elements = elements
        self._statistics = np.empty(0, int) if statistics is None else statistics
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
        self._census: Census | None = None
        """The sum of `_census_by_device`, or None until all devices have been counted since the last step."""
        self._census_by_device: dict[str, Census] = {}
        self._changed_devices: set[str] = set()
        """The devices whose entry in `_census_by_device` may be outdated."""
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
                self._total = self._census = None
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
            db.execute("DELETE FROM limits")
            self._total = self._census = None
        with self._mutex:
            self._db.executescript("VACUUM; PRAGMA wal_checkpoint(TRUNCATE);")

    # Names

    def agree_on_names(
        self, swarm: bytes, revoked: Collection[str], device: str, names: Mapping[str, str]
    ) -> dict[str, str]:
        """Keep those of a device's names that no other device of `swarm` has stated, and return all that are kept."""
        with self._transaction() as db:
            for source, its_swarm in db.execute("SELECT device, swarm FROM names").fetchall():
                if source in revoked or its_swarm != swarm:
                    db.execute("DELETE FROM names WHERE device = ?", (source,))
            rows = [(key, text, device, swarm) for key, text in names.items()]
            db.executemany("INSERT OR IGNORE INTO names VALUES (?, ?, ?, ?)", rows)
            return dict(db.execute("SELECT key, text FROM names"))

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
            if (start := db.execute("SELECT step FROM starts WHERE id = ?", (upload.start,)).fetchone()) is None:
                raise DeviceRefusal(
                    HTTPStatus.CONFLICT, "The difference is from a model that this gateway does not continue."
                )
            complete = db.execute(
                "UPDATE differences SET sequence = max(sequence, ?), uploads = uploads + 1 "
                "WHERE device = ? AND name = ? AND state = ?",
                (upload.sequence, upload.device, upload.name, NEW),
            )
            if complete.rowcount:  # The device has missed the acknowledgment, or has trained to the same result.
                self._changed_devices.add(upload.device)
                return self.difference_bytes
            try:
                number, received = self._find_place(db, upload)
            finally:
                self._changed_devices.add(upload.device)
            if at != received:
                return received
            with db.blobopen("contents", "data", number) as blob:
                blob.seek(at)
                blob.write(piece)
            db.execute(
                "UPDATE differences SET received = ?, time = ? WHERE number = ?", (at + len(piece), time.time(), number)
            )
            is_valid = not is_last or self._complete(db, number, upload, start[0], round_)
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
        self._changed_devices.add(upload.device)
        used = self._take_census(db).places
        if used >= self._places:
            query = f"SELECT number FROM differences WHERE state != {NEW} ORDER BY time LIMIT ?"
            oldest = [number for (number,) in db.execute(query, (used - self._places + 1,))]
            if len(oldest) <= used - self._places:
                raise DeviceRefusal(HTTPStatus.SERVICE_UNAVAILABLE, "Its memory is full until the next round.")
            self._delete(db, oldest)
        (number,) = db.execute(
            "INSERT INTO differences (device, state, name, rows, sequence, time) VALUES (?, ?, ?, ?, ?, ?) RETURNING number",
            (upload.device, PARTIAL, upload.name, upload.rows, upload.sequence, time.time()),
        ).fetchall()[0]
        db.execute("INSERT INTO contents VALUES (?, zeroblob(?))", (number, self.difference_bytes))
        return number, 0

    def _complete(self, db: sqlite3.Connection, number: int, upload: Upload, start_step: int, round_: str) -> bool:
        """Make a partial difference the device's new one, or delete it and return False if it is invalid."""
        data = self._read_data(db, number)
        try:
            if hashlib.sha256(data).hexdigest() != upload.id:
                raise ValueError("the hash differs")
            difference = decode_difference(data, self._elements)
        except ValueError:
            self._delete(db, [number])
            return False
        statistics_norm = _measure_norm(difference[self._statistics])
        difference[self._statistics] = 0
        query = "SELECT 1 FROM differences WHERE device = ? AND state = ? AND sequence = ?"
        has_moved_here = upload.sequence and not db.execute(query, (upload.device, APPLIED, upload.sequence)).fetchone()
        arrival = round_ if has_moved_here else None
        # A device that keeps replacing its new difference must not postpone it.
        query = "DELETE FROM differences WHERE device = ? AND state = ? RETURNING uploads, time, sequence, arrival"
        replaced = db.execute(query, (upload.device, NEW)).fetchall()
        uploads, waiting_since, sequence, first_arrival = replaced[0] if replaced else (0, time.time(), None, None)
        db.execute(
            "UPDATE differences SET state = ?, norm = ?, statistics_norm = ?, sequence = ?, arrival = ?, uploads = ?, "
            "time = ?, step = ? WHERE number = ?",
            (
                NEW,
                _measure_norm(difference),
                statistics_norm,
                upload.sequence,
                first_arrival if sequence == upload.sequence else arrival,
                uploads + 1,
                waiting_since,
                start_step,
                number,
            ),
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
            deleted = db.execute("DELETE FROM differences WHERE number = ? RETURNING device", (number,))
            self._changed_devices.update(device for (device,) in deleted)

    # Steps

    def count_rows(self) -> int:
        with self._transaction() as db:
            return self._take_census(db).rows

    def has_enough_news(self) -> bool:
        """Return whether a step is due, or the new differences cannot wait any longer."""
        with self._transaction() as db:
            census = self._take_census(db)
            (oldest,) = db.execute("SELECT min(time) FROM differences WHERE state = ?", (NEW,)).fetchone()
        if not census.new:
            return False
        return is_step_due(census) or census.new >= self._places - 1 or time.time() - oldest > MAX_WAIT_SECONDS

    def _take_census(self, db: sqlite3.Connection) -> Census:
        """Count the devices that have changed, or all of them after a step."""
        query = "SELECT device, state, rows, uploads, (SELECT count FROM steps) - step FROM differences"
        if self._census is None:
            self._census_by_device = _count_by_device(db.execute(query))
            self._census = Census(*map(sum, zip(*self._census_by_device.values(), strict=True)))
            self._changed_devices.clear()
        while self._changed_devices:
            device = self._changed_devices.pop()
            before = self._census_by_device.get(device, Census())
            after = _count_by_device(db.execute(f"{query} WHERE device = ?", (device,))).get(device, Census())
            self._census_by_device[device] = after
            self._census = Census(
                *(total - old + new for total, old, new in zip(self._census, before, after, strict=True))
            )
        return self._census

    def take_step(self, round_: str) -> Step:
        """Apply the new differences. One that has moved here in `round_` waits, as its old gateway may still count it."""
        with self._transaction(flush=True) as db:
            census = self._take_census(db)
            self._census = None
            (step,) = db.execute("UPDATE steps SET count = count + 1 RETURNING count").fetchall()[0]
            db.execute("DELETE FROM starts WHERE step < ?", (step - MAX_AGE,))
            expired = db.execute(
                "SELECT number FROM differences WHERE state = ? AND step < ?", (APPLIED, step - MAX_AGE)
            )
            self._delete(db, [number for (number,) in expired])
            before = self._sum_applied(db).copy()
            (earlier_rows,) = db.execute("SELECT total(rows) FROM differences WHERE state = ?", (APPLIED,)).fetchone()
            query = (
                "SELECT number, device, rows, norm, statistics_norm, step FROM differences "
                "WHERE state = ? AND arrival IS NOT ?"
            )
            news = [_NewDifference(*line) for line in db.execute(query, (NEW, round_))]
            limit, statistics_limit = self._choose_limit(db, "norm"), self._choose_limit(db, "statistics_norm")
            clipped: set[str] = set()
            fresh = np.zeros(self._elements)
            query = "SELECT 1 FROM differences WHERE device = ? AND state = ?"
            first_rows = sum(new.rows for new in news if not db.execute(query, (new.device, APPLIED)).fetchone())
            for new in news:
                factor = min(_choose_factor(new.norm, limit), _choose_factor(new.statistics_norm, statistics_limit))
                fresh += self._apply(db, new.number, new.device, new.rows, factor, step)
                if factor < 1:
                    clipped.add(new.device)
            (all_rows,) = db.execute("SELECT total(rows) FROM differences WHERE state = ?", (APPLIED,)).fetchone()
            new_rows = sum(new.rows for new in news)
            remembered = before / max(1, earlier_rows)
            change = remembered + (self._sum_applied(db) - before - first_rows * remembered) / max(1, new_rows)
        if news:
            fresh /= new_rows
            change += FRESH_SHARE * (fresh - change)
        change[self._statistics] = fresh[self._statistics]
        heard = frozenset(new.device for new in news)
        damping = choose_damping(census, [step - 1 - new.start_step for new in news])
        return Step(change.astype(np.float32), int(all_rows), heard, frozenset(clipped), damping)

    def _choose_limit(self, db: sqlite3.Connection, column: str) -> float:
        """The lower median keeps one broken device of two from setting the limit."""
        query = f"SELECT {column}, min(state) FROM differences WHERE state != ? AND {column} > 0 GROUP BY device"
        norms: list[float] = [norm for norm, _ in db.execute(query, (PARTIAL,))]
        limit = CLIP_FACTOR * median_low(norms or [0.0])
        query = (
            "INSERT INTO limits VALUES (?1, ?2) ON CONFLICT DO UPDATE SET highest = max(highest, ?2) RETURNING highest"
        )
        highest: float = db.execute(query, (column, limit if len(norms) >= MIN_DEVICES else 0)).fetchall()[0][0]
        return max(limit, MIN_LIMIT_SHARE * highest)

    def _apply(
        self, db: sqlite3.Connection, number: int, device: str, rows: int, factor: float, step: int
    ) -> np.ndarray:
        """Replace a device's applied difference by its new one, and return that with its weight."""
        earlier = db.execute("SELECT number FROM differences WHERE device = ? AND state = ?", (device, APPLIED))
        self._delete(db, [each for (each,) in earlier])
        total = self._sum_applied(db)
        weighted = self._read(db, number, rows * factor)
        total += weighted
        db.execute(
            "UPDATE differences SET state = ?, factor = ?, step = ? WHERE number = ?", (APPLIED, factor, step, number)
        )
        return weighted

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


def _measure_norm(values: np.ndarray) -> float:
    return float(np.sqrt(np.square(values, dtype=np.float64).sum()))


def _choose_factor(norm: float, limit: float) -> float:
    return limit / norm if norm > limit else 1.0


def _count_by_device(lines: Iterable[tuple[str, int, int, int, int]]) -> dict[str, Census]:
    """Count differences, each of which is given by its device, state, rows, uploads and age in steps."""
    counts: dict[str, Census] = {}
    for device, state, rows, uploads, age in lines:
        own = counts.get(device, Census())
        if state == NEW:
            own = own._replace(devices=1, rows=rows, new=1, uploads=uploads, late=int(age > 0), silent=0)
        elif state == APPLIED and not own.new:
            own = own._replace(devices=1, rows=rows, silent=int(age >= RECENT_STEPS))
        counts[device] = own._replace(places=own.places + 1)
    return counts
