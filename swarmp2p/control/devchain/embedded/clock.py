"""The embedded chain's time, which keeps running if the system clock is set back."""

import time
from collections.abc import Callable

MAX_STANDSTILL = 60.0
"""The seconds for which block time waits for a system clock that is behind it."""


class ChainClock:
    """A callable that returns the system's time, or counts on from the latest block while that is far ahead.

    Timestamps cannot decrease. Without this, no deadline would pass on a machine that has started in 1970.

    Attributes:
        block_time: The timestamp of the latest block.
    """

    def __init__(self, wall: Callable[[], float], steady: Callable[[], float] = time.monotonic) -> None:
        self._wall = wall
        self._steady = steady
        self._offset: float | None = None
        self.block_time = 0

    def __call__(self) -> float:
        now = self._wall()
        if now >= self.block_time - MAX_STANDSTILL:
            self._offset = None
            return now
        offset = self._offset  # Another thread may clear it.
        if offset is None:
            offset = self._offset = self.block_time - self._steady()
        return offset + self._steady()
