"""The connection between the content exchange and the network: libp2p streams and direct TLS connections."""

import logging
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial

import trio
from multiaddr import Multiaddr

from swarmp2p import timeouts
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.errors import MessageRefused, PeerUnreachable
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange import (
    CONTENT_PROTOCOL,
    Endpoint,
    LiveRegistry,
    MemberMessageHandler,
    TlsConnectionPool,
    TlsServer,
)
from swarmp2p.dataplane.content.exchange.tls import ALPN_LIBP2P, ALPN_VALIDATOR, SecureSocket, SecureStream
from swarmp2p.dataplane.content.interface import ContentStore
from swarmp2p.dataplane.dialing.dialer import Dialer
from swarmp2p.dataplane.dialing.relay_listener import RelayListener
from swarmp2p.dataplane.network.addresses import host_and_port
from swarmp2p.dataplane.network.bootstrap import MAX_CONCURRENT_DIALS
from swarmp2p.dataplane.network.host import Libp2pHost
from swarmp2p.dataplane.network.interface import Host, Stream
from swarmp2p.dataplane.network.peer_ids import account_from_certificate
from swarmp2p.dataplane.network.tls_endpoint_info import (
    TLS_ENDPOINT_PROTOCOL_ID,
    TlsCertificateAndAddresses,
    receive_tls_endpoint_info,
    send_tls_endpoint_info,
)
from swarmp2p.dataplane.relay.routes import ProxyAndRelayRouter
from swarmp2p.dataplane.relay.server import REVERSE_DIAL_PROTOCOL_ID, ConnectionAndRpcRelay
from swarmp2p.dataplane.relay.stream_splicing import RelayLimits

_log = logging.getLogger(__name__)


class FileTransferHostAdapter:
    """An adapter through which the file transfer protocol (the content exchange) uses the streams of a network `Host`."""

    def __init__(self, host: Host) -> None:
        self._host = host

    async def open(self, peer: Address) -> Stream:
        return await self._host.open_stream(peer, CONTENT_PROTOCOL)

    def reachable(self) -> list[Address]:
        return sorted(self._host.connected())


class TlsConnectionManager:
    """A member's TLS server, which shares its host's port, and its TLS connections to other members.

    Use `open_tls_connection_manager` to create one.

    Args:
        host: The libp2p host whose port is shared.
        dialer: This member's dialer.
        limits: The limits on traffic that is relayed for other members.
    """

    def __init__(self, host: Libp2pHost, dialer: Dialer, limits: RelayLimits | None = None) -> None:
        self.host = host
        self.dialer = dialer
        self._certificate = dialer.certificate
        self._pins = pins = dialer.pins
        pins.identify = account_from_certificate
        host.notices.forwards_calls = limits is None or limits.max_pairs > 0
        self.server = TlsServer(pins)
        self.relay = ConnectionAndRpcRelay(self._send_relay_call, host.is_known_member, limits=limits)
        self.server.connection_rate = self.relay.connection_rate = host.connection_rate
        self._serve_relayed = partial(self.server.handle_connection, relayed=True)
        self._listener: RelayListener | None = None
        self._unserved: frozenset[Address] = frozenset()
        router = ProxyAndRelayRouter(host, dialer, self.relay, self._serve_relayed)
        self.path_to = router.path_to
        self.links = TlsConnectionPool(
            dialer,
            self._exchange_greetings,
            can_greet=lambda peer: peer in host.connected(),
            needs_no_greeting=self._needs_no_greeting,
        )
        self.on_message: MemberMessageHandler | None = None
        """The handler for direct messages from members, or None if none is registered yet."""
        self.on_validator_tunnel: Callable[[SecureSocket], None] = SecureSocket.close
        """The handler that takes over a connection to this member's validator. It has yet to check the other key."""
        host.handle(TLS_ENDPOINT_PROTOCOL_ID, self._handle_greeting)
        host.set_tls_handler(self.server.handle_connection)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Relay connections for other members until cancelled."""
        token = trio.lowlevel.current_trio_token()

        def hand_over(tls_socket: SecureSocket, relayed: bool) -> None:
            try:
                trio.from_thread.run_sync(self._dispatch_connection, tls_socket, relayed, trio_token=token)
            except trio.RunFinishedError:
                tls_socket.close()

        def adopt(member: Address, sock: socket.socket) -> None:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(self.dialer.adopt, member, sock)

        self.server.on_other_protocol = hand_over
        self.server.on_admitted = adopt
        await self.relay.run(task_status=task_status)

    async def listen_at_relays(self, *, takes_guests: bool, task_status: trio.TaskStatus[None]) -> None:
        """Take calls through the swarm's standalone relays, until cancelled. See `RelayListener`."""
        self._listener = RelayListener(self.dialer, self.host.address, self._serve_relayed, takes_guests=takes_guests)
        task_status.started()
        await self._listener.run()

    def _dispatch_connection(self, tls_socket: SecureSocket, relayed: bool) -> None:
        if tls_socket.protocol == ALPN_LIBP2P:
            self.host.accept_connection(SecureStream(tls_socket), dialled_here=not relayed)
        elif tls_socket.protocol == ALPN_VALIDATOR:
            self.on_validator_tunnel(tls_socket)
        else:
            self.relay.handle_connection(tls_socket)

    async def _send_relay_call(self, member: Address, token: bytes) -> None:
        stream = await self.host.open_stream(member, REVERSE_DIAL_PROTOCOL_ID)
        try:
            await stream.send_all(token)
        except trio.BrokenResourceError as error:
            raise PeerUnreachable(f"The connection to member 0x{member.hex()} was lost.") from error
        finally:
            await stream.aclose()

    def serve(self, store: ContentStore, live: LiveRegistry) -> None:
        """Start serving other members the files in `store`, and the parts of the model that are still being merged
        (`live`).
        """
        self.server.start(store, live, self._dispatch_message)

    def _dispatch_message(self, member: Address, topic: str, message: bytes) -> bool:
        handler = self.on_message
        return handler is not None and handler(member, topic, message)

    def set_members(self, members: frozenset[Address], unserved: frozenset[Address] = frozenset()) -> None:
        """Allow connections with `members` only, and close all others. Relays still forward the calls of the `unserved`."""
        self._unserved = unserved
        self._pins.retain(members)
        self.links.retain(members)
        self.server.retain(members)
        if self._listener is not None:
            self._listener.set_members(members | unserved)

    def _build_greeting(self) -> TlsCertificateAndAddresses:
        """Return the greeting that tells another member how to connect over TLS: this member's certificate and its TLS
        server's addresses, which are those of the libp2p host.
        """
        addresses = [host_and_port(Multiaddr(multiaddr)) for multiaddr in self.host.multiaddrs()]
        return self._certificate, tuple(dict.fromkeys(addresses))

    def _needs_no_greeting(self, member: Address) -> bool:
        return member in self.host.neighborhood.order and not self.host.notices.sends_no_notices(member)

    async def _exchange_greetings(self, peer: Address) -> Endpoint | None:
        if (
            peer not in self.host.connected()
        ):  # TLS has failed. A session may work, and its streams can carry content too.
            neighborhood = self.host.neighborhood
            unmet = sum(map(neighborhood.wants, neighborhood.listed - self.host.connected()))
            if peer in neighborhood.listed and unmet < MAX_CONCURRENT_DIALS:
                self.host.request_session(peer)
            return None
        try:
            with trio.fail_after(timeouts.allow_for_queues(timeouts.HANDSHAKE)):
                stream = await self.host.open_stream(peer, TLS_ENDPOINT_PROTOCOL_ID)
                try:
                    await send_tls_endpoint_info(stream, self._build_greeting())
                    certificate, addresses = await receive_tls_endpoint_info(stream, peer)
                finally:
                    await stream.aclose()
        except (MessageRefused, PeerUnreachable, OSError, trio.BrokenResourceError, trio.TooSlowError) as error:
            _log.info("Could not get the TLS certificate and addresses of member 0x%s: %s", peer.hex(), error)
            return None
        if peer in self._unserved:
            return None
        self.dialer.book.add(peer, addresses)
        return Endpoint(certificate, addresses)

    async def _handle_greeting(self, stream: Stream, peer: Address) -> None:
        with trio.fail_after(timeouts.allow_for_queues(timeouts.HANDSHAKE)):
            try:
                certificate, addresses = await receive_tls_endpoint_info(stream, peer)
            except MessageRefused as refusal:
                _log.info("Rejected the TLS certificate and addresses of member 0x%s: %s", peer.hex(), refusal)
                return
            if peer in self._unserved:
                return
            self.dialer.book.add(peer, addresses)
            self.links.update_endpoint(peer, Endpoint(certificate, addresses))
            await send_tls_endpoint_info(stream, self._build_greeting())


@asynccontextmanager
async def open_tls_connection_manager(
    host: Libp2pHost, secret: bytes, limits: RelayLimits | None = None, dialer: Dialer | None = None
) -> AsyncIterator[TlsConnectionManager]:
    """Run a `TlsConnectionManager` on the host's port for the duration of the block.

    Args:
        host: The libp2p host whose port is shared.
        secret: The member's 32-byte private key, which signs the certificate.
        limits: The limits on traffic that is relayed for other members.
        dialer: The member's dialer, if it was needed before the host was open.
    """
    exchange = TlsConnectionManager(host, dialer or Dialer(secret), limits)
    try:
        with unwrapped():
            async with trio.open_nursery() as nursery:
                await nursery.start(exchange.run)
                yield exchange
                nursery.cancel_scope.cancel()
    finally:
        exchange.links.close()
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(exchange.server.close)
