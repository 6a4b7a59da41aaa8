"""Rate limits and connection limits for listening ports, which anybody may connect to.

Many legitimate clients can share one source address behind NAT, a proxy, or loopback, and a stranger can share it with
them. Neither mechanism here therefore locks an address out: `RateLimiter.wait` delays it, and
`UnauthenticatedConnectionLimiter` frees a slot for a new connection by closing an old one.
"""

import socket
import threading
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from ipaddress import IPv6Address, ip_address, ip_network

import trio

from swarmp2p.common.caches import evict_oldest

MAX_NEW_CONNECTIONS_PER_SECOND, MAX_NEW_CONNECTION_BURST = 50.0, 1024
"""The allowed rate (per second) and burst of new connections from one source address. Members' connections do not count."""
MAX_RATE_LIMITER_KEYS = 4096
"""The number of keys beyond which a rate limiter forgets the least recently seen one."""


def get_remote_ip_for_rate_limiting(sock: socket.socket | trio.socket.SocketType) -> str:
    """Return the remote address under which a connection is rate-limited, or an empty string if the socket has no IP
    peer.
    """
    try:
        address = ip_address(sock.getpeername()[0])
    except (OSError, ValueError, IndexError):
        return ""
    if isinstance(address, IPv6Address):
        # One machine can use every address of its /64 network.
        return str(address.ipv4_mapped or ip_network((int(address), 64), strict=False))
    return str(address)


class RateLimiter:
    """A thread-safe token bucket for each key.

    Args:
        rate: The tokens that a bucket gains per second.
        burst: The capacity of a bucket, which starts full.
        clock: Returns the current time in seconds.
    """

    def __init__(self, rate: float, burst: int, clock: Callable[[], float] = trio.current_time) -> None:
        self._rate, self._burst, self._clock = rate, burst, clock
        self._lock = threading.Lock()
        self._buckets: dict[Hashable, tuple[float, float]] = {}
        """The number of tokens and the time of that count, with the least recently seen key first."""

    def try_acquire(self, key: Hashable = None, tokens: int = 1) -> float:
        """Take `tokens` from the bucket of `key` and return 0, or take none and return the seconds until there are
        enough.
        """
        return self._acquire(key, tokens, borrow=False)

    async def wait(self, key: Hashable = None) -> None:
        """Take one token, waiting for it if necessary. Callers are served in order of arrival."""
        if delay := self._acquire(key, 1, borrow=True):
            try:
                await trio.sleep(delay)
            except trio.Cancelled:
                self.refund(key)
                raise

    def refund(self, key: Hashable = None) -> None:
        """Return one token to the bucket of `key`."""
        with self._lock:
            if key in self._buckets:
                available, updated_at = self._buckets[key]
                self._buckets[key] = available + 1, updated_at

    def _acquire(self, key: Hashable, tokens: int, *, borrow: bool) -> float:
        with self._lock:
            now = self._clock()
            available, updated_at = self._buckets.pop(key, (self._burst, now))
            available = min(self._burst, available + self._rate * (now - updated_at))
            self._buckets[key] = (available - tokens if borrow or available >= tokens else available), now
            evict_oldest(self._buckets, MAX_RATE_LIMITER_KEYS)
            return max(0.0, (tokens - available) / self._rate)


class UnauthenticatedConnectionLimiter:
    """A thread-safe limit on connections that have not authenticated yet.

    A new connection always gets a slot. If none is free, the oldest connection of the source address that holds the most
    slots is evicted. Idle connections therefore cannot keep anybody out, and a flood from one address only displaces itself.
    """

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self._lock = threading.Lock()
        self._held: dict[Callable[[], None], str] = {}
        """The source address of each connection, oldest first."""

    def acquire(self, source: str, evict: Callable[[], None]) -> None:
        """Take a slot for a connection from `source`. `evict` identifies the connection and closes it without blocking."""
        with self._lock:
            self._held[evict] = source
            while len(self._held) > self.capacity:
                counts = Counter(self._held.values())
                oldest = max(self._held, key=lambda connection: counts[self._held[connection]])
                del self._held[oldest]
                oldest()

    def release(self, evict: Callable[[], None]) -> None:
        """Free the connection's slot, if it still has one. `evict` is never called after this returns."""
        with self._lock:
            self._held.pop(evict, None)

    @contextmanager
    def hold(self, source: str, evict: Callable[[], None]) -> Iterator[None]:
        """Count a connection from `source` against the limit on unauthenticated connections until the `with` block ends
        or `release` is called.
        """
        self.acquire(source, evict)
        try:
            yield
        finally:
            self.release(evict)
