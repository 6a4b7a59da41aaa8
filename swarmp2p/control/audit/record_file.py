"""The file format of a peer's local record of a swarm's history (docs/reference/files-and-environment.md).

The file is append-only, with one JSON object per line. A line counts only once its newline is written, so a process
that is killed while writing leaves a valid file. The first entry of a record without the swarm's first rounds has a
checkpoint (see `core.checkpoint`), and only such a record has version 2.
"""

import hashlib
import json
import math
import os
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from swarmp2p.control.audit.checkpoint_format import decode_checkpoint, encode_checkpoint
from swarmp2p.control.chain.json_rpc import from_hex, to_hex
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.checkpoint import Checkpoint
from swarmp2p.core.errors import SwarmError, WrongChain
from swarmp2p.core.types import Digest
from swarmp2p.core.untrusted_json import parse_untrusted_json

RECORD_FORMAT, RECORD_VERSION, WHOLE_RECORD_VERSION = "swarmp2p-record", 2, 1
MAX_LINE_BYTES = 32 * 1024 * 1024
REPLACE_RECORD_HINT = "Replace it with another member's copy, or delete it and run `swarmp2p observe` to rebuild it."
MALFORMED_DATA_ERRORS = (ArithmeticError, AttributeError, LookupError, TypeError, ValueError)
"""The errors that JSON data of an unexpected shape causes."""


class RecordMissing(SwarmError):
    """The error raised when a local record does not exist or holds no history yet."""


class RecordTooNew(SwarmError):
    """The error raised when a later release wrote a local record in a format that this release cannot read."""


class RecordInvalid(SwarmError):
    """The error raised when a local record is damaged, was altered, or belongs to another swarm."""


@dataclass(frozen=True, slots=True)
class RecordEntry:
    """One line of a record: all of the contract's logs in some consecutive blocks, and the transactions behind them."""

    logs: list[dict[str, Any]]
    transactions: dict[str, dict[str, Any]]
    confirmed: bool
    """Whether the blocks had the configured number of confirmations when they were recorded."""
    checkpoint: Checkpoint | None = None
    """The state after these logs, if they are only those that a checkpoint needs."""

    @property
    def block(self) -> int:
        """The number of the last block."""
        return int(self.logs[-1]["blockNumber"], 16)

    @property
    def block_times(self) -> dict[str, int]:
        """The Unix time of each block, by its hexadecimal number."""
        return {log["blockNumber"]: int(log["blockTimestamp"], 16) for log in self.logs}

    def encode(self) -> bytes:
        """Return the entry's line."""
        fields: dict[str, Any] = {"confirmed": self.confirmed, "logs": self.logs, "transactions": self.transactions}
        if self.checkpoint is not None:
            fields["checkpoint"] = encode_checkpoint(self.checkpoint)
            fields["checksum"] = _checksum(fields)
        return _encode_line(fields)


@dataclass(frozen=True, slots=True)
class RecordFile[EntryT]:
    """The parsed but unverified content of a record."""

    salt: Digest
    """The value that identifies the contract's deployment in all signed messages."""
    entries: list[EntryT]
    """The entries that no reorganization has replaced."""
    size: int
    """The number of bytes in complete lines."""
    is_whole: bool
    """Whether `entries` begins with the record's first entry."""


def _encode_line(value: dict[str, Any]) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode() + b"\n"


def _checksum(fields: dict[str, Any]) -> str:
    """Return the hash that reveals damage to a checkpoint, which no replay would notice."""
    return hashlib.sha256(
        _encode_line({name: value for name, value in fields.items() if name != "checksum"})
    ).hexdigest()


def _swarm_identity(manifest: Manifest) -> dict[str, Any]:
    return {"chain_id": manifest.chain_id, "contract": to_hex(manifest.contract), "manifest": to_hex(manifest.digest)}


def encode_header(manifest: Manifest, salt: Digest, *, has_checkpoint: bool = False) -> bytes:
    """Return the first line of a record."""
    version = RECORD_VERSION if has_checkpoint else WHOLE_RECORD_VERSION
    return _encode_line(
        {"format": RECORD_FORMAT, "version": version, **_swarm_identity(manifest), "salt": to_hex(salt)}
    )


def encode_rewind(kept_entries: int) -> bytes:
    """Return the line that withdraws all but the first `kept_entries` entries after a chain reorganization."""
    return _encode_line({"rewind": kept_entries})


@contextmanager
def reject_malformed_record(path: Path) -> Iterator[None]:
    """Turn the errors that malformed data causes in the `with` block into `RecordInvalid`."""
    try:
        yield
    except (*MALFORMED_DATA_ERRORS, WrongChain) as error:
        raise RecordInvalid(f"The local record {path} is damaged or was altered.", REPLACE_RECORD_HINT) from error


def read_salt(path: Path, manifest: Manifest) -> Digest:
    """Check that a record names the manifest's swarm, and return the value that identifies the contract's deployment.

    Raises:
        RecordMissing: If the file does not exist or has no complete line.
        RecordTooNew: If the file has a later format version.
        RecordInvalid: If the file is malformed or belongs to another swarm.
    """
    with _open_record(path, manifest) as (_, salt):
        return salt


@contextmanager
def _open_record(path: Path, manifest: Manifest) -> Iterator[tuple[BinaryIO, Digest]]:
    if not path.is_file():
        raise missing_record_error(path)
    with reject_malformed_record(path), path.open("rb") as file:
        if not (header := _read_complete_line(file)):
            raise missing_record_error(path)
        yield file, _parse_header(parse_untrusted_json(header), path, manifest)


def iter_entries(path: Path, manifest: Manifest) -> Iterator[tuple[int, RecordEntry]]:
    """Yield the byte offset and the content of each entry that no reorganization has replaced, one at a time.

    An unfinished last line is ignored, and so are lines that are added meanwhile. The errors are those of `read_salt`.
    """
    with _open_record(path, manifest) as (file, _):
        start, last_block = file.tell(), -1
        runs = _find_valid_lines(file)
        offset, number = file.seek(start), 0
        for run in runs:
            while number < run.stop:
                line = _read_complete_line(file)
                if number in run:
                    entry = _parse_entry(parse_untrusted_json(line))
                    _require_order(entry, last_block)
                    last_block = entry.block
                    yield offset, entry
                offset += len(line)
                number += 1


def _find_valid_lines(file: BinaryIO) -> list[range]:
    """Return the numbers of the remaining lines that hold entries and were not withdrawn."""
    runs = [range(0)]
    for number, line in enumerate(iter(lambda: _read_complete_line(file), b"")):
        if not line.startswith(b'{"rewind"'):
            runs[-1] = range(runs[-1].start, number + 1)
            continue
        kept = parse_untrusted_json(line)["rewind"]
        _require_entries_to_withdraw(kept, sum(map(len, runs)))
        for position, run in enumerate(runs):
            runs[position] = run[:kept]
            kept -= len(runs[position])
        runs = [*filter(None, runs), range(number + 1, number + 1)]
    return runs


def _require_entries_to_withdraw(kept: int, count: float) -> None:
    if not 0 <= kept < count:
        raise ValueError(
            "A line in the local record of the swarm's history retracts earlier entries that do not exist."
        )


def _require_order(entry: RecordEntry, last_block: int) -> None:
    blocks = [int(log["blockNumber"], 16) for log in entry.logs]
    if blocks != sorted(blocks) or blocks[0] <= last_block:
        raise ValueError("The blocks are not in order: block numbers must increase throughout the history file.")
    if entry.checkpoint is not None and last_block >= 0:
        raise ValueError("Only the first entry may have a checkpoint.")


def scan_record_file[EntryT](
    path: Path, manifest: Manifest, convert: Callable[[RecordEntry], EntryT], tail_bytes: int | None = None
) -> RecordFile[EntryT]:
    """Parse a record, and keep what `convert` returns for each entry. The errors are those of `read_salt`.

    With `tail_bytes`, only the header and the lines that begin in so many last bytes are read and checked. The entries
    are then some of the last ones, or none.
    """
    entries, last_blocks = list[EntryT](), list[int]()
    with _open_record(path, manifest) as (file, salt):
        start = 0 if tail_bytes is None else os.fstat(file.fileno()).st_size - tail_bytes
        is_whole = start <= file.tell()
        if not is_whole:
            file.seek(start - 1)
            _read_complete_line(file)
        size = file.tell()
        while line := _read_complete_line(file):
            value, size = parse_untrusted_json(line), size + len(line)
            if "rewind" in value:
                _require_entries_to_withdraw(value["rewind"], len(entries) if is_whole else math.inf)
                kept = value["rewind"] if is_whole else 0
                del entries[kept:], last_blocks[kept:]
            else:
                entry = _parse_entry(value)
                _require_order(entry, last_blocks[-1] if last_blocks else -1)
                entries.append(convert(entry))
                last_blocks.append(entry.block)
    return RecordFile(salt, entries, size, is_whole)


def iter_record_lines(path: Path, manifest: Manifest, offset: int = 0) -> Generator[tuple[int, RecordEntry | None]]:
    """Yield the byte offset and the entry of each line from `offset` on, or None for a line that withdraws entries."""
    with _open_record(path, manifest) as (file, _):
        offset = file.seek(max(offset, file.tell()))
        while line := _read_complete_line(file):
            value = parse_untrusted_json(line)
            yield offset, None if "rewind" in value else _parse_entry(value)
            offset += len(line)


def _parse_entry(value: Any) -> RecordEntry:
    checkpoint = None
    if "checkpoint" in value or "checksum" in value:
        if value["checksum"] != _checksum(value):
            raise ValueError("The checkpoint does not match its checksum.")
        checkpoint = decode_checkpoint(value["checkpoint"], len(value["logs"]))
    return RecordEntry(value["logs"], value["transactions"], value["confirmed"] is True, checkpoint)


def missing_record_error(path: Path) -> RecordMissing:
    """Build the error for a record that does not exist or is empty."""
    return RecordMissing(
        f"There is no local record of the swarm's history at {path}.",
        "Pass --home with the home directory of a peer that has run in this swarm, or copy another member's record there.",
    )


def _read_complete_line(file: BinaryIO) -> bytes:
    """Return the next line, or empty bytes at an unfinished line or the end of the file."""
    line = file.readline(MAX_LINE_BYTES)
    if line.endswith(b"\n"):
        return line
    if len(line) == MAX_LINE_BYTES:
        raise ValueError("A line is too long for a record of the swarm's history.")
    return b""


def _parse_header(header: Any, path: Path, manifest: Manifest) -> Digest:
    if header["format"] == RECORD_FORMAT and header["version"] > RECORD_VERSION:
        raise RecordTooNew(f"The local record {path} was written by a later release.", "Upgrade swarmp2p to read it.")
    salt = from_hex(header["salt"])
    is_known_version = header["version"] in (WHOLE_RECORD_VERSION, RECORD_VERSION)
    if (header["format"], len(salt)) != (RECORD_FORMAT, 32) or not is_known_version:
        raise ValueError("The first line is not a record header, which every history file must start with.")
    if any(header[name] != value for name, value in _swarm_identity(manifest).items()):
        raise RecordInvalid(
            f"The local record {path} belongs to a different swarm.", "Use the swarm.toml of the swarm that it records."
        )
    return salt
