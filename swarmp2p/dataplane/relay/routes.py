"""Indirect routes to members that cannot be dialed directly: through the organization's proxy, or through a relay.

Routes are written as multiaddrs. `/ip4/…/tcp/443/tls` is libp2p inside TLS, and
`/ip4/…/tcp/443/p2p/<relay>/p2p-circuit` is a relayed connection. Both start with TLS, because some proxies allow
nothing else.
"""

import logging
import math
import socket
from collections.abc import Callable, Sequence
from functools import partial

import swarmp2p.common.name_servers  # noqa: F401

import h11
import trio
from libp2p.peer.id import ID
from multiaddr import Multiaddr

from swarmp2p import timeouts
from swarmp2p.common.happy_eyeballs import CONNECTION_ATTEMPT_DELAY, race_connection_attempts
from swarmp2p.common.http_client import find_proxy_for_url
from swarmp2p.common.http_proxies import open_proxy_tunnel
from swarmp2p.common.urls import redact_url
from swarmp2p.core.errors import PeerUnreachable
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange.tls import (
    ALPN_HTTP,
    ALPN_LIBP2P,
    PinnedCertificates,
    SecureSocket,
    SecureStream,
)
from swarmp2p.dataplane.content.exchange.tls_client import SocketDialer, dial, direct_tcp_dialers
from swarmp2p.dataplane.network.addresses import format_host_port, host_and_port, is_relayed_multiaddr
from swarmp2p.dataplane.network.host import NOT_CONNECTED_TEXT, Libp2pHost
from swarmp2p.dataplane.network.interface import Stream
from swarmp2p.dataplane.network.peer_ids import (
    account_address_from_peer_id,
    account_from_certificate,
    describe_tls_interception,
)
from swarmp2p.dataplane.relay.server import REVERSE_DIAL_PROTOCOL_ID, REVERSE_DIAL_TOKEN_LENGTH, ConnectionAndRpcRelay


def proxy_url_for(host: str, port: int) -> str | None:
    """Return the URL of the proxy that is configured for this host and port, or None if there is none."""
    return find_proxy_for_url(f"https://{format_host_port(host, port)}")


def format_host_port_and_proxy(host: str, port: int) -> str:
    """Format a host and port for messages, including the proxy that is used to reach it, if any."""
    proxy = proxy_url_for(host, port)
    return (
        format_host_port(host, port)
        if proxy is None
        else f"{format_host_port(host, port)} through the proxy {redact_url(proxy)}"
    )


_log = logging.getLogger(__name__)

MAX_RELAYS_TRIED = 4
"""The maximum number of relays that are tried to reach one member."""
INDIRECT_ROUTE_PREFERENCE_SECONDS = 60.0
"""Seconds for which indirect routes to a member are tried first after one has worked. Then direct ones lead again."""
_MAX_INBOUND_RELAYED_CONNECTIONS = 64
"""The maximum number of relayed calls that this member answers at the same time."""
_OFFLINE_MEMBER_RETRY_DELAY = 15.0
"""Seconds before a relay is asked again for a member that it could not reach, unless `Activity.is_absent`."""
_RELAY_CONNECT_TIMEOUT = 15.0
"""Seconds to wait for a relay's response to CONNECT. The relay gives up sooner if the other member does not connect."""
MAX_RELAY_REFUSAL_BYTES = 4096
"""The maximum size of the body of a relay's response to CONNECT."""


class _UnsupportedProtocolError(ConnectionError):
    """The remote host did not accept the offered ALPN protocol. It would not understand the traffic and would log
    warnings.
    """


class _MemberOfflineError(PeerUnreachable):
    """The relay cannot reach the requested member."""


class ProxyAndRelayRouter:
    """A router that reaches members through proxies and relays, for both libp2p and file transfers.

    It implements `IndirectRouteProvider`.

    Args:
        host: This peer's libp2p host.
        pins: The TLS contexts, with this peer's certificate.
        relay: This peer's own relay, to which members that cannot be dialed connect back.
        on_connection: Serves a relayed inbound connection as if it had arrived at this peer's port.
    """

    def __init__(
        self,
        host: Libp2pHost,
        pins: PinnedCertificates,
        relay: ConnectionAndRpcRelay,
        on_connection: Callable[[socket.socket], None],
    ) -> None:
        self._host = host
        self._pins = pins
        self._relay = relay
        self._on_connection = on_connection
        self._threads = trio.CapacityLimiter(32)
        self._calls = trio.CapacityLimiter(_MAX_INBOUND_RELAYED_CONNECTIONS)
        self._prefer_indirect_until: dict[Address, float] = {}
        """For each member, the trio time until which indirect routes are tried first."""
        self._cannot_relay_until: dict[Address, float] = {}
        """Members of earlier releases that cannot relay, with the time at which to try again, since they may be
        upgraded.
        """
        self._offline: dict[tuple[Address, Address], tuple[float, str]] = {}
        """For each relay and member, the time until which the member is assumed to be offline, and the relay's message."""
        host.neighbours.handle(REVERSE_DIAL_PROTOCOL_ID, self._handle_incoming_call)

    # Routes for libp2p

    def routes_to(self, peer_id: ID, multiaddrs: Sequence[Multiaddr]) -> Sequence[Multiaddr]:
        """Return the multiaddrs that reach a node through a proxy, followed by those through relays."""
        proxied = [
            Multiaddr(f"{multiaddr}/tls") for multiaddr in multiaddrs if proxy_url_for(*host_and_port(multiaddr))
        ]
        address = account_address_from_peer_id(peer_id)
        relayed = (
            [] if address is None else [self._circuit_address(relay, peer_id) for relay in self._relays_to(address)]
        )
        return proxied + relayed

    def _circuit_address(self, relay: Address, peer_id: ID) -> Multiaddr:
        relay_address = self._host.bootstrap.addresses(relay)[0]
        return Multiaddr(f"{relay_address}/p2p/{self._host.bootstrap.peer_id_of(relay)}/p2p-circuit/p2p/{peer_id}")

    async def dial(self, route: Multiaddr) -> trio.abc.Stream:
        """Open a TLS stream for libp2p over a proxied or relayed route."""
        if is_relayed_multiaddr(route):
            ids = [str(value) for protocol, value in route.items() if protocol.name == "p2p"]
            relay, member = [account_address_from_peer_id(ID.from_base58(peer_id)) for peer_id in ids]
            assert relay is not None
            assert member is not None
            if self._host.address > member:
                # Let the member with the lower address call first. Otherwise both would call at the same moment.
                await trio.sleep(CONNECTION_ATTEMPT_DELAY)
                if member in self._host.connected():
                    raise PeerUnreachable(
                        "no relayed connection is needed, because the remote member is already connected"
                    )
            until, message = self._offline.get((relay, member), (-math.inf, ""))
            if trio.current_time() < until or self._host.activity.is_absent(member, relay):
                raise PeerUnreachable(message)
            try:
                raw = await self.connect_via_relay(relay, f"0x{member.hex()}")
            except _MemberOfflineError as error:
                self._offline[relay, member] = (
                    trio.current_time() + timeouts.scale_for_latency(_OFFLINE_MEMBER_RETRY_DELAY),
                    str(error),
                )
                if NOT_CONNECTED_TEXT in str(error) and member not in self._host.connected():
                    self._host.activity.record_absent(member, relay)
                raise
        else:
            raw = await self._connect_via_proxy(*host_and_port(route))
        return SecureStream(await self._negotiate_tls(raw, ALPN_LIBP2P, host_and_port(route)[0]))

    def describe(self, route: Multiaddr) -> str:
        """Return a human-readable description of `route`."""
        host, port = host_and_port(route)
        if is_relayed_multiaddr(route):
            return f"the relay {format_host_port(host, port)}"
        return format_host_port_and_proxy(host, port)

    # Routes for the content exchange

    def content_routes(self, peer: Address, addresses: Sequence[tuple[str, int]]) -> Sequence[SocketDialer]:
        """Return the direct, proxied and relayed routes to a member's TLS listener, for file transfers. This method
        serves as a `SocketDialerFinder` callback.

        Direct routes come first, unless an indirect one was needed recently.
        """
        proxied = [partial(self._connect_via_proxy, *address) for address in addresses if proxy_url_for(*address)]
        relays = [relay for relay in self._relays_to(peer) if not self._host.activity.is_absent(peer, relay)]
        calls = [partial(self.connect_via_relay, relay, f"0x{peer.hex()}") for relay in relays]
        if self._host.can_dial_us(peer):
            calls.insert(0, partial(self._relay.reverse_dial, peer))
        indirect = [partial(self._dial_and_remember, peer, route) for route in (*proxied, *calls)]
        direct = direct_tcp_dialers(peer, addresses)
        indirect_first = trio.current_time() < self._prefer_indirect_until.get(peer, 0.0)
        return [*indirect, *direct] if indirect_first else [*direct, *indirect]

    async def _dial_and_remember(self, peer: Address, route: SocketDialer) -> socket.socket | None:
        try:
            sock = await route()
        except PeerUnreachable as error:
            raise ConnectionError(str(error)) from error
        if peer not in self._host.relays() and trio.current_time() >= self._prefer_indirect_until.get(peer, 0.0):
            # Otherwise the member's port can be dialed, and was only slow this time.
            self._prefer_indirect_until[peer] = trio.current_time() + timeouts.scale_for_latency(
                INDIRECT_ROUTE_PREFERENCE_SECONDS
            )
        return sock

    # Relays

    def _relays_to(self, peer: Address) -> list[Address]:
        now = trio.current_time()
        return [
            relay
            for relay in self._host.relays()
            if relay != peer and now >= self._cannot_relay_until.get(relay, -math.inf)
        ][:MAX_RELAYS_TRIED]

    async def connect_via_relay(self, relay: Address, target: str) -> socket.socket:
        """Open a connection that a relay forwards to another member.

        Args:
            relay: The relay's account address.
            target: The member's address as `0x…`, or the token with which the relay announced an incoming connection.

        Raises:
            OSError: The relay cannot be reached.
            PeerUnreachable: The relay refused the request.
        """
        addresses = [host_and_port(address) for address in self._host.bootstrap.addresses(relay)]
        routes = [partial(dial, *address) for address in addresses]
        routes += [partial(self._connect_via_proxy, *address) for address in addresses if proxy_url_for(*address)]
        errors: list[str] = []

        async def try_route(route: SocketDialer) -> socket.socket | None:
            try:
                return await route()
            except OSError as error:
                errors.append(str(error))
                return None

        raw = await race_connection_attempts([partial(try_route, route) for route in routes], socket.socket.close)
        if raw is None:
            raise ConnectionError(f"could not connect to the relay: {', '.join(errors)}")
        try:
            secure = await self._negotiate_tls(raw, ALPN_HTTP, addresses[0][0])
        except _UnsupportedProtocolError:
            self._cannot_relay_until[relay] = trio.current_time() + timeouts.scale_for_latency(
                INDIRECT_ROUTE_PREFERENCE_SECONDS
            )
            raise
        async with SecureStream(secure) as stream:
            if await trio.to_thread.run_sync(account_from_certificate, secure.certificate or b"") != relay:
                raise ConnectionError("the peer at the relay's network address is not the expected relay")
            try:
                with trio.fail_after(timeouts.adapt(_RELAY_CONNECT_TIMEOUT)):
                    await send_connect_request(stream, target)
                    return await stream.unwrap()
            except trio.TooSlowError:
                raise TimeoutError(f"the relay did not respond within {_RELAY_CONNECT_TIMEOUT:g} seconds") from None
            except (h11.ProtocolError, trio.BrokenResourceError) as error:
                raise ConnectionError(f"the relay closed the connection: {error}") from error

    async def _handle_incoming_call(self, stream: Stream, caller: str) -> None:
        """Handle a relay's notification that another member wants to connect, by connecting back with its token."""
        relay = account_address_from_peer_id(ID.from_base58(caller))
        token = bytearray()
        with trio.fail_after(timeouts.adapt(timeouts.STREAM)):
            while len(token) < REVERSE_DIAL_TOKEN_LENGTH and (
                data := await stream.receive_some(REVERSE_DIAL_TOKEN_LENGTH - len(token))
            ):
                token += data
        if relay is None or not self._host.bootstrap.addresses(relay) or not token.isalnum():
            return
        async with self._calls:
            try:
                self._on_connection(await self.connect_via_relay(relay, token.decode("ascii")))
            except (OSError, PeerUnreachable) as error:
                _log.info(
                    "Could not accept a member's connection request through the relay 0x%s: %s", relay.hex(), error
                )

    # Connections

    async def _connect_via_proxy(self, host: str, port: int) -> socket.socket:
        proxy = proxy_url_for(host, port)
        if proxy is None:
            raise ConnectionError("cannot connect through a proxy, because no proxy is configured for this host")
        return await trio.to_thread.run_sync(
            open_proxy_tunnel,
            proxy,
            host,
            port,
            timeouts.adapt(timeouts.DIAL),
            limiter=self._threads,
            abandon_on_cancel=True,
        )

    async def _negotiate_tls(self, raw: socket.socket, protocol: bytes, host: str) -> SecureSocket:
        """Start TLS with the ALPN protocol `protocol`. The remote side still has to prove its identity afterward."""
        handshake = partial(start_tls, self._pins, raw, protocol, host)
        connection = await trio.to_thread.run_sync(handshake, limiter=self._threads, abandon_on_cancel=True)
        if connection.protocol != protocol:
            connection.close()
            raise _UnsupportedProtocolError(
                "the member at this address runs an older swarmp2p release that accepts only direct connections"
            )
        return connection


def start_tls(pins: PinnedCertificates, raw: socket.socket, protocol: bytes, host: str) -> SecureSocket:
    """Start TLS with a member's port, offering the ALPN protocol `protocol`. This call blocks.

    The caller must still check which account the certificate belongs to.

    Raises:
        OSError: The handshake failed, or the certificate is not bound to any account.
    """
    name = "" if _is_ip_address(host) else host
    secure = pins.wrap_socket(
        raw, server=False, timeout=timeouts.adapt(timeouts.HANDSHAKE), protocol=protocol, name=name
    )
    if interception := describe_tls_interception(secure.certificate or b""):
        secure.close()
        raise ConnectionError(interception)
    return secure


def _is_ip_address(host: str) -> bool:
    return ":" in host or host.replace(".", "").isdigit()


async def send_connect_request(stream: SecureStream, target: str) -> None:
    """Ask a relay to forward this connection to `target`. Raise `PeerUnreachable` if it refuses."""
    http = h11.Connection(h11.CLIENT)
    request = h11.Request(method="CONNECT", target=target, headers=[("Host", target)])
    await stream.send_all(b"".join(http.send(event) or b"" for event in (request, h11.EndOfMessage())))
    status, body = 0, bytearray()
    while True:
        event = http.next_event()
        if event is h11.NEED_DATA:
            http.receive_data(await stream.receive_some())
        elif isinstance(event, h11.Response):
            status = event.status_code
            if status == 200:
                return
        elif isinstance(event, h11.Data):
            body += event.data
            if len(body) > MAX_RELAY_REFUSAL_BYTES:
                raise PeerUnreachable(
                    f"the relay's response is larger than the limit of {MAX_RELAY_REFUSAL_BYTES:,} bytes"
                )
        else:
            error_type = _MemberOfflineError if status == 502 else PeerUnreachable
            raise error_type(f"the relay says {body.decode('utf-8', 'replace') or status}")
