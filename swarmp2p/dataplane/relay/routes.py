"""The link between a libp2p host and its member's dialer. The dialer learns from it which nodes can relay."""

import socket
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import swarmp2p.common.name_servers  # noqa: F401

import trio
from libp2p.peer.id import ID

from swarmp2p import timeouts
from swarmp2p.common.ticket_format import HostAndPort
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange.tls import ALPN_HTTP
from swarmp2p.dataplane.dialing.dialer import Dialer
from swarmp2p.dataplane.dialing.key_state import Path, Relay
from swarmp2p.dataplane.dialing.relay_protocol import CALL_TOKEN_LENGTH
from swarmp2p.dataplane.network.addresses import host_and_port
from swarmp2p.dataplane.network.host import Libp2pHost
from swarmp2p.dataplane.network.interface import Stream
from swarmp2p.dataplane.network.peer_ids import account_address_from_peer_id
from swarmp2p.dataplane.relay.server import CHAIN_PROTOCOL_ID, REVERSE_DIAL_PROTOCOL_ID, ConnectionAndRpcRelay

MAX_RELAYS_TRIED = 4
"""The maximum number of connected nodes that are asked to relay to one member."""


class ProxyAndRelayRouter:
    """The `Neighbors` of a dialer. Creating it makes the dialer the owner of the host's routes.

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
        host.bootstrap.connector = dialer
        host.handle(CHAIN_PROTOCOL_ID, relay.serve_stream)
        host.neighbours.handle(REVERSE_DIAL_PROTOCOL_ID, self._handle_incoming_call)
        host.bootstrap.on_address = lambda key, multiaddr: dialer.book.add(key, [host_and_port(multiaddr)])
        dialer.book.on_added.append(host.bootstrap.wake)
        host.has_standalone_relay = lambda: bool(dialer.book.relays)
        host.notices.on_changed.append(dialer.record_reconnection)
        dialer.neighbors = self
        dialer.activity = host.activity
        dialer.on_relay_found.append(host.bootstrap.connection_changed)
        dialer.open_http_stream = partial(host.open_stream, protocol=CHAIN_PROTOCOL_ID)

    def addresses_of(self, key: Address) -> Sequence[HostAndPort]:
        return [host_and_port(multiaddr) for multiaddr in self._host.bootstrap.addresses(key)]

    def relays_to(self, key: Address) -> Sequence[Relay]:
        host = self._host
        candidates = host.relays()
        if common := host.neighborhood.common_nodes():
            # Whether a node's port is open is unknown if that node has dialed first.
            members = [node for node in common if node in candidates or host.can_dial_us(node)]
            notices = host.neighborhood.notices
            others = [node for node in candidates if node not in notices or key in notices[node].sessions]
            candidates = sorted(dict.fromkeys([*members, *others]), key=host.is_member)
        nodes = [node for node in candidates if node != key]
        return [*self._dialer.book.relays, *nodes[:MAX_RELAYS_TRIED]]

    def reverse_dialer(self, key: Address) -> Callable[[], Awaitable[socket.socket]] | None:
        return partial(self._relay.reverse_dial, key) if self._host.can_dial_us(key) else None

    def path_to(self, member: Address) -> Path:
        """Return whether the traffic with a connected member passes through a relay."""
        is_dialed = member in self._host.relays() or self._host.can_dial_us(member)
        return self._dialer.path_to(member) or ("direct" if is_dialed else "relayed")

    async def _handle_incoming_call(self, stream: Stream, caller: str) -> None:
        """Handle a relay's notification that another member wants to connect, by connecting back with its token."""
        relay = account_address_from_peer_id(ID.from_base58(caller))
        token = bytearray()
        with trio.fail_after(timeouts.allow_for_queues(timeouts.STREAM)):
            while len(token) < CALL_TOKEN_LENGTH and (
                data := await stream.receive_some(CALL_TOKEN_LENGTH - len(token))
            ):
                token += data
        if relay is not None and self._host.bootstrap.addresses(relay) and token.isalnum():
            await self._dialer.answer(relay, token.decode("ascii"), self._on_connection)
