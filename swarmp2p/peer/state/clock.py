"""A peer's clock, which follows the blockchain's time if the system clock is wrong."""

import logging
import math
import time
from collections.abc import Callable

import trio

from swarmp2p import timeouts
from swarmp2p.common.durations import format_duration
from swarmp2p.core.chain_view import View

_log = logging.getLogger(__name__)

CLOCK_JUMP_THRESHOLD_SECONDS = 1.0
"""The smallest difference, in seconds, that counts as a clock jump.

Smaller differences result from reading two clocks one after the other.
"""

MAX_CLOCK_SKEW = 60.0
"""The difference from chain time, in seconds, beyond which the system clock counts as wrong.

Some tolerance is needed because blocks are seen several seconds after their timestamp.
"""


class ChainCorrectedClock:
    """A callable that returns Unix time from the system clock, or from the chain if the two disagree.

    Both this time and `monotonic` advance with trio's clock, so that tests can control them.

    Args:
        wall: A function that returns Unix time, which jumps when the system clock is set.
        steady: A function that returns monotonic seconds, which do not advance while the machine sleeps.
    """

    def __init__(self, wall: Callable[[], float] = time.time, steady: Callable[[], float] = time.monotonic) -> None:
        self._wall, self._steady = wall, steady
        self._start = wall() - trio.current_time()
        self._wall_offset = wall() - steady()
        self._total_jump = 0.0
        """The total seconds since the start that the machine slept or by which its clock was adjusted."""
        self._skew = 0.0
        """Seconds by which the system clock is ahead of the chain, or 0 if the difference is small."""
        self._block, self._seen_at = -1, (-math.inf, -math.inf)
        """The system time and the monotonic time at which the latest block, `_block`, was seen."""

    def monotonic(self) -> float:
        """Return monotonic seconds for timing delays. The value starts at the Unix time of the clock's creation."""
        return self._start + trio.current_time()

    def __call__(self) -> float:
        return self._system_time() - self._skew

    def read_in_any_thread(self) -> float:
        """Return the same time as a call of the clock, which works only in trio's thread."""
        return self._wall() - self._skew

    def _system_time(self) -> float:
        jumped = self._wall() - self._steady() - self._wall_offset
        if abs(jumped - self._total_jump) >= CLOCK_JUMP_THRESHOLD_SECONDS:
            self._total_jump, self._skew = jumped, 0.0
        return self.monotonic() + self._total_jump

    @property
    def unix_offset(self) -> float:
        """The seconds to add to `monotonic` time to get Unix time."""
        return self() - self.monotonic()

    def sync_with_chain(self, view: View) -> None:
        """Estimate the chain's time from `view`. If the system clock is wrong, correct for it and log a warning.

        A new block was created after the previous one was seen. Its age is therefore at most the time since then plus
        its transmission time.
        """
        if view.block_number <= self._block:
            return
        system_time, monotonic_time = self._system_time(), self.monotonic()
        age = max(system_time - self._seen_at[0], monotonic_time - self._seen_at[1])
        self._block, self._seen_at = view.block_number, (system_time, monotonic_time)
        max_skew = system_time - view.block_timestamp
        min_skew = max_skew - age - timeouts.longest_round_trip_time()
        if min_skew - MAX_CLOCK_SKEW <= self._skew <= max_skew + MAX_CLOCK_SKEW:
            return
        self._skew = min_skew if self._skew < min_skew else max_skew
        direction = "ahead of" if self._skew > 0 else "behind"
        _log.warning(
            "The system clock is %s %s the blockchain's time. Correct the clock, or check that the blockchain "
            "node is in sync. Until then, this peer uses the blockchain's time",
            format_duration(abs(self._skew)),
            direction,
        )
