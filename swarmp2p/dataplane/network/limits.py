"""Limits on what a non-member can make the libp2p host read, buffer, and compute (docs/reference/limits.md).

Like `libp2p_patches`, this module replaces private parts of py-libp2p 0.8.1.
"""

import logging
import math
from collections.abc import Awaitable, Callable
from typing import Any

import swarmp2p.common.name_servers  # noqa: F401

import trio
from libp2p.abc import IMuxedConn, ISecureConn
from libp2p.exceptions import ParseError
from libp2p.io.abc import Reader
from libp2p.io.utils import read_exactly
from libp2p.peer.id import ID
from libp2p.protocol_muxer import multiselect_communicator
from libp2p.transport.exceptions import SecurityUpgradeFailure
from libp2p.utils.varint import decode_uvarint_from_stream

from swarmp2p import timeouts
from swarmp2p.common.connection_limits import (
    RateLimiter,
    UnauthenticatedConnectionLimiter,
    get_remote_ip_for_rate_limiting,
)
from swarmp2p.dataplane.network.libp2p_patches import ConnectionGate

_log = logging.getLogger(__name__)

MAX_PENDING_HANDSHAKES = 256
"""The maximum number of inbound connections that have not finished the libp2p handshake or started TLS."""
MAX_PROTOCOL_NEGOTIATION_BYTES = 1024
"""The maximum size of one protocol negotiation message, as in go-libp2p."""
MAX_NON_MEMBER_STREAMS = 512
"""The maximum number of open streams on the connection of a visitor, which is a non-member that dialed this host."""
MAX_NON_MEMBER_BUFFER_BYTES = 32 * 1024 * 1024
"""The maximum unread bytes on all streams of a non-member's connection: twice Yamux's largest window for one stream."""
NON_MEMBER_READ_RATE, NON_MEMBER_READ_BURST = 1000.0, 2000
"""Reads per second from a visitor's connection, and how many may happen at once. A Yamux frame takes one or two."""
NON_MEMBER_IDLE_TIMEOUT = 120.0
"""Seconds without incoming data after which the connection of a visitor (a non-member that dialed this host) is closed."""


def limit_protocol_negotiation_size() -> None:
    """Refuse long protocol negotiation messages in the whole process.

    py-libp2p allocates whatever length the other side announces, before any authentication. Remove this patch when its
    `read_delim` enforces a similar limit.
    """
    multiselect_communicator.read_delim = _read_negotiation_message  # type: ignore[attr-defined]


async def _read_negotiation_message(reader: Reader) -> bytes:
    size = await decode_uvarint_from_stream(reader)
    if size > MAX_PROTOCOL_NEGOTIATION_BYTES:
        _log.info(
            "Refused a libp2p protocol negotiation message that exceeds the limit of %d bytes",
            MAX_PROTOCOL_NEGOTIATION_BYTES,
        )
        raise ParseError(
            f"the protocol negotiation message exceeds the limit of {MAX_PROTOCOL_NEGOTIATION_BYTES} bytes"
        )
    message = await read_exactly(reader, size) if size else b""
    if not message.endswith(b"\n"):
        raise ParseError("the protocol negotiation message does not end with a newline")
    return message[:-1]


def limit_inbound_handshakes(upgrader: Any, gate: ConnectionGate) -> None:
    """Limit the number and the rate of inbound handshakes. Call this after everything else has wrapped the handshake.

    Otherwise, strangers could occupy all inbound slots. Remove this patch when py-libp2p can limit pending handshakes
    by source, and exempt members from its rate limit.
    """
    upgrade: Callable[[Any, bool, ID | None], Awaitable[ISecureConn]] = upgrader.upgrade_security
    pending = UnauthenticatedConnectionLimiter(MAX_PENDING_HANDSHAKES)

    async def upgrade_security(raw_conn: Any, is_initiator: bool, peer_id: ID | None = None) -> ISecureConn:
        if is_initiator:
            return await upgrade(raw_conn, is_initiator, peer_id)
        stream = raw_conn.stream.stream
        is_tcp = isinstance(stream, trio.SocketStream)  # A connection inside TLS was counted when it arrived.
        source = get_remote_ip_for_rate_limiting(stream.socket) if is_tcp else stream.source
        with trio.CancelScope() as scope, pending.hold(source, scope.cancel):
            if is_tcp:
                await gate.connection_rate.wait(source)
            secured = await upgrade(raw_conn, is_initiator, peer_id)
            if gate.is_member(secured.get_remote_peer()):
                gate.connection_rate.refund(source)
            return secured
        _log.info(
            "Closed a connection from %s because the limit of %d pending handshakes was reached",
            source,
            pending.capacity,
        )
        raise SecurityUpgradeFailure("too many handshakes are pending")

    upgrader.upgrade_security = upgrade_security


def limit_non_member_connections(upgrader: Any, gate: ConnectionGate) -> None:
    """Limit the streams, buffers, rate, and idle time of connections with non-members.

    py-libp2p accepts any number of streams, and buffers data that a sender had no window for. Remove this patch when it
    enforces the window, and these limits can be set for each peer.
    """
    upgrade = upgrader.upgrade_connection

    async def upgrade_connection(secured: ISecureConn, peer_id: ID) -> IMuxedConn:
        muxed: IMuxedConn = await upgrade(secured, peer_id)
        secured.read = _ResourceLimitedConnectionReader(muxed, gate).read  # type: ignore[method-assign]
        return muxed

    upgrader.upgrade_connection = upgrade_connection


class _ResourceLimitedConnectionReader:
    """The source of a Yamux connection's input. Once the remote node exceeds a resource limit, every read fails, so
    Yamux closes the connection.
    """

    def __init__(self, muxed: Any, gate: ConnectionGate) -> None:
        self._muxed, self._gate = muxed, gate
        self._read: Callable[[int | None], Awaitable[bytes]] = muxed.secured_conn.read
        self._rate = RateLimiter(NON_MEMBER_READ_RATE, NON_MEMBER_READ_BURST)
        self._exceeded = ""

    async def read(self, n: int | None = None) -> bytes:
        gate, peer_id = self._gate, self._muxed.peer_id
        is_member = gate.is_member(peer_id)
        # Until the member list is known, any node may count as a member, but it gets no more memory than a visitor.
        if not self._exceeded and (peer_id in gate.guests or (is_member and gate.members is not None)):
            return await self._read(n)
        if len(self._muxed.streams) > MAX_NON_MEMBER_STREAMS:
            self._exceeded = f"{MAX_NON_MEMBER_STREAMS} streams"
        elif sum(map(len, self._muxed.stream_buffers.values())) + (n or 0) > MAX_NON_MEMBER_BUFFER_BYTES:
            self._exceeded = f"{MAX_NON_MEMBER_BUFFER_BYTES:,} buffered bytes"
        if not self._exceeded:
            if not is_member:
                await self._rate.wait()
            timeout = math.inf if is_member else timeouts.scale_for_latency(NON_MEMBER_IDLE_TIMEOUT)
            with trio.move_on_after(timeout):
                return await self._read(n)
            self._exceeded = f"{timeout:g} seconds of inactivity"
        _log.info("Closed the connection to peer %s because it exceeded the limit of %s", peer_id, self._exceeded)
        raise ConnectionError(f"the connection was closed because it exceeded the limit of {self._exceeded}")
