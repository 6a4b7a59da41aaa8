"""The ways on which a light device reaches a member: its port, or a standalone relay."""

import http.client
import socket
import ssl
from contextlib import closing
from http import HTTPStatus
from typing import NamedTuple

from swarmp2p.common.relay_pass import ACCEPTED, ALPN_RELAY, CALL, RelayPass
from swarmp2p.core.types import Address
from swarmp2p.device.tls import start_tls

CONNECT_TIMEOUT = 5.0
HANDSHAKE_TIMEOUT = 20.0
"""Seconds for each step of a handshake. A busy relay or gateway delays new connections instead of refusing them."""


class Route(NamedTuple):
    """A member's own port, or that of the relay `relay`."""

    host: str
    port: int
    relay: RelayPass | None = None

    def __str__(self) -> str:
        port = f"{self.host} port {self.port}"
        return port if self.relay is None else f"the relay at {port}"

    def connect(self, member: Address, context: ssl.SSLContext) -> ssl.SSLSocket:
        """Return an authenticated connection to a member, or raise `OSError`."""
        try:
            sock = socket.create_connection((self.host, self.port), CONNECT_TIMEOUT)
        except UnicodeError:
            raise ConnectionError("that is not a valid host name") from None
        sock.settimeout(HANDSHAKE_TIMEOUT)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self.relay is not None:
            sock = _call(start_tls(sock, context, ALPN_RELAY.decode(), self.relay.relay), self.relay, member)
        return start_tls(sock, context, "http/1.1", member)


def _call(secure: ssl.SSLSocket, relay: RelayPass, member: Address) -> socket.socket:
    """Let a relay call a member, and end the TLS session with the relay, which from then on only forwards bytes."""
    with secure:
        secure.sendall(relay.greeting(CALL))
        if secure.recv(1) != ACCEPTED:
            raise ConnectionError("it refuses this swarm's pass")
        target = f"0x{member.hex()}"
        secure.sendall(f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n".encode())
        try:
            with closing(http.client.HTTPResponse(secure, method="HEAD")) as response:
                response.begin()
        except http.client.HTTPException:
            raise ConnectionError("it has closed the connection") from None
        if response.status != HTTPStatus.OK:
            raise ConnectionError(f"the member takes no calls there (status {response.status})")
        plain = socket.socket(fileno=secure.unwrap().detach())
    plain.settimeout(HANDSHAKE_TIMEOUT)
    return plain
