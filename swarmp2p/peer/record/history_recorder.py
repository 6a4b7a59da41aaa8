"""The background task that keeps a peer's local record of the swarm's history (see `control.audit.record`).

Only the rounds of a study wait for it, and its failures never stop the peer.

The record has the whole history, with two exceptions. Under a storage limit, it drops its oldest rounds. A member that
comes to an old swarm without a record begins at the present round, unless it is a founder. Neither applies to studies.
"""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace

import trio

from swarmp2p import timeouts
from swarmp2p.common.file_names import STUDIES_DIR, STUDY_RUN_FILE
from swarmp2p.common.retries import Backoff
from swarmp2p.control.audit.record import record_path
from swarmp2p.control.audit.record_file import MALFORMED_DATA_ERRORS, RecordInvalid
from swarmp2p.control.audit.record_start import drop_old_rounds, read_checkpoint
from swarmp2p.control.audit.record_tally import MAX_UPDATES_FROM_CHAIN
from swarmp2p.control.audit.record_writer import RecordWriter
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import large_swarm_extra_peer_delay_factor
from swarmp2p.core.errors import ChainUnreachable, SwarmError
from swarmp2p.core.types import Phase
from swarmp2p.dataplane.relay.rpc_proxy import MEMBER_REQUEST_BURST_SIZE, MEMBER_REQUESTS_PER_SECOND
from swarmp2p.peer.context import Context
from swarmp2p.peer.round.retention import LARGE_MODEL_BYTES
from swarmp2p.peer.storage_limit import bytes_always_needed, bytes_for_record, estimate_record_bytes

RECORD_INTERVAL = 2.0
"""The shortest time in seconds between two reads of the chain while the swarm is running."""
IDLE_RECORD_INTERVAL = 600
"""Seconds between two reads of the chain while the contract's state is unchanged. They reveal reorganizations."""
SPARSE_RECORD_DELAY = 30.0
"""Seconds for which a member of a sparse swarm waits for the round's end, to read all of its history at once."""
MAX_RETRY_DELAY = 60.0
HEAD_DOWNLOAD_WAIT = 60.0
"""Seconds for which the record waits for this peer to have the latest model, before it names that model anyway."""
COMPLETION_TIMEOUT = 10.0
"""Seconds that a finished peer spends on completing its record."""
PROXY_REQUESTS_PER_SECOND, NODE_REQUESTS_PER_SECOND = MEMBER_REQUESTS_PER_SECOND / 3, 100.0
"""The recorder's request rate through members' RPC proxies, and to a node. The rest is left for the rounds."""
REQUEST_BURST_SIZE = MEMBER_REQUEST_BURST_SIZE // 3
FULL_SHARE, KEPT_SHARE = 0.6, 0.3
"""The shares of its space at which the record drops old rounds, and that it keeps. Both files exist for a moment."""

_RECORDING_ERRORS = (SwarmError, OSError, *MALFORMED_DATA_ERRORS)

_log = logging.getLogger(__name__)


class HistoryRecorder:
    """A background task that appends the chain's history to the local record, and pins the latest model in it.

    Args:
        context: The peer's shared state. Nothing is recorded if its contract client is a custom one.
        on_completed: A function that deletes the models that only the record had pinned.
    """

    def __init__(self, context: Context, on_completed: Callable[[], Awaitable[None]]) -> None:
        self._ctx, self._on_completed = context, on_completed
        self._writer: RecordWriter | None = None
        self._lock, self._completion_lock = trio.Lock(), trio.Lock()
        self._completed: View | None = None
        """The contract state for which `complete` has run, so that a failure delays the exit only once."""
        self._must_be_whole = False
        """Whether the home belongs to a study, whose other sites verify the record from its first entry."""
        self._has_lost_record = False
        """Whether the record was deleted because it failed the audit. A copy of the same history would fail again."""
        self._rate = NODE_REQUESTS_PER_SECOND
        self._requests_paid_at = 0.0
        """The time by which the request rate will have covered all requests so far."""

    async def open(self) -> None:
        """Open the record and pin its latest model. This must precede the first garbage collection."""
        ctx = self._ctx
        if not isinstance(ctx.contract, SwarmContract):
            return
        writer = RecordWriter(
            record_path(ctx.site.home.path, ctx.manifest), ctx.manifest, ctx.view.salt, ctx.contract.rpc
        )
        try:
            await trio.to_thread.run_sync(writer.open)
        except (SwarmError, OSError) as error:
            _log.warning("This peer will not keep a local record of the swarm's history: %s", error)
            return
        writer.keeps_merges = ctx.hooks.require_own_history is not None
        self._writer = writer
        home = ctx.site.home.path
        self._must_be_whole = (home / STUDY_RUN_FILE).exists() or (home / STUDIES_DIR).is_dir()
        ctx.record.keep_heads(writer.head)
        ctx.record.on_recorded(0)
        if not ctx.contract.rpc.own_nodes:
            self._rate = PROXY_REQUESTS_PER_SECOND
        if (limit := ctx.site.max_storage_mb) is not None and limit * 1e6 < (needed := bytes_always_needed(ctx)):
            _log.warning(
                "This peer may use %.1f MB for the rounds, although the home is limited to %d MB. Raise max_storage_mb",
                needed / 1e6,
                limit,
            )

    async def run(self) -> None:
        """Append new history to the record, until cancelled."""
        ctx = self._ctx
        backoff, is_retry = Backoff(2 * RECORD_INTERVAL, MAX_RETRY_DELAY), False
        while (writer := self._writer) is not None:
            while not self._is_scan_due():
                await ctx.wait_for_new_view()
            if ctx.is_sparse_swarm and ctx.record.view is not None:
                await ctx.wait_for_view(self._has_round_ended, timeouts.scale_for_load(SPARSE_RECORD_DELAY))
            with trio.move_on_after(HEAD_DOWNLOAD_WAIT):
                while not (self._is_stopped() or ctx.view.head == writer.head or ctx.view.head in ctx.store.held):
                    await ctx.wait_for_change()
            try:
                async with self._lock:
                    if self._writer is not None:
                        await self._record_current_state(writer)
            except _RECORDING_ERRORS as error:
                level = logging.WARNING if isinstance(error, OSError) and not is_retry else logging.INFO
                _log.log(level, "Could not update the local record of the swarm's history: %s (retrying)", error)
                is_retry = True
                await trio.sleep(backoff.next_delay())
            else:
                is_retry = False
                backoff.reset()
                ctx.notify_change()  # The previous model is no longer pinned, so it may be deleted.
                # All members may share one chain node, so those of a large swarm read less often.
                size_factor = large_swarm_extra_peer_delay_factor(len(ctx.view.members) - 1)
                interval = RECORD_INTERVAL * max(timeouts.load_factor(), size_factor)
                # The stop and the final reports are recorded at once, because the chain's host may exit soon after.
                await ctx.wait_for_view(
                    lambda: self._is_stopped() or ctx.is_waiting_for_record or self._pins_large_outdated_model(),
                    interval,
                )

    async def close(self) -> None:
        """Write nothing more, so that the file can be replaced."""
        async with self._completion_lock, self._lock:
            self._writer = None

    def _pins_large_outdated_model(self) -> bool:
        return self._ctx.config.size >= LARGE_MODEL_BYTES and self._ctx.view.head not in self._ctx.record.heads

    async def complete(self) -> None:
        """Record the stop and the final reports that have arrived, waiting at most `COMPLETION_TIMEOUT`."""
        if (writer := self._writer) is None or not self._is_stopped():
            return
        async with self._completion_lock:  # A second caller waits, because its return may cancel the first one.
            view = self._ctx.view
            if self._is_stopped() and not _is_same_state(view, self._completed):
                await self._try_to_complete(writer)
                self._completed = view

    async def _try_to_complete(self, writer: RecordWriter) -> None:
        ctx, reason, is_recorded = self._ctx, "the blockchain node is too slow", False
        try:
            with trio.move_on_after(timeouts.adapt(COMPLETION_TIMEOUT)):
                async with self._lock:
                    if not _is_same_state(ctx.view, ctx.record.view):
                        await self._record_current_state(writer)
                is_recorded = True
                await self._on_completed()
        except _RECORDING_ERRORS as error:
            reason = str(error.args[0] if isinstance(error, SwarmError) else error).removesuffix(".")
        if self._is_stopped() and not (is_recorded or _is_same_state(ctx.view, ctx.record.view)):
            _log.warning(
                "Could not complete the local record of the swarm's history: %s. To complete it, run "
                "`swarmp2p observe` while the blockchain is reachable",
                reason,
            )

    def _is_scan_due(self) -> bool:
        view, recorded = self._ctx.view, self._ctx.record.view
        if recorded is None or not _is_same_state(view, recorded):
            return True
        return view.block_timestamp - recorded.block_timestamp >= IDLE_RECORD_INTERVAL

    def _has_round_ended(self) -> bool:
        recorded = self._ctx.record.view
        return recorded is None or self._is_stopped() or self._ctx.view.round != recorded.round

    def _is_stopped(self) -> bool:
        return self._ctx.view.phase is Phase.STOPPED

    async def _record_current_state(self, writer: RecordWriter) -> None:
        """Write the history up to the current view, whose model is pinned first so that it outlasts later rounds."""
        ctx, target = self._ctx, self._ctx.view
        ctx.record.keep_heads(writer.head, target.head)
        confirmed_at = target.block_number + ctx.settings.confirmations
        # After the stop, the view does not advance any more, so the last blocks are recorded as unconfirmed.
        while ctx.settings.confirmations and ctx.view.block_number < confirmed_at and not self._is_stopped():
            await ctx.wait_for_new_view()
        is_confirmed = ctx.view.block_number >= confirmed_at
        await self._skip_old_rounds(writer, target, is_confirmed=is_confirmed)
        while True:
            await self._wait_for_request_budget()
            entries = await writer.read_new_logs(target.block_number)
            self._count_requests(writer.scan_requests)
            for logs in entries:
                await self._wait_for_request_budget()
                self._count_requests(await writer.append(logs, confirmed=is_confirmed))
                await self._keep_within_limit(writer)
            if not writer.has_more_blocks:
                break
        ctx.record.keep_heads(writer.head)
        if (writer.head, writer.is_stopped) != (target.head, target.phase is Phase.STOPPED):
            writer.forget_scanned_blocks()
            raise ChainUnreachable("The blockchain node has not returned the latest events yet.")
        ctx.record.view = target
        ctx.record.on_recorded(target.merged_rounds)

    def _needs_checkpoint(self, writer: RecordWriter, target: View) -> bool:
        """Return whether the record should begin again at `target`, instead of copying the rounds that it lacks."""
        ctx, missing_rounds = self._ctx, target.round - writer.round
        # The events that decide on an earlier contract's best model are at the start of the history.
        if self._must_be_whole or ctx.experiment.earlier.depends_on_events(target):
            return False
        space = bytes_for_record(ctx, ctx.site)
        if self._has_lost_record or (space is not None and estimate_record_bytes(ctx, missing_rounds) > space):
            return True
        me = target.member(ctx.store.me)
        is_founder = (ctx.store.me if me is None else me.owner) in ctx.config.founders
        is_old_swarm = target.merged_rounds * len(target.members) > MAX_UPDATES_FROM_CHAIN
        return not writer.round and is_old_swarm and not is_founder

    async def _skip_old_rounds(self, writer: RecordWriter, target: View, *, is_confirmed: bool) -> None:
        ctx = self._ctx
        assert isinstance(ctx.contract, SwarmContract)
        if not self._needs_checkpoint(writer, target):
            return
        if (start := await read_checkpoint(ctx.contract, ctx.manifest, target)) is not None:
            checkpoint, logs = start
            self._count_requests(await writer.append(logs, confirmed=is_confirmed, checkpoint=checkpoint))
            _log.info("The local record of the swarm's history begins in the contract's round %d", target.round)
        self._has_lost_record = False

    async def _keep_within_limit(self, writer: RecordWriter) -> None:
        ctx = self._ctx
        space = bytes_for_record(ctx, ctx.site)
        if space is None or writer.size <= space * FULL_SHARE or self._must_be_whole:
            return
        path = record_path(ctx.site.home.path, ctx.manifest)
        try:
            await trio.to_thread.run_sync(drop_old_rounds, path, ctx.manifest, int(space * KEPT_SHARE))
        except RecordInvalid as error:
            _log.warning("%s It was deleted to stay within max_storage_mb, and a new record begins", error.args[0])
            self._has_lost_record = True
            path.unlink()
            raise
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(writer.open)

    async def _wait_for_request_budget(self) -> None:
        await trio.sleep_until(self._requests_paid_at - REQUEST_BURST_SIZE / self._rate)

    def _count_requests(self, requests: int) -> None:
        self._requests_paid_at = max(self._requests_paid_at, trio.current_time()) + requests / self._rate


def _is_same_state(view: View, other: View | None) -> bool:
    """Return whether two views differ at most in their block's number and time."""
    return other is not None and view == replace(
        other, block_number=view.block_number, block_timestamp=view.block_timestamp
    )
