"""The tally of a home's record, which resumes from a checkpoint, so that its cost does not grow with the rounds.

The record is not audited here. The checkpoint is only a cache, and is ignored unless it is intact and the record still
has the entry at which it ends.
"""

import json
import logging
import sys
import zlib
from collections.abc import Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import trio

from swarmp2p import timeouts
from swarmp2p.common.home import SCAN_CHECKPOINTS_FOLDER
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.control.audit.checkpoint_format import decode_tally
from swarmp2p.control.audit.record import record_path
from swarmp2p.control.audit.record_file import (
    MALFORMED_DATA_ERRORS,
    RecordEntry,
    iter_entries,
    iter_record_lines,
)
from swarmp2p.control.chain.block_numbers import find_deployment_block
from swarmp2p.control.chain.history import decode_logs_without_calls, get_swarm_event_topics, read_logs
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.chain_view import View
from swarmp2p.core.contract_events import SwarmContractEvent
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.merge_tally import MergeTally

CHECKPOINT_INTERVAL_ROUNDS = 50
MAX_UPDATES_FROM_CHAIN = 5_000
"""The most updates that are read from the chain because the record lacks them."""
CHAIN_READ_TIMEOUT = 5.0

_READ_ERRORS = (SwarmError, OSError, *MALFORMED_DATA_ERRORS)

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Progress:
    """A tally, with the byte offset and the last block of the last entry that it has counted."""

    tally: MergeTally = field(default_factory=MergeTally)
    offset: int = 0
    block: int = -1
    block_hash: str = ""


class RecordTally:
    """A reader that counts the merges in a home's record. Only the home's peer `saves` checkpoints."""

    def __init__(self, home: Path, manifest: Manifest, *, saves: bool = False) -> None:
        self._manifest = manifest
        self._record = record_path(home, manifest)
        self._checkpoint = home / SCAN_CHECKPOINTS_FOLDER / f"{manifest.contract.hex()}-contributions.json"
        self._saves = saves
        self._saved_round = 0
        self._progress: _Progress | None = None

    async def read(self, view: View, rpc: RpcClient | None = None, *, is_exact: bool = False) -> MergeTally | None:
        """Return the tally of the head in `view`, or None if the record does not reach it and `rpc` cannot add the rest.

        With `is_exact`, it also has the events of the current round.
        """
        progress = await trio.to_thread.run_sync(self._read_record, view, abandon_on_cancel=True)
        self._progress = progress
        tally = progress.tally
        if self._saves and abs(tally.round - self._saved_round) >= CHECKPOINT_INTERVAL_ROUNDS:
            await trio.to_thread.run_sync(self._save, progress)
        lacks_events = is_exact and progress.block < view.block_number
        if tally.round >= view.round and tally.head_round >= view.head_round and not lacks_events:
            return tally
        if rpc is not None and (view.round - tally.round) * len(view.members) <= MAX_UPDATES_FROM_CHAIN:
            try:
                with trio.move_on_after(timeouts.adapt(CHAIN_READ_TIMEOUT)):
                    rest = await self._read_chain(rpc, progress.block, view.block_number)
                    tally = await trio.to_thread.run_sync(self._extend, progress, rest, view, abandon_on_cancel=True)
            except _READ_ERRORS as error:
                _log.info("Could not read the latest merges from the blockchain: %s", error)
        return tally if tally.head_round == view.head_round else None

    def read_stored(self) -> MergeTally:
        """Return the tally of as much of the record as is readable. It may include discarded merges. This call blocks."""
        progress = self._load()
        with suppress(*_READ_ERRORS):
            if not self._resume(progress, sys.maxsize):
                progress = self._recount(MergeTally(), sys.maxsize)
        return progress.tally

    async def _read_chain(self, rpc: RpcClient, after: int, last: int) -> list[SwarmContractEvent]:
        contract = self._manifest.contract
        first = after + 1 or await find_deployment_block(rpc, contract, last, self._manifest.transaction)
        return decode_logs_without_calls(await read_logs(rpc, contract, get_swarm_event_topics(), first, last))

    def _extend(self, progress: _Progress, rest: Sequence[SwarmContractEvent], view: View) -> MergeTally:
        tally = deepcopy(progress.tally)
        tally.add(rest)
        tally.return_to(view.head_round)
        if tally.is_stale:
            tally = tally.restarted()
            if progress.block_hash:
                tally = self._recount(tally, progress.block).tally
            tally.add(rest)
        return tally

    def _read_record(self, view: View) -> _Progress:
        progress = deepcopy(self._progress) or self._load()  # An abandoned call must not change shared state.
        try:
            if not self._resume(progress, view.block_number):
                progress = self._recount(MergeTally(), view.block_number)
            if progress.block <= view.block_number:
                progress.tally.return_to(view.head_round)
            if progress.tally.is_stale:
                progress = self._recount(progress.tally.restarted(), progress.block)
                self._saved_round = 0
        except _READ_ERRORS as error:
            _log.debug("Cannot count the merges in the local record: %s", error)
            return _Progress()
        return progress

    def _resume(self, progress: _Progress, last_block: int) -> bool:
        """Count the new entries, and return False if the record was replaced or has withdrawn some."""
        is_same_record = not progress.block_hash
        with suppress(SwarmError):
            for offset, entry in iter_record_lines(self._record, self._manifest, progress.offset):
                if entry is None or not (is_same_record or _last_block_hash(entry) == progress.block_hash):
                    return False
                is_same_record = True
                _count_entry(progress, offset, entry, last_block)
            return is_same_record
        return False

    def _recount(self, tally: MergeTally, last_block: int) -> _Progress:
        progress = _Progress(tally)
        for offset, entry in iter_entries(self._record, self._manifest):
            _count_entry(progress, offset, entry, last_block)
        return progress

    def _load(self) -> _Progress:
        with suppress(*_READ_ERRORS):
            file = read_saved_command_state(self._checkpoint)
            fields = file["checkpoint"]
            if file["checksum"] == _checksum(fields):
                tally = decode_tally(fields["tally"])
                if tally.merges and not tally.merge_runs:  # A stored tally may not say which rounds merged.
                    if tally.discarded or tally.head_round != tally.merges:
                        return _Progress()
                    tally.merge_runs = [(1, tally.merges + 1, 1)]
                self._saved_round = tally.round
                return _Progress(**fields | {"tally": tally})
        return _Progress()

    def _save(self, progress: _Progress) -> None:
        fields = asdict(progress)
        self._saved_round = progress.tally.round
        try:
            save_command_state(self._checkpoint, {"checkpoint": fields, "checksum": _checksum(fields)}, flush=False)
        except (SwarmError, OSError) as error:
            _log.info("Could not save %s, so the next start reads more of the record: %s", self._checkpoint, error)


def _count_entry(progress: _Progress, offset: int, entry: RecordEntry, last_block: int) -> None:
    if progress.block < entry.block <= last_block:
        if entry.checkpoint is None:
            new_logs = [log for log in entry.logs if int(log["blockNumber"], 16) > progress.block]
            progress.tally.add(decode_logs_without_calls(new_logs))
        else:
            progress.tally = progress.tally.restarted(entry.checkpoint.tally)
        progress.offset = offset
        progress.block = entry.block
        progress.block_hash = _last_block_hash(entry)


def _last_block_hash(entry: RecordEntry) -> str:
    return str(entry.logs[-1]["blockHash"])


def _checksum(fields: dict[str, Any]) -> int:
    return zlib.crc32(json.dumps(fields).encode())
