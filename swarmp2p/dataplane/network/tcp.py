"""The TCP transport of py-libp2p 0.8.1, extended with system name resolution and a port that is shared with TLS."""

import socket
from collections.abc import Callable
from typing import Any

import swarmp2p.common.name_servers  # noqa: F401

import trio
from libp2p.abc import IRawConnection, ISecureConn
from libp2p.io.trio import TrioTCPStream
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.peer.id import ID
from libp2p.transport.exceptions import OpenConnectionError, SecurityUpgradeFailure
from libp2p.transport.tcp.tcp import TCP
from multiaddr import Multiaddr

from swarmp2p import timeouts
from swarmp2p.common.locks import exclude_descriptor_from_forks
from swarmp2p.dataplane.network.addresses import DNS_PROTOCOLS, host_and_port

TLS_FIRST_BYTE = b"\x16"
"""The first byte of a TLS connection (RFC 8446, section 5.1). A libp2p connection starts with the length 0x13."""

KEEPALIVE_OPTIONS = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3, "TCP_USER_TIMEOUT": 25_000}
"""The TCP options that detect a dead remote machine (see tcp(7)).

Times are in seconds, except for `TCP_USER_TIMEOUT`, which is in milliseconds.
"""
IDLE_PING_INTERVAL = 110
"""Seconds between the pings of an idle peer. Some NAT gateways forget a silent connection after a few minutes."""
IDLE_KEEPALIVE_OPTIONS = KEEPALIVE_OPTIONS | {"TCP_KEEPIDLE": IDLE_PING_INTERVAL + 10}
"""The options with which the kernel sends a probe only when a ping is overdue."""
MAX_KEEPALIVE_OPTION_VALUES = {
    "TCP_KEEPIDLE": 32_767,
    "TCP_KEEPINTVL": 32_767,
    "TCP_KEEPCNT": 3,
    "TCP_USER_TIMEOUT": 2**31 - 1,
}
"""The upper bound for each keepalive option when it is scaled for network latency."""
_MACOS_OPTION_NAMES = {"TCP_KEEPIDLE": "TCP_KEEPALIVE"}

ConnectedSocketCallback = Callable[[socket.socket], None]
"""A function that takes ownership of a connected socket. It must not block."""


class TcpTransport(TCP):
    """A TCP transport that resolves names through the operating system, including `/etc/hosts` and search domains.

    py-libp2p's own transport queries name servers directly, and only for the full name. Remove the resolution here when
    it uses the system's resolver.
    """

    def __init__(self) -> None:
        super().__init__()
        self.tls_handler: ConnectedSocketCallback | None = None
        """The handler for inbound connections that start with TLS."""

    async def dial(self, maddr: Multiaddr) -> IRawConnection:
        """Connect to a multiaddr. Raise `OpenConnectionError` on failure."""
        if maddr.protocols()[0].name not in DNS_PROTOCOLS:
            return await super().dial(maddr)
        try:
            stream = await trio.open_tcp_stream(*host_and_port(maddr))
        except OSError as error:
            raise OpenConnectionError(str(error)) from error
        return RawConnection(TrioTCPStream(stream), initiator=True)


def share_libp2p_port_with_tls(upgrader: Any, transport: TcpTransport) -> None:
    """Pass inbound connections that start with TLS to the transport's TLS handler, before anything is sent on them.

    Until then they count as pending libp2p handshakes, whose number and duration are limited. Remove this patch when
    py-libp2p's listener can hand connections to another protocol.
    """
    upgrade = upgrader.upgrade_security

    async def upgrade_or_hand_off(raw_conn: Any, is_initiator: bool, peer_id: ID | None = None) -> ISecureConn:
        stream = raw_conn.stream.stream
        if isinstance(stream, trio.SocketStream):  # Otherwise, a killed peer would seem connected while a fork lives.
            exclude_descriptor_from_forks(stream.socket.fileno())
        is_inbound_tcp = not is_initiator and isinstance(stream, trio.SocketStream)
        if (
            is_inbound_tcp
            and await stream.socket.recv(1, socket.MSG_PEEK) == TLS_FIRST_BYTE
            and transport.tls_handler is not None
        ):
            transport.tls_handler(socket.fromfd(stream.socket.fileno(), stream.socket.family, stream.socket.type))
            # This makes py-libp2p close the original descriptor.
            raise SecurityUpgradeFailure("the incoming connection uses TLS and was handed over to the TLS server")
        secured: ISecureConn = await upgrade(raw_conn, is_initiator, peer_id)
        return secured

    upgrader.upgrade_security = upgrade_or_hand_off


def enable_keepalive(sock: Any, *, idle: bool = False) -> None:
    """Enable TCP keepalive, so that the kernel closes the connection if the remote side disappears."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (IDLE_KEEPALIVE_OPTIONS if idle else KEEPALIVE_OPTIONS).items():
        option = getattr(socket, name, None) or getattr(socket, _MACOS_OPTION_NAMES.get(name, name), None)
        if option is not None:  # Each platform supports a different subset of these options.
            sock.setsockopt(
                socket.IPPROTO_TCP,
                option,
                int(min(timeouts.scale_for_latency(value), MAX_KEEPALIVE_OPTION_VALUES[name])),
            )
