"""The link between a libp2p host and its member's dialer. Each gives the other the routes and addresses that it knows.

For libp2p, routes are written as multiaddrs. `/ip4/…/tcp/443/tls` is libp2p inside TLS, and
`/ip4/…/tcp/443/p2p/<relay>/p2p-circuit` is a relayed connection, which has no relay's peer ID at a standalone relay. Both
start with TLS, because some proxies allow nothing else.
"""

import math
import socket
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import swarmp2p.common.name_servers  # noqa: F401

import trio
from libp2p.peer.id import ID
from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from swarmp2p import timeouts
from swarmp2p.common.happy_eyeballs import CONNECTION_ATTEMPT_DELAY
from swarmp2p.core.errors import PeerUnreachable
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange.tls import ALPN_HTTP, ALPN_LIBP2P, SecureStream
from swarmp2p.dataplane.content.exchange.tls_client import SocketDialer
from swarmp2p.dataplane.dialing.dialer import Dialer, Path, Relay
from swarmp2p.dataplane.dialing.relay_access import HostAndPort, RelayPass
from swarmp2p.dataplane.dialing.relay_protocol import CALL_TOKEN_LENGTH
from swarmp2p.dataplane.dialing.sockets import MemberOfflineError, format_host_port_and_proxy, proxy_url_for
from swarmp2p.dataplane.network.addresses import format_host_port, host_and_port, is_relayed_multiaddr, tcp_multiaddr
from swarmp2p.dataplane.network.host import NOT_CONNECTED_TEXT, Libp2pHost
from swarmp2p.dataplane.network.interface import Stream
from swarmp2p.dataplane.network.peer_ids import account_address_from_peer_id
from swarmp2p.dataplane.relay.server import REVERSE_DIAL_PROTOCOL_ID, ConnectionAndRpcRelay

MAX_RELAYS_TRIED = 4
"""The maximum number of connected nodes that are asked to relay to one member."""
_OFFLINE_MEMBER_RETRY_DELAY = 15.0
"""Seconds before a relay is asked again for a member that it could not reach, unless `Activity.is_absent`."""


class ProxyAndRelayRouter:
    """The `IndirectRouteProvider` of a host, and the `Neighbors` of its dialer.

    Args:
        host: This peer's libp2p host.
        dialer: This peer's dialer.
        relay: This peer's own relay, to which members that cannot be dialed connect back.
        on_connection: Serves a relayed inbound connection as if it had arrived at this peer's port.
    """

    relay_protocol = ALPN_HTTP

    def __init__(
        self,
        host: Libp2pHost,
        dialer: Dialer,
        relay: ConnectionAndRpcRelay,
        on_connection: Callable[[socket.socket], None],
    ) -> None:
        self._host = host
        self._dialer = dialer
        self._relay = relay
        self._on_connection = on_connection
        self._offline: dict[tuple[Relay, Address], tuple[float, str]] = {}
        """For each relay and member, the time until which the member is assumed to be offline, and the relay's message."""
        self._relayed_links: set[Address] = set()
        """The members to which this host has last opened a libp2p connection that passes through a relay."""
        host.neighbours.handle(REVERSE_DIAL_PROTOCOL_ID, self._handle_incoming_call)
        host.bootstrap.on_address = lambda key, multiaddr: dialer.book.add(key, [host_and_port(multiaddr)])
        dialer.book.on_added.append(host.bootstrap.wake)
        dialer.neighbors = self
        dialer.on_direct = self._replace_relayed_link

    # For the dialer

    def addresses_of(self, key: Address) -> Sequence[HostAndPort]:
        return [host_and_port(multiaddr) for multiaddr in self._host.bootstrap.addresses(key)]

    def relays_to(self, key: Address) -> Sequence[Relay]:
        nodes = [relay for relay in self._nodes_that_relay_to(key) if not self._host.activity.is_absent(key, relay)]
        return [*self._dialer.book.relays, *nodes]

    def _nodes_that_relay_to(self, key: Address) -> list[Address]:
        return [node for node in self._host.relays() if node != key and self._dialer.can_relay(node)][:MAX_RELAYS_TRIED]

    def reverse_dialer(self, key: Address) -> Callable[[], Awaitable[socket.socket]] | None:
        return partial(self._relay.reverse_dial, key) if self._host.can_dial_us(key) else None

    # For the content exchange

    def content_routes(self, peer: Address, addresses: Sequence[HostAndPort]) -> Sequence[SocketDialer]:
        """Return the dialer's routes to a member, which has named `addresses` on an authenticated connection."""
        return [route.open for route in self._dialer.routes(peer, addresses)]

    def path_to(self, member: Address) -> Path:
        """Return whether the traffic with a connected member passes through a relay."""
        is_dialed = member in self._host.relays() or self._host.can_dial_us(member)
        return self._dialer.path_to(member) or ("direct" if is_dialed else "relayed")

    # For libp2p

    def routes_to(self, peer_id: ID, multiaddrs: Sequence[Multiaddr]) -> Sequence[Multiaddr]:
        """Return a node's further addresses from the address book, then the routes through a proxy and through relays."""
        key = account_address_from_peer_id(peer_id)
        known = [*map(host_and_port, multiaddrs)]
        stored = [] if key is None else self._dialer.book.addresses(key)
        further = [multiaddr for item in stored if item not in known for multiaddr in _to_multiaddr(item)]
        proxied = [Multiaddr(f"{item}/tls") for item in (*multiaddrs, *further) if proxy_url_for(*host_and_port(item))]
        relays: list[Relay] = [] if key is None else [*self._dialer.book.relays, *self._nodes_that_relay_to(key)]
        return [*further, *proxied, *(self._circuit_address(relay, peer_id) for relay in relays)]

    def _circuit_address(self, relay: Relay, peer_id: ID) -> Multiaddr:
        if isinstance(relay, RelayPass):
            return Multiaddr(f"{tcp_multiaddr(*relay.endpoints[0])}/p2p-circuit/p2p/{peer_id}")
        relay_address = self._host.bootstrap.addresses(relay)[0]
        return Multiaddr(f"{relay_address}/p2p/{self._host.bootstrap.peer_id_of(relay)}/p2p-circuit/p2p/{peer_id}")

    async def dial(self, route: Multiaddr) -> trio.abc.Stream:
        """Open a TLS stream for libp2p over a proxied or relayed route. The libp2p handshake then proves the key."""
        host, port = host_and_port(route)
        if not is_relayed_multiaddr(route):
            raw = await self._dialer.open_proxy_tunnel(host, port)
            return SecureStream(await self._dialer.secure(raw, None, ALPN_LIBP2P, host))
        ids = [ID.from_base58(str(value)) for protocol, value in route.items() if protocol.name == "p2p"]
        *nodes, member = filter(None, map(account_address_from_peer_id, ids))
        passes = (relay for relay in self._dialer.book.relays if relay.endpoints[0][1] == port)
        relay = nodes[0] if nodes else next(item for item in passes if self._circuit_address(item, ids[-1]) == route)
        secure = await self._dialer.secure(await self._call(relay, member), member, ALPN_LIBP2P)
        self._dialer.confirm(member, secure)
        self._relayed_links.discard(member)
        if self._dialer.is_relayed(secure):
            self._relayed_links.add(member)
        return SecureStream(secure)

    async def _call(self, relay: Relay, member: Address) -> socket.socket:
        if self._host.address > member:
            # Let the member with the lower address call first. Otherwise both would call at the same moment.
            await trio.sleep(CONNECTION_ATTEMPT_DELAY)
            if member in self._host.connected():
                raise PeerUnreachable("no relayed connection is needed, because the remote member is already connected")
        node = None if isinstance(relay, RelayPass) else relay
        until, message = self._offline.get((relay, member), (-math.inf, ""))
        if trio.current_time() < until or (node and self._host.activity.is_absent(member, node)):
            raise PeerUnreachable(message)
        try:
            return await self._dialer.call(relay, member)
        except MemberOfflineError as error:
            delay = timeouts.scale_for_latency(_OFFLINE_MEMBER_RETRY_DELAY)
            self._offline[relay, member] = trio.current_time() + delay, str(error)
            if node and NOT_CONNECTED_TEXT in str(error) and member not in self._host.connected():
                self._host.activity.record_absent(member, node)
            raise

    def _replace_relayed_link(self, member: Address) -> None:
        if member in self._relayed_links:
            self._relayed_links.remove(member)
            self._host.reconnect(member)

    def describe(self, route: Multiaddr) -> str:
        """Return a human-readable description of `route`."""
        host, port = host_and_port(route)
        if is_relayed_multiaddr(route):
            return f"the relay {format_host_port(host, port)}"
        return format_host_port_and_proxy(host, port)

    async def _handle_incoming_call(self, stream: Stream, caller: str) -> None:
        """Handle a relay's notification that another member wants to connect, by connecting back with its token."""
        relay = account_address_from_peer_id(ID.from_base58(caller))
        token = bytearray()
        with trio.fail_after(timeouts.adapt(timeouts.STREAM)):
            while len(token) < CALL_TOKEN_LENGTH and (
                data := await stream.receive_some(CALL_TOKEN_LENGTH - len(token))
            ):
                token += data
        if relay is not None and self._host.bootstrap.addresses(relay) and token.isalnum():
            await self._dialer.answer(relay, token.decode("ascii"), self._on_connection)


def _to_multiaddr(endpoint: HostAndPort) -> list[Multiaddr]:
    """Return the multiaddr of an address that another site has named, or none if it is invalid."""
    try:
        return [tcp_multiaddr(*endpoint)]
    except (ValueError, MultiaddrError):
        return []
