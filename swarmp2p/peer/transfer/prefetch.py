"""Prefetching of updates and merged slices before the round needs them, and forwarding of updates (`core.merge_plan`).

This module only improves speed. `decide_peer_actions` does not know about it, and a round completes without it.
"""

import logging
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import TypeAlias

import trio

from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core import peer_action_outcomes
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.local_state import RoundMergeState
from swarmp2p.core.local_state_updates import excluded_updates_bitmap
from swarmp2p.core.merge_plan import MergePlan
from swarmp2p.core.messages import Hint
from swarmp2p.core.model_slices import chunk_range_of_slice, contiguous_ranges
from swarmp2p.core.pacing import longest_wait_for_planned_transfers
from swarmp2p.core.round_rules import count_awaited_members
from swarmp2p.core.types import CHUNK_SIZE, Address, Bitmap, Digest, Phase
from swarmp2p.dataplane.content.exchange.forwarding import ArrivingFile, forwarded_file_id
from swarmp2p.dataplane.content.interface import PartialFileWithOptionalMethods, Target
from swarmp2p.dataplane.content.unixfs import chunk_count
from swarmp2p.dataplane.network.messages import encode_change_notification
from swarmp2p.peer.context import Context
from swarmp2p.peer.notices.message_delivery import ROUND_MESSAGES_GOSSIP_TOPIC, MessageDelivery
from swarmp2p.peer.state.model_files import in_progress_merge_slice_id, incomplete_merged_model_name

_log = logging.getLogger(__name__)

DOWNLOAD_STALL_TIMEOUT = 1.0
"""Seconds without a new chunk after which a claimed slice is fetched from other members."""

MIN_PROGRESS_INTERVAL = 0.1
"""The shortest time in seconds between two checks of whether merged chunks are arriving."""

MAX_REQUESTS_WITHOUT_NEW_CHUNK = 4
"""The maximum number of consecutive requests to a leader that yield no new chunk.

The leader waits a while before it answers such a request.
"""

MergedModelSliceKey: TypeAlias = tuple[Digest, Bitmap, int]
"""The identity of a merged slice: the digest of the round's inputs, the excluded members and the slice index."""


@dataclass(eq=False)
class _ModelSliceDownload:
    """The progress of downloading one slice of the merged model from the member that is computing it (its leader)."""

    leader: Address
    predecessor: "_ModelSliceDownload | None" = None
    """The download of the same leader's previous slice, which the leader merges first."""
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    ended: trio.Event = field(default_factory=trio.Event)
    chunks_received: int = 0
    is_from_helper: bool = False
    """Whether the leader finishes the slice even if others have claimed it."""


def _was_overtaken(leader: Address, current: RoundMergeState, key: MergedModelSliceKey, q: int) -> bool:
    """Return whether `q` members have claimed a slice without its leader, who then stops merging and streaming it."""
    _, excluded, slice_ = key
    return any(len(signers) >= q and leader not in signers for signers in current.claims(excluded, slice_).values())


class ModelSliceStreamer:
    """The downloader of each slice of the merged model from the member that computes it (its leader),
    while that member is still merging it.
    """

    def __init__(self, context: Context) -> None:
        self._ctx = context
        self._downloads: dict[MergedModelSliceKey, _ModelSliceDownload] = {}
        self._assembly_lock, self._cached_assembly = trio.Lock(), dict[str, PartialFileWithOptionalMethods]()

    def refresh(self) -> None:
        """Start the downloads of a sealed round, and cancel those that are no longer needed."""
        ctx = self._ctx
        current = ctx.store.round
        if ctx.tls is None:
            return
        for key, download in list(self._downloads.items()):
            if not self._is_still_needed(key[0]):
                download.scope.cancel()
                del self._downloads[key]
            elif (
                current is not None
                and not download.is_from_helper
                and _was_overtaken(download.leader, current, key, ctx.config.q)
            ):
                download.scope.cancel()
        self._start_downloads()

    def _start_downloads(self) -> None:
        current = self._ctx.store.round
        latest_by_leader: dict[Address, _ModelSliceDownload] = {}
        for key, leader in self._slices_to_stream().items():
            previous = self._downloads.get(key)
            if current is not None and (previous is None or previous.leader != leader):
                if previous is not None:  # A late announcement has changed the plan.
                    previous.scope.cancel()
                self._downloads[key] = _ModelSliceDownload(
                    leader, latest_by_leader.get(leader), is_from_helper=self._ctx.plan.merge_plan().helper is not None
                )
                self._ctx.jobs.start(self._stream_slice, key, current, self._downloads[key])
                self._ctx.jobs.request(self._report_progress)
            latest_by_leader[leader] = self._downloads[key]

    async def _report_progress(self) -> None:
        """Record that merged chunks keep arriving, which postpones a failover, until the merge is over."""
        ctx = self._ctx
        while ctx.view.phase is Phase.MERGING:
            before = self._chunks_received()
            await trio.sleep(max(MIN_PROGRESS_INTERVAL, ctx.settings.leader_timeout / 10))
            if ctx.store.round is not None and self._chunks_received() > before:
                outcome = peer_action_outcomes.record_merged_chunks_arriving
                ctx.record_outcome(
                    outcome, ctx.store.round, ctx.config, ctx.settings.leader_timeout, ctx.monotonic_time()
                )

    def _chunks_received(self, leader: Address | None = None) -> int:
        """Return the number of this round's merged chunks that have arrived from one leader, or from all."""
        return sum(item.chunks_received for item in self._downloads.values() if leader in (None, item.leader))

    def _is_still_needed(self, inputs: Digest) -> bool:
        """Return whether the model that results from the merge inputs with the hash `inputs` is still being merged or
        has become the swarm's current model.

        A round can end before all of its merged model has been downloaded.
        """
        view, current = self._ctx.view, self._ctx.store.round
        if current is None or current.inputs != inputs:
            return False
        return view.inputs == inputs if view.phase is Phase.MERGING else view.head_round == current.round

    def _slices_to_stream(self) -> dict[MergedModelSliceKey, Address]:
        """Return the slices of the model that this member does not merge itself, each with the address of the member
        that is first in line to merge it (its leader).
        """
        view, config, current = self._ctx.view, self._ctx.config, self._ctx.store.round
        me = view.member(self._ctx.store.me)
        if view.phase is not Phase.MERGING or current is None or current.inputs != view.inputs or me is None:
            return {}
        excluded, own_slices = excluded_updates_bitmap(view, current, config), self._assigned_slices(current)
        plan, leader_by_slice = self._ctx.plan.merge_plan(), {}
        for slice_ in range(view.k):
            index = plan.leader(slice_)
            leader = None if index is None else view.member_at(index)
            if leader is not None and slice_ not in own_slices and leader is not me:
                leader_by_slice[view.inputs, excluded, slice_] = leader.address
        return leader_by_slice

    async def _stream_slice(
        self, key: MergedModelSliceKey, current: RoundMergeState, download: _ModelSliceDownload
    ) -> None:
        """Download the missing chunks of one slice of the merged model from its leader, the member that computes it, as
        they become ready.
        """
        ctx, leader, (_, excluded, slice_) = self._ctx, download.leader, key
        try:
            chunks = chunk_range_of_slice(slice_, current.k, ctx.config.chunks)
            with download.scope, unwrapped():
                if download.predecessor is not None:
                    await download.predecessor.ended.wait()
                name = incomplete_merged_model_name(ctx.view.salt, current, excluded)
                # All slices start at the same time, so the lock ensures that the store is queried only once.
                async with self._assembly_lock:
                    if name not in self._cached_assembly:
                        self._cached_assembly = {
                            name: await trio.to_thread.run_sync(ctx.content.assemble, name, ctx.config.size)
                        }
                    part = self._cached_assembly[name]
                missing = part.missing(chunks.start, chunks.stop)
                received = missing[0] - chunks.start if missing else len(chunks)
                stream_name = in_progress_merge_slice_id(*key)
                write_lock = ctx.files.slice_write_locks[slice_]

                def write_chunks(first: int, data: memoryview) -> None:
                    start, count = chunks.start + first, chunk_count(len(data))
                    # These bytes are unverified, and this member may have merged the slice itself in the meantime.
                    with write_lock:
                        if len(part.missing(start, start + count)) == count:
                            part.write_chunks(start, data)
                    ctx.fetcher.received[leader] += len(data)
                    written = range(first, first + count)
                    download.chunks_received += len(written)
                    ctx.fetcher.arrivals.mark_arrived(stream_name, written)

                await self._wait_for_own_slices(current, excluded)
                member = ctx.view.member(leader)
                async with ctx.downloads.transfer_turn(
                    None if member is None else member.index, len(chunks) - received, low_priority=True
                ):
                    empty_attempts = 0
                    # The leader may itself be receiving its inputs slowly.
                    while received < len(chunks) and empty_attempts < MAX_REQUESTS_WITHOUT_NEW_CHUNK:
                        received_before, delta_base = received, ctx.delta_base(current.head, chunks.start)
                        wanted, from_leader = range(received_before, len(chunks)), ctx.fetcher.received[leader]
                        received = await ctx.fetcher.stream_live(
                            stream_name, len(chunks), leader, write_chunks, wanted, delta_base
                        )
                        empty_attempts = 0 if ctx.fetcher.received[leader] > from_leader else empty_attempts + 1
        except SwarmError as error:
            _log.info(
                "Could not download part %d of the aggregated model from the member that aggregates that part: %s",
                slice_,
                error,
            )
        finally:
            download.ended.set()

    async def _wait_for_own_slices(self, current: RoundMergeState, excluded: Bitmap) -> None:
        """On a fast network, wait until this member has merged the slices of the model that are assigned to it, or all
        downloads have stalled.

        The member's own slices take precedence, because other members are waiting for them.
        """
        arrived = self._ctx.fetcher.arrivals
        while (
            self._ctx.downloads.scheduler.links_fast
            and self._ctx.plan.hub() is None
            and any((excluded, slice_) not in current.computed for slice_ in self._assigned_slices(current))
        ):
            count_before = arrived.chunks_received
            with trio.move_on_after(DOWNLOAD_STALL_TIMEOUT) as scope:
                await self._ctx.wait_for_change()
            if scope.cancelled_caught and arrived.chunks_received == count_before:
                return

    def _assigned_slices(self, current: RoundMergeState) -> list[int]:
        ctx = self._ctx
        return ctx.plan.assigned_slices(current.round, ctx.plan.merge_plan()) if current.matches_view(ctx.view) else []

    async def wait_until_idle(self, key: MergedModelSliceKey) -> None:
        """Wait until the download of the slice `key` has ended, has stalled, or has trickled for too long."""
        download = self._downloads.get(key)
        deadline = trio.current_time() + longest_wait_for_planned_transfers(self._ctx.config)
        while download is not None and not download.ended.is_set() and trio.current_time() < deadline:
            before = self._chunks_received(download.leader)
            with trio.move_on_after(max(DOWNLOAD_STALL_TIMEOUT, self._ctx.downloads.stall_timeout)):
                await download.ended.wait()
            if self._chunks_received(download.leader) == before:
                return


class PrefetchQuota:
    """The budget of chunks of other members' model updates that may be downloaded before the round's set of updates is
    final, granted first come, first served.
    """

    def __init__(self) -> None:
        self._granted: dict[Address, int] = {}

    def grant(self, member: Address, chunks: Iterable[int], max_chunks: int) -> list[int]:
        """Return the chunks of a member's update that may be prefetched, lowest indices first.

        Repeating a call with the same `chunks` and `max_chunks` grants the same chunks as before.

        Args:
            member: The member whose update is fetched.
            chunks: The indices of the chunks that are needed.
            max_chunks: The limit for all members' updates together.
        """
        remaining = max_chunks - sum(count for other, count in self._granted.items() if other != member)
        granted = sorted(chunks)[: max(0, remaining)]
        self._granted[member] = len(granted)
        return granted

    def clear(self) -> None:
        """Reset the quota for a new round."""
        self._granted.clear()


class ModelUpdatePrefetcher:
    """The downloader of the parts of other members' updates that this member will probably merge."""

    def __init__(self, context: Context, delivery: MessageDelivery) -> None:
        self._ctx = context
        self._delivery = delivery
        self._downloads: dict[Digest, trio.CancelScope] = {}
        self._forwarded: Bitmap = 0
        self._last_announcement: Hint | None = None
        self._collecting_round: int | None = None
        """The number of the round that was collecting updates at the last check, or None if there was none."""
        self._quota = PrefetchQuota()
        self._served: set[Digest] = set()

    def refresh(self) -> None:
        """Start fetching each submitted or announced update that is not being fetched yet."""
        ctx = self._ctx
        collecting = ctx.view.round if ctx.view.phase is Phase.COLLECTING else None
        forwarded = ctx.plan.forwarded_members()
        self._serve_while_arriving(0 if ctx.is_mask_setup_round else forwarded)
        if forwarded != self._forwarded:  # The running downloads follow another plan.
            for scope in self._downloads.values():
                scope.cancel()
        if (collecting, forwarded) != (self._collecting_round, self._forwarded):
            self._collecting_round = collecting
            self._forwarded = forwarded
            if collecting is not None:
                self._downloads.clear()
                self._quota.clear()
        # The previous round's updates must be deleted first. The updates of two rounds would exceed the required disk
        # space.
        if collecting is None or ctx.is_mask_setup_round or ctx.files.last_gc_head != ctx.view.head:
            return
        if count_awaited_members(ctx.view, ctx.config):  # Each member that joins changes who merges what.
            return
        if ctx.is_sparse_swarm and not ctx.view.sealed_rounds and ctx.store.advice is None:  # There may be a hub.
            return
        if ctx.downloads.avoids_probing() and ctx.store.me not in ctx.plan.workers(ctx.plan.expected_roster()):
            return
        for member, digest in ctx.plan.known_updates():
            if digest not in self._downloads and member.address != ctx.store.me:
                self._downloads[digest] = trio.CancelScope()
                ctx.jobs.start(self._prefetch_update, member.address, digest, self._downloads[digest])

    def _serve_while_arriving(self, authors: Bitmap) -> None:
        """Offer the updates of `authors`. Every member does, because the others' plans may differ from its own."""
        ctx = self._ctx
        updates = ctx.plan.known_updates() if authors else []
        wanted = {digest for member, digest in updates if authors >> member.index & 1}
        for digest in self._served - wanted:
            ctx.live.withdraw(forwarded_file_id(digest))
        for digest in wanted - self._served:
            file = ArrivingFile(ctx.content, ctx.fetcher.arrivals, digest, ctx.config.update_size)
            ctx.live.publish(forwarded_file_id(digest), file)
        self._served = wanted

    def announce(self, hint: Hint) -> None:
        """Tell the other members, once, about a model update that this peer is about to submit to the chain, so that
        they can start downloading it.

        A sparse swarm notifies only the probable mergers. With a hub, they ask that for the leaf list instead, unless
        most members merge, in which case gossip costs less.
        """
        if hint == self._last_announcement:
            return
        self._last_announcement = hint
        recipients = self._ctx.plan.workers(self._ctx.plan.expected_roster()) if self._ctx.is_sparse_swarm else None
        is_gossip_cheaper = self._ctx.is_sparse_swarm and self._ctx.plan.most_members_merge()
        if (hub := self._ctx.plan.other_hub()) is not None and not is_gossip_cheaper:
            recipients = (hub,)
        self._delivery.send_direct(ROUND_MESSAGES_GOSSIP_TOPIC, encode_change_notification(hint), recipients)

    def on_update_announced(self, author: Address, hint: Hint) -> None:
        self._ctx.plan.announcements[author] = hint
        self.refresh()  # Only the prefetcher needs to react, so no task is woken.

    async def get_leaf_list(self, member: Address, digest: Digest) -> bytes:
        """Return the unverified leaf list (the file's chunk hashes) of a member's model update, taken from the member's
        announcement of that update or downloaded.

        Raises:
            ContentUnavailable: If the leaf list cannot be fetched.
        """
        hint = self._ctx.plan.announcements.get(member)
        if hint is not None and hint.digest == digest and hint.leaves:
            return hint.leaves
        return await self._ctx.fetcher.fetch_leaf_list(
            digest, self._ctx.config.update_size, prefer=[member], awaits_hub=True
        )

    async def _prefetch_update(self, member: Address, digest: Digest, scope: trio.CancelScope) -> None:
        ctx, size = self._ctx, self._ctx.config.update_size
        try:
            with scope, unwrapped():
                leaf_list = await self.get_leaf_list(member, digest)
                schema, roster = await ctx.models.schema(), ctx.plan.expected_roster()
                author = ctx.view.member(member)
                index = None if author is None else author.index
                likely_chunks = self._likely_chunks_by_forwarder(ctx.plan.merge_plan(roster), index)

                def prepare() -> tuple[Target, dict[Address | None, set[int]]]:
                    part = ctx.content.begin(digest, size, leaf_list)
                    needed = {source: ctx.rule.update_chunks(schema, item) for source, item in likely_chunks.items()}
                    return part.target(0, leaf_list, digest), needed

                target, needed = await trio.to_thread.run_sync(prepare)
                granted = {*self._quota.grant(member, set().union(*needed.values()), self.max_chunks())}
                direct = needed.get(None, set()) & granted
                share = None if index is None else partial(ctx.downloads.direct_fetch_chunks, index, roster)
                async with trio.open_nursery() as nursery:
                    for forwarder in filter(None, needed):
                        chunks = needed[forwarder] & granted - direct
                        nursery.start_soon(fetch_from_forwarder, ctx, target, chunks, forwarder, ctx.monotonic_time())
                    if direct:
                        async with ctx.downloads.transfer_turn(index, len(direct), roster):
                            for first, end in contiguous_ranges(direct):
                                await ctx.fetcher.fetch_chunks(
                                    target, first, end, prefer=[member], get_share=share, padded=ctx.rule.wire.padded
                                )
        except SwarmError as error:
            _log.info("Could not prefetch another member's model update: %s", error)

    def max_chunks(self) -> int:
        """Return how many chunks of other members' model updates may be downloaded before the round's set of updates is
        final.

        The latest merged model, the best model, this member's update and the prefetched chunks together must fit into
        the required disk space, which is the round's inputs plus one model. Earlier models that the aggregation
        algorithm reads are counted separately. If updates are smaller than models, the limit is reduced by the size of
        an update rather than that of a model.
        """
        view, config = self._ctx.view, self._ctx.config
        me = view.member(self._ctx.store.me)
        others = self._ctx.plan.expected_roster().bit_count() - (me is None or not me.is_observer)
        return (others + 1 - len({view.head, view.best})) * config.update_size // CHUNK_SIZE

    def _likely_chunks_by_forwarder(self, plan: MergePlan, author: int | None) -> dict[Address | None, list[int]]:
        """Return the merged model's chunks that this member will probably merge, by the forwarder of an author's update."""
        ctx = self._ctx
        chunks: dict[Address | None, list[int]] = {}
        for slice_ in ctx.plan.assigned_slices(ctx.view.round, plan):
            forwarder = None if author is None else ctx.plan.forwarder(plan, author, slice_)
            chunks.setdefault(forwarder, []).extend(chunk_range_of_slice(slice_, len(plan.lines), ctx.config.chunks))
        return chunks


async def fetch_from_forwarder(
    ctx: Context, target: Target, chunks: Iterable[int], forwarder: Address, since: float
) -> None:
    """Fetch the chunks of an update that a forwarder provides. The caller gets the rest from the update's author.

    The time is limited, counted from `since` on the monotonic clock. A forwarder that trickles could otherwise use up
    the time for the download, and get an honest member's update reported as unavailable.
    """
    with trio.move_on_after(max(0.0, since + longest_wait_for_planned_transfers(ctx.config) - ctx.monotonic_time())):
        for first, end in contiguous_ranges(chunks):
            if not await ctx.fetcher.fetch_forwarded(target, first, end, forwarder, padded=ctx.rule.wire.padded):
                return
