"""Merging of the slices that are assigned to this member (docs/reference/protocol.md, section 6).

Each chunk is merged as soon as it has arrived from all members.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import trio

from swarmp2p.core import peer_action_outcomes
from swarmp2p.core.actions import Merge
from swarmp2p.core.chain_view import Member
from swarmp2p.core.errors import ContentCorrupt, ContentUnavailable, InvalidUpdate, SwarmError
from swarmp2p.core.local_state import RoundMergeState
from swarmp2p.core.mask_groups import find_member_positions_per_group, groups_with_all_members_present
from swarmp2p.core.model_slices import contiguous_ranges
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.core.types import CHUNK_SIZE, Digest, bitmap_of
from swarmp2p.dataplane.content.exchange import ArrivalTracker, LiveObject
from swarmp2p.dataplane.content.interface import Part, PartialFileWithOptionalMethods, StoreWithOptionalMethods
from swarmp2p.dataplane.content.unixfs import (
    CHUNKS_PER_HASH_BATCH,
    each_chunk,
    leaf_hashes,
    split_chunk_range_into_batches,
)
from swarmp2p.ml.merge.chunk_layout import ChunkReadFunction
from swarmp2p.ml.merge.rule import RoundInputs, Rule
from swarmp2p.ml.merge.secure_aggregation import CorruptedMaskedSumError
from swarmp2p.ml.merge.validate import validate_model_update_chunk
from swarmp2p.peer.context import Context
from swarmp2p.peer.round.fetch_updates import ModelUpdateFetcher
from swarmp2p.peer.runtime.waiting_threads import reporting_waiting_threads
from swarmp2p.peer.state.model_files import MergedChunkSourceTracker, in_progress_merge_slice_id

CANCEL_POLL_INTERVAL = 0.1
"""Seconds between cancellation checks in a thread that is waiting for a chunk."""
PROGRESS_CHECKS_PER_LEADER_TIMEOUT = 10


class InvalidUpdateChunk(Exception):
    """The error for a chunk that must not be merged. `index` is the index of the member whose update contains it."""

    def __init__(self, index: int, chunk: int) -> None:
        super().__init__(index, chunk)
        self.index = index
        self.chunk = chunk


class ValidatingUpdateReader:
    """A reader that gives the merge rule a round's updates, waiting for each chunk and validating it."""

    def __init__(
        self, content: StoreWithOptionalMethods, schema: ModelFileSchema, max_abs: float, arrived: ArrivalTracker
    ) -> None:
        # This process already hashed each chunk when it arrived or when the partial file was opened.
        self._serve_chunk = content.serve_chunk
        self._schema, self._max_abs, self._arrived = schema, max_abs, arrived
        self._awaited: dict[int, threading.Event] = {}
        """The event for which each thread is waiting, by the thread's ID."""
        self.downloads_done = threading.Event()
        """An event that is set when all downloads have ended, so that any absent chunk is missing for good."""

    def chunk_source(self, member: Member) -> ChunkReadFunction:
        """Return a function that reads the chunks of a member's update in a trio worker thread.

        The function raises `InvalidUpdateChunk` for a chunk that must not be merged.
        """

        def read_chunk(index: int) -> bytes:
            data = self._read(member.digest, index)
            try:
                validate_model_update_chunk(self._schema, index, data, self._max_abs)
            except InvalidUpdate:
                raise InvalidUpdateChunk(member.index, index) from None
            return data

        return read_chunk

    def _read(self, digest: Digest, index: int) -> bytes:
        trio.from_thread.check_cancelled()  # Some rules read all chunks, and do so more than once.
        with contextlib.suppress(ContentUnavailable):
            return self._serve_chunk(digest, index)
        with self._arrived.watch_chunk(digest, index) as arrived:
            while True:
                trio.from_thread.check_cancelled()
                final = self.downloads_done.is_set()
                try:
                    return self._serve_chunk(digest, index)
                except ContentUnavailable:
                    if final:
                        raise
                self._awaited[threading.get_ident()] = arrived
                has_arrived = arrived.wait(CANCEL_POLL_INTERVAL)
                del self._awaited[threading.get_ident()]
                if has_arrived:
                    arrived.clear()  # Clear the event in case the chunk has disappeared again.

    @contextlib.contextmanager
    def downloading(self) -> Iterator[None]:
        """Enclose the downloads. Afterward, the waiting threads notice at once that these have ended or were cancelled."""
        try:
            with reporting_waiting_threads(lambda: sum(not event.is_set() for event in [*self._awaited.values()])):
                yield
            self.downloads_done.set()
        finally:
            for event in [*self._awaited.values()]:
                event.set()


def merge_chunks(
    rule: Rule,
    inputs: RoundInputs,
    part: Part,
    chunks: Sequence[int],
    is_claimed: Callable[[int], bool],
    on_merged: Callable[[range], None],
    write_lock: contextlib.AbstractContextManager[object] | None = None,
) -> None:
    """Compute and write chunks of the merged model. This call blocks and must run in a trio worker thread.

    Args:
        rule: The merge rule.
        inputs: The round's updates, weights and earlier models.
        part: The partial file of the merged model.
        chunks: The indices of the chunks to merge.
        is_claimed: A function that returns whether the stored data of a chunk is confirmed by enough members' signed
            merge results (claims).
        on_merged: A callback that receives each range of chunks once it is written.
        write_lock: A lock to hold during each write.

    Raises:
        SwarmError: If a result differs from a stored chunk that enough members have confirmed.
    """
    merge = rule.begin(inputs)
    buffer = memoryview(bytearray(min(CHUNKS_PER_HASH_BATCH * CHUNK_SIZE, inputs.schema.size)))
    for batch in (
        batch for first, end in contiguous_ranges(chunks) for batch in split_chunk_range_into_batches(range(first, end))
    ):
        size = 0
        for chunk in batch:
            size += len(merge.chunk(chunk, buffer[size:]))
        claimed = [is_claimed(chunk) for chunk in batch]
        with write_lock or contextlib.nullcontext():
            _write_chunks_or_verify_stored_ones(part, batch.start, buffer[:size], claimed)
        on_merged(batch)


def _write_chunks_or_verify_stored_ones(part: Part, first: int, merged: memoryview, claimed: Sequence[bool]) -> None:
    """Write merged chunks to the model's partial file. A chunk that is already stored and confirmed by other members'
    signatures (`claimed`) is compared with the new result instead.
    """
    if not any(claimed):
        part.write_chunks(first, merged)
        return
    for (chunk, data), is_claimed in zip(each_chunk(first, merged), claimed, strict=True):
        stored_hash = part.leaf_list(chunk, chunk + 1)
        if stored_hash is None or not is_claimed:
            part.write_chunks(chunk, data)
        elif leaf_hashes(data) != stored_hash:
            raise SwarmError(
                f"This peer's result for chunk {chunk} of the aggregated model differs from the result that a "
                f"quorum of members signed.",
                "Either those members are colluding, or this machine computed a wrong result. This peer does "
                "not sign the model.",
            )


class ModelSliceMerger:
    """A handler that aggregates the members' updates for slices (ranges of chunks) of the model, and serves each merged
    chunk to other members immediately.
    """

    def __init__(self, context: Context, assemblies: MergedChunkSourceTracker, updates: ModelUpdateFetcher) -> None:
        self._ctx = context
        self._assemblies = assemblies
        self._updates = updates
        self._thread_limiter = trio.CapacityLimiter(16)
        """The limiter for merge threads, which can wait a long time for chunks to arrive."""
        self._published: set[Digest] = set()

    async def merge(self, action: Merge) -> None:
        """Aggregate the updates for one slice (a range of chunks) of the model.

        This member may announce the slice's digest (claim it) immediately, but may vouch for it in its signature on the
        whole model (attest it) only once it is flushed to disk.
        """
        ctx, current = self._ctx, self._ctx.store.sealed_round(action.round)
        ctx.report_step("fetch", action.round)
        members = [member for member in current.members if not action.excluded >> member.index & 1]
        chunks = self._assemblies.slice_chunks(action.slice, current.k)
        try:
            part = await self._merge_into_assembly(
                current, action, sorted(members, key=lambda member: member.address), chunks
            )
            digest = await ctx.run_in_thread(lambda: part.seal_slice(chunks.start, chunks.stop))
        except InvalidUpdateChunk as invalid:
            ctx.record_outcome(
                peer_action_outcomes.record_update_chunk_validity, current, invalid.index, invalid.chunk, invalid=True
            )
            return
        except CorruptedMaskedSumError as corrupted:
            ctx.record_outcome(
                peer_action_outcomes.record_invalid_secure_aggregation_sum,
                current,
                bitmap_of(member.index for member in members),
                corrupted.group,
            )
            return
        except BaseException:
            ctx.record_outcome(
                peer_action_outcomes.record_merge_canceled,
                ctx.store,
                current,
                action,
                ctx.monotonic_time(),
                ctx.config.q,
            )
            raise
        ctx.record_outcome(
            peer_action_outcomes.record_model_slice_merged,
            ctx.store,
            current,
            action,
            digest,
            part.leaf_list(chunks.start, chunks.stop) or b"",
        )
        try:
            # Once the slice is claimed, this action is no longer requested, so a canceled flush would not be retried.
            with trio.CancelScope(shield=True):
                await ctx.run_in_thread(partial(part.flush_chunks, chunks))
        except BaseException:
            ctx.record_outcome(peer_action_outcomes.record_model_slice_write_failed, current, action)
            raise
        ctx.record_outcome(
            peer_action_outcomes.record_model_slice_stored, current, action.excluded, action.slice, digest
        )

    async def _merge_into_assembly(
        self, current: RoundMergeState, action: Merge, members: Sequence[Member], chunks: range
    ) -> PartialFileWithOptionalMethods:
        """Merge one slice (a range of chunks) of the model updates of `members`, sorted by address, and return the
        partial model.

        Raises:
            InvalidUpdateChunk: If an update has a chunk that must not be merged.
            CorruptedMaskedSumError: If a masked update corrupts the sum.
            ContentUnavailable: If no member has one of the updates.
        """
        ctx, assemblies = self._ctx, self._assemblies
        if assemblies.reset_if_new(action.inputs):
            self._withdraw_live_slices()
        part = await ctx.run_in_thread(partial(assemblies.partial_file, current, action.excluded))
        # Existing chunks may have been fetched or left by a crashed run. Only those that this process merged count.
        own_chunks = assemblies.own_chunks(action.inputs, action.excluded)
        live = self._publish(
            in_progress_merge_slice_id(action.inputs, action.excluded, action.slice), part, chunks, own_chunks
        )
        pending = [chunk for chunk in chunks if chunk not in own_chunks]
        if pending:
            await self._fetch_and_merge(current, action, members, _ModelSliceMergeJob(part, pending, own_chunks, live))
        return part

    def _publish(
        self, name: Digest, part: PartialFileWithOptionalMethods, chunks: range, own_chunks: set[int]
    ) -> LiveObject:
        """Let other members download the finished chunks of a model slice while the rest is still being merged."""

        def read(run: range) -> bytes | None:
            end = start = chunks.start + run.start
            while end - start < len(run) and end in own_chunks:
                end += 1
            if end == start:
                return None
            try:
                return part.serve_chunks(range(start, end))
            except (ContentUnavailable, ContentCorrupt):
                return None

        end = min(chunks.stop * CHUNK_SIZE, self._ctx.config.size)
        live_slice = LiveObject(end - chunks.start * CHUNK_SIZE, read)
        self._ctx.live.publish(name, live_slice)
        self._published.add(name)
        return live_slice

    def _withdraw_live_slices(self) -> None:
        """Stop serving the model parts (slices) that were streamed during the previous merge, which no member needs
        once a new one starts.
        """
        for name in self._published:
            self._ctx.live.withdraw(name)
        self._published.clear()

    async def _fetch_and_merge(
        self, current: RoundMergeState, action: Merge, members: Sequence[Member], job: "_ModelSliceMergeJob"
    ) -> None:
        """Fetch and merge concurrently, merging each chunk once it has arrived from all members.

        This raises the same errors as `_merge_into_assembly`.
        """
        ctx = self._ctx
        model_schema, update_schema = await ctx.models.schema(), await ctx.models.update_schema()
        wanted = await ctx.run_in_thread(partial(ctx.rule.update_chunks, model_schema, job.pending))
        # If no other member merges the same slice, corruption of a head on this disk would go unnoticed, so verify it.
        read = ctx.content.serve_chunk if ctx.config.f else ctx.content.read_chunk
        heads = [partial(read, digest) for digest in await self._fetch_earlier_heads(action.round)]
        reader = ValidatingUpdateReader(ctx.content, update_schema, ctx.manifest.max_abs, ctx.fetcher.arrivals)
        weights = [member.weight for member in members]
        sources = [reader.chunk_source(member) for member in members]
        indexes = [member.index for member in members]
        groups = find_member_positions_per_group(
            groups_with_all_members_present(current.groups, bitmap_of(indexes)), indexes
        )
        inputs = RoundInputs(model_schema, sources, weights, heads, groups)
        errors: list[InvalidUpdateChunk | CorruptedMaskedSumError] = []

        def is_claimed(chunk: int) -> bool:
            return chunk not in job.merged_chunks and self._assemblies.is_claimed(action.excluded, chunk)

        queued = {member.index: trio.CancelScope() for member in members}

        async def fetch(member: Member) -> None:
            with queued[member.index]:
                is_planned = ctx.store.round is current and current.matches_view(ctx.view)
                forwarder = (
                    ctx.plan.forwarder(ctx.plan.merge_plan(), member.index, action.slice) if is_planned else None
                )
                await self._updates.fetch_chunks(current, member, wanted, partial(queued.pop, member.index), forwarder)

        write_lock = ctx.files.slice_write_locks[action.slice]

        def work() -> None:
            merge_chunks(ctx.rule, inputs, job.part, job.pending, is_claimed, job.mark_merged, write_lock)

        async def merge(scope: trio.CancelScope) -> None:
            try:
                await trio.to_thread.run_sync(work, limiter=self._thread_limiter)
            except (InvalidUpdateChunk, CorruptedMaskedSumError) as error:
                errors.append(error)
                scope.cancel()
            # The prefetcher has delivered this slice, and may hold up the queue for a long time with the next one.
            for download in queued.values():
                download.cancel()

        async with trio.open_nursery() as nursery:
            ctx.emit("merge", action.round, slice=action.slice)
            nursery.start_soon(merge, nursery.cancel_scope)
            with reader.downloading():
                async with trio.open_nursery() as tracking:
                    tracking.start_soon(self._track_download_progress, current, action)
                    async with trio.open_nursery() as fetching:
                        for member in members:
                            fetching.start_soon(fetch, member)
                    tracking.cancel_scope.cancel()
        if errors:
            raise errors[0]

    async def _track_download_progress(self, current: RoundMergeState, action: Merge) -> None:
        """Record that chunks keep arriving, which postpones the failover of other slices, until canceled."""
        ctx, arrivals = self._ctx, self._ctx.fetcher.arrivals
        while True:
            chunks_before = arrivals.chunks_received
            await trio.sleep(
                max(CANCEL_POLL_INTERVAL, ctx.settings.leader_timeout / PROGRESS_CHECKS_PER_LEADER_TIMEOUT)
            )
            if arrivals.chunks_received != chunks_before:
                ctx.record_outcome(peer_action_outcomes.record_download_progress, current, action, ctx.monotonic_time())

    async def _fetch_earlier_heads(self, round_: int) -> list[Digest]:
        ctx = self._ctx
        heads = await ctx.models.earlier_heads(round_)
        for digest in dict.fromkeys(heads):
            await ctx.stored_models.fetch(digest)
        return heads


@dataclass(frozen=True, slots=True)
class _ModelSliceMergeJob:
    """The progress of this peer's aggregation of one slice (a range of chunks) of the model."""

    part: PartialFileWithOptionalMethods
    pending: Sequence[int]
    """The indices of the chunks to merge."""
    merged_chunks: set[int]
    """The indices of the chunks that this process has merged."""
    live: LiveObject

    def mark_merged(self, chunks: range) -> None:
        """Record `chunks` as merged and make them available to other members. This is called in the merge thread."""
        self.merged_chunks.update(chunks)
        self.live.notify_ready()
