"""Scans of a contract's whole history that need little memory, and resume from a checkpoint file.

A checkpoint is only a cache. It is ignored unless it is intact, was made for the same question and the same nodes, and
names a block that is still on the chain. That block's hash commits to all earlier ones.
"""

import json
import logging
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias
from urllib.parse import urlsplit

import trio

from swarmp2p.common.identity import keccak256
from swarmp2p.common.project_dir import read_saved_command_state, save_command_state
from swarmp2p.control.chain.block_numbers import find_deployment_block, read_block_hash
from swarmp2p.control.chain.history import get_swarm_event_topics, read_logs
from swarmp2p.control.chain.json_rpc import Json, to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Address

RESCANNED_BLOCKS = 64
"""The number of latest blocks that never count as scanned, because a lagging node may have omitted their logs."""
FIRST_WINDOW_BLOCKS, REQUESTS_PER_WINDOW = 500, 10
"""The number of blocks in the first window of a long scan, and the number of log requests to which windows grow."""
LOGS_PER_WINDOW = 500
"""The number of logs to which windows adapt, so that a long scan needs little memory."""

_log = logging.getLogger(__name__)

Logs: TypeAlias = list[dict[str, Any]]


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


class LogScanner:
    """A reader of summaries of one swarm contract's history.

    Attributes:
        folder: The directory for the checkpoints. Without one, every scan starts at the contract's deployment.
    """

    def __init__(self, rpc: RpcClient, contract: Address) -> None:
        self._rpc = rpc
        self._contract = contract
        self.folder: Path | None = None

    async def summarize(self, query: LogQuery, transaction: bytes) -> Json:
        """Return the summary up to the latest block. `transaction` is the hash of the contract's deployment."""
        rpc, fallback_answers = self._rpc, self._rpc.fallback_answers
        latest = await rpc.block_number()
        settled = latest - RESCANNED_BLOCKS
        # This hash is read first, so that a reorganization during the scan invalidates the new checkpoint.
        settled_hash = await read_block_hash(rpc, settled) if self.folder is not None and settled > 0 else None
        saved = await trio.to_thread.run_sync(self._load, query)
        if saved and saved["block"] <= latest and await read_block_hash(rpc, saved["block"]) == saved["hash"]:
            first, summary = saved["block"] + 1, saved["summary"]
        else:
            first, summary = await find_deployment_block(rpc, self._contract, latest, transaction), query.initial
        if settled_hash is not None and first <= settled:
            summary = await self._extend(query, summary, first, settled)
            first = settled + 1
            # A member that stands in for the configured nodes must not decide what later starts believe.
            if rpc.fallback_answers == fallback_answers:
                checkpoint = {"block": settled, "hash": settled_hash, "summary": summary}
                await trio.to_thread.run_sync(self._save, query, checkpoint)
        return await self._extend(query, summary, first, latest)

    def has_checkpoint(self, query: LogQuery) -> bool:
        """Return whether a query has a checkpoint file, which may not be valid."""
        return self.folder is not None and os.path.exists(self._path(self.folder, query))

    def forget(self, query: LogQuery) -> None:
        """Delete a query's checkpoint, so that its next scan starts at the contract's deployment."""
        if self.folder is not None:
            with suppress(OSError):
                self._path(self.folder, query).unlink()

    async def _extend(self, query: LogQuery, summary: Json, first: int, last: int) -> Json:
        topics, window = get_swarm_event_topics(query.events), FIRST_WINDOW_BLOCKS
        while first <= last:
            span = min(window, REQUESTS_PER_WINDOW * self._rpc.blocks_at_once, last + 1 - first)
            logs = await read_logs(self._rpc, self._contract, topics, first, first + span - 1)
            summary = query.extend(summary, logs)
            first += span
            window = adapt_window(span, span, len(logs))
        return summary

    def _path(self, folder: Path, query: LogQuery) -> Path:
        return folder / f"{self._contract.hex()}-{query.name}.json"

    def _checksum(self, query: LogQuery, checkpoint: Json) -> str:
        # A node on this machine may get another port at each start.
        nodes = sorted(urlsplit(url).hostname or url for url in self._rpc.urls)
        return to_hex(keccak256(json.dumps([to_hex(self._contract), query.name, nodes, checkpoint]).encode()))

    def _load(self, query: LogQuery) -> Json:
        if self.folder is not None:
            with suppress(SwarmError, OSError):
                file = read_saved_command_state(self._path(self.folder, query))
                if file.get("checksum") == self._checksum(query, file.get("checkpoint")):
                    return file["checkpoint"]
        return None

    def _save(self, query: LogQuery, checkpoint: Json) -> None:
        assert self.folder is not None
        file = {"checkpoint": checkpoint, "checksum": self._checksum(query, checkpoint)}
        try:
            save_command_state(self._path(self.folder, query), file, flush=False)
        except (SwarmError, OSError) as error:
            _log.info("Could not save a checkpoint in %s, so the next start reads more history: %s", self.folder, error)


def adapt_window(window: int, blocks: int, logs: int) -> int:
    """Return the number of blocks to read next, after a `window` that found a number of `logs` in its `blocks`."""
    return max(1, min(2 * window, blocks * LOGS_PER_WINDOW // max(1, logs)))
