"""Measurement of this peer's upload rate from the transfers that it serves anyway.

A write returns as soon as the kernel has buffered it, so the meter counts the bytes that the receivers have acknowledged.
"""

import socket
import struct
import sys
import threading
from collections import deque
from collections.abc import Iterable
from weakref import WeakKeyDictionary

from swarmp2p.core.types import CHUNK_SIZE

CAN_MEASURE = sys.platform == "linux"
"""Whether the kernel reports acknowledged bytes in the form that this module reads."""
SAMPLE_INTERVAL = 0.05
"""Seconds between samples while this peer is uploading."""
IDLE_AFTER = 1.0
"""Seconds without an acknowledged byte after which sampling ends."""
MIN_WINDOW_BYTES = 2 * CHUNK_SIZE
"""The least data over which a rate is computed. Buffers along the route let a smaller burst through at any speed."""
MIN_WINDOW_SECONDS = 0.1
"""The shortest time over which a rate is computed. A retransmission acknowledges much data at once."""
MIN_BYTES_PER_UPLOAD_SAMPLE = 1024
"""The acknowledged bytes in one sample that count as an upload in progress, rather than as small messages."""
_TCP_INFO_BYTES_ACKED_OFFSET = 120


class UploadMeter:
    """The peak rate at which the receivers of all connections together have acknowledged data. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._acknowledged: WeakKeyDictionary[socket.socket, int] = WeakKeyDictionary()
        self._samples: deque[tuple[float, int]] = deque()
        """The times and running totals of the current upload, as far back as a window needs them."""
        self._active_at = 0.0
        self._peak: float | None = None

    def sample(self, sockets: Iterable[socket.socket], now: float) -> bool:
        """Read the connections' counters, and return whether to sample again."""
        new_bytes = 0
        for sock in sockets:
            if (total := _read_acknowledged_bytes(sock)) is not None:
                new_bytes += total - self._acknowledged.get(sock, 0)
                self._acknowledged[sock] = total
        return self.record(new_bytes, now)

    def record(self, new_bytes: int, now: float) -> bool:
        """Add the bytes that were acknowledged since the last sample, and return whether to sample again."""
        samples = self._samples
        if not samples or new_bytes >= MIN_BYTES_PER_UPLOAD_SAMPLE:
            self._active_at = now
        elif now - self._active_at >= IDLE_AFTER:
            samples.clear()
            return False
        total = samples[-1][1] + new_bytes if samples else 0
        samples.append((now, total))

        def is_window(start: tuple[float, int]) -> bool:
            return total - start[1] >= MIN_WINDOW_BYTES and now - start[0] >= MIN_WINDOW_SECONDS

        while len(samples) > 1 and is_window(samples[1]):
            samples.popleft()
        if is_window(samples[0]):
            rate = (total - samples[0][1]) / (now - samples[0][0])
            with self._lock:
                self._peak = max(self._peak or 0.0, rate)
        return True

    def take_peak(self) -> float | None:
        """Return the peak rate in bytes per second since the last call, or None if too little was uploaded."""
        with self._lock:
            peak = self._peak
            self._peak = None
        return peak


def _read_acknowledged_bytes(sock: socket.socket) -> int | None:
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES_ACKED_OFFSET + 8)
        return int(struct.unpack_from("Q", info, _TCP_INFO_BYTES_ACKED_OFFSET)[0])
    except (OSError, struct.error):  # The connection has ended, or the kernel's `tcp_info` lacks this field.
        return None
