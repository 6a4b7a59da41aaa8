"""Bidirectional copying of bytes between pairs of relayed connections.

On Linux the kernel moves the data with splice(2), so it never enters this process. Other platforms use a buffer.
"""

import contextlib
import fcntl
import itertools
import logging
import math
import os
import socket
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field

import trio

from swarmp2p import timeouts
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.tcp import enable_keepalive

_log = logging.getLogger(__name__)

_MAX_BYTES_PER_SPLICE = 1 << 20
"""The maximum number of bytes moved in one step, which is the capacity of a pipe."""
_FCNTL_SET_PIPE_SIZE_COMMAND = getattr(fcntl, "F_SETPIPE_SZ", 1031)
_MAX_SPARE_PIPES = 16
"""The number of empty pipes that are kept for reuse. The OS limits the total capacity of a user's pipes."""
_MEMBERSHIP_POLL_INTERVAL = 1.0
"""Seconds between checks for connections whose member is no longer served."""
HALF_CLOSED_TIMEOUT = 120.0
"""Seconds without traffic after which a connection is closed once one side has stopped sending."""
IDLE_AFTER_SILENCE = 35.0
"""Seconds of silence after which a connection gets fewer keepalive probes. A peer that is not idle pings sooner."""
MAX_PING_BYTES = 128
"""A bound on the size of an encrypted ping together with a reply. Anything larger restores the probes."""
_BANDWIDTH_BURST_SECONDS = 0.125
"""Seconds' worth of a member's bandwidth that may be sent at once. Tiny transfers would occupy a whole CPU core."""
COPY_STEP_BYTES = 32 << 10
MIN_COPY_PAUSE = 0.002
MAX_COPY_PAUSE = 0.03
GUESTS: Address = b""
"""The account for the traffic of all keys that are not members, which together get one member's bandwidth."""
MAX_FAST_GUEST_PAIRS = 4
"""The number of their connections whose buffers may grow. Each can hold about 20 MB in the kernel if nobody reads."""
GUEST_BUFFER_BYTES = 32 << 10


class UserspaceBuffer:
    """An in-process buffer for bytes that were read from one socket and not yet written to the other."""

    def __init__(self) -> None:
        self._data = memoryview(b"")

    def fill(self, source: socket.socket, max_bytes: int) -> int:
        """Read up to `max_bytes` bytes and return their count, or 0 at EOF. Raise `BlockingIOError` if none are ready."""
        self._data = memoryview(source.recv(min(max_bytes, _MAX_BYTES_PER_SPLICE)))
        return len(self._data)

    def drain(self, sink: socket.socket, pending: int) -> int:
        """Write buffered bytes to `sink` and return their count. Raise `BlockingIOError` if it accepts none."""
        sent = sink.send(self._data)
        self._data = self._data[sent:]
        return sent


class KernelPipe:
    """A replacement for `UserspaceBuffer` that splices bytes through an OS pipe, without copying them into the process."""

    def __init__(self) -> None:
        self._read_fd, self._write_fd = os.pipe()
        with contextlib.suppress(OSError):  # The OS limits the number of large pipes per user.
            fcntl.fcntl(self._write_fd, _FCNTL_SET_PIPE_SIZE_COMMAND, _MAX_BYTES_PER_SPLICE)

    def fill(self, source: socket.socket, max_bytes: int) -> int:
        return os.splice(source.fileno(), self._write_fd, max_bytes, flags=os.SPLICE_F_MOVE | os.SPLICE_F_NONBLOCK)

    def drain(self, sink: socket.socket, pending: int) -> int:
        return os.splice(self._read_fd, sink.fileno(), pending, flags=os.SPLICE_F_MOVE | os.SPLICE_F_NONBLOCK)

    def __del__(self) -> None:
        if hasattr(self, "_write_fd"):  # The attribute is missing if the pipe could not be created.
            os.close(self._read_fd)
            os.close(self._write_fd)


make_transfer_buffer: Callable[[], UserspaceBuffer | KernelPipe] = (
    KernelPipe if hasattr(os, "splice") else UserspaceBuffer
)
"""The factory for transfer buffers. Idle connections hold none, because a process can open only a limited number of
files.
"""


class Throttle:
    """A bandwidth limit that several connections share. The one that has waited longest goes first."""

    def __init__(self, bytes_per_second: float = math.inf) -> None:
        self._rate = bytes_per_second
        self._lock = trio.Lock()
        self._free_at = -math.inf
        self.max_bytes = math.ceil(min(_MAX_BYTES_PER_SPLICE, bytes_per_second * _BANDWIDTH_BURST_SECONDS))
        """The size of the largest single transfer."""

    async def wait(self) -> None:
        while self._free_at > trio.current_time():
            async with self._lock:
                await trio.sleep_until(self._free_at)

    def charge(self, count: int) -> None:
        self._free_at = max(self._free_at, trio.current_time() - _BANDWIDTH_BURST_SECONDS) + count / self._rate


class CopyPacer:
    """The pauses with which a relay copies a file from a slow link in steps of many packets, and not one by one.

    A pause lasts as long as half of `COPY_STEP_BYTES` took to arrive. Messages and fast links get none.
    """

    def __init__(self) -> None:
        self._bytes = 0
        self._counting_since = self._copied_at = -math.inf
        self._pause = 0.0

    def pause_after(self, count: int, now: float) -> float:
        """Record that `count` bytes were copied, and return the seconds to wait before reading again."""
        self._bytes += count
        has_been_silent = now - self._copied_at > 4 * MAX_COPY_PAUSE
        if has_been_silent or self._bytes >= COPY_STEP_BYTES:
            self._pause = 0.0 if has_been_silent else (now - self._counting_since) * COPY_STEP_BYTES / 2 / self._bytes
            self._bytes = 0
            self._counting_since = now
        self._copied_at = now
        is_trickling = self._pause >= MIN_COPY_PAUSE and MAX_PING_BYTES < count < COPY_STEP_BYTES
        return min(self._pause, MAX_COPY_PAUSE) if is_trickling else 0.0


@dataclass(eq=False)
class MemberRelayUsage:
    """The relayed connections and traffic of one member, and its bandwidth limit."""

    throttle: Throttle = field(repr=False)
    pairs: int = 0
    """The number of connection pairs that are currently open."""
    bytes_copied: int = 0
    """The total number of bytes relayed."""


@dataclass(eq=False)
class _RelayedConnectionState:
    member: Address
    traffic: MemberRelayUsage
    idle_timeout: float
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    max_bytes: int = _MAX_BYTES_PER_SPLICE

    def restart_timeout(self) -> None:
        self.scope.deadline = trio.current_time() + timeouts.scale_for_latency(self.idle_timeout)


@dataclass(frozen=True, slots=True)
class RelayLimits:
    """The bandwidth, connection and time limits of a relay."""

    bytes_per_second: float = float("inf")
    """The bandwidth limit for each member."""
    max_pairs: int = 2048
    """The maximum number of simultaneous connections between members."""
    max_pairs_per_member: int = 256
    """The maximum number of simultaneous connections that one member has initiated."""
    idle_timeout: float = 3600.0
    """Seconds without traffic after which a connection is closed."""
    call_timeout: float = 10.0
    """Seconds within which a called member must connect."""


class SocketPairForwarder:
    """The part of a relay that copies bytes between the connections of two members.

    It does so for as long as the callback `serves` accepts the member that requested the connection.
    """

    def __init__(self, limits: RelayLimits, serves: Callable[[Address], bool]) -> None:
        self._limits = limits
        self._serves = serves
        self.traffic: defaultdict[Address, MemberRelayUsage] = defaultdict(
            lambda: MemberRelayUsage(Throttle(limits.bytes_per_second))
        )
        self.total = Throttle()
        """A further limit on all members together, which other forwarders may share."""
        self.account_of: Callable[[Address], Address] = lambda key: key
        """Returns the entry of `traffic` whose limits apply to a key. Call `reassign` when a result changes."""
        self._pairs: set[_RelayedConnectionState] = set()
        self._spare_pipes: list[UserspaceBuffer | KernelPipe] = []
        """Empty pipes that are kept for reuse."""

    def reassign(self) -> None:
        for pair in self._pairs:
            pair.traffic.pairs -= 1
            pair.traffic = self.traffic[self.account_of(pair.member)]
            pair.traffic.pairs += 1

    def count_pairs(self) -> int:
        return len(self._pairs)

    def total_bytes_copied(self) -> int:
        """Return the number of bytes relayed for all members together."""
        return sum(traffic.bytes_copied for traffic in self.traffic.values())

    async def enforce_membership(self) -> None:
        """Periodically close the relayed connections of members that may no longer use the relay. This runs until
        canceled.
        """
        while True:
            await trio.sleep(timeouts.scale_for_load(_MEMBERSHIP_POLL_INTERVAL))
            for pair in self._pairs:
                if not self._serves(pair.member):
                    pair.scope.cancel()

    async def copy(self, member: Address, first: socket.socket, second: socket.socket) -> None:
        """Copy between two sockets until both directions end, then close them. The traffic is attributed to `member`."""
        pair = _RelayedConnectionState(member, self.traffic[self.account_of(member)], self._limits.idle_timeout)
        pair.restart_timeout()
        self._pairs.add(pair)
        pair.traffic.pairs += 1
        try:
            with first, second, pair.scope:
                if self.account_of(member) == GUESTS and pair.traffic.pairs > MAX_FAST_GUEST_PAIRS:
                    pair.max_bytes = GUEST_BUFFER_BYTES
                    for end, option in itertools.product((first, second), (socket.SO_RCVBUF, socket.SO_SNDBUF)):
                        end.setsockopt(socket.SOL_SOCKET, option, GUEST_BUFFER_BYTES)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._copy_one_way, pair, first, second)
                    nursery.start_soon(self._copy_one_way, pair, second, first)
        finally:
            self._pairs.remove(pair)
            pair.traffic.pairs -= 1

    async def _copy_one_way(self, pair: _RelayedConnectionState, source: socket.socket, sink: socket.socket) -> None:
        """Copy from `source` to `sink` until EOF."""
        try:
            source.setblocking(False)
            enable_keepalive(source)
            count = 1
            pacer = CopyPacer()
            is_idle = False
            while count:
                if is_idle and count > MAX_PING_BYTES:
                    is_idle = False
                    enable_keepalive(source)
                with trio.move_on_after(math.inf if is_idle else IDLE_AFTER_SILENCE) as silence:
                    await trio.lowlevel.wait_readable(source)
                if silence.cancelled_caught:
                    is_idle = True
                    enable_keepalive(source, idle=True)
                    await trio.lowlevel.wait_readable(source)
                await pair.traffic.throttle.wait()
                await self.total.wait()
                pipe = self._spare_pipes.pop() if self._spare_pipes else make_transfer_buffer()
                with contextlib.suppress(BlockingIOError):  # The socket may have no data after all.
                    count = self._fill(pair, pipe, source)
                    await _drain_pipe_to_socket(pipe, sink, count)
                if len(self._spare_pipes) < _MAX_SPARE_PIPES:
                    self._spare_pipes.append(pipe)
                del pipe  # Otherwise an idle connection would keep the pipe open.
                if pause := pacer.pause_after(count, trio.current_time()):
                    await trio.sleep(pause)
            sink.shutdown(socket.SHUT_WR)
            pair.idle_timeout = min(pair.idle_timeout, HALF_CLOSED_TIMEOUT)
            pair.restart_timeout()
        except Exception as error:  # An error ends only this pair.
            _log.debug("A relayed connection failed: %r", error)
            pair.scope.cancel()

    def _fill(self, pair: _RelayedConnectionState, pipe: UserspaceBuffer | KernelPipe, source: socket.socket) -> int:
        """Read the available data into `pipe`, count it against the member's bandwidth limit, and return its size, or 0
        at EOF.
        """
        traffic = pair.traffic
        count = pipe.fill(source, min(pair.max_bytes, traffic.throttle.max_bytes, self.total.max_bytes))
        traffic.throttle.charge(count)
        self.total.charge(count)
        traffic.bytes_copied += count
        pair.restart_timeout()
        return count


async def _drain_pipe_to_socket(pipe: UserspaceBuffer | KernelPipe, sink: socket.socket, pending: int) -> None:
    while pending:
        try:
            pending -= pipe.drain(sink, pending)
        except BlockingIOError:
            await trio.lowlevel.wait_writable(sink)
