"""The order, the sources and the patience of a peer's downloads, as they follow from the round's plan."""

from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING

import trio

from swarmp2p import timeouts
from swarmp2p.common.identity import keccak256
from swarmp2p.core.merge_plan import seconds_left_for_hub
from swarmp2p.core.model_slices import chunk_range_of_slice, shuffle_members
from swarmp2p.core.pacing import longest_wait_for_planned_transfers
from swarmp2p.core.swarm_size import is_large, is_sparse
from swarmp2p.core.types import CHUNK_SIZE, Bitmap, Digest
from swarmp2p.dataplane.content.exchange import Fetcher
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.peer.state.model_files import ModelCatalog
from swarmp2p.peer.state.peer_state import PeerState
from swarmp2p.peer.state.round_plan import RoundPlan
from swarmp2p.peer.state.transfer_scheduling import TransferScheduler, ring_distance, select_chunks_to_fetch_from_author

if TYPE_CHECKING:  # This module imports libp2p, which simulations do not need.
    from swarmp2p.peer.connections.transfers import TlsConnectionManager

FAST_LINK_STALL_TIMEOUT, SLOW_LINK_STALL_TIMEOUT = 0.5, 5.0
"""Seconds without a new chunk after which the next transfer starts, on fast links and on slow links.

On slow links, a single chunk can take several seconds.
"""
SMALL_TRANSFER_MAX_CHUNKS, MAX_CONCURRENT_SMALL_TRANSFERS = 2, 8
"""The size in chunks up to which latency dominates a transfer, and how many of these a large swarm runs at once."""


class Downloads:
    """The download slots of a peer. It also tells `fetcher` when to compress, and when to rely on a hub."""

    def __init__(
        self,
        peer: PeerState,
        plan: RoundPlan,
        fetcher: Fetcher,
        models: ModelCatalog,
        rule: Rule,
        tls: "TlsConnectionManager | None",
    ) -> None:
        self._peer = peer
        self._plan = plan
        self._fetcher = fetcher
        self._models = models
        self._rule = rule
        self._tls = tls
        self.scheduler = TransferScheduler()
        self._small_transfer_limiter = trio.CapacityLimiter(MAX_CONCURRENT_SMALL_TRANSFERS)
        # A hub with many receivers lacks processor time sooner than bandwidth.
        fetcher.should_compress = lambda: self.slow_links and not (self._is_sparse and plan.other_hub())
        fetcher.find_hub = plan.other_hub
        fetcher.seconds_left_for_hub = self._seconds_left_for_hub
        fetcher.avoids_probing = self.avoids_probing
        fetcher.patience_on_slow_links = lambda: longest_wait_for_planned_transfers(peer.config) * self.slow_links

    @property
    def _is_sparse(self) -> bool:
        return is_sparse(self._peer.view, self._peer.config)

    @property
    def slow_links(self) -> bool:
        """Whether the network limits downloads. When all members share one machine, the CPU limits them instead."""
        return self.scheduler.links_very_slow and self._tls is not None and self._tls.server.has_remote_client

    @property
    def stall_timeout(self) -> float:
        """Seconds without a new chunk after which a transfer counts as stalled."""
        is_fast = self.scheduler.links_fast and self._plan.hub() is None
        return timeouts.scale_for_load(FAST_LINK_STALL_TIMEOUT if is_fast else SLOW_LINK_STALL_TIMEOUT)

    def avoids_probing(self) -> bool:
        """Return whether content comes only from the members that should have it, as long as they deliver."""
        view = self._peer.view
        is_new_fleet = not view.sealed_rounds and any(
            member.is_observer and member.owner in self._peer.config.founders for member in view.members
        )
        return self._is_sparse or is_new_fleet or self._plan.hub() is not None

    def transfer_turn(
        self,
        index: int | None,
        chunks: int,
        roster: Bitmap | None = None,
        *,
        low_priority: bool = False,
        first_chunk: int = 0,
    ) -> AbstractAsyncContextManager[None]:
        """Return a context manager that waits for and holds a download slot for fetching file chunks from a member. See
        `peer.state.transfer_scheduling`.

        Args:
            index: The index of the sending member, or None if it is unknown.
            chunks: The number of chunks to download.
            roster: The members whose updates the round merges. Defaults to those that the contract has fixed for the
                current round.
            low_priority: Whether transfers that other members are waiting for go first.
            first_chunk: Where the download starts. Among those from one member, the earliest goes first.
        """
        view = self._peer.view
        is_hub = self._plan.hub() == self._peer.store.me
        if is_large(view) and not is_hub and chunks <= SMALL_TRANSFER_MAX_CHUNKS and not low_priority:
            return self._small_transfer_limiter
        me = view.member(self._peer.store.me)
        order = shuffle_members(view.roster if roster is None else roster, view.seed, keccak256)
        own, other = (order.index(i) if i in order else None for i in (None if me is None else me.index, index))
        # A leader's link has room for all that it forwards, and a few mergers cannot overload their sources.
        has_room = self._plan.forwarded_members() or (is_large(view) and not self._plan.most_members_merge())
        return self.scheduler.turn(
            ring_distance(0 if is_hub else own, other, len(order)),
            lambda: self._fetcher.arrivals.bytes_transferred / CHUNK_SIZE,
            self.stall_timeout,
            low_priority=low_priority,
            # Quantized deltas arrive no faster than they are computed, so they do not indicate the speed of the link.
            measures_speed=not low_priority or self._models.delta_codec is None,
            first_chunk=first_chunk,
            limits_slow_links=not has_room,
            is_hub=is_hub,
        )

    async def direct_fetch_chunks(self, index: int, roster: Bitmap | None = None) -> set[int]:
        """Return the chunks of an update that this member downloads from its author `index`, even over a slow link."""
        model = await self._models.schema()
        me = self._peer.view.member(self._peer.store.me)
        if me is None:
            return set()
        plan = self._plan.merge_plan(self._plan.expected_roster() if roster is None else roster)
        chunks = self._peer.config.chunks

        def needed(slice_: int) -> set[int]:
            return self._rule.update_chunks(model, chunk_range_of_slice(slice_, len(plan.lines), chunks))

        return await trio.to_thread.run_sync(select_chunks_to_fetch_from_author, plan, me.index, index, needed)

    def _seconds_left_for_hub(self, name: Digest) -> float:
        peer = self._peer
        view = peer.view
        if not self._is_sparse or (peer.config.mask_group and not view.closed):
            return 0.0
        current = peer.store.round
        is_merge_result = current is not None and (
            name in current.slice_lists or (name, current.round) == (view.head, view.head_round)
        )
        author = None
        if not is_merge_result:
            author = next((member for member, digest in self._plan.known_updates() if digest == name), None)
            # An untrained update equals an earlier model.
            if author is None or name in (view.head, view.best, peer.config.genesis):
                return 0.0
        return seconds_left_for_hub(view, peer.store, peer.config, author, peer.monotonic_time())
