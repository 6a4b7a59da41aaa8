"""Network transport and scheduling for content transfers.

This module connects the content exchange to the network, limits concurrent transfers on fast links, and divides the
chunks that several members need from one slow member among them.
"""

import logging
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from functools import partial

import trio
from multiaddr import Multiaddr

from swarmp2p import timeouts
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.errors import MessageRefused, PeerUnreachable
from swarmp2p.core.model_slices import slice_aggregator_at_rank, slices_assigned_to_member
from swarmp2p.core.types import CHUNK_SIZE, Address
from swarmp2p.dataplane.content.exchange import (
    CONTENT_PROTOCOL,
    Endpoint,
    LiveRegistry,
    MemberMessageHandler,
    PinnedCertificates,
    TlsConnectionPool,
    TlsServer,
)
from swarmp2p.dataplane.content.exchange.fetcher import striped_chunks_for_receiver
from swarmp2p.dataplane.content.exchange.tls import ALPN_LIBP2P, SecureSocket, SecureStream
from swarmp2p.dataplane.content.interface import ContentStore
from swarmp2p.dataplane.network.addresses import host_and_port
from swarmp2p.dataplane.network.host import Libp2pHost
from swarmp2p.dataplane.network.interface import Host, Stream
from swarmp2p.dataplane.network.messages import (
    TLS_ENDPOINT_PROTOCOL_ID,
    TLS_HOSTNAMES_PROTOCOL_ID,
    TlsCertificateAndAddresses,
    receive_tls_endpoint_info,
    send_tls_endpoint_info,
)
from swarmp2p.dataplane.network.peer_ids import create_member_tls_certificate
from swarmp2p.dataplane.network.tcp import resolve_hosts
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
        certificate: This member's certificate in DER format.
        pins: The pinned certificates of the members.
        limits: The limits on traffic that is relayed for other members.
    """

    def __init__(
        self, host: Libp2pHost, certificate: bytes, pins: PinnedCertificates, limits: RelayLimits | None = None
    ) -> None:
        self.host = host
        self._certificate = certificate
        self._pins = pins
        self.server = TlsServer(pins)
        self.relay = ConnectionAndRpcRelay(self._send_relay_call, host.is_known_member, limits=limits)
        self.server.connection_rate = self.relay.connection_rate = host.connection_rate
        router = ProxyAndRelayRouter(host, pins, self.relay, partial(self.server.handle_connection, relayed=True))
        host.set_fallback_router(router)
        self.links = TlsConnectionPool(
            pins,
            self._exchange_greetings,
            find_routes=router.content_routes,
            can_greet=lambda peer: peer in host.connected(),
        )
        self.on_message: MemberMessageHandler | None = None
        """The handler for direct messages from members, or None if none is registered yet."""
        for protocol in (TLS_ENDPOINT_PROTOCOL_ID, TLS_HOSTNAMES_PROTOCOL_ID):
            host.handle(protocol, partial(self._handle_greeting, protocol))
        host.set_tls_handler(self.server.handle_connection)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Relay connections for other members until cancelled."""
        token = trio.lowlevel.current_trio_token()

        def hand_over(tls_socket: SecureSocket, relayed: bool) -> None:
            try:
                trio.from_thread.run_sync(self._dispatch_connection, tls_socket, relayed, trio_token=token)
            except trio.RunFinishedError:
                tls_socket.close()

        self.server.on_other_protocol = hand_over
        await self.relay.run(task_status=task_status)

    def _dispatch_connection(self, tls_socket: SecureSocket, relayed: bool) -> None:
        if tls_socket.protocol == ALPN_LIBP2P:
            self.host.accept_connection(SecureStream(tls_socket), dialled_here=not relayed)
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

    def set_members(self, members: frozenset[Address]) -> None:
        """Allow connections with `members` only, and close all others."""
        self._pins.retain(members)
        self.links.retain(members)
        self.server.retain(members)

    async def _build_greeting(self, protocol: str) -> TlsCertificateAndAddresses:
        """Return the greeting that tells another member how to connect over TLS: this member's certificate and its TLS
        server's addresses, which are those of the libp2p host.
        """
        addresses = [host_and_port(Multiaddr(multiaddr)) for multiaddr in self.host.multiaddrs()]
        if protocol != TLS_HOSTNAMES_PROTOCOL_ID:
            addresses = await resolve_hosts(addresses)
        return self._certificate, tuple(dict.fromkeys(addresses))

    async def _exchange_greetings(self, peer: Address) -> Endpoint | None:
        try:
            with trio.fail_after(timeouts.adapt(timeouts.HANDSHAKE)):
                protocol = TLS_HOSTNAMES_PROTOCOL_ID
                try:
                    stream = await self.host.open_stream(peer, protocol)
                except PeerUnreachable:
                    protocol = TLS_ENDPOINT_PROTOCOL_ID
                    stream = await self.host.open_stream(peer, protocol)
                try:
                    await send_tls_endpoint_info(stream, await self._build_greeting(protocol))
                    certificate, addresses = await receive_tls_endpoint_info(stream, peer)
                finally:
                    await stream.aclose()
        except (MessageRefused, PeerUnreachable, OSError, trio.BrokenResourceError, trio.TooSlowError) as error:
            _log.info("Could not get the TLS certificate and addresses of member 0x%s: %s", peer.hex(), error)
            return None
        return Endpoint(certificate, addresses)

    async def _handle_greeting(self, protocol: str, stream: Stream, peer: Address) -> None:
        with trio.fail_after(timeouts.adapt(timeouts.HANDSHAKE)):
            try:
                certificate, addresses = await receive_tls_endpoint_info(stream, peer)
            except MessageRefused as refusal:
                _log.info("Rejected the TLS certificate and addresses of member 0x%s: %s", peer.hex(), refusal)
                return
            self.links.update_endpoint(peer, Endpoint(certificate, addresses))
            await send_tls_endpoint_info(stream, await self._build_greeting(protocol))


@asynccontextmanager
async def open_tls_connection_manager(
    host: Libp2pHost, secret: bytes, limits: RelayLimits | None = None
) -> AsyncIterator[TlsConnectionManager]:
    """Run a `TlsConnectionManager` on the host's port for the duration of the block.

    Args:
        host: The libp2p host whose port is shared.
        secret: The member's 32-byte private key, which signs the certificate.
        limits: The limits on traffic that is relayed for other members.
    """
    certificate, chain = create_member_tls_certificate(secret)
    exchange = TlsConnectionManager(host, certificate, PinnedCertificates(chain), limits)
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


FAST_LINK_BYTES_PER_SECOND = 30e6
"""The transfer rate, in bytes per second, at or above which links count as fast."""
VERY_SLOW_LINK_RATE, SLOW_DOWNLOADS_TO_JUSTIFY_COMPRESSION = 20e6, 6
"""Compression pays off once `SLOW_DOWNLOADS_TO_JUSTIFY_COMPRESSION` updates in a row arrive below `VERY_SLOW_LINK_RATE`
bytes per second.
"""
MIN_CHUNKS_TO_DETECT_SLOW_LINK, MIN_CHUNKS_TO_DETECT_FAST_LINK = 2, 16
"""The number of chunks that must arrive during a transfer before links are classified as slow or as fast.

More are needed for fast, because buffers along the route can release a megabyte at once.
"""
MAX_CONCURRENT_TRANSFERS = 3
"""The number of concurrent transfers on fast links.

A single transfer would leave the link idle whenever its source is serving another member.
"""
PROGRESS_POLL_INTERVAL = 0.05
"""The shortest time in seconds between checks of whether a transfer is making progress."""
UNKNOWN_TRANSFER_QUEUE_POSITION = 1 << 16
"""The queue position of a transfer whose source or receiver is not in the round's order. It never waits."""


class TransferScheduler:
    """A scheduler that lets a peer's downloads take turns, and estimates the speed of its links.

    A stalled transfer loses its turn, and continues alongside the next one.

    A transfer of normal priority never waits for one of low priority. The latter streams data that its source is still
    computing, and the source may in turn be waiting for a result that needs this peer's transfer of normal priority.
    """

    def __init__(self) -> None:
        self._waiting: list[tuple[bool, int, int, trio.Event]] = []
        self._active_by_position: Counter[int] = Counter()
        self._active_normal_by_position: Counter[int] = Counter()
        """The transfers in `_active_by_position` that have normal priority."""
        self._sequence_number = 0
        self.links_fast = True
        """Whether the links are fast, according to the latest measurement."""
        self._recent_very_slow: deque[bool] = deque(maxlen=SLOW_DOWNLOADS_TO_JUSTIFY_COMPRESSION)
        self.on_speed_change: Callable[[bool], None] = lambda fast: None
        """A callback that receives the new value of `links_fast` whenever it changes."""

    @property
    def links_very_slow(self) -> bool:
        """Whether all recent model updates arrived very slowly, which rules out a single slow source as the cause."""
        return bool(self._recent_very_slow) and all(self._recent_very_slow)

    @asynccontextmanager
    async def turn(
        self,
        position: int,
        progress: Callable[[], float],
        stall_timeout: float,
        *,
        low_priority: bool = False,
        measures_speed: bool = True,
    ) -> AsyncIterator[None]:
        """Wait for a turn to transfer, and hold it for the duration of the block.

        Args:
            position: The position in the queue. Lower positions go first, and 1 is the first that is due.
            progress: A function that returns the bytes received by all transfers, in units of the chunk size.
            stall_timeout: Seconds without a new chunk after which the turn passes to another transfer.
            low_priority: Whether all transfers of normal priority go first, even those that arrive during this one.
            measures_speed: Whether the rate at which chunks arrive reflects the speed of the link.
        """
        await self._acquire(position, low_priority)
        initial_progress, started_at, held = progress(), trio.current_time(), True

        async def release_when_stalled() -> None:
            nonlocal held
            seen, progressed_at = initial_progress, started_at
            while trio.current_time() < progressed_at + stall_timeout:
                await trio.sleep(max(PROGRESS_POLL_INTERVAL, stall_timeout / 10))
                if progress() != seen:
                    seen, progressed_at = progress(), trio.current_time()
            held = False
            self._release(position, low_priority)

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(release_when_stalled)
                yield
                nursery.cancel_scope.cancel()
        finally:
            chunks_received, elapsed = progress() - initial_progress, trio.current_time() - started_at
            fast = chunks_received * CHUNK_SIZE >= FAST_LINK_BYTES_PER_SECOND * elapsed
            if measures_speed and not low_priority and chunks_received >= MIN_CHUNKS_TO_DETECT_SLOW_LINK:
                self._recent_very_slow.append(chunks_received * CHUNK_SIZE < VERY_SLOW_LINK_RATE * elapsed)
            if (
                measures_speed
                and fast != self.links_fast
                and chunks_received >= (MIN_CHUNKS_TO_DETECT_FAST_LINK if fast else MIN_CHUNKS_TO_DETECT_SLOW_LINK)
            ):
                self.links_fast = fast
                self.on_speed_change(fast)
            if held:
                self._release(position, low_priority)

    async def _acquire(self, position: int, low_priority: bool) -> None:
        # Checkpoint before taking the turn. After a cancellation here, nothing would release it.
        await trio.lowlevel.checkpoint()
        if self._is_free(position, low_priority):
            self._count_active(position, low_priority, 1)
            return
        self._sequence_number += 1
        entry = low_priority, position, self._sequence_number, trio.Event()
        self._waiting.append(entry)
        try:
            await entry[3].wait()
        except BaseException:
            if entry in self._waiting:
                self._waiting.remove(entry)
            else:
                self._release(position, low_priority)  # The turn was granted in the meantime.
            raise

    def _is_free(self, position: int, low_priority: bool) -> bool:
        active = self._active_by_position if low_priority else self._active_normal_by_position
        return position == UNKNOWN_TRANSFER_QUEUE_POSITION or not (
            active[position] or (self.links_fast and active.total() >= MAX_CONCURRENT_TRANSFERS)
        )

    def _count_active(self, position: int, low_priority: bool, change: int) -> None:
        self._active_by_position[position] += change
        if not low_priority:
            self._active_normal_by_position[position] += change

    def _release(self, position: int, low_priority: bool) -> None:
        self._count_active(position, low_priority, -1)
        for entry in sorted(self._waiting, key=lambda waiter: waiter[:3]):
            is_low_priority, waiting_position, _, event = entry
            if self._is_free(waiting_position, is_low_priority):
                self._waiting.remove(entry)
                self._count_active(waiting_position, is_low_priority, 1)
                event.set()


def ring_distance(own: int | None, other: int | None, count: int) -> int:
    """Return the number of steps from position `own` to position `other` in a ring of `count` members.

    The result is `UNKNOWN_TRANSFER_QUEUE_POSITION`, which sorts last, if either position is unknown.
    """
    if own is None or other is None or not count:
        return UNKNOWN_TRANSFER_QUEUE_POSITION
    return (other - own) % count


def select_chunks_to_fetch_from_author(
    order: Sequence[int], k: int, q: int, me: int, source: int, needed: Callable[[int], Collection[int]]
) -> set[int]:
    """Return the chunks of a model update that this member fetches directly from the member that trained it.

    The other members that merge the same slices (ranges of the model's chunks) fetch the remaining chunks.

    Args:
        order: The indices of the round's participants, in the order in which they are assigned slices to merge.
        k: The number of slices.
        q: The number of members that merge each slice.
        me: The index of this member.
        source: The index of the update's author.
        needed: A function that returns the chunks of an update that a slice needs.
    """
    chunks = {slice_: needed(slice_) for slice_ in range(k)}
    slice_counts = Counter(chunk for slice_chunks in chunks.values() for chunk in slice_chunks)
    own_chunks: set[int] = set()
    for slice_ in slices_assigned_to_member(order, me, k, q):
        workers = {slice_aggregator_at_rank(order, slice_, rank, k) for rank in range(min(q, len(order)))}
        receivers = sorted(workers - {source})
        own_chunks.update(striped_chunks_for_receiver(chunks[slice_], receivers.index(me), len(receivers)))
        # Several slices need these chunks, so other members divide them within different groups.
        own_chunks.update(chunk for chunk in chunks[slice_] if slice_counts[chunk] > 1)
    return own_chunks
