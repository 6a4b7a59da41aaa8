"""Fetching of other members' updates in a sealed round, and checking of objections (docs/reference/protocol.md, section
6).
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial

import trio

from swarmp2p.core import peer_action_outcomes
from swarmp2p.core.actions import FetchLeafList, Verify
from swarmp2p.core.chain_view import Member
from swarmp2p.core.errors import ContentUnavailable, InvalidUpdate, NobodyAnswers
from swarmp2p.core.local_state import RoundMergeState
from swarmp2p.core.model_slices import contiguous_ranges
from swarmp2p.core.pacing import MERGE_TIMEOUT_SHARE_FOR_TRANSFERS, longest_wait_for_planned_transfers
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.interface import Target
from swarmp2p.ml.merge.validate import validate_model_update_chunk
from swarmp2p.peer.context import Context
from swarmp2p.peer.transfer.prefetch import fetch_from_forwarder


class ModelUpdateFetcher:
    """The handlers that download model updates from the members that trained them, or from any member that has them.

    If no member has an update, the failure is recorded and `ContentUnavailable` is raised.
    """

    def __init__(self, context: Context) -> None:
        self._ctx = context
        self._last_forwarded_round = 0

    async def fetch_leaf_list(self, action: FetchLeafList) -> None:
        """Fetch the leaf list (the chunk hashes) of a member's model update. If it is unavailable, this peer has
        grounds to object to merging that update.
        """
        current = self._ctx.store.sealed_round(action.round)
        await self._get_leaf_list(current, current.member(action.index))
        self._ctx.record_outcome(peer_action_outcomes.record_update_chunk_hashes, current, action.index)

    async def _get_leaf_list(self, current: RoundMergeState, member: Member) -> bytes:
        ctx, size = self._ctx, self._ctx.config.update_size
        await trio.lowlevel.checkpoint()
        stored = ctx.content.leaf_list(member.digest)
        if stored is not None:
            return stored
        with self._track_availability(current, member):
            leaf_list = await ctx.fetcher.fetch_leaf_list(member.digest, size, prefer=[member.address], awaits_hub=True)
        await ctx.run_in_thread(lambda: ctx.content.begin(member.digest, size, leaf_list))
        return leaf_list

    async def verify(self, action: Verify) -> None:
        """Fetch and check a chunk of a model update that another member has reported as invalid."""
        ctx, current = self._ctx, self._ctx.store.sealed_round(action.round)
        member, schema = current.member(action.index), await ctx.models.update_schema()

        def is_invalid() -> bool:
            try:
                validate_model_update_chunk(
                    schema, action.chunk, ctx.content.read_chunk(member.digest, action.chunk), ctx.manifest.max_abs
                )
            except InvalidUpdate:
                return True
            return False

        invalid = False
        if action.chunk < ctx.config.update_chunks:
            await self.fetch_chunks(current, member, [action.chunk])
            invalid = await ctx.run_in_thread(is_invalid)
        ctx.record_outcome(
            peer_action_outcomes.record_update_chunk_validity, current, action.index, action.chunk, invalid=invalid
        )

    async def fetch_chunks(
        self,
        current: RoundMergeState,
        member: Member,
        chunks: Collection[int],
        on_start: Callable[[], object] = lambda: None,
        forwarder: Address | None = None,
    ) -> None:
        """Fetch those of the given chunks of a member's update that are not stored locally yet.

        `on_start` is called when the download leaves the queue of transfers. A `forwarder` is asked before the author.
        """
        ctx = self._ctx
        leaf_list = await self._get_leaf_list(current, member)
        held = ctx.content.held(member.digest)
        if held is not None and all(held[chunk >> 3] >> (chunk & 7) & 1 for chunk in chunks):
            return  # This is the usual case, because the chunks were prefetched.

        def begin() -> Target:
            part = ctx.content.begin(member.digest, ctx.config.update_size, leaf_list)
            return part.target(0, leaf_list, member.digest)

        target = await ctx.run_in_thread(begin)
        # After a failure, a silent forwarder would keep this peer from asking the author again before it objects.
        if forwarder is not None and member.index not in current.failing_since:
            self._last_forwarded_round = current.round
            await fetch_from_forwarder(ctx, target, chunks, forwarder, current.seal_seen_at)
        missing = [run for run in contiguous_ranges(chunks) if target.missing(*run)]
        if not missing:
            return
        count = sum(end - first for first, end in missing)
        async with ctx.downloads.transfer_turn(member.index, count, first_chunk=missing[-1][0]):
            on_start()
            for first, end in missing:
                await self._fetch_range(current, member, target, first, end)

    async def _fetch_range(
        self, current: RoundMergeState, member: Member, target: Target, first: int, end: int
    ) -> None:
        missing_before, share = (
            len(target.missing(first, end)),
            partial(self._ctx.downloads.direct_fetch_chunks, member.index),
        )
        try:
            with self._track_availability(current, member), self._update_deadline(current):
                await self._ctx.fetcher.fetch_chunks(
                    target, first, end, prefer=[member.address], get_share=share, padded=self._ctx.rule.wire.padded
                )
        except ContentUnavailable:
            if len(target.missing(first, end)) < missing_before:
                # Some chunks arrived, so the update is available.
                self._ctx.record_outcome(peer_action_outcomes.record_update_available, current, member.index)
            raise

    @contextmanager
    def _track_availability(self, current: RoundMergeState, member: Member) -> Iterator[None]:
        """Record since when a member's update has been unavailable, and clear that record on success."""
        ctx = self._ctx
        try:
            yield
        except ContentUnavailable as error:
            alone = isinstance(error, NobodyAnswers)
            ctx.record_outcome(
                peer_action_outcomes.record_update_unavailable, current, member.index, ctx.monotonic_time(), alone=alone
            )
            raise
        if member.index in current.failing_since:
            ctx.record_outcome(peer_action_outcomes.record_update_available, current, member.index)

    @contextmanager
    def _update_deadline(self, current: RoundMergeState) -> Iterator[None]:
        """Limit the time for downloading a model update, so that a slow download is aborted while the round still has
        time to merge without that update.
        """
        ctx = self._ctx
        timeout = MERGE_TIMEOUT_SHARE_FOR_TRANSFERS * ctx.config.merge_timeout
        # An author must not pay for a leader's delay, even if that leader has gone since.
        if ctx.plan.forwarded_members() or self._last_forwarded_round == current.round:
            timeout += longest_wait_for_planned_transfers(ctx.config)
        with trio.move_on_after(max(0.0, current.seal_seen_at + timeout - ctx.monotonic_time())) as scope:
            yield
        if scope.cancelled_caught:
            raise ContentUnavailable(
                f"Downloading a member's model update timed out after {timeout:.0f} s.",
                "The round continues without that update.",
            )
