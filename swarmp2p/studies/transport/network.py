"""Authenticated connections between sites' services, through one port, a proxy or another site's relay.

Every connection is TLS with certificates that the site keys have signed. It begins with one request, whose `type`
selects a handler. A relay forwards the bytes of that TLS session and cannot read them.
"""

import logging
import socket
import zlib
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias

import trio

from swarmp2p import timeouts
from swarmp2p.common.connection_limits import (
    MAX_NEW_CONNECTION_BURST,
    MAX_NEW_CONNECTIONS_PER_SECOND,
    RateLimiter,
    UnauthenticatedConnectionLimiter,
    get_remote_ip_for_rate_limiting,
)
from swarmp2p.common.identity import Key, address_from_public_key, parse_address, public_key_from_multiaddr
from swarmp2p.common.liveness import running_since
from swarmp2p.common.terminal import format_escaped_traceback
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import MessageRefused, PeerUnreachable, SwarmError
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange.tls import SecureSocket
from swarmp2p.dataplane.dialing.address_book import AddressBook
from swarmp2p.dataplane.dialing.dialer import Dialer, NoRouteError, Relay, UnsupportedProtocolError, WrongPeerError
from swarmp2p.dataplane.dialing.relay_listener import RelayListener
from swarmp2p.dataplane.network.addresses import host_and_port, parse_dial_address
from swarmp2p.dataplane.network.peer_ids import account_from_certificate
from swarmp2p.dataplane.network.tcp import TLS_FIRST_BYTE, enable_keepalive
from swarmp2p.dataplane.relay.loopback import CONNECTION_ERRORS, copy_both_ways
from swarmp2p.dataplane.relay.server import ConnectionAndRpcRelay
from swarmp2p.peer.connections.relay_access import compute_relay_limits_for_bandwidth
from swarmp2p.peer.status.status_file import read_status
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
_MAX_REPORTED_FAILURES = 3

Endpoint: TypeAlias = tuple[str, int]
Handler: TypeAlias = Callable[[Channel, dict[str, Any]], Awaitable[None]]
"""A function that answers a request. It refuses by raising `MessageRefused` before it has replied."""


class SiteDialer(Dialer):
    """A site's dialer, which sends requests to the other sites' services."""

    def __init__(self, key: Key, book: AddressBook | None = None) -> None:
        super().__init__(key.secret, book, "first", (ALPN_SITE, ALPN_SITE_RELAY))

    async def request(
        self, site: SiteId, endpoints: Sequence[Endpoint] = (), /, **request: Any
    ) -> tuple[Channel, dict[str, Any]]:
        """Send a request on a new connection, and return the open channel and the reply. Raise `OSError` without a route."""
        try:
            secure = await self.connect(address_of(site), ALPN_SITE, endpoints)
        except NoRouteError as error:
            raise ConnectionError(_describe_failure(error)) from None
        channel = Channel(secure, site)
        try:
            enable_keepalive(secure)
            await channel.send(**request)
            return channel, await channel.receive()
        except BaseException:
            await trio.aclose_forcefully(channel.stream)
            raise


def _describe_failure(error: NoRouteError) -> str:
    reasons: dict[type, str] = {
        WrongPeerError: "another key answers at its address",
        UnsupportedProtocolError: "it does not run `swarmp2p serve`",
    }
    texts = [reasons.get(type(failure)) or str(failure) for failure in error.failures.values()]
    return "; ".join([*dict.fromkeys(texts)][:_MAX_REPORTED_FAILURES]) or "no site with an open port is connected to it"


class SiteNetwork:
    """A site's port, and the `Neighbors` of its dialer.

    Attributes:
        handlers: The handlers for the requests of sites in the roster, by request type.
        public_handlers: The handlers for requests that any key may send, which must authorize them themselves.
        linked_sites: Returns the sites to which this site has a standing connection.
        notify_callee: Asks a linked site to connect to this site's relay with a token.
        first_swarm_port: The loopback port to which all other protocols are forwarded, while the first swarm's node runs.
    """

    relay_protocol = ALPN_SITE_RELAY

    def __init__(self, store: DocumentStore, nursery: trio.Nursery) -> None:
        self._store, self._nursery = store, nursery
        # The first swarm's node stores what it learns in the same home.
        self._dialer = SiteDialer(store.site.key, AddressBook(store.site.home, is_read_only=True))
        self._dialer.neighbors = self
        self._dialer.puncher.is_enabled = store.site.first_swarm.settings.hole_punching
        self.standalone_relays = self._dialer.book.relays
        self._listener = RelayListener(self._dialer, store.site.key.address, self._accept_relayed, takes_guests=True)
        self.handlers: dict[str, Handler] = {}
        self.public_handlers: dict[str, Handler] = {}
        self.linked_sites: Callable[[], Collection[SiteId]] = tuple
        self.notify_callee: Callable[[SiteId, str], Awaitable[None]] | None = None
        self.first_swarm_port: int | None = None
        self._unauthenticated = UnauthenticatedConnectionLimiter(MAX_UNAUTHENTICATED_CONNECTIONS)
        self._connection_rate = RateLimiter(MAX_NEW_CONNECTIONS_PER_SECOND, MAX_NEW_CONNECTION_BURST)
        self._first_swarm_endpoints = _endpoints_in_manifest(store)
        self.relay = ConnectionAndRpcRelay(
            self._notify_callee,
            lambda address: self.is_in_roster(site_id(address)),
            compute_relay_limits_for_bandwidth(PeerSettings().relay_rate),
        )
        nursery.start_soon(self.relay.run)
        nursery.start_soon(self._listener.run)

    def is_in_roster(self, site: SiteId) -> bool:
        """Return whether this site may exchange anything with `site`."""
        return site in self._store.roster.sites

    def endpoints_of(self, site: SiteId) -> Sequence[Endpoint]:
        """Return the addresses that a site has signed, and those that this site's `swarm.toml` has for it."""
        signed = self._store.by_author(SiteAddress).get(site)
        configured = () if signed and site == self._store.site.id else self._first_swarm_endpoints.get(site, ())
        return [*dict.fromkeys([*(signed.endpoints if signed else ()), *configured])]

    def name_members_to_relays(self) -> None:
        """At the founder, tell the relays whose calls to forward. The first swarm may have members outside the roster."""
        site = self._store.site
        if not any(relay.founder == site.key.address for relay in self.standalone_relays):
            return
        members = {*map(address_of, self._store.roster.sites)}
        status = read_status(site.home, site.first_swarm.contract)
        if status is not None and status["running"]:
            members.update(map(parse_address, status["connected"]))
        self._listener.set_members(members)

    # For the dialer

    def addresses_of(self, key: Address) -> Sequence[Endpoint]:
        return self.endpoints_of(site_id(key))

    def relays_to(self, key: Address) -> Sequence[Relay]:
        linked = [address_of(site) for site in self.linked_sites() if self.endpoints_of(site)]
        return [*self.standalone_relays, *(relay for relay in linked if relay != key)]

    def reverse_dialer(self, key: Address) -> Callable[[], Awaitable[socket.socket]] | None:
        if site_id(key) in self.linked_sites() and self.endpoints_of(self._store.site.id):
            return partial(self.relay.reverse_dial, key)
        return None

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
        """Return whether a site's service answers at its own port, or has a standalone relay in place of one."""
        if self.standalone_relays:
            return True
        with suppress(*CONNECTION_ERRORS), trio.fail_after(timeouts.adapt(REQUEST_TIMEOUT)):
            (await self._dialer.connect_to_port(address_of(site), ALPN_SITE)).close()
            return True
        return False

    async def _request_over_any_route(self, site: SiteId, request: dict[str, Any]) -> tuple[Channel, dict[str, Any]]:
        try:
            with trio.fail_after(timeouts.adapt(2 * REQUEST_TIMEOUT)):
                return await self._dialer.request(site, **request)
        except CONNECTION_ERRORS as error:
            raise PeerUnreachable(str(error) or "the connection timed out") from None

    # Inbound connections

    async def _notify_callee(self, address: bytes, token: bytes) -> None:
        assert self.notify_callee is not None
        await self.notify_callee(site_id(address), token.decode())

    async def answer_call(self, relay: SiteId, token: str) -> None:
        """Connect to a relay that has announced a connection for this site, and serve that connection."""
        await self._dialer.answer(
            address_of(relay), token, lambda raw: self._nursery.start_soon(self._serve, raw, relay)
        )

    def _accept_relayed(self, raw: socket.socket) -> None:
        async def accept() -> None:
            async with trio.SocketStream(trio.socket.from_stdlib_socket(raw)) as stream:
                await self.accept(stream, is_relayed=True)

        self._nursery.start_soon(accept)

    async def accept(self, stream: trio.SocketStream, *, is_relayed: bool = False) -> None:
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
            await self._serve(socket.socket(fileno=stream.socket.detach()), source)
        elif greeting and self.first_swarm_port is not None:
            with suppress(*CONNECTION_ERRORS):
                enable_keepalive(stream.socket)
                async with await _connect_to_loopback_as(source, self.first_swarm_port) as node:
                    await copy_both_ways(stream, node)
        elif greeting and is_relayed:
            await self._forward_to_separate_node(stream)

    async def _forward_to_separate_node(self, stream: trio.SocketStream) -> None:
        """Pass a call on to a node that runs beside this service, because a relay knows both by the same key."""
        site = self._store.site
        if running_since(site.home) is None:
            return
        for endpoint in AddressBook(site.home, is_read_only=True).addresses(site.key.address):
            with suppress(*CONNECTION_ERRORS):
                with trio.fail_after(timeouts.adapt(timeouts.HANDSHAKE)):
                    node = await trio.open_tcp_stream(*endpoint)
                break
        else:
            return
        with suppress(*CONNECTION_ERRORS):
            enable_keepalive(stream.socket)
            async with node:
                await copy_both_ways(stream, node)

    async def _serve(self, raw: socket.socket, source: str) -> None:
        def handshake() -> tuple[SecureSocket, bytes | None]:
            try:
                _tune(raw)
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
