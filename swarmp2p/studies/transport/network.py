"""Authenticated connections between sites' services, through one port, a proxy or another site's relay.

Every connection is TLS with certificates that the site keys have signed. It begins with one request, whose `type`
selects a handler. A relay forwards the bytes of that TLS session and cannot read them.
"""

import logging
import socket
import zlib
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias

import h11
import trio

from swarmp2p import timeouts
from swarmp2p.common.connection_limits import (
    MAX_NEW_CONNECTION_BURST,
    MAX_NEW_CONNECTIONS_PER_SECOND,
    RateLimiter,
    UnauthenticatedConnectionLimiter,
    get_remote_ip_for_rate_limiting,
)
from swarmp2p.common.http_proxies import open_proxy_tunnel
from swarmp2p.common.identity import Key, address_from_public_key, public_key_from_multiaddr
from swarmp2p.common.terminal import format_escaped_traceback
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import MessageRefused, PeerUnreachable, SwarmError
from swarmp2p.dataplane.content.exchange.tls import PinnedCertificates, SecureSocket, SecureStream
from swarmp2p.dataplane.content.exchange.tls_client import dial
from swarmp2p.dataplane.network.addresses import host_and_port, parse_dial_address
from swarmp2p.dataplane.network.peer_ids import account_from_certificate, create_member_tls_certificate
from swarmp2p.dataplane.network.tcp import TLS_FIRST_BYTE, enable_keepalive
from swarmp2p.dataplane.relay.loopback import CONNECTION_ERRORS, copy_both_ways
from swarmp2p.dataplane.relay.routes import proxy_url_for, send_connect_request, start_tls
from swarmp2p.dataplane.relay.server import ConnectionAndRpcRelay
from swarmp2p.peer.relay_access import compute_relay_limits_for_bandwidth
from swarmp2p.studies.documents import SiteAddress, SiteId, address_of, site_id
from swarmp2p.studies.store import DocumentStore
from swarmp2p.studies.transport.channel import Channel

_log = logging.getLogger(__name__)

ALPN_SITE, ALPN_SITE_RELAY = b"swarmp2p-site/1", b"swarmp2p-site/1/relay"
"""The ALPN protocols for requests to a site's service, and for connections that it should relay."""
REQUEST_TIMEOUT = 20.0
"""Seconds within which a connection must be established and its request answered."""
MAX_UNAUTHENTICATED_CONNECTIONS = 128
_TLS_RECORD_HEADER_BYTES = 5
_PEEK_INTERVAL = 0.02

Endpoint: TypeAlias = tuple[str, int]
Handler: TypeAlias = Callable[[Channel, dict[str, Any]], Awaitable[None]]
"""A function that answers a request. It refuses by raising `MessageRefused` before it has replied."""


class SiteDialer:
    """A client that opens direct or proxied TLS connections with one site key."""

    def __init__(self, key: Key) -> None:
        self.pins = PinnedCertificates(create_member_tls_certificate(key.secret)[1], (ALPN_SITE, ALPN_SITE_RELAY))

    async def dial(self, endpoints: Sequence[Endpoint]) -> socket.socket:
        """Connect to the first endpoint that answers, through the configured proxy if necessary."""
        errors = []
        for host, port in endpoints:
            routes: list[Callable[[], Awaitable[socket.socket]]] = [partial(dial, host, port)]
            try:
                host.encode("idna")  # Another site has chosen the name, and the resolver would raise this error.
                proxy = proxy_url_for(host, port)
            except ValueError:
                errors.append(f"{host} is not a valid host name")
                continue
            if proxy:
                tunnel = partial(open_proxy_tunnel, proxy, host, port, timeouts.adapt(timeouts.DIAL))
                routes.insert(0, partial(trio.to_thread.run_sync, tunnel, abandon_on_cancel=True))
            for route in routes:
                try:
                    raw = await route()
                except OSError as error:
                    errors.append(str(error))
                else:
                    _tune(raw)
                    return raw
        raise ConnectionError("; ".join(errors) or "the site accepts no connections")

    async def secure(self, raw: socket.socket, site: SiteId, protocol: bytes = ALPN_SITE) -> SecureSocket:
        """Start TLS on a connected socket, and verify that the service of `site` is at the other end."""
        try:
            secure = await trio.to_thread.run_sync(start_tls, self.pins, raw, protocol, "", abandon_on_cancel=True)
        except OSError:
            raw.close()
            raise
        is_site = account_from_certificate(secure.certificate or b"") == address_of(site)
        if not is_site or secure.protocol != protocol:
            secure.close()
            raise ConnectionError(
                "it does not run `swarmp2p serve`" if is_site else "another key answers at its address"
            )
        return secure

    async def request(self, raw: socket.socket, site: SiteId, **request: Any) -> tuple[Channel, dict[str, Any]]:
        """Send a request on a connected socket, and return the open channel and the reply."""
        channel = Channel(await self.secure(raw, site), site)
        try:
            await channel.send(**request)
            return channel, await channel.receive()
        except BaseException:
            await trio.aclose_forcefully(channel.stream)
            raise


class SiteNetwork:
    """A site's port and its routes to the other sites.

    Attributes:
        handlers: The handlers for the requests of sites in the roster, by request type.
        public_handlers: The handlers for requests that any key may send, which must authorize them themselves.
        linked_sites: Returns the sites to which this site has a standing connection.
        notify_callee: Asks a linked site to connect to this site's relay with a token.
        first_swarm_port: The loopback port to which all other protocols are forwarded, while the first swarm's node runs.
    """

    def __init__(self, store: DocumentStore, nursery: trio.Nursery) -> None:
        self._store, self._nursery = store, nursery
        self._dialer = SiteDialer(store.site.key)
        self.handlers: dict[str, Handler] = {}
        self.public_handlers: dict[str, Handler] = {}
        self.linked_sites: Callable[[], Collection[SiteId]] = tuple
        self.notify_callee: Callable[[SiteId, str], Awaitable[None]] | None = None
        self.first_swarm_port: int | None = None
        self._working_routes: dict[SiteId, SiteId] = {}
        """For each site, the site whose port was used for the last connection to it."""
        self._failed_dials: Counter[SiteId] = Counter()
        self._unauthenticated = UnauthenticatedConnectionLimiter(MAX_UNAUTHENTICATED_CONNECTIONS)
        self._connection_rate = RateLimiter(MAX_NEW_CONNECTIONS_PER_SECOND, MAX_NEW_CONNECTION_BURST)
        self._first_swarm_endpoints = _endpoints_in_manifest(store)
        self.relay = ConnectionAndRpcRelay(
            self._notify_callee,
            lambda address: self.is_in_roster(site_id(address)),
            compute_relay_limits_for_bandwidth(PeerSettings().relay_rate),
        )
        nursery.start_soon(self.relay.run)

    def is_in_roster(self, site: SiteId) -> bool:
        """Return whether this site may exchange anything with `site`."""
        return site in self._store.roster.sites

    def endpoints_of(self, site: SiteId) -> Sequence[Endpoint]:
        """Return the addresses that a site has signed, and those that this site's `swarm.toml` has for it.

        They take turns after a failure, because an outdated address can use up the time or belong to another machine.
        """
        signed = self._store.by_author(SiteAddress).get(site)
        configured = () if signed and site == self._store.site.id else self._first_swarm_endpoints.get(site, ())
        endpoints = deque(dict.fromkeys([*(signed.endpoints if signed else ()), *configured]))
        endpoints.rotate(-self._failed_dials[site])
        return [*endpoints]

    # Outbound connections

    async def request(self, site: SiteId, **request: Any) -> tuple[Channel, dict[str, Any]]:
        """Send a request to a site on a new connection, and return the open channel and the reply.

        Raises:
            PeerUnreachable: If no route to the site works.
            MessageRefused: If the site refuses the request.
        """
        if not self.is_in_roster(site):
            raise PeerUnreachable("it is not in the consortium's roster")
        return await self._request_over_any_route(site, request)

    async def can_dial(self, site: SiteId) -> bool:
        """Return whether a site's service answers at its own port."""
        with suppress(*CONNECTION_ERRORS), trio.fail_after(timeouts.adapt(REQUEST_TIMEOUT)):
            (await self._dialer.secure(await self._connect(site, site), site)).close()
            return True
        return False

    async def _request_over_any_route(self, site: SiteId, request: dict[str, Any]) -> tuple[Channel, dict[str, Any]]:
        me, linked, errors = self._store.site.id, self.linked_sites(), []
        ports = [site, *([me] if site in linked else []), *(other for other in linked if other != site)]
        ports = [owner for owner in ports if self.endpoints_of(owner)]
        for owner in sorted(ports, key=lambda owner: owner != self._working_routes.get(site)):
            failures = self._failed_dials[site]
            try:
                with trio.fail_after(timeouts.adapt(REQUEST_TIMEOUT)):
                    answer = await self._dialer.request(await self._connect(site, owner), site, **request)
            except (*CONNECTION_ERRORS, PeerUnreachable, h11.ProtocolError) as error:
                errors.append(str(error) or "the connection timed out")
                if owner == site:
                    self._failed_dials[site] = failures + 1
            else:
                self._working_routes[site] = owner
                return answer
        raise PeerUnreachable(errors[0] if errors else "no site with an open port is connected to it")

    async def _connect(self, site: SiteId, port_owner: SiteId) -> socket.socket:
        if port_owner == site:
            return await self._dialer.dial(self.endpoints_of(site))
        if port_owner == self._store.site.id:
            return await self.relay.reverse_dial(address_of(site))
        return await self._connect_via_relay(port_owner, site)

    async def _connect_via_relay(self, relay: SiteId, target: str) -> socket.socket:
        secure = await self._dialer.secure(await self._dialer.dial(self.endpoints_of(relay)), relay, ALPN_SITE_RELAY)
        async with SecureStream(secure) as stream:
            await send_connect_request(stream, target)
            return await stream.unwrap()

    # Inbound connections

    async def _notify_callee(self, address: bytes, token: bytes) -> None:
        assert self.notify_callee is not None
        await self.notify_callee(site_id(address), token.decode())

    async def answer_call(self, relay: SiteId, token: str) -> None:
        """Connect to a relay that has announced a connection for this site, and serve that connection."""
        try:
            with trio.fail_after(timeouts.adapt(REQUEST_TIMEOUT)):
                raw = await self._connect_via_relay(relay, token)
        except (*CONNECTION_ERRORS, PeerUnreachable, h11.ProtocolError) as error:
            _log.info("Could not accept a connection through the relay at %s: %s", relay, error)
            return
        self._nursery.start_soon(self._serve, raw, relay)

    async def accept(self, stream: trio.SocketStream) -> None:
        """Serve a connection to this site's port, which is either for the service or for the first swarm's node."""
        source, greeting = get_remote_ip_for_rate_limiting(stream.socket), b""
        with (
            suppress(*CONNECTION_ERRORS),
            trio.move_on_after(timeouts.adapt(REQUEST_TIMEOUT)) as scope,
            self._unauthenticated.hold(source, scope.cancel),
        ):
            await self._connection_rate.wait(source)
            greeting = await _peek_at_greeting(stream)
        if ALPN_SITE in greeting:
            raw = socket.socket(fileno=stream.socket.detach())
            _tune(raw)
            await self._serve(raw, source)
        elif greeting and self.first_swarm_port is not None:
            with suppress(*CONNECTION_ERRORS):
                enable_keepalive(stream.socket)
                async with await _connect_to_loopback_as(source, self.first_swarm_port) as node:
                    await copy_both_ways(stream, node)

    async def _serve(self, raw: socket.socket, source: str) -> None:
        def handshake() -> tuple[SecureSocket, bytes | None]:
            try:
                timeout = timeouts.adapt(timeouts.HANDSHAKE)
                secure = self._dialer.pins.wrap_socket(raw, server=True, timeout=timeout)
            except OSError:
                raw.close()
                raise
            return secure, account_from_certificate(secure.certificate or b"")

        try:
            with (
                trio.move_on_after(timeouts.adapt(REQUEST_TIMEOUT)) as scope,
                self._unauthenticated.hold(source, scope.cancel),
            ):
                secure, address = await trio.to_thread.run_sync(handshake, abandon_on_cancel=True)
                if address is None:
                    secure.close()
                elif secure.protocol == ALPN_SITE_RELAY:
                    self.relay.handle_connection(secure)
                else:
                    async with Channel(secure, site_id(address)) as channel:
                        await self._dispatch(channel, source, scope)
        except (*CONNECTION_ERRORS, SwarmError) as error:
            _log.debug("A connection from %s ended: %r", source, error)
        except Exception:  # One request must not stop the service.
            _log.error("Unexpected error in a request from %s\n%s", source, format_escaped_traceback())

    async def _dispatch(self, channel: Channel, source: str, scope: trio.CancelScope) -> None:
        try:
            request = await channel.receive()
            kind = str(request.get("type"))
            if self.is_in_roster(channel.remote):
                self._unauthenticated.release(scope.cancel)
                self._connection_rate.refund(source)
                scope.deadline = float("inf")
            elif kind not in self.public_handlers:
                raise MessageRefused(f"The key {channel.remote} is not in this consortium's roster.")
            handler = self.handlers.get(kind) or self.public_handlers.get(kind)
            if handler is None:
                raise MessageRefused(
                    "The receiving site does not support the request.", "Upgrade swarmp2p at the receiving site."
                )
            await handler(channel, request)
        except MessageRefused as refusal:
            with trio.move_on_after(timeouts.adapt(timeouts.MESSAGE)):
                await channel.send(error=str(refusal))
                while await channel.stream.receive_some():  # Closing with unread data could discard the refusal.
                    pass


def _tune(raw: socket.socket) -> None:
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    enable_keepalive(raw)


async def _peek_at_greeting(stream: trio.SocketStream) -> bytes:
    """Return the first TLS record, or the first bytes of another protocol, without consuming anything."""
    while True:
        data = await stream.socket.recv(1 << 15, socket.MSG_PEEK)
        length = _TLS_RECORD_HEADER_BYTES + int.from_bytes(data[3:_TLS_RECORD_HEADER_BYTES])
        if not data.startswith(TLS_FIRST_BYTE) or ALPN_SITE in data or len(data) >= length:
            return data
        await trio.sleep(_PEEK_INTERVAL)


async def _connect_to_loopback_as(source: str, port: int) -> trio.SocketStream:
    """Connect from a loopback address that is derived from `source`, so that the node's limits per address still apply."""
    checksum = zlib.crc32(source.encode()).to_bytes(4)
    with suppress(OSError):  # Only Linux treats the whole range as local.
        local = f"127.{checksum[0] | 128}.{checksum[1]}.{checksum[2] % 254 + 1}"
        return await trio.open_tcp_stream("127.0.0.1", port, local_address=local)
    return await trio.open_tcp_stream("127.0.0.1", port)


def _endpoints_in_manifest(store: DocumentStore) -> dict[SiteId, list[Endpoint]]:
    endpoints: dict[SiteId, list[Endpoint]] = {}
    for text in dict.fromkeys((*store.site.first_swarm.rpc, *store.site.first_swarm.bootstrap)):
        if text.startswith("/") and (key := public_key_from_multiaddr(text)) is not None:
            endpoint = host_and_port(parse_dial_address(text.partition("/p2p/")[0]))
            endpoints.setdefault(site_id(address_from_public_key(key)), []).append(endpoint)
    return endpoints
