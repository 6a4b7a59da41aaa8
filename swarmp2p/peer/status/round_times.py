"""How this member's time in a round divides into training, transferring and waiting.

Each moment counts once. It is training if the learner is busy, or else transferring if models or updates are being sent
or received, or else waiting. The byte counters decide this rather than the running actions, because uploads and
prefetching have no action, and a download may only be waiting for its source.
"""

import math
from dataclasses import asdict, dataclass

import trio

from swarmp2p.core.types import Phase
from swarmp2p.peer.context import Context

SAMPLE_INTERVAL = 0.1
"""Seconds between readings while bytes are moving. The interval grows once they have stopped."""
QUIET_SECONDS = 10.0
"""Seconds without a byte or a change after which no timer runs until the next change."""
MAX_GAP_WHILE_COLLECTING = 1.0
"""The longest pause within a transfer before the round is sealed. A longer one is probably a wait for a straggler."""
_MAX_OBSERVED_INTERVAL = 1.5


@dataclass(frozen=True, slots=True)
class RoundTimes:
    """Seconds that add up to the time between two merged models."""

    training: float = 0.0
    transferring: float = 0.0
    waiting: float = 0.0

    @property
    def total(self) -> float:
        return self.training + self.transferring + self.waiting

    def to_dict(self) -> dict[str, float]:
        """Return the seconds by name, rounded to milliseconds."""
        return {name: round(seconds, 3) for name, seconds in asdict(self).items()}


@dataclass(frozen=True, slots=True)
class Reading:
    """A peer's cumulative counters at one moment."""

    time: float
    learner_seconds: float
    bytes_moved: int
    phase: Phase


class RoundTimeLedger:
    """The division of the time between consecutive readings."""

    def __init__(self, first: Reading) -> None:
        self._last = first
        self._started_at = first.time
        self._training = 0.0
        self._transferring = 0.0
        self.moved_at = -math.inf
        """The time of the latest reading that showed more bytes."""
        self._gap: float | None = None
        """The seconds of waiting since `moved_at`, or None if they cannot be part of a transfer."""
        self._observed_bytes = 0
        self._observed_seconds = 0.0

    def add(self, reading: Reading, max_gap: float) -> None:
        """Account for the time up to `reading`.

        Bytes are counted by the chunk, so a slow transfer shows pauses. Those of up to `max_gap` seconds belong to it.
        """
        last = self._last
        self._last = reading
        elapsed = reading.time - last.time
        training = min(elapsed, max(0.0, reading.learner_seconds - last.learner_seconds))
        self._training += training
        if moved := reading.bytes_moved - last.bytes_moved:
            gap = self._gap if self._gap is not None and last.time - self.moved_at <= max_gap else 0.0
            self._transferring += gap + min(elapsed - training, self._transfer_seconds(moved, elapsed))
            self._observe(moved, elapsed, gap)
            self.moved_at = reading.time
            self._gap = 0.0
        elif self._gap is not None:
            self._gap += elapsed - training
        if reading.phase is not last.phase:  # The pause was a wait for the contract.
            self._gap = None

    def _transfer_seconds(self, moved: int, elapsed: float) -> float:
        """Estimate the duration of a transfer from the usual rate if it began while no timer was running."""
        if elapsed <= _MAX_OBSERVED_INTERVAL:
            return elapsed
        return moved * self._observed_seconds / self._observed_bytes if self._observed_bytes else SAMPLE_INTERVAL

    def _observe(self, moved: int, elapsed: float, gap: float) -> None:
        if elapsed <= _MAX_OBSERVED_INTERVAL:
            self._observed_bytes += moved
            self._observed_seconds += elapsed + gap

    def close_round(self) -> RoundTimes:
        """Return the times up to the latest reading, and start the next round there."""
        waiting = self._last.time - self._started_at - self._training - self._transferring
        times = RoundTimes(self._training, self._transferring, max(0.0, waiting))
        self._started_at = self._last.time
        self._training = 0.0
        self._transferring = 0.0
        self._gap = None
        return times


class RoundTimer:
    """The measurement of a running peer's rounds."""

    def __init__(self, context: Context) -> None:
        self._ctx = context
        self._ledger = RoundTimeLedger(self._read())
        self._round_before_start = context.view.head_round
        self.last_round: RoundTimes | None = None

    async def run(self) -> None:
        """Take a reading at each change of the peer's state, and for as long as bytes are moving, until cancelled."""
        ctx = self._ctx
        changed_at = trio.current_time()
        while True:
            changed = ctx.next_change_event()
            self._sample()
            active_at = self._ledger.moved_at if ctx.activity.is_idle else max(changed_at, self._ledger.moved_at)
            quiet = trio.current_time() - active_at
            with trio.move_on_after(max(SAMPLE_INTERVAL, quiet / 10) if quiet < QUIET_SECONDS else math.inf):
                await changed.wait()
                changed_at = trio.current_time()

    def finish_round(self, number: int) -> RoundTimes | None:
        """End the round whose merged model has just been loaded. Return None if it was merged before the peer started."""
        self._sample()
        times = self._ledger.close_round()
        if number <= self._round_before_start:
            return None
        self.last_round = times
        return times

    def _sample(self) -> None:
        ctx = self._ctx
        is_merging = ctx.view.phase is Phase.MERGING
        max_gap = (
            ctx.downloads.stall_timeout if is_merging else min(ctx.downloads.stall_timeout, MAX_GAP_WHILE_COLLECTING)
        )
        self._ledger.add(self._read(), max_gap)

    def _read(self) -> Reading:
        ctx = self._ctx
        moved = ctx.live.bytes_sent + ctx.fetcher.arrivals.bytes_transferred
        return Reading(trio.current_time(), ctx.site.learner.busy_seconds(), moved, ctx.view.phase)
