"""Scans of a contract's whole history that need little memory, and resume from a checkpoint file.

A checkpoint is only a cache. It is ignored unless it is intact, was made for the same question and the same nodes, and
names a block that is still on the chain. That block's hash commits to all earlier ones.
"""

import json
import logging
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from urllib.parse import urlsplit

import trio

from swarmp2p.common.identity import keccak256
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.control.chain.block_numbers import find_deployment_block, read_block_hash
from swarmp2p.control.chain.history import FIRST_WINDOW_BLOCKS, Logs, adapt_window, get_swarm_event_topics, read_logs
from swarmp2p.control.chain.json_rpc import Json, to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Address

RESCANNED_BLOCKS = 64
"""The number of latest blocks that never count as scanned, because a lagging node may have omitted their logs."""
REQUESTS_PER_WINDOW = 10
"""The number of log requests to which the windows of a long scan grow."""
LONG_SCAN_BLOCKS = 1_000
_MAX_RESTARTS = 3
"""The number of changed block hashes after which a scan continues without checkpoints, so that it ends."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class LogQuery:
    """A question about a swarm contract's history, whose answer is built from its logs in chain order."""

    name: str
    """The name of the checkpoint. Change it whenever the meaning of the summary changes."""
    events: Sequence[str]
    initial: Json
    """The summary of an empty history."""
    extend: Callable[[Json, Logs], Json]
    """A function that returns the summary after further logs, and leaves its arguments unchanged."""


@dataclass(frozen=True, slots=True)
class _Checkpoint:
    """The summary of all logs up to and including a block. Only one with a `hash` can be verified and saved."""

    block: int
    hash: str | None
    summary: Json


class LogScanner:
    """A reader of summaries of one swarm contract's history.

    Attributes:
        folder: The directory for the checkpoints. Without one, every scan starts at the contract's deployment.
    """

    def __init__(self, rpc: RpcClient, contract: Address) -> None:
        self._rpc = rpc
        self._contract = contract
        self.folder: Path | None = None

    async def summarize(
        self, query: LogQuery, transaction: bytes, find_first_block: Callable[[int], Awaitable[int]] | None = None
    ) -> Json:
        """Return the summary up to the latest block. `transaction` is the hash of the contract's deployment.

        The checkpoint advances with each window, so that an interrupted scan is not lost. If a long scan has no
        checkpoint, it skips the blocks before the one that `find_first_block` returns for the latest block.
        """
        rpc, fallback_answers = self._rpc, self._rpc.fallback_answers
        topics, window = get_swarm_event_topics(query.events), FIRST_WINDOW_BLOCKS
        latest = await rpc.block_number()
        settled = latest - RESCANNED_BLOCKS
        done = await trio.to_thread.run_sync(self._load, query)
        restarts = 0
        while True:
            if done is None or done.block > latest:
                deployment = await find_deployment_block(rpc, self._contract, latest, transaction)
                if find_first_block is not None and latest - deployment > LONG_SCAN_BLOCKS:
                    deployment = max(deployment, min(await find_first_block(latest), settled))
                done = _Checkpoint(deployment - 1, None, query.initial)
            span = min(window, REQUESTS_PER_WINDOW * rpc.blocks_at_once)
            is_saved = self.folder is not None and done.block < settled and restarts < _MAX_RESTARTS
            last = min(done.block + span, settled if is_saved else latest)
            # This hash is read first, so that a reorganization from now on invalidates the next checkpoint.
            last_hash = await read_block_hash(rpc, last) if is_saved else None
            if done.hash is not None and await read_block_hash(rpc, done.block) != done.hash:
                done = None
                restarts += 1
                continue
            logs = await read_logs(rpc, self._contract, topics, done.block + 1, last)
            window = adapt_window(span, last - done.block, len(logs))
            done = _Checkpoint(last, last_hash, query.extend(done.summary, logs))
            # A member that stands in for the configured nodes must not decide what later starts believe.
            if last_hash is not None and rpc.fallback_answers == fallback_answers:
                await trio.to_thread.run_sync(self._save, query, done)
            if last == latest:
                return done.summary

    def has_checkpoint(self, query: LogQuery) -> bool:
        """Return whether a query has a checkpoint file, which may not be valid."""
        return self.folder is not None and os.path.exists(self._path(self.folder, query))

    def forget(self, query: LogQuery) -> None:
        """Delete a query's checkpoint, so that its next scan starts at the contract's deployment."""
        if self.folder is not None:
            with suppress(OSError):
                self._path(self.folder, query).unlink()

    def _path(self, folder: Path, query: LogQuery) -> Path:
        return folder / f"{self._contract.hex()}-{query.name}.json"

    def _checksum(self, query: LogQuery, checkpoint: Json) -> str:
        # A node on this machine may get another port at each start.
        nodes = sorted(urlsplit(url).hostname or url for url in self._rpc.urls)
        return to_hex(keccak256(json.dumps([to_hex(self._contract), query.name, nodes, checkpoint]).encode()))

    def _load(self, query: LogQuery) -> _Checkpoint | None:
        if self.folder is not None:
            with suppress(SwarmError, OSError):
                file = read_saved_command_state(self._path(self.folder, query))
                if file.get("checksum") == self._checksum(query, file.get("checkpoint")):
                    return _Checkpoint(**file["checkpoint"])
        return None

    def _save(self, query: LogQuery, checkpoint: _Checkpoint) -> None:
        assert self.folder is not None
        fields = asdict(checkpoint)
        file = {"checkpoint": fields, "checksum": self._checksum(query, fields)}
        try:
            save_command_state(self._path(self.folder, query), file, flush=False)
        except (SwarmError, OSError) as error:
            _log.info("Could not save a checkpoint in %s, so the next start reads more history: %s", self.folder, error)
