"""The libp2p implementation of `Host`, using TCP, Noise and Yamux, with connections restricted to members."""

import contextlib
import logging
import math
import secrets
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import swarmp2p.common.name_servers  # noqa: F401

import trio
from libp2p import new_host
from libp2p.abc import IHost, INetConn, INetStream, INetwork, INotifee
from libp2p.crypto.x25519 import create_new_key_pair
from libp2p.custom_types import TProtocol
from libp2p.exceptions import BaseLibp2pError
from libp2p.io.trio import TrioTCPStream
from libp2p.network.config import ConnectionConfig, RetryConfig
from libp2p.network.connection import swarm_connection
from libp2p.peer.id import ID
from libp2p.peer.peerinfo import info_from_p2p_addr
from libp2p.security.noise.transport import PROTOCOL_ID as NOISE
from libp2p.security.noise.transport import Transport as NoiseTransport
from libp2p.security.security_multistream import SecurityMultistream
from libp2p.stream_muxer.yamux.yamux import PROTOCOL_ID as YAMUX
from libp2p.stream_muxer.yamux.yamux import Yamux
from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from swarmp2p import timeouts
from swarmp2p.common.happy_eyeballs import race_connection_attempts
from swarmp2p.common.locks import exclude_descriptor_from_forks
from swarmp2p.core.errors import ConfigError, PeerUnreachable
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.addresses import (
    addresses_to_announce,
    check_can_listen,
    fill_in_port_if_bindable,
    fill_in_unspecified_port,
    host_and_port,
    parse_announce_address,
    parse_listen_address,
)
from swarmp2p.dataplane.network.agent_version import announce_own_version, request_release
from swarmp2p.dataplane.network.bootstrap import MAX_DIAL_SLOT_HANDSHAKE_SECONDS, Bootstrap
from swarmp2p.dataplane.network.gossip import GossipTopicService
from swarmp2p.dataplane.network.heartbeat import PING_INTERVAL
from swarmp2p.dataplane.network.interface import (
    NOT_CONNECTED_TEXT,
    Messages,
    NetworkStatus,
    ProtocolRefusedError,
    Release,
    Stream,
    StreamHandler,
    Validator,
)
from swarmp2p.dataplane.network.libp2p_patches import (
    ConnectionGate,
    disable_auto_connect,
    disable_auto_identify,
    disable_yamux_pings,
    end_inbound_tasks_on_close,
    make_yamux_cancel_and_deadlock_safe,
    patch_yamux_to_batch_window_updates,
    prefer_live_connections,
    reset_streams_on_handler_errors,
    run_service_isolating_task_errors,
    scale_libp2p_timeouts,
    use_private_random_numbers,
)
from swarmp2p.dataplane.network.libp2p_stream import Libp2pStream
from swarmp2p.dataplane.network.limits import (
    limit_inbound_handshakes,
    limit_non_member_connections,
    limit_protocol_negotiation_size,
)
from swarmp2p.dataplane.network.neighbor_notices import NEIGHBORS_PROTOCOL_ID, NoticeExchange
from swarmp2p.dataplane.network.neighborhood import Links, Neighborhood
from swarmp2p.dataplane.network.peer_ids import (
    account_address_from_peer_id,
    libp2p_key_pair_from_secret,
    parse_peer_info,
    peer_id_of,
)
from swarmp2p.dataplane.network.sessions import Session
from swarmp2p.dataplane.network.tcp import (
    IDLE_PING_INTERVAL,
    ConnectedSocketCallback,
    TcpTransport,
    share_libp2p_port_with_tls,
)

_log = logging.getLogger(__name__)


class Libp2pNonMemberConnections:
    """The libp2p implementation of connections to non-members, such as IPFS nodes. `Libp2pHost` creates it."""

    def __init__(self, host: IHost, gate: ConnectionGate) -> None:
        self._host = host
        self._network: Any = host.get_network()
        self._gate = gate
        gate.is_connected = lambda peer_id: bool(self._network.get_connections(peer_id))

    def admit_visitors(self, most: int) -> None:
        self._gate.max_visitors = most

    def is_member(self, peer_id: str) -> bool:
        return self._gate.is_member(ID.from_base58(peer_id))

    def connected(self) -> list[str]:
        return [str(peer_id) for peer_id, connections in self._network.get_connections_map().items() if connections]

    async def visit(self, multiaddr: str) -> str:
        address, peer_id = _parse_node_address(multiaddr)
        self._gate.guests.add(peer_id)
        if self._network.get_connections(peer_id):
            return str(peer_id)
        try:
            with trio.fail_after(timeouts.scale_for_latency(timeouts.DIAL_IPFS)):
                await self._network.dial_addr(address, peer_id)
        except (BaseLibp2pError, OSError, trio.TooSlowError, RuntimeError, ValueError) as error:
            raise PeerUnreachable(
                f"Could not connect to the node at {multiaddr}: {error!r}.", "Check the address."
            ) from error
        return str(peer_id)

    async def open_stream(self, peer_id: str, protocol: str) -> Stream:
        id_ = ID.from_base58(peer_id)
        if not self._network.get_connections(id_):
            raise PeerUnreachable(f"The node {peer_id} is not connected.")
        return await _open_stream(self._host, id_, protocol, peer_id)

    def handle(self, protocol: str, handler: Callable[[Stream, str], Awaitable[None]]) -> None:
        _set_stream_handler(self._host, protocol, lambda stream, peer_id: handler(stream, str(peer_id)))


async def _open_stream(host: IHost, peer_id: ID, protocol: str, display_name: str) -> Libp2pStream:
    try:
        with trio.fail_after(timeouts.allow_for_queues(timeouts.STREAM)):
            return Libp2pStream(await host.new_stream(peer_id, [TProtocol(protocol)]))  # type: ignore[arg-type]
    except (BaseLibp2pError, OSError, trio.TooSlowError, EOFError, RuntimeError) as error:
        is_refused = "not supported" in str(error.__cause__)  # py-libp2p has no exception type for this.
        error_type = ProtocolRefusedError if is_refused else PeerUnreachable
        raise error_type(f"Could not open a {protocol} stream to {display_name}: {error!r}.") from error


def _set_stream_handler(host: IHost, protocol: str, handler: Callable[[Libp2pStream, ID], Awaitable[None]]) -> None:
    async def serve(raw: INetStream) -> None:
        stream = Libp2pStream(raw)  # type: ignore[arg-type]
        try:
            await handler(stream, raw.muxed_conn.peer_id)
        except Exception as error:
            _log.info("Could not handle an incoming %s stream: %r", protocol, error)
        finally:
            await stream.aclose()

    host.set_stream_handler(TProtocol(protocol), serve)


def _parse_node_address(text: str) -> tuple[Multiaddr, ID]:
    hint = "Use the address that `ipfs id` prints, such as /ip4/192.0.2.7/tcp/4001/p2p/12D3Koo…."
    info = parse_peer_info(text, "a node", hint)
    if not info.addrs or not str(info.addrs[0]):
        raise ConfigError(f"The node address {text!r} has a peer ID but no host and port.", hint)
    return info.addrs[0], info.peer_id


def silence_libp2p_logging() -> None:
    """Silence py-libp2p, which logs every failed dial with a traceback. `status()` reports the failures that matter."""
    logger = logging.getLogger("libp2p")
    logger.setLevel(logging.CRITICAL)
    if not logger.handlers:
        logger.addHandler(logging.NullHandler())
    # One module logs to the root logger, and its first message would configure logging for the whole application.
    swarm_connection.logging = logger  # type: ignore[assignment, attr-defined]


MAX_CONNECTIONS = 900
"""The connection limit. It allows for two libp2p connections and one arriving TLS connection for each of 256 members.

py-libp2p's own limit is 250 inbound connections.
"""
MAX_PINGS_PER_SECOND = 2.0
"""The rate above which a host with many sessions lengthens its ping interval."""
ACCEPTOR_PING_DELAY = 1.0
"""Seconds by which the side that accepted a connection pings later, so that usually only the other side pings."""
SESSION_CLEANUP_TIMEOUT = 0.5
"""Seconds that py-libp2p gets to notice by itself that a connection has ended."""
CONNECTION_SHUTDOWN_TIMEOUT = 2.0
"""Seconds that the listeners and connections of a host may take to close."""


class Libp2pHost:
    """A peer's network endpoint (`Host`) for gossip and streams, implemented with libp2p. Create it with `open_host`."""

    def __init__(self, host: IHost, nursery: trio.Nursery, gate: ConnectionGate, transport: TcpTransport) -> None:
        self._transport = transport
        self._host = host
        self._network: Any = host.get_network()
        self._nursery = nursery
        self._gate = gate
        address = account_address_from_peer_id(host.get_id())
        if address is None:
            raise ConfigError("The libp2p host key must be a secp256k1 key.")
        self.address: Address = address
        self.neighborhood = Neighborhood(address)
        self._gossip = GossipTopicService(host, self.is_member, gate.is_member, self.neighborhood)
        self.activity = gate.activity
        self.bootstrap = Bootstrap(host, gate.admits, self.activity, self.neighborhood)
        self.neighbours = Libp2pNonMemberConnections(host, gate)
        self.notices = NoticeExchange(self, self.neighborhood)
        self.has_standalone_relay: Callable[[], bool] = bool
        self._work_streams: WeakKeyDictionary[Libp2pStream, Address] = WeakKeyDictionary()
        self._releases: dict[Session, tuple[Address, Release]] = {}
        self.connection_rate = gate.connection_rate
        self._network.register_notifee(_ConnectionEventListener(self))

    @property
    def peer_id(self) -> str:
        return str(self._host.get_id())

    def multiaddrs(self) -> list[str]:
        return [str(multiaddr) for multiaddr in self._host.get_addrs()]

    def bound_endpoints(self) -> list[tuple[str, int]]:
        """Return the addresses of the listening sockets, which can be wildcards and can differ from the announced ones."""
        return [item.socket.getsockname()[:2] for group in self._network.listeners.values() for item in group.listeners]

    def set_tls_handler(self, handler: ConnectedSocketCallback) -> None:
        """Share the listening port: pass inbound connections that start with TLS to `handler` from now on."""
        self._transport.tls_handler = handler

    def accept_connection(self, stream: trio.abc.Stream, *, dialled_here: bool) -> None:
        """Accept an inbound libp2p connection that arrived through a relay or inside TLS.

        `dialled_here` indicates that the remote side reached this host's own port.
        """

        async def serve() -> None:
            connection = TrioTCPStream(stream)  # type: ignore[arg-type]
            connection.dialled_here = dialled_here  # type: ignore[attr-defined]
            try:
                await self._network._handle_inbound_connection(connection, None)
            except Exception as error:
                _log.info("Could not accept an incoming libp2p connection: %r", error)

        self._nursery.start_soon(serve)

    def add_relays(self, multiaddrs: Iterable[str]) -> None:
        """Stay connected to relay nodes that are not members. Raise `ConfigError` if an address cannot be dialed."""
        relay_addresses = [*multiaddrs]
        self.bootstrap.add_addresses(relay_addresses)
        self._gate.guests.update(info_from_p2p_addr(Multiaddr(multiaddr)).peer_id for multiaddr in relay_addresses)

    def relays(self) -> list[Address]:
        """Return the connected nodes whose ports can be dialed, and which can therefore relay. Non-members come first."""
        return sorted(self.bootstrap.dialable_nodes(), key=self.is_member)

    def can_dial_us(self, address: Address) -> bool:
        """Return whether a member is connected and has dialed this host's port."""
        return address in self.connected() and any(
            account_address_from_peer_id(peer_id) == address for peer_id in self._gate.inbound_peers
        )

    def is_member(self, address: Address) -> bool:
        """Return whether an account may connect as a member. Until the members are set, every account may."""
        return self._gate.members is None or address in self._gate.members

    def is_known_member(self, address: Address) -> bool:
        """Return whether an account is in the swarm's member list. Unlike `is_member`, this is False for everyone until
        the list is set.

        A peer that is still waiting to read the list from the blockchain accepts connections from anyone.
        """
        return self._gate.members is not None and address in self._gate.members

    def set_order(self, order: Sequence[Address]) -> None:
        """Set the members of a sparse swarm, in the order in which they become its hub. Pass none for a small swarm."""
        if order != self.neighborhood.order:
            self.neighborhood.order = order
            self.notices.update()

    def request_session(self, member: Address) -> None:
        """Connect to a member that is not a neighbor, and stay connected for a while."""
        self.neighborhood.request(member, trio.current_time())
        if not self.neighborhood.wants(member):
            self.notices.update()

    def describe_links(self, sessions: Mapping[Address, int]) -> Links:
        dialable = self.bootstrap.dialable_nodes()
        callers = {*filter(None, map(account_address_from_peer_id, self._gate.inbound_peers))}
        has_relay = self.has_standalone_relay() or not all(map(self.is_member, dialable))
        return Links(sessions, dialable, callers, has_relay, self.bootstrap.handshaking_nodes())

    def dial_wanted(self) -> None:
        self.bootstrap.dial_wanted()

    def close_unused_sessions(self, member: Address) -> None:
        """Close the sessions with a member, unless one carries a request."""
        if not any(user == member and not stream.is_closed for stream, user in self._work_streams.items()):
            for connection in self._network.get_connections():
                if account_address_from_peer_id(connection.muxed_conn.peer_id) == member:
                    connection.muxed_conn.secured_conn.session.close()

    def set_members(self, members: frozenset[Address] | None) -> None:
        if members == self._gate.members and self.neighborhood.is_sparse:
            return  # Each member's update would otherwise make this host dial all absent members again.
        self._gate.members = members
        for peer_id in list(self._network.get_connections_map()):
            if not self._gate.admits(peer_id):
                self._nursery.start_soon(self._disconnect, peer_id)
            elif self._gate.is_member(peer_id):
                self._gossip.pubsub.add_member(peer_id)
        self.bootstrap.connection_changed()

    def connection_changed(self, peer_id: ID) -> None:
        """Handle an opened or closed connection. Drop it if the node lost its permission to connect during the
        handshake.
        """
        if self._network.get_connections(peer_id):
            self._gate.mark_connected(peer_id)
            address = account_address_from_peer_id(peer_id)
            if address is not None and (self.is_member(address) or peer_id in self._gate.guests):
                self.activity.wake()
        if not self._gate.admits(peer_id) and self._network.get_connections(peer_id):
            self._nursery.start_soon(self._disconnect, peer_id)
        self.bootstrap.connection_changed()

    async def _disconnect(self, peer_id: ID) -> None:
        _log.info("Disconnecting peer %s because it is no longer a member of the swarm", peer_id)
        with contextlib.suppress(BaseLibp2pError, OSError):
            await self._network.close_peer(peer_id)
        self.bootstrap.connection_changed()

    def start_session(self, connection: INetConn) -> None:
        """Watch a new connection until it ends."""
        with contextlib.suppress(RuntimeError):  # The host has closed.
            self._nursery.start_soon(self._run_session, connection)

    async def _run_session(self, connection: Any) -> None:
        muxer = connection.muxed_conn
        session: Session = muxer.secured_conn.session
        session.muxer = muxer
        session.ping_interval = partial(self._ping_interval, muxer)
        address = account_address_from_peer_id(muxer.peer_id)
        if address is not None:
            self.notices.record_session_change(address, has_begun=True)
            self._nursery.start_soon(self._identify, address, muxer.peer_id, session)
        if address is None or self.bootstrap.connector is None:
            await session.keep_alive()
        else:
            await self.bootstrap.connector.watch_session(address, session)
        with trio.move_on_after(SESSION_CLEANUP_TIMEOUT):
            await connection.event_closed.wait()
        await _close_quietly(connection)
        self._gossip.pubsub.replace_stream_on(muxer)
        if address is not None:
            self.notices.record_session_change(address, has_begun=False)
        self.bootstrap.connection_changed()

    async def _identify(self, address: Address, peer_id: ID, session: Session) -> None:
        """Ask a node for its release, and keep the answer while the session lasts. The next may follow an upgrade."""
        release = await request_release(partial(_open_stream, self._host, peer_id, display_name=str(peer_id)))
        if release is not None:
            self._releases[session] = address, release
            await session.ended.wait()
            del self._releases[session]

    def releases(self) -> dict[Address, Release]:
        """Return the release of each connected node that runs swarmp2p, from its newest session."""
        return dict(self._releases.values())

    def _ping_interval(self, muxer: Any) -> float:
        is_member = self._gate.is_member(muxer.peer_id)
        if not (is_member or muxer.is_initiator_value):
            return math.inf  # The answers would keep a visitor from timing out.
        interval: float = IDLE_PING_INTERVAL
        # A relaying node that is not a member never becomes idle, and must not cause traffic for members that do.
        if not self.activity.is_idle and self.is_member(self.address):
            shortest = max(
                timeouts.scale_for_latency(PING_INTERVAL), len(self._network.connections) / MAX_PINGS_PER_SECOND
            )
            interval = min(interval, shortest)
        return interval if muxer.is_initiator_value else interval + ACCEPTOR_PING_DELAY

    def know(self, multiaddrs: Iterable[str]) -> None:
        self.bootstrap.add_addresses(multiaddrs)

    def connected(self) -> frozenset[Address]:
        return frozenset(address for address in self._connected_accounts() if self.is_member(address))

    def _connected_accounts(self) -> set[Address]:
        """Return the account addresses of all connected nodes that have a secp256k1 key, as swarm members do."""
        connections = self._network.get_connections_map().items()
        return {
            address
            for peer_id, peer_connections in connections
            if peer_connections and (address := account_address_from_peer_id(peer_id)) is not None
        }

    async def wait_connected(self, addresses: Collection[Address]) -> None:
        while not self.connected() >= set(addresses):
            await self._wait_for_change()

    async def wait_disconnected(self, address: Address) -> None:
        while address in self._connected_accounts():
            await self._wait_for_change()

    async def wait_subscribers(self, topic: str, addresses: Collection[Address]) -> None:
        while True:
            peers = self._gossip.pubsub.peer_topics.get(topic, set())
            if {account_address_from_peer_id(peer_id) for peer_id in peers} >= set(addresses):
                return
            await self._wait_for_change()

    async def _wait_for_change(self) -> None:
        # py-libp2p does not report every subscription and disconnection, so also poll.
        with trio.move_on_after(0.05):
            await self.bootstrap.changed.wait()

    async def publish(self, topic: str, data: bytes) -> None:
        await self._gossip.publish(topic, data)

    async def flush_gossip(self) -> None:
        await self._gossip.router.flush()

    def subscribe(self, topic: str, validator: Validator, *, capacity: int = 1024) -> Messages:
        return self._gossip.subscribe(self._nursery, topic, validator, capacity)

    async def open_stream(self, address: Address, protocol: str) -> Stream:
        for peer_id, connections in list(self._network.get_connections_map().items()):
            if connections and self.is_member(address) and account_address_from_peer_id(peer_id) == address:
                break
        else:
            raise PeerUnreachable(
                f"0x{address.hex()} {NOT_CONNECTED_TEXT}.", "The connection is retried automatically."
            )
        return self._track(await _open_stream(self._host, peer_id, protocol, f"0x{address.hex()}"), address, protocol)

    def _track(self, stream: Libp2pStream, member: Address, protocol: str) -> Libp2pStream:
        if protocol != NEIGHBORS_PROTOCOL_ID:
            self._work_streams[stream] = member
        return stream

    def handle(self, protocol: str, handler: StreamHandler) -> None:
        async def serve_member(stream: Libp2pStream, peer_id: ID) -> None:
            peer = account_address_from_peer_id(peer_id)
            if peer is not None and self._gate.is_member(peer_id):
                await handler(self._track(stream, peer, protocol), peer)

        _set_stream_handler(self._host, protocol, serve_member)

    def status(self) -> NetworkStatus:
        return NetworkStatus(
            listening=tuple(self.multiaddrs()),
            connected=self.connected(),
            targets=self.bootstrap.targets(),
            refused=self._gate.refused,
            dropped=self._gossip.dropped,
        )

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run gossip and dialing for the duration of an `async with` block."""
        try:
            async with (
                run_service_isolating_task_errors(self._gossip.pubsub),
                run_service_isolating_task_errors(self._gossip.router),
            ):
                await self._gossip.pubsub.wait_until_ready()
                await self._nursery.start(self.bootstrap.run)
                self._nursery.start_soon(self.notices.run)
                self._nursery.start_soon(self._gossip.router.send_batches)
                with timeouts.assume_queues(lambda: self.neighborhood.is_sparse):
                    yield
        finally:
            self._gossip.pubsub.seen_messages.stop()  # py-libp2p never ends this cache's thread.


class _ConnectionEventListener(INotifee):
    """A libp2p listener that notifies the host of opened and closed connections."""

    def __init__(self, host: Libp2pHost) -> None:
        self._host = host

    async def connected(self, network: INetwork, conn: INetConn) -> None:
        self._host.start_session(conn)
        self._host.connection_changed(conn.muxed_conn.peer_id)

    async def disconnected(self, network: INetwork, conn: INetConn) -> None:
        self._host.connection_changed(conn.muxed_conn.peer_id)

    async def _ignore(self, *_: Any, **__: Any) -> None:
        pass

    opened_stream = closed_stream = listen = listen_close = _ignore


@asynccontextmanager
async def open_host(
    secret: bytes, listen: Sequence[str] = ("/ip4/127.0.0.1/tcp/0",), announce: Sequence[str] = (), *, port: int = 0
) -> AsyncIterator[Libp2pHost]:
    """Run a libp2p host for the duration of an `async with` block.

    Args:
        secret: The member's 32-byte secp256k1 key.
        listen: The TCP addresses to listen on. Port 0 selects the port of the first announced address, or else a free
            port.
        announce: The addresses to give to other members instead of the listening ones.
        port: The port to use in place of port 0 if it is available. It is ignored if `announce` is given.

    Yields:
        The running host.

    Raises:
        ConfigError: An address cannot be listened on or announced.
        PortInUse: A port is taken.
    """
    silence_libp2p_logging()
    patch_yamux_to_batch_window_updates()
    make_yamux_cancel_and_deadlock_safe()
    limit_protocol_negotiation_size()
    disable_yamux_pings()
    announce_own_version()
    addresses = [parse_listen_address(text) for text in listen]
    keys = libp2p_key_pair_from_secret(secret)
    public_addresses = [parse_announce_address(text, str(ID.from_pubkey(keys.public_key))) for text in announce]
    if public_addresses:  # Other members would not reach any other port.
        addresses = [fill_in_unspecified_port(address, host_and_port(public_addresses[0])[1]) for address in addresses]
    elif port:
        addresses = fill_in_port_if_bindable(addresses, port)
    transport = TcpTransport()
    noise = NoiseTransport(keys, noise_privkey=create_new_key_pair().private_key)
    host = new_host(
        key_pair=keys,
        # Offer only Noise. py-libp2p's defaults include plaintext, which lets anyone claim any identity.
        sec_opt={NOISE: noise},
        muxer_opt={TProtocol(YAMUX): Yamux},
        listen_addrs=addresses,
        transports=[transport],
        addrs_factory=lambda listening: public_addresses or addresses_to_announce(listening),
        disable_identify_address_discovery=True,
        connection_config=ConnectionConfig(
            max_connections=MAX_CONNECTIONS,
            high_watermark=MAX_CONNECTIONS,
            inbound_upgrade_timeout=MAX_DIAL_SLOT_HANDSHAKE_SECONDS,
            outbound_upgrade_timeout=MAX_DIAL_SLOT_HANDSHAKE_SECONDS,
        ),
    )
    gate = ConnectionGate()
    network: Any = host.get_network()
    network.retry_config = RetryConfig(max_retries=0)  # `Bootstrap` handles retries and their delays.
    gate.install(network.upgrader)
    share_libp2p_port_with_tls(network.upgrader, transport)
    limit_inbound_handshakes(network.upgrader, gate)
    limit_non_member_connections(network.upgrader, gate)
    reset_streams_on_handler_errors(host)
    end_inbound_tasks_on_close(network)
    use_private_random_numbers()
    prefer_live_connections(network)
    disable_auto_connect(network)
    disable_auto_identify(host)
    scale_libp2p_timeouts(host)
    failure: Exception | None = None
    async with _listen(host, addresses), trio.open_nursery() as nursery:
        libp2p_host = Libp2pHost(host, nursery, gate, transport)
        async with libp2p_host.running():
            try:
                yield libp2p_host
            except Exception as error:
                # Re-raise it below, because each nursery in between would wrap it in an exception group.
                failure = error
            nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure


@asynccontextmanager
async def _listen(host: IHost, addresses: list[Multiaddr]) -> AsyncIterator[None]:
    for address in addresses:
        check_can_listen(address)
    network: Any = host.get_network()
    async with run_service_isolating_task_errors(network):
        try:
            await network.listen(*addresses)
            for listener in (item for group in network.listeners.values() for item in group.listeners):
                exclude_descriptor_from_forks(listener.socket.fileno())
                listener.socket.listen(socket.SOMAXCONN)  # py-libp2p's backlog of 128 overflows at a busy hub.
            if len(host.get_addrs()) == 0:
                raise ConfigError(
                    f"Could not listen on {', '.join(map(str, addresses))}.",
                    "Use an IP address that belongs to this machine.",
                )
            yield
        finally:
            await _close_connections_and_listeners(network)


async def _close_connections_and_listeners(network: Any) -> None:
    """Close all connections and listeners. py-libp2p's listeners are process-wide tasks that outlive a canceled host.

    Remove this workaround when py-libp2p ends them with their host.
    """
    with trio.CancelScope(shield=True), trio.move_on_after(CONNECTION_SHUTDOWN_TIMEOUT):
        async with trio.open_nursery() as nursery:
            for closable in [*network.listeners.values(), *network.get_connections()]:
                nursery.start_soon(_close_quietly, closable)


async def _close_quietly(closable: Any) -> None:
    try:
        await closable.close()
    except Exception as error:
        _log.debug("Could not close the network resource %r: %r", closable, error)


async def find_host_using_same_key(public_key: bytes, multiaddrs: Iterable[str]) -> str | None:
    """Return one of `multiaddrs` at which a running host proves that it has `public_key`, or None if none does in time.

    All addresses are tried at once, and the fastest wins. The check uses a throwaway key. The remote host rejects that
    key, but only after proving its own.
    """
    silence_libp2p_logging()

    async def try_address(text: str) -> str | None:
        with contextlib.suppress(BaseLibp2pError, MultiaddrError, OSError, ValueError, RuntimeError):
            if await _handshake_confirms_peer_id(peer_id_of(public_key), Multiaddr(text.partition("/p2p/")[0])):
                return text
        return None

    with trio.move_on_after(timeouts.scale_for_latency(timeouts.CONNECT)):
        return await race_connection_attempts(
            [partial(try_address, text) for text in multiaddrs], lambda _: None, stagger_delay=0
        )
    return None


async def _handshake_confirms_peer_id(peer_id: ID, address: Multiaddr) -> bool:
    keys = libp2p_key_pair_from_secret(secrets.token_bytes(32))
    noise = NoiseTransport(keys, noise_privkey=create_new_key_pair().private_key)
    connection = await TcpTransport().dial(address)
    try:
        secured = await SecurityMultistream({TProtocol(NOISE): noise}).secure_outbound(connection, peer_id)
        return secured.get_remote_peer() == peer_id
    finally:
        with trio.CancelScope(shield=True), trio.move_on_after(CONNECTION_SHUTDOWN_TIMEOUT):
            await connection.close()
