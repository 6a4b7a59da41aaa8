"""The journal, which stores the state that must survive a crash: a peer's signatures, update, report and pending
transactions.

A signature is written here before it leaves the process, and one that contradicts an earlier signature is refused
(docs/reference/protocol.md, sections 7 and 10). Never restore an old copy of a journal. An honest member could then sign two
conflicting messages, which is the one misconduct that the contract can prove. For the same reason, a member whose journal
was damaged gets an empty one, and signs nothing in the round that is being merged.
"""

import sqlite3
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path

from swarmp2p.common.damaged_files import damaged_copy_of, find_database_damage, is_empty_file, set_database_aside
from swarmp2p.common.files import SqliteStoreBase
from swarmp2p.core.errors import Contradiction
from swarmp2p.core.local_state import ModelValidationReport, PublishedModelUpdate
from swarmp2p.core.messages import Attestation, Claim, Objection, RoundMessage
from swarmp2p.core.types import Address, Digest, UpdateObjectionReason, ValidationReportFlag

_SQL_SCHEMA = """
CREATE TABLE IF NOT EXISTS signed (
    kind TEXT, round INTEGER, inputs BLOB, subject TEXT, says TEXT, mask TEXT, signature BLOB,
    PRIMARY KEY (kind, round, inputs, subject)
);
CREATE TABLE IF NOT EXISTS own (
    name TEXT PRIMARY KEY, digest BLOB, base BLOB, number INTEGER, extra INTEGER
);
CREATE TABLE IF NOT EXISTS sent (
    number INTEGER PRIMARY KEY, intent TEXT, nonce INTEGER, raw BLOB, UNIQUE (intent, raw)
);
"""


_MARK_AS_REPLACEMENT_SQL = "INSERT OR IGNORE INTO own VALUES ('replacement', x'', x'', 0, 0);"
_RETAINED_FILE_DB_KEY_PREFIX = "file "
"""The prefix of the names of rows in the table `own` that record a retained file."""
_CONTRACT_DB_KEY_PREFIX = "contract "
"""The prefix of the names of rows in the table `own` that record a swarm's contract."""


@dataclass(frozen=True, slots=True)
class PendingTransaction:
    """A signed Ethereum transaction that was or may have been sent.

    A transaction that replaces it has the same nonce and the same `intent`, which identifies its purpose.
    """

    intent: str
    """The label that identifies the transaction's purpose."""
    nonce: int
    """The transaction's sequence number within its account."""
    raw: bytes
    """The signed transaction, in the form that `eth_sendRawTransaction` accepts."""


class CrashRecoveryJournal(SqliteStoreBase):
    """A peer's crash-safe record of the messages it signed, its current model update and its pending transactions.

    Methods block, and any thread may call them.

    Signatures also survive a power failure, because they are flushed before they are sent. Other entries are not
    flushed, since model files keep the disk busy and waiting would gain nothing. An update whose entry is lost is
    trained again, and a transaction whose entry is lost is still known to the blockchain node, which includes it in the
    nonce that it reports.
    """

    def __init__(self, path: Path) -> None:
        if is_empty_file(path) or find_database_damage(path, _check_texts):
            set_database_aside(path, "The member starts a new journal, and signs nothing in a merge that has begun.")
        is_replacement = damaged_copy_of(path).exists() and not path.exists()
        schema = _SQL_SCHEMA + _MARK_AS_REPLACEMENT_SQL if is_replacement else _SQL_SCHEMA
        super().__init__(path, schema, "journal", "Check the file's permissions and the disk.")
        self._last_unknown_round = 0
        """The last round in which this member may have made signatures that the journal lacks."""
        self._swarm_suffix = ""

    def open_swarm(self, salt: bytes) -> None:
        """Select the swarm to which the stored model update and validation result refer from now on.

        `salt` is the value in the swarm's contract that identifies it. One peer directory may serve several swarms in
        succession. Stored entries that name no swarm are assigned to this one.
        """
        self._swarm_suffix = _make_per_swarm_db_key_suffix(salt)
        with self._transaction() as db:
            names = [(name + self._swarm_suffix, name) for name in ("update", "report")]
            db.executemany("UPDATE OR IGNORE own SET name = ? WHERE name = ?", names)

    def sit_out_if_lost(self, last_sealed_round: int) -> None:
        """Rule out signatures up to a round, if this journal has replaced a damaged one. Call this after `open_swarm`.

        Only the first call for a swarm sets the round, so further restarts do not extend the pause.
        """
        with self._mutex:
            is_replacement = self._db.execute("SELECT 1 FROM own WHERE name = 'replacement'").fetchone()
        if is_replacement and self._get_row("unknown") is None:
            self._set_row("unknown", b"", b"", last_sealed_round, 0)
        row = self._get_row("unknown")
        self._last_unknown_round = 0 if row is None else row[2]

    def may_sign(self, round_: int) -> bool:
        """Return whether the journal has all that this member has signed in a round. This call does not block."""
        return round_ > self._last_unknown_round

    def check_consistent(self, body: RoundMessage) -> None:
        """Raise `Contradiction` if this peer has already signed a message that contradicts `body`."""
        with self._mutex:
            _refuse_contradictory_message(self._db, body)

    def record_signature(self, body: RoundMessage, signature: bytes) -> None:
        """Store this peer's signature of a protocol message before the message is sent.

        An attestation (a signature on a merged model) replaces a stored one that differs only in its bit mask of the
        model slices that this peer merged.

        Raises:
            Contradiction: This peer has already signed a contradictory message.
        """
        kind, subject, content, mask = _message_to_row(body)
        with self._transaction(flush=True) as db:
            _refuse_contradictory_message(db, body)
            db.execute(
                "INSERT OR REPLACE INTO signed VALUES (?, ?, ?, ?, ?, ?, ?)",
                (kind, body.round, body.inputs, subject, content, f"{mask:x}", signature),
            )

    def messages(self, round_: int, inputs: Digest) -> list[tuple[RoundMessage, bytes]]:
        """Return the messages that this peer signed in one round, with their signatures.

        `inputs` is the hash of the round's submitted updates, to which the messages refer.
        """
        with self._mutex:
            rows = self._db.execute(
                "SELECT kind, subject, says, mask, signature FROM signed WHERE round = ? AND inputs = ? ORDER BY rowid",
                (round_, inputs),
            ).fetchall()
        return [
            (_row_to_message(kind, round_, inputs, subject, content, int(mask, 16)), signature)
            for kind, subject, content, mask, signature in rows
        ]

    def forget_before(self, round_: int) -> None:
        """Delete the signatures of rounds before `round_`. Finalized rounds can no longer be signed for."""
        with self._transaction() as db:
            db.execute("DELETE FROM signed WHERE round < ?", (round_,))

    def set_update(self, update: PublishedModelUpdate) -> None:
        """Record this peer's model update for the current round. The update's file may not be on disk yet."""
        self._set_row("update", update.digest, update.base, update.weight, update.round)

    def update(self) -> PublishedModelUpdate | None:
        """Return the model update that this peer last recorded, or None if there is none."""
        row = self._get_row("update")
        return PublishedModelUpdate(base=row[1], digest=row[0], weight=row[2], round=row[3]) if row else None

    def forget_update(self) -> None:
        """Keep a restarted peer from submitting the recorded update again."""
        with self._transaction(flush=True) as db:
            db.execute("DELETE FROM own WHERE name = ?", ("update" + self._swarm_suffix,))

    def set_report(self, report: ModelValidationReport) -> None:
        """Record the result of validating a global model on this peer's own data."""
        self._set_row("report", report.head, b"", report.metric, int(report.flags))

    def report(self, salt: bytes | None = None) -> ModelValidationReport | None:
        """Return the last recorded result of validating a global model on this peer's own data, or None if there is
        none. `salt` selects another swarm than the open one.
        """
        row = self._get_row("report", salt)
        return ModelValidationReport(head=row[0], metric=row[2], flags=ValidationReportFlag(row[3])) if row else None

    def set_retained_files(self, files: Iterable[Digest], manifest_digest: Digest | None = None) -> None:
        """Record the files that a swarm requires, so that they are not deleted while this peer's directory is used for
        another swarm.

        Pass `manifest_digest` for a swarm that has not run from this directory yet. The default is the swarm that
        `open_swarm` selected.
        """
        swarm = self._swarm_suffix if manifest_digest is None else _make_per_swarm_db_key_suffix(manifest_digest)
        with self._transaction() as db:
            db.execute("DELETE FROM own WHERE name LIKE ?", (f"{_RETAINED_FILE_DB_KEY_PREFIX}%{swarm}",))
            rows = [(f"{_RETAINED_FILE_DB_KEY_PREFIX}{digest.hex()}{swarm}", digest) for digest in set(files)]
            db.executemany("INSERT INTO own VALUES (?, ?, x'', 0, 0)", rows)

    def files_retained_for_other_swarms(self) -> set[Digest]:
        """Return the digests of the stored files that must be kept for swarms other than the one that this peer
        currently runs.
        """
        with self._mutex:
            query = "SELECT digest FROM own WHERE name LIKE ? AND name NOT LIKE ?"
            return {
                row[0]
                for row in self._db.execute(query, (f"{_RETAINED_FILE_DB_KEY_PREFIX}%", f"%{self._swarm_suffix}"))
            }

    def record_contract(self, salt: bytes, contract: Address) -> None:
        """Record the address of a swarm for `find_swarms`. Before its first run, its manifest's digest is the `salt`."""
        with self._transaction() as db:
            name = _CONTRACT_DB_KEY_PREFIX + salt.hex()
            db.execute("INSERT OR REPLACE INTO own VALUES (?, ?, ?, 0, 0)", (name, contract, salt))

    def find_swarms(self, contracts: Collection[Address]) -> set[bytes]:
        """Return the salts that `record_contract` has stored for these contracts."""
        with self._mutex:
            rows = self._db.execute("SELECT digest, base FROM own WHERE name LIKE ?", (f"{_CONTRACT_DB_KEY_PREFIX}%",))
            return {salt for contract, salt in rows if contract in contracts}

    def forget_swarm(self, salt: bytes) -> None:
        """Delete a swarm's update, report and address, and no longer retain its files."""
        with self._transaction(flush=True) as db:
            db.execute("DELETE FROM own WHERE name LIKE ?", (f"%{_make_per_swarm_db_key_suffix(salt)}",))

    def retained_files(self) -> set[Digest]:
        """Return the digests of the files that any swarm requires."""
        with self._mutex:
            rows = self._db.execute("SELECT digest FROM own WHERE name LIKE ?", (f"{_RETAINED_FILE_DB_KEY_PREFIX}%",))
            return {row[0] for row in rows}

    def has_only_other_swarms(self, salt: bytes) -> bool:
        """Return whether the journal has entries of some swarm, but none of the one that `salt` identifies."""
        with self._mutex:
            names = [row[0] for row in self._db.execute("SELECT name FROM own WHERE name LIKE '% %'")]
        return bool(names) and not any(name.endswith(_make_per_swarm_db_key_suffix(salt)) for name in names)

    def _set_row(self, name: str, digest: bytes, base: bytes, number: int, extra: int) -> None:
        with self._transaction() as db:
            db.execute(
                "INSERT OR REPLACE INTO own VALUES (?, ?, ?, ?, ?)",
                (name + self._swarm_suffix, digest, base, number, extra),
            )

    def _get_row(self, name: str, salt: bytes | None = None) -> tuple[bytes, bytes, int, int] | None:
        suffix = self._swarm_suffix if salt is None else _make_per_swarm_db_key_suffix(salt)
        with self._mutex:
            query = "SELECT digest, base, number, extra FROM own WHERE name = ?"
            row: tuple[bytes, bytes, int, int] | None = self._db.execute(query, (name + suffix,)).fetchone()
        return row

    def save(self, intent: str, nonce: int, raw: bytes) -> None:
        """Record a signed transaction before it is sent. `intent` identifies its purpose.

        Earlier transactions with the same intent and nonce are kept, since any of them may be mined. Those with the
        same intent and another nonce were rejected, and are deleted.
        """
        with self._transaction() as db:
            db.execute("DELETE FROM sent WHERE intent = ? AND nonce != ?", (intent, nonce))
            db.execute("INSERT OR IGNORE INTO sent (intent, nonce, raw) VALUES (?, ?, ?)", (intent, nonce, raw))

    def done(self, intent: str) -> None:
        """Delete the pending transactions whose purpose is `intent`, after one of them has been mined or replaced."""
        with self._transaction() as db:
            db.execute("DELETE FROM sent WHERE intent = ?", (intent,))

    def pending(self) -> list[PendingTransaction]:
        """Return the transactions that were or may have been sent and have no receipt yet, ordered by nonce.

        An original and its replacements are in the order in which they were saved.
        """
        with self._mutex:
            rows = self._db.execute("SELECT intent, nonce, raw FROM sent ORDER BY nonce, number").fetchall()
        return [PendingTransaction(*row) for row in rows]


def _check_texts(db: sqlite3.Connection) -> str:
    """Describe any damage that has turned the rows' texts, which are all ASCII, into something else."""
    tables = {name for (name,) in db.execute("SELECT name FROM sqlite_master")}
    for table, texts in (("signed", "kind || subject || says || mask"), ("own", "name"), ("sent", "intent")):
        if table.encode() in tables:
            for (text,) in db.execute(f"SELECT {texts} FROM {table}"):
                if not (isinstance(text, bytes) and text.isascii() and text.decode().isprintable()):
                    return "an entry is unreadable"
    return ""


def _make_per_swarm_db_key_suffix(salt: bytes) -> str:
    """Return the suffix that marks a row name in the journal's SQLite table `own` as belonging to the swarm that `salt`
    identifies.
    """
    return f" {salt.hex()}"


def _message_to_row(body: RoundMessage) -> tuple[str, str, str, int]:
    """Convert a signed protocol message to the values of the journal's database columns `kind`, `subject`, `content`
    and `mask`.
    """
    if isinstance(body, Claim):
        return "claim", f"{body.excluded:x}/{body.slice}", body.digest.hex(), 0
    if isinstance(body, Attestation):
        content = " ".join(digest.hex() for digest in (body.merged, *body.slices))
        return "attestation", f"{body.excluded:x}", content, body.mask
    return "objection", f"{body.member}/{int(body.reason)}", str(body.chunk), 0


def _row_to_message(kind: str, round_: int, inputs: Digest, subject: str, content: str, mask: int) -> RoundMessage:
    if kind == "claim":
        excluded, slice_ = subject.split("/")
        return Claim(round_, inputs, int(excluded, 16), int(slice_), bytes.fromhex(content))
    if kind == "attestation":
        merged, *slices = (bytes.fromhex(text) for text in content.split(" "))
        return Attestation(round_, inputs, int(subject, 16), merged, tuple(slices), mask)
    member, reason = subject.split("/")
    return Objection(round_, inputs, int(member), UpdateObjectionReason(int(reason)), int(content))


def _refuse_contradictory_message(db: sqlite3.Connection, body: RoundMessage) -> None:
    kind, subject, content, _ = _message_to_row(body)
    row = db.execute(
        "SELECT says FROM signed WHERE kind = ? AND round = ? AND inputs = ? AND subject = ?",
        (kind, body.round, body.inputs, subject),
    ).fetchone()
    if row is not None and row[0] != content and kind != "objection":
        raise Contradiction(
            f"Refusing to sign a conflicting {kind} for round {body.round}: this peer's journal records "
            f"{row[0][:16]}…, but the new value is {content[:16]}….",
            "Repeating the computation gave a different result. Check this machine's memory and NumPy installation.",
        )
