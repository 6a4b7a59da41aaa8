"""Appending a swarm's history from the chain to a peer's local record."""

import logging
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import accumulate, groupby
from pathlib import Path

import trio

from swarmp2p.common.files import fsync_directory, pwrite_all, write_atomically
from swarmp2p.control.audit.record_file import (
    RecordEntry,
    RecordInvalid,
    RecordMissing,
    encode_header,
    encode_rewind,
    scan_record_file,
)
from swarmp2p.control.audit.transaction_checks import SIGNED_EVENTS, recover_signed_call, trim_transaction
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.block_numbers import find_deployment_block, read_block_hash
from swarmp2p.control.chain.history import (
    FIRST_WINDOW_BLOCKS,
    LOGS_PER_WINDOW,
    Logs,
    adapt_window,
    block_times_in_logs,
    decode_event_arguments,
    event_name_of,
    fetch_block_times,
    fetch_transactions,
    get_swarm_event_topics,
    read_logs,
)
from swarmp2p.control.chain.json_rpc import from_hex
from swarmp2p.control.chain.log_scan import REQUESTS_PER_WINDOW, RESCANNED_BLOCKS
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.checkpoint import Checkpoint
from swarmp2p.core.errors import ChainUnreachable, WrongChain
from swarmp2p.core.types import Digest

LOGS_PER_ENTRY = 100
"""The number of logs after which a new entry begins with the next block. It limits each burst of requests."""
TAIL_BYTES = 256 * 1024
"""The number of bytes at the end of a record that are read to find its latest model. More are read if they name none."""
MAX_ENTRIES_IN_MEMORY = 64
"""The number of latest entries whose ends stay in memory after a write. A deeper reorganization reads the file again."""
_LOG_FIELDS = ("blockNumber", "blockHash", "transactionHash", "topics", "data")

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _EntryEnd:
    """The last block of an entry, whose hash commits to all earlier blocks, and the swarm's state at that block.

    A part of the state is None as long as it depends on earlier entries.
    """

    block: int
    hash: str
    head: Digest | None
    is_stopped: bool | None
    round: int | None

    @classmethod
    def of(cls, entry: RecordEntry) -> "_EntryEnd":
        head, is_stopped, round_ = None, None, None
        # A merge and a reopening are followed by one of these events in the same transaction.
        for log in reversed(entry.logs):
            if (name := event_name_of(log)) in ("Opened", "Stopped", "RolledBack"):
                event = decode_event_arguments(load_compiled_contract(), name, log)
                head, round_ = head or event["head"], event["round"]
                if name != "RolledBack":
                    is_stopped = name == "Stopped"
                    break
        return cls(entry.block, entry.logs[-1]["blockHash"], head, is_stopped, round_)

    def after(self, previous: "_EntryEnd") -> "_EntryEnd":
        """Return this end with the state that its entry has left unchanged."""
        is_stopped = previous.is_stopped if self.is_stopped is None else self.is_stopped
        return replace(self, head=self.head or previous.head, is_stopped=is_stopped, round=self.round or previous.round)


@dataclass(frozen=True, slots=True)
class _ScanCursor:
    """A block up to which the chain has no further events after the block with the hash `last_event_hash`."""

    block: int
    hash: str
    last_event_hash: str | None


class RecordWriter:
    """The only writer of a record. Call `open` first, and do not call its methods concurrently.

    It may be cancelled at any time, because each line is written in one step.
    """

    def __init__(self, path: Path, manifest: Manifest, salt: Digest, rpc: RpcClient) -> None:
        self._path, self._manifest, self._salt, self._rpc = path, manifest, salt, rpc
        self._ends: list[_EntryEnd] = []
        self._earlier_entries: int | None = 0
        """The number of entries in the record that precede those in `_ends`, or None if they have not been counted."""
        self._size = 0
        self._file_version: tuple[int, int, int] | None = None
        self._cursor: _ScanCursor | None = None
        self._window = FIRST_WINDOW_BLOCKS
        self.keeps_merges = False
        """Whether to refuse a reorganization that would withdraw the latest model."""
        self.has_more_blocks = False
        """Whether the last call of `read_new_logs` ended before the requested block."""
        self.scan_requests = 0
        """The approximate number of requests that the last call of `read_new_logs` took."""

    @property
    def head(self) -> Digest:
        """The latest model that the record names."""
        return (self._ends[-1].head if self._ends else None) or self._manifest.genesis

    @property
    def round(self) -> int:
        """The round in which the record ends, or 0 if it is empty."""
        return (self._ends[-1].round or 0) if self._ends else 0

    @property
    def size(self) -> int:
        """The size of the record in bytes."""
        return self._size

    @property
    def is_stopped(self) -> bool:
        """Whether the swarm had stopped at the end of the record."""
        return bool(self._ends and self._ends[-1].is_stopped)

    def open(self) -> None:
        """Find the end of an existing record. This call blocks.

        Only the file's header and tail are read. If they are damaged or belong to another deployment, the file is
        renamed, and the record starts again. An audit finds damage anywhere else.

        Raises:
            RecordTooNew: If a later release wrote the file.
        """
        self._read_ends(TAIL_BYTES)

    def _read_ends(self, tail_bytes: int | None) -> None:
        version = self._read_file_version()
        self._ends, self._earlier_entries, self._size = [], 0, 0
        try:
            while True:
                file = scan_record_file(self._path, self._manifest, _EntryEnd.of, tail_bytes)
                if file.salt != self._salt:
                    raise RecordInvalid(f"The local record {self._path} belongs to another deployment of the contract.")
                ends = [*accumulate(file.entries, lambda previous, end: end.after(previous))]
                if file.is_whole or tail_bytes is None or (ends and ends[-1].is_stopped is not None):
                    break
                tail_bytes *= 8
            self._ends, self._earlier_entries, self._size = ends, 0 if file.is_whole else None, file.size
        except RecordMissing:
            pass
        except RecordInvalid as error:
            version = None
            renamed = self._path.rename(self._path.with_suffix(f".{time.time_ns()}.old"))
            _log.warning(
                "%s The invalid history file was renamed to %s, and a new record is being written",
                error.args[0],
                renamed.name,
            )
        self._file_version = version

    def _read_file_version(self) -> tuple[int, int, int] | None:
        """Return a value that changes when the file is written, replaced or deleted."""
        try:
            status = self._path.stat()
        except FileNotFoundError:
            return None
        return status.st_ino, status.st_size, status.st_mtime_ns

    async def read_new_logs(self, last_block: int) -> list[Logs]:
        """Return the next logs up to `last_block` that the record lacks, divided into entries for `append`.

        A long range is read in windows: while `has_more_blocks` is true, append the entries and call this again.
        Entries whose blocks a reorganization has replaced are withdrawn first.
        """
        self.has_more_blocks, self.scan_requests = False, 0
        if self._read_file_version() != self._file_version:  # The user has deleted or replaced the record.
            await trio.to_thread.run_sync(self.open)
        while True:
            if self._ends and last_block <= self._ends[-1].block:
                if not await self._withdraw_replaced_entries():
                    return []
            elif (logs := await self._scan_window(last_block)) is not None:
                return [*_divide_into_entries(logs)]

    async def _scan_window(self, last_block: int) -> Logs | None:
        """Return the new logs in the next window, or None if a reorganization requires another attempt."""
        contract, cursor = self._manifest.contract, self._cursor
        end_block, end_hash = (self._ends[-1].block, self._ends[-1].hash) if self._ends else (-1, None)
        # A cursor applies only once all logs before it have been appended.
        if cursor is not None and cursor.last_event_hash == end_hash and end_block < cursor.block < last_block:
            first = cursor.block
        elif self._ends:
            # The last recorded block is read again. This reveals a reorganization without a further request, and
            # leaves no gap if a lagging node returned too few blocks last time.
            first, cursor = end_block, None
        else:
            first = await find_deployment_block(self._rpc, contract, last_block, self._manifest.transaction)
            cursor = None
        window = min(self._window, REQUESTS_PER_WINDOW * self._rpc.blocks_at_once)
        next_block = min(first + window, last_block - RESCANNED_BLOCKS)
        # This hash is read first, so that a reorganization during the scan invalidates the next cursor.
        next_hash = await self._read_block_hash(next_block) if next_block > first else None
        if cursor is not None and await self._read_block_hash(cursor.block) != cursor.hash:
            self._cursor = None
            return None
        last = next_block if next_hash is not None and next_block == first + window else last_block
        logs = await read_logs(self._rpc, contract, get_swarm_event_topics(), first, last)
        self.scan_requests += (last - first) // self._rpc.blocks_at_once + 1
        if not self._ends:
            if logs and event_name_of(logs[0]) != "Opened":
                raise WrongChain("The blockchain node no longer has the swarm's first events.")
        elif cursor is None and not (logs and logs[0]["blockHash"] == end_hash):
            if await self._withdraw_replaced_entries():
                return None
            raise ChainUnreachable(f"The blockchain node did not return the events of block {end_block}.")
        if next_hash is not None:
            self._cursor = _ScanCursor(next_block, next_hash, logs[-1]["blockHash"] if logs else end_hash)
        self.has_more_blocks = last < last_block
        if self.has_more_blocks or len(logs) > LOGS_PER_WINDOW:
            self._window = adapt_window(window, last - first, len(logs))
        return [log for log in logs if int(log["blockNumber"], 16) > end_block]

    async def _read_block_hash(self, number: int) -> str | None:
        self.scan_requests += 1
        return await read_block_hash(self._rpc, number)

    def forget_scanned_blocks(self) -> None:
        """Start the next scan at the last recorded event, because the node may have omitted events."""
        self._cursor = None

    async def _withdraw_replaced_entries(self) -> bool:
        """Withdraw the entries whose blocks are no longer on the chain, and return whether there were any.

        A block that the node merely lacks does not count as replaced, because the node may be lagging.
        """
        kept, reaches_chain = len(self._ends), False
        for index, end in reversed([*enumerate(self._ends)]):
            block_hash = await read_block_hash(self._rpc, end.block)
            if reaches_chain := block_hash == end.hash:
                break
            if block_hash is not None:
                kept = index
        if kept == len(self._ends) and (reaches_chain or self._earlier_entries == 0):
            return False
        if self._earlier_entries is None or (self._earlier_entries and not reaches_chain):
            await trio.to_thread.run_sync(self._read_ends, None)
            return await self._withdraw_replaced_entries()
        if self.keeps_merges and self.head != (self._ends[kept - 1].head if kept else self._manifest.genesis):
            raise WrongChain("The blockchain lacks a merge that the local record has.")
        _log.warning(
            "The blockchain has replaced block %d, so the local record now follows the new blocks. If such "
            "reorganizations are normal on this blockchain, increase `confirmations` under [local] in swarm.toml",
            self._ends[kept].block,
        )
        await trio.to_thread.run_sync(self._write, encode_rewind(self._earlier_entries + kept), self._ends[:kept])
        return True

    async def append(self, logs: Logs, *, confirmed: bool = True, checkpoint: Checkpoint | None = None) -> int:
        """Fetch the transactions and times for the next logs from `read_new_logs`, and append them as one entry.

        With a `checkpoint`, the logs are its own, and the entry replaces all others.

        Returns:
            The number of requests that this took.
        """
        times = block_times_in_logs(logs)
        without_time = {log["blockNumber"] for log in logs} - times.keys()
        times |= await fetch_block_times(self._rpc, without_time)
        transactions = await fetch_transactions(self._rpc, logs, SIGNED_EVENTS)

        def write() -> None:
            for transaction in transactions.values():
                call = recover_signed_call(transaction, self._manifest.chain_id, self._manifest.contract)
                if call is not None and call.signer != from_hex(transaction["from"]):
                    raise WrongChain("The blockchain node returned a transaction with an invalid signature.")
            entry = RecordEntry(
                [
                    {name: log[name] for name in _LOG_FIELDS} | {"blockTimestamp": hex(times[log["blockNumber"]])}
                    for log in logs
                ],
                {hash_: trim_transaction(transaction) for hash_, transaction in transactions.items()},
                confirmed,
                checkpoint,
            )
            end = _EntryEnd.of(entry)
            if checkpoint is not None:
                self._path.parent.mkdir(exist_ok=True)
                header = encode_header(self._manifest, self._salt, has_checkpoint=True)
                write_atomically(self._path, header + entry.encode())
                self._cursor = None
                self.open()
                return
            self._write(entry.encode(), [*self._ends, end.after(self._ends[-1]) if self._ends else end])

        await trio.to_thread.run_sync(write)
        return len(without_time) + len(transactions)

    def _write(self, line: bytes, ends: list[_EntryEnd]) -> None:
        """Write a line after the last complete one, replacing what an interrupted write may have left there."""
        if self._read_file_version() != self._file_version:
            raise OSError(f"Another program has changed {self._path}")
        if not self._size:
            self._path.parent.mkdir(exist_ok=True)
            line = encode_header(self._manifest, self._salt) + line
        handle = os.open(self._path, os.O_WRONLY | (0 if self._size else os.O_CREAT), 0o600)
        try:
            os.ftruncate(handle, self._size)
            pwrite_all(handle, line, self._size)
            os.fsync(handle)
        finally:
            os.close(handle)
        if not self._size:
            fsync_directory(self._path.parent)
        self._ends, self._size = ends[-MAX_ENTRIES_IN_MEMORY:], self._size + len(line)
        if self._earlier_entries is not None:
            self._earlier_entries += len(ends) - len(self._ends)
        self._file_version = self._read_file_version()


def _divide_into_entries(logs: Logs) -> Iterator[Logs]:
    entry: Logs = []
    for _, block_logs in groupby(logs, key=lambda log: log["blockNumber"]):
        entry += block_logs
        if len(entry) >= LOGS_PER_ENTRY:
            yield entry
            entry = []
    if entry:
        yield entry
