"""Assembly of the merged model (docs/reference/protocol.md, sections 5 to 8).

This module fetches the slices that other members merged, computes the root digest over all slices, and fetches any
missing parts of a head.
"""

import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial

import trio

from swarmp2p.core import peer_action_outcomes
from swarmp2p.core.actions import BuildRoot, FetchFile, FetchSlice
from swarmp2p.core.errors import ContentUnavailable, SwarmError
from swarmp2p.core.local_state import RoundMergeState
from swarmp2p.core.types import Address, Bitmap, Digest, Phase, iter_bits
from swarmp2p.dataplane.content.exchange.delta import DeltaEncodingBaseFile
from swarmp2p.dataplane.content.unixfs import HASH_SIZE, root, slice_digest
from swarmp2p.peer.context import Context
from swarmp2p.peer.state.model_files import (
    MergedChunkSourceTracker,
    incomplete_merged_model_name,
    should_keep_incomplete_model_file,
)
from swarmp2p.peer.status.connectivity import explain_unreachable_members
from swarmp2p.peer.transfer.prefetch import MergedModelSliceKey


@dataclass(frozen=True, slots=True)
class _MergedModelLayout:
    """The layout of a merged model that may be only partly downloaded. This peer computed the model's root hash from
    the chunk hashes of its separately merged parts (slices).
    """

    assembly: str
    head: Digest
    """The model from which the merged updates were trained."""
    inputs: Digest
    excluded: Bitmap
    slices: tuple[tuple[int, bytes, Digest], ...]
    """The first chunk index, the leaf list and the digest of each slice."""


class ModelAssembler:
    """The handlers that download a round's merged model, from members that have all of it or that announced having
    merged a part of it (a slice).

    They raise `ContentUnavailable` for content that no member has. `wait_until_idle` waits until the streaming of a
    slice from its leader (the member assigned to merge it first) has ended or stalled (see `peer.transfer.prefetch`).
    """

    def __init__(
        self,
        context: Context,
        assemblies: MergedChunkSourceTracker,
        wait_until_idle: Callable[[MergedModelSliceKey], Awaitable[None]],
    ) -> None:
        self._ctx = context
        self._assemblies = assemblies
        self._wait_until_idle = wait_until_idle
        self._layouts: dict[Digest, _MergedModelLayout] = {}
        self._last_requested: Digest | None = None

    async def fetch_slice(self, action: FetchSlice) -> None:
        """Download a slice (a range of chunks) of the merged model for which enough members have signed the same
        digest.

        Its chunk hashes are fetched first, so that the model's root hash can be computed while the chunks arrive.
        """
        ctx, current = self._ctx, self._ctx.store.sealed_round(action.round)
        claimants = self._sorted_claimants(current, action.excluded, action.slice, action.digest)
        leaf_list = current.slice_lists.get(action.digest)  # The leaf list usually arrives with a claim.
        if not leaf_list:
            leaf_list = ctx.content.leaf_list(action.digest)
            leaf_list = leaf_list or await ctx.fetcher.fetch_leaf_list(action.digest, prefer=claimants)
            ctx.record_outcome(peer_action_outcomes.record_model_slice_chunk_hashes, current, action.digest, leaf_list)
        await self._wait_until_idle((current.inputs, action.excluded, action.slice))
        chunks = self._assemblies.slice_chunks(action.slice, current.k)
        part = partial(self._assemblies.partial_file, current, action.excluded)
        target = await ctx.run_in_thread(lambda: part().target(chunks.start, leaf_list, action.digest))
        self._assemblies.mark_claimed(action.excluded, chunks)
        await ctx.fetcher.fetch_chunks(target, prefer=claimants, delta_base=ctx.delta_base(current.head, chunks.start))
        ctx.record_outcome(
            peer_action_outcomes.record_model_slice_stored, current, action.excluded, action.slice, action.digest
        )
        for (excluded, slices), merged in list(current.roots.items()):
            if excluded == action.excluded and action.digest in slices:
                await self._finish_if_complete(current, excluded, slices, merged)

    async def build_root(self, action: BuildRoot) -> None:
        """Compute the merged model's root hash from the chunk hashes of its separately merged parts (slices)."""
        ctx, current = self._ctx, self._ctx.store.sealed_round(action.round)
        first_chunks = [self._assemblies.slice_chunks(slice_, current.k).start for slice_ in range(len(action.slices))]
        leaf_lists = [current.slice_lists[digest] for digest in action.slices]
        digest = root(b"".join(leaf_lists), ctx.config.size).digest
        slices = tuple(zip(first_chunks, leaf_lists, action.slices, strict=True))
        name = incomplete_merged_model_name(ctx.view.salt, current, action.excluded)
        self._layouts[digest] = _MergedModelLayout(name, current.head, current.inputs, action.excluded, slices)
        ctx.record_outcome(
            peer_action_outcomes.record_merged_model_digest, current, action.excluded, action.slices, digest
        )
        await self._finish_if_complete(current, action.excluded, action.slices, digest)

    async def _finish_if_complete(
        self, current: RoundMergeState, excluded: Bitmap, slices: Sequence[Digest], digest: Digest
    ) -> None:
        """Make a complete merged model available under its root digest at once, before the chain records it."""

        def finish() -> None:
            part = self._assemblies.partial_file(current, excluded)
            if not part.missing():
                part.finish_unflushed(digest)

        if all(current.has_slice(excluded, slice_, slice_digest) for slice_, slice_digest in enumerate(slices)):
            await self._ctx.run_in_thread(finish)

    async def fetch_file(self, action: FetchFile) -> None:
        """Fetch a whole model, reusing the parts that this peer has already assembled."""
        ctx, digest = self._ctx, action.digest
        layout = self._layouts.get(digest)
        if not await ctx.stored_models.has(digest):
            layout = layout or await self._find_layout_of_streamed_head(digest)
            await (
                self._fetch_whole(digest, action.round)
                if layout is None
                else self._fetch_missing_slices(digest, layout)
            )
        ctx.record_outcome(peer_action_outcomes.record_file_stored, ctx.store, digest)
        ctx.emit("held", action.round, cid=ctx.cid(digest))

    async def _find_layout_of_streamed_head(self, digest: Digest) -> _MergedModelLayout | None:
        """Return the head's layout if some of its chunks have arrived, although the round ended before its claims did."""
        ctx = self._ctx
        current = ctx.store.round
        if current is None or (current.round, digest) != (ctx.view.head_round, ctx.view.head):
            return None
        excluded = current.submitted & ~ctx.view.included
        name = incomplete_merged_model_name(ctx.view.salt, current, excluded)
        if name not in await ctx.run_in_thread(ctx.content.assemblies):
            return None
        try:
            leaves = await ctx.fetcher.fetch_leaf_list(
                digest, ctx.config.size, prefer=self._preferred_sources(digest), awaits_hub=True
            )
        except ContentUnavailable as error:
            raise self._unavailable_error(digest) from error
        slices = []
        for slice_ in range(current.k):
            chunks = self._assemblies.slice_chunks(slice_, current.k)
            leaf_list = leaves[chunks.start * HASH_SIZE : chunks.stop * HASH_SIZE]
            slices.append((chunks.start, leaf_list, slice_digest(leaf_list)))
        return _MergedModelLayout(name, current.head, current.inputs, excluded, tuple(slices))

    async def _fetch_whole(self, digest: Digest, round_: int) -> None:
        ctx, delta_base = self._ctx, await self._delta_base_of_round(round_)
        try:
            await ctx.stored_models.fetch(digest, prefer=self._preferred_sources(digest), delta_base=delta_base)
        except ContentUnavailable as error:
            raise self._unavailable_error(digest) from error

    def _unavailable_error(self, digest: Digest) -> ContentUnavailable:
        return ContentUnavailable(
            f"No connected member has the model {self._ctx.cid(digest)}.", self._unavailable_hint(digest)
        )

    async def _delta_base_of_round(self, round_: int) -> DeltaEncodingBaseFile | None:
        """Return the model from which a round was trained, if the round's result can be received as a difference from it."""
        ctx = self._ctx
        if not round_ or not ctx.rule.heads:
            return None
        try:
            parent = ctx.view.head if round_ > ctx.view.head_round else (await ctx.models.ancestors(round_, 1))[0]
            await ctx.models.schema(parent)  # After a restart, no model has been read yet.
        except (SwarmError, OSError):  # The whole model can be fetched without the chain and without its parent.
            return None
        return ctx.delta_base(parent, 0)

    def _preferred_sources(self, digest: Digest) -> list[Address]:
        """Pick the hub, or in a sparse swarm a member that probably received a model early.

        A further request asks any member, because a sparse swarm's neighbors may all lack the model.
        """
        ctx, current = self._ctx, self._ctx.store.round
        hub = [*filter(None, [ctx.plan.other_hub()])]
        is_repeated = digest == self._last_requested and ctx.view.sealed_rounds
        self._last_requested = digest
        if not ctx.downloads.avoids_probing() or (hub and not is_repeated):
            return hub
        holders = ctx.reachable_members() - {ctx.store.me}
        if digest == ctx.config.genesis and not ctx.view.sealed_rounds:
            founders = {member.address for member in ctx.view.members if member.owner in ctx.config.founders}
            holders = holders & founders or frozenset(founders) - {ctx.store.me}
        elif not is_repeated:
            holders &= set(() if current is None else current.signed)
        return [*hub, random.SystemRandom().choice(sorted(holders))] if holders else hub

    def _unavailable_hint(self, digest: Digest) -> str:
        """Explain to the user when a model that no connected member has will become available."""
        view, config, network = self._ctx.view, self._ctx.config, self._ctx.host.status()
        others = [member for member in view.members if member.address != self._ctx.store.me]
        if digest == config.genesis:
            holders = [member for member in others if {member.address, member.owner} & {*config.founders}]
            explanation = "This is the initial model, which can be downloaded once its founder's peer is running"
        elif view.phase is Phase.STOPPED:
            # Members that reported on the model have it. If none did, those whose updates it includes are most likely
            # to.
            holders = [member for member in others if (view.reported or view.included) >> member.index & 1]
            explanation = "The swarm has stopped, so this peer waits until a member that has the model is running again"
        else:
            return "The download resumes when a member that has the model connects."
        disconnected = [member.address for member in holders if member.address not in self._ctx.reachable_members()]
        if not disconnected:
            return f"{explanation}."
        # `IsolationMonitor` already reports this case, with all possible remedies.
        already_reported = not network.connected and view.phase is not Phase.STOPPED
        if already_reported:
            return f"{explanation} and reachable."
        attempts = " ".join(explain_unreachable_members(network, disconnected))
        return f"{explanation} and reachable. Cannot reach {attempts}"

    async def _fetch_missing_slices(self, digest: Digest, layout: _MergedModelLayout) -> None:
        """Fetch the missing parts of a model one slice (a separately merged range of chunks) at a time.

        Only members with the complete model serve it under its root digest, and right after a merge there may be none.
        """
        ctx = self._ctx
        part = await ctx.run_in_thread(lambda: ctx.content.assemble(layout.assembly, ctx.config.size))

        async def fetch_one_slice(slice_: int, first: int, leaf_list: bytes, slice_digest: Digest) -> None:
            await self._wait_until_idle((layout.inputs, layout.excluded, slice_))
            target = await ctx.run_in_thread(partial(part.target, first, leaf_list, slice_digest))
            is_uneven = bool(self._poorly_connected())
            prefer = self._claimants(layout, slice_, slice_digest) if ctx.is_sparse_swarm or is_uneven else []
            try:
                await ctx.fetcher.fetch_chunks(target, prefer=prefer, delta_base=ctx.delta_base(layout.head, first))
            except ContentUnavailable:
                # By now, the members that had the slice may know it only as part of the whole model.
                target = await ctx.run_in_thread(partial(part.target, 0, full_leaf_list, digest))
                end, delta_base = first + len(leaf_list) // HASH_SIZE, ctx.delta_base(layout.head, 0)
                await ctx.fetcher.fetch_chunks(target, first, end, prefer=prefer, delta_base=delta_base)

        full_leaf_list = b"".join(leaf_list for _, leaf_list, _ in layout.slices)
        async with trio.open_nursery() as nursery:
            for slice_, slice_info in enumerate(layout.slices):
                nursery.start_soon(fetch_one_slice, slice_, *slice_info)
        # There is no need to wait for the disk. The slices that this peer merged are already flushed, the rest can be
        # fetched again, and the next model usually arrives before the system has written this one.
        await ctx.run_in_thread(partial(part.finish_unflushed, digest))

    def _claimants(self, layout: _MergedModelLayout, slice_: int, slice_digest: Digest) -> list[Address]:
        current = self._ctx.store.round
        if current is None or current.inputs != layout.inputs:
            return []
        return self._sorted_claimants(current, layout.excluded, slice_, slice_digest)

    def _sorted_claimants(
        self, current: RoundMergeState, excluded: Bitmap, slice_: int, digest: Digest
    ) -> list[Address]:
        """Return the hub and the members that signed a slice's digest, with the poorly connected ones last."""
        poor = self._poorly_connected()
        claimants = {*current.claims(excluded, slice_).get(digest, ())} - {self._ctx.store.me}
        return [
            *filter(None, [self._ctx.plan.other_hub()]),
            *sorted(claimants, key=lambda address: (address in poor, address)),
        ]

    def _poorly_connected(self) -> tuple[Address, ...]:
        ctx = self._ctx
        return ctx.plan.addresses(iter_bits(ctx.plan.forwarded_members()))

    def forget_dropped(self) -> None:
        """Forget how a partly downloaded model is divided into slices (ranges of chunks), for each such model that the
        content store has deleted.
        """
        view, store = self._ctx.view, self._ctx.store
        self._layouts = {
            d: layout
            for d, layout in self._layouts.items()
            if should_keep_incomplete_model_file(layout.assembly, view, store)
        }
