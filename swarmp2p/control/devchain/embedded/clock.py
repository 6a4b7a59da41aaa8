"""The embedded chain's time, which follows the system clock, but neither of its jumps.

Block timestamps cannot decrease. If the chain followed the clock back to 1970, no deadline would pass. If it followed a wrong
clock into the future for one block, every membership would have expired for good.
"""

import logging
import math
import threading
import time
from collections.abc import Callable

from swarmp2p.common.durations import format_duration

_log = logging.getLogger(__name__)

MAX_STANDSTILL = 60.0
"""The seconds for which block time waits for a system clock that is behind it."""
MAX_TRUSTED_JUMP = 60.0
"""The seconds by which the system clock may jump forward and be followed at once."""
MAX_JUMP_DELAY = 86_400.0
"""A larger jump is followed once it has lasted for as long as it is large, or for this many seconds."""


def read_seconds_since_boot() -> float:
    """Return monotonic seconds that include the time for which the machine has slept."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class ChainClock:
    """A callable that returns the time for the next block. Any thread may call it.

    Args:
        wall: A function that returns Unix time.
        steady: A function that returns monotonic seconds.
        trusts_jumps: Whether to follow a forward jump at once, as for a clock that a test moves.

    Attributes:
        block_time: The timestamp of the latest block.
    """

    def __init__(
        self,
        wall: Callable[[], float],
        steady: Callable[[], float] = read_seconds_since_boot,
        *,
        trusts_jumps: bool = False,
    ) -> None:
        self._wall = wall
        self._steady = steady
        self._trusts_jumps = trusts_jumps
        self._lock = threading.Lock()
        self._wall_offset = math.inf
        """The lead of the followed system clock on the steady one. A clock that was not followed may be set to any time."""
        self._jumped_at: float | None = None
        self._own_offset: float | None = None
        """The lead of the chain's time on the steady clock, while the system clock is behind the latest block."""
        self.block_time = 0

    def __call__(self) -> float:
        with self._lock:
            now = self._wall()
            steady = self._steady()
            if now < self.block_time - MAX_STANDSTILL:
                return self._count_from_latest_block(steady)
            self._own_offset = None
            if self._is_doubtful(now - steady - self._wall_offset, steady):
                return steady + self._wall_offset
            self._wall_offset = now - steady
            self._jumped_at = None
            return now

    def _count_from_latest_block(self, steady: float) -> float:
        self._wall_offset = math.inf
        if self._own_offset is None:
            self._own_offset = self.block_time - steady
        return steady + self._own_offset

    def _is_doubtful(self, jump: float, steady: float) -> bool:
        if jump <= MAX_TRUSTED_JUMP or self._trusts_jumps:
            return False
        delay = min(jump, MAX_JUMP_DELAY)
        if self._jumped_at is None:
            self._jumped_at = steady
            _log.warning(
                "The system clock has jumped %s ahead. The chain follows it in %s, or when it is restarted. If that time "
                "is wrong, correct the clock first",
                format_duration(jump),
                format_duration(delay),
            )
        return steady < self._jumped_at + delay
