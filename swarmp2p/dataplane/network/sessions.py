"""A session is a standing libp2p connection. The host runs it, and a `Connector` chooses its route and judges its health."""

import math
import socket
import struct
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Protocol

import swarmp2p.common.name_servers  # noqa: F401

import trio
from libp2p.stream_muxer.yamux import yamux

from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.activity import Activity
from swarmp2p.dataplane.network.heartbeat import Heartbeat
from swarmp2p.dataplane.network.tcp import enable_keepalive

FIRST_PING_DELAY = 0.5
"""Seconds until the first ping, from whose round trip Yamux sizes its windows."""


class NoRouteError(ConnectionError):
    """Every route to a key has failed.

    Attributes:
        failures: The error of each route, by the route's description.
    """

    def __init__(self, failures: Mapping[str, Exception]) -> None:
        self.failures = failures
        reasons = [f"{route}: {error}" if len(failures) > 1 else str(error) for route, error in failures.items()]
        super().__init__("; ".join(reasons) or "no address of it is known, and no relay is connected")


class Session:
    """The traffic on one of py-libp2p's raw connections, which this object observes from before the handshake.

    Attributes:
        socket: The underlying socket.
        muxer: The Yamux connection, once the handshakes have ended.
        ping_interval: Returns the current seconds between pings.
        lost_at: A trio time at which the path was dead, or None while it works and after an orderly end.
        ended: Set when the connection has ended for any reason.
    """

    def __init__(self, connection: Any, activity: Activity) -> None:
        self._stream = connection.stream.stream
        self.socket: Any = self._stream.socket if isinstance(self._stream, trio.SocketStream) else self._stream.raw
        self.heartbeat = Heartbeat(activity)
        self.muxer: Any = None
        self.ping_interval: Callable[[], float] = lambda: math.inf
        self.lost_at: float | None = None
        self.ended = trio.Event()
        self._activity = activity
        self._read = connection.read
        self._write = connection.write
        self._close = connection.close
        connection.read = self._read_and_record
        connection.write = self._write_and_record
        connection.close = self._close_and_record

    @property
    def is_silent(self) -> bool:
        return self.ended.is_set() or self.heartbeat.is_overdue

    async def _read_and_record(self, n: int | None = None) -> bytes:
        try:
            data: bytes = await self._read(n)
        except Exception:
            self._give_up(trio.current_time())
            raise
        if data:
            self.heartbeat.record_received()
        elif n != 0:
            if self.heartbeat.is_overdue:  # The kernel or a relay has given up first.
                self._give_up(trio.current_time())
            self.ended.set()
        return data

    async def _write_and_record(self, data: bytes) -> None:
        self.heartbeat.record_sent()
        await self._write(data)

    async def _close_and_record(self) -> None:
        self.ended.set()
        await self._close()

    def _give_up(self, lost_at: float) -> None:
        if not self.ended.is_set():
            self.lost_at = lost_at
            self.close()

    def close(self) -> None:
        """End the connection without waiting for the other side."""
        self.ended.set()
        with suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)

    async def keep_alive(self, probe: Callable[[], Awaitable[bool]] | None = None) -> None:
        """Send pings until the connection ends or is lost. `probe` is as for `Heartbeat.run`."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.heartbeat.run, self._ping, self.ping_interval, probe or _fail_probe, self._give_up)
            with trio.move_on_after(FIRST_PING_DELAY):
                await self.ended.wait()
            self.heartbeat.check()
            await self.ended.wait()
            nursery.cancel_scope.cancel()

    async def _ping(self) -> None:
        muxer = self.muxer
        muxer._ping_id += 1
        frame = struct.pack(yamux.YAMUX_HEADER_FORMAT, 0, yamux.TYPE_PING, yamux.FLAG_SYN, 0, muxer._ping_id)
        with suppress(Exception):  # Each layer of a closed connection raises its own errors.
            muxer._ping_sent_time = trio.current_time()
            await muxer._write_frame(frame)
            enable_keepalive(self._stream, idle=self._activity.is_idle)


async def _fail_probe() -> bool:
    return False


@dataclass(frozen=True, slots=True)
class SessionRequest:
    """A host's request for a session with `key`.

    Attributes:
        handshake: Turns a connection into a session, which proves the key. Otherwise it closes the connection and raises
            `OSError`.
        handshake_time: The seconds for which further routes should wait for a running handshake.
    """

    key: Address
    handshake: Callable[[trio.abc.Stream], Awaitable[None]]
    handshake_time: float


class Connector(Protocol):
    """The owner of a host's routes, which is its member's dialer."""

    async def open_session(self, request: SessionRequest) -> bool:
        """Connect, and return whether the key was reached at its own port. Raise `NoRouteError` on failure."""

    async def watch_session(self, key: Address, session: Session) -> None:
        """Keep an incoming or outgoing session alive, and return when it has ended."""
