"""Scheduling of content transfers.

This module limits concurrent transfers, and divides the chunks that several members need from one slow
member among them.
"""

import math
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager

import trio

from swarmp2p.core.merge_plan import MergePlan
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.exchange.fetcher import striped_chunks_for_receiver

FAST_LINK_BYTES_PER_SECOND = 30e6
"""The transfer rate, in bytes per second, at or above which links count as fast."""
VERY_SLOW_LINK_RATE, SLOW_DOWNLOADS_TO_JUSTIFY_COMPRESSION = 20e6, 6
"""Compression pays off once `SLOW_DOWNLOADS_TO_JUSTIFY_COMPRESSION` updates in a row arrive below `VERY_SLOW_LINK_RATE`
bytes per second.
"""
MIN_CHUNKS_TO_DETECT_SLOW_LINK, MIN_CHUNKS_TO_DETECT_FAST_LINK = 2, 16
"""The number of chunks that must arrive during a transfer before links are classified as slow or as fast.

More are needed for fast, because buffers along the route can release a megabyte at once.
"""
MAX_CONCURRENT_TRANSFERS = 3
"""The number of concurrent transfers on fast links.

A single transfer would leave the link idle whenever its source is serving another member.
"""
MAX_CONCURRENT_SLOW_TRANSFERS = 5
"""The number of concurrent transfers on slow links.

Each member then serves a similar number. Dozens would overflow its router's queue, and connections would time out.
"""
PROGRESS_POLL_INTERVAL = 0.05
"""The shortest time in seconds between checks of whether a transfer is making progress."""
UNKNOWN_TRANSFER_QUEUE_POSITION = 1 << 16
"""The queue position of a transfer whose source or receiver is not in the round's order. It never waits."""


class TransferScheduler:
    """A scheduler that lets a peer's downloads take turns, and estimates the speed of its links.

    A stalled transfer loses its turn, and continues alongside the next one.

    A transfer of normal priority never waits for one of low priority. The latter streams data that its source is still
    computing, and the source may in turn be waiting for a result that needs this peer's transfer of normal priority.
    """

    def __init__(self) -> None:
        self._waiting: list[tuple[bool, int, tuple[int, int], trio.Event]] = []
        self._active_by_position: Counter[int] = Counter()
        self._active_normal_by_position: Counter[int] = Counter()
        """The transfers in `_active_by_position` that have normal priority."""
        self._sequence_number = 0
        self._limits_slow_links = False
        self._is_hub = False
        self.links_fast = True
        """Whether the links are fast, according to the latest measurement."""
        self._recent_very_slow: deque[bool] = deque(maxlen=SLOW_DOWNLOADS_TO_JUSTIFY_COMPRESSION)
        self.on_speed_change: Callable[[bool], None] = lambda fast: None
        """A callback that receives the new value of `links_fast` whenever it changes."""

    @property
    def links_very_slow(self) -> bool:
        """Whether all recent model updates arrived very slowly, which rules out a single slow source as the cause."""
        return bool(self._recent_very_slow) and all(self._recent_very_slow)

    @asynccontextmanager
    async def turn(
        self,
        position: int,
        progress: Callable[[], float],
        stall_timeout: float,
        *,
        low_priority: bool = False,
        measures_speed: bool = True,
        first_chunk: int = 0,
        limits_slow_links: bool = False,
        is_hub: bool = False,
    ) -> AsyncIterator[None]:
        """Wait for a turn to transfer, and hold it for the duration of the block.

        Args:
            position: The position in the queue. Lower positions go first, and 1 is the first that is due.
            progress: A function that returns the bytes received by all transfers, in units of the chunk size.
            stall_timeout: Seconds without a new chunk after which the turn passes to another transfer.
            low_priority: Whether all transfers of normal priority go first, even those that arrive during this one.
            measures_speed: Whether the rate at which chunks arrive reflects the speed of the link.
            first_chunk: Where the transfer starts. Among those at one position, the earliest goes first.
            limits_slow_links: Whether the number of transfers is limited on slow links too.
            is_hub: Whether all sources may send at once, because none of them has another receiver.
        """
        self._limits_slow_links = limits_slow_links
        self._is_hub = is_hub
        await self._acquire(position, low_priority, first_chunk)
        initial_progress, started_at, held = progress(), trio.current_time(), True

        async def release_when_stalled() -> None:
            nonlocal held
            seen, progressed_at = initial_progress, started_at
            while trio.current_time() < progressed_at + stall_timeout:
                await trio.sleep(max(PROGRESS_POLL_INTERVAL, stall_timeout / 10))
                if progress() != seen:
                    seen, progressed_at = progress(), trio.current_time()
            held = False
            self._release(position, low_priority)

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(release_when_stalled)
                yield
                nursery.cancel_scope.cancel()
        finally:
            chunks_received, elapsed = progress() - initial_progress, trio.current_time() - started_at
            fast = chunks_received * CHUNK_SIZE >= FAST_LINK_BYTES_PER_SECOND * elapsed
            if measures_speed and not low_priority and chunks_received >= MIN_CHUNKS_TO_DETECT_SLOW_LINK:
                self._recent_very_slow.append(chunks_received * CHUNK_SIZE < VERY_SLOW_LINK_RATE * elapsed)
            if (
                measures_speed
                and fast != self.links_fast
                and chunks_received >= (MIN_CHUNKS_TO_DETECT_FAST_LINK if fast else MIN_CHUNKS_TO_DETECT_SLOW_LINK)
            ):
                self.links_fast = fast
                self.on_speed_change(fast)
            if held:
                self._release(position, low_priority)

    async def _acquire(self, position: int, low_priority: bool, first_chunk: int) -> None:
        # Checkpoint before taking the turn. After a cancellation here, nothing would release it.
        await trio.lowlevel.checkpoint()
        if self._is_free(position, low_priority):
            self._count_active(position, low_priority, 1)
            return
        self._sequence_number += 1
        entry = low_priority, position, (first_chunk, self._sequence_number), trio.Event()
        self._waiting.append(entry)
        try:
            await entry[3].wait()
        except BaseException:
            if entry in self._waiting:
                self._waiting.remove(entry)
            else:
                self._release(position, low_priority)  # The turn was granted in the meantime.
            raise

    def _is_free(self, position: int, low_priority: bool) -> bool:
        active = self._active_by_position if low_priority else self._active_normal_by_position
        limit = MAX_CONCURRENT_SLOW_TRANSFERS if self._limits_slow_links else math.inf
        if self.links_fast and not self._is_hub:
            limit = MAX_CONCURRENT_TRANSFERS
        return position == UNKNOWN_TRANSFER_QUEUE_POSITION or not (active[position] or active.total() >= limit)

    def _count_active(self, position: int, low_priority: bool, change: int) -> None:
        self._active_by_position[position] += change
        if not low_priority:
            self._active_normal_by_position[position] += change

    def _release(self, position: int, low_priority: bool) -> None:
        self._count_active(position, low_priority, -1)
        for entry in sorted(self._waiting, key=lambda waiter: waiter[:3]):
            is_low_priority, waiting_position, _, event = entry
            if self._is_free(waiting_position, is_low_priority):
                self._waiting.remove(entry)
                self._count_active(waiting_position, is_low_priority, 1)
                event.set()


def ring_distance(own: int | None, other: int | None, count: int) -> int:
    """Return the number of steps from position `own` to position `other` in a ring of `count` members.

    The result is `UNKNOWN_TRANSFER_QUEUE_POSITION`, which sorts last, if either position is unknown.
    """
    if own is None or other is None or not count:
        return UNKNOWN_TRANSFER_QUEUE_POSITION
    return (other - own) % count


def select_chunks_to_fetch_from_author(
    plan: MergePlan, me: int, source: int, needed: Callable[[int], Collection[int]]
) -> set[int]:
    """Return the chunks of a model update that this member fetches directly from the member that trained it.

    The other members that merge the same slices (ranges of the model's chunks) fetch the remaining chunks.

    Args:
        plan: The round's duties.
        me: The index of this member.
        source: The index of the update's author.
        needed: A function that returns the chunks of an update that a slice needs.
    """
    chunks = {slice_: needed(slice_) for slice_ in range(len(plan.lines))}
    if plan.forwarded >> source & 1:  # The other members wait for this one to forward the chunks.
        return set().union(*chunks.values())
    slice_counts = Counter(chunk for slice_chunks in chunks.values() for chunk in slice_chunks)
    own_chunks: set[int] = set()
    for slice_ in plan.slices_of(me):
        receivers = sorted({me, *plan.mergers(slice_)} - {source})
        own_chunks.update(striped_chunks_for_receiver(chunks[slice_], receivers.index(me), len(receivers)))
        # Several slices need these chunks, so other members divide them within different groups.
        own_chunks.update(chunk for chunk in chunks[slice_] if slice_counts[chunk] > 1)
    return own_chunks
