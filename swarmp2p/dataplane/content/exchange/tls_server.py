"""A TLS content server that uses blocking sockets in threads, which are much faster than trio streams and Yamux."""

import logging
import socket
import threading
from collections.abc import Callable, Iterable
from functools import partial

from swarmp2p import timeouts
from swarmp2p.common.connection_limits import (
    RateLimiter,
    UnauthenticatedConnectionLimiter,
    get_remote_ip_for_rate_limiting,
)
from swarmp2p.core.errors import ContentCorrupt, ContentUnavailable
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange.io import BadMessage, BlockingTlsByteStream, format_member_address
from swarmp2p.dataplane.content.exchange.server import (
    ContentResponseBuilder,
    LiveRegistry,
    ServerLimits,
    serve_requests,
)
from swarmp2p.dataplane.content.exchange.tls import (
    PinnedCertificates,
    SecureSocket,
    abort_socket,
    is_remote_connection,
    set_send_buffers,
    tune_socket,
)
from swarmp2p.dataplane.content.exchange.upload_meter import TransferTimer, UploadMeter, is_on_local_network
from swarmp2p.dataplane.content.interface import ContentStore

_log = logging.getLogger(__name__)

FAST_LINK_CHUNKS_PER_SEND = 2
"""The number of chunks read and sent at once on fast links. Larger batches need new memory from the OS each time."""
CONNECTIONS_PER_MEMBER = 8
"""The connections by which each member raises the server's limit, because all of them download from a hub at once."""
BASE_CONCURRENT_HANDSHAKE_LIMIT = 32
"""The base limit on simultaneous TLS handshakes.

One slot is added per member, because all members connect to a merging peer at the same moment.
"""

MemberMessageHandler = Callable[[Address, str, bytes], bool]
"""A blocking function that receives the sender, topic and body of a message, and returns whether it is accepted."""

TlsConnectionHandler = Callable[[SecureSocket, bool], None]
"""A function that is called in a thread with a TLS connection and whether it arrived through a relay."""


class TlsServer:
    """A server that provides stored files, such as models, to swarm members over TLS, from `start` until `close`.

    It does not listen itself. Accepted sockets are passed to `handle_connection`.
    """

    def __init__(self, pins: PinnedCertificates, limits: ServerLimits | None = None) -> None:
        self._pins = pins
        self._limits = limits or ServerLimits()
        self._lock = threading.Lock()
        self._closing = False
        self._responder: ContentResponseBuilder | None = None
        self._on_message: MemberMessageHandler | None = None
        self.on_other_protocol: TlsConnectionHandler | None = None
        """The handler that takes over connections with an ALPN protocol other than the content exchange, if any."""
        self.on_admitted: Callable[[Address, socket.socket], object] = lambda member, sock: None
        """Receives, in a thread, each content connection on which a member has proved its key."""
        self.connection_rate: RateLimiter | None = None
        """The port's rate limit on new connections. Connections from members are refunded to it."""
        self._handshakes = UnauthenticatedConnectionLimiter(BASE_CONCURRENT_HANDSHAKE_LIMIT)
        self._threads: set[threading.Thread] = set()
        self._sockets: dict[socket.socket, Address | None] = {}
        self._member_count = 0
        self._links_slow = False
        """Whether the network links are considered slow."""
        self._has_fast_uplink = False
        self.has_remote_client = False
        """Whether a member has ever connected from another machine."""
        self.upload_meter = UploadMeter()

    def start(
        self, store: ContentStore, live: LiveRegistry | None = None, on_message: MemberMessageHandler | None = None
    ) -> None:
        """Start serving the files in `store`, and the objects in `live`, whose chunks are still being produced.

        Messages from members are passed to `on_message`.
        """
        self._on_message = on_message
        live = live or LiveRegistry()
        self._responder = ContentResponseBuilder(store, live, 1 if self._links_slow else FAST_LINK_CHUNKS_PER_SEND)

    def handle_connection(self, sock: socket.socket, *, relayed: bool = False) -> None:
        """Take ownership of a socket whose client is starting a TLS handshake, and serve it in a new thread.

        This does not block. `relayed` indicates that the connection came through a relay instead of this peer's port.
        """
        source = get_remote_ip_for_rate_limiting(sock)

        def evict() -> None:
            _log.info(
                "Closed a connection from %s because the limit of %d pending TLS handshakes was reached",
                source,
                self._handshakes.capacity,
            )
            abort_socket(sock)

        if self._try_register(sock):
            self._handshakes.acquire(source, evict)
            if self._spawn(partial(self._run_connection, sock, relayed, evict)):
                return
            self._handshakes.release(evict)
        with self._lock:
            self._sockets.pop(sock, None)
        sock.close()

    def _try_register(self, sock: socket.socket) -> bool:
        """Register an unauthenticated connection. Return False if nothing is served yet or the limit is reached."""
        if self._responder is None and self.on_other_protocol is None:
            return False
        with self._lock:
            if len(self._sockets) >= self._limits.connections + CONNECTIONS_PER_MEMBER * self._member_count:
                return False
            self._sockets[sock] = None
            return True

    def retain(self, members: frozenset[Address]) -> None:
        """Abort the connections of former members, and adjust the handshake limit to the number of `members`."""
        with self._lock:
            self._member_count = len(members)
            self._handshakes.capacity = BASE_CONCURRENT_HANDSHAKE_LIMIT + len(members)
            removed = [sock for sock, member in self._sockets.items() if member is not None and member not in members]
        for sock in removed:
            abort_socket(sock)

    def set_link_speed(self, fast: bool) -> None:
        """Adapt batch and send buffer sizes to whether the network links are fast. Initially they are assumed to be."""
        with self._lock:
            self._links_slow = not fast
            if self._responder is not None:
                # On slow links, more urgent data would have to wait for a whole batch.
                self._responder.batch_size = FAST_LINK_CHUNKS_PER_SEND if fast else 1
            self._resize_send_buffers(self._sockets.values())

    def set_uplink_speed(self, *, fast: bool) -> None:
        """Say whether only the other members' uplinks are slow. Small send buffers would then just throttle this one."""
        with self._lock:
            if fast != self._has_fast_uplink:
                self._has_fast_uplink = fast
                self._resize_send_buffers(self._sockets.values())

    def _resize_send_buffers(self, members: Iterable[Address | None]) -> None:
        small = self._links_slow and not self._has_fast_uplink
        for member in set(members) - {None}:
            set_send_buffers(self._sockets_of(member), small=small, peer_count=self._member_count - 1)

    def _sockets_of(self, member: Address | None) -> list[socket.socket]:
        return [sock for sock, other in self._sockets.items() if other == member]

    def close(self) -> None:
        """Abort all connections and wait for their threads to exit. Idempotent."""
        with self._lock:
            self._closing = True
            sockets, threads = list(self._sockets), list(self._threads)
        for sock in sockets:
            abort_socket(sock)
        for thread in threads:
            thread.join()

    def _spawn(self, work: Callable[[], None]) -> bool:
        """Run `work` in a new thread. Return False if no thread can be started or the server is closing."""

        def run() -> None:
            try:
                work()
            finally:
                with self._lock:
                    self._threads.discard(thread)

        thread = threading.Thread(target=run, name="swarmp2p-tls", daemon=True)
        with self._lock:
            if self._closing:
                return False
            try:
                thread.start()
            except RuntimeError as error:
                _log.warning("Could not start a thread to serve an incoming TLS connection: %s", error)
                return False
            self._threads.add(thread)
        return True

    def _run_connection(self, raw: socket.socket, relayed: bool, evict: Callable[[], None]) -> None:
        handed_off = False
        try:
            tune_socket(raw)
            secure = self._pins.wrap_socket(raw, server=True, timeout=timeouts.allow_for_queues(timeouts.HANDSHAKE))
            self._handshakes.release(evict)
            if secure.protocol and self.on_other_protocol is not None:
                handed_off = True
                self.on_other_protocol(secure, relayed)
                return
            with secure:
                member, responder = self._admit(raw, secure), self._responder
                if member is not None and responder is not None:
                    if self.connection_rate is not None:
                        self.connection_rate.refund(secure.source)
                    self.on_admitted(member, raw)
                    self._serve_member(member, secure, responder, self._make_timer(member, raw, relayed=relayed))
        except OSError as error:
            _log.debug("An incoming TLS connection failed: %s", error)
        finally:
            self._handshakes.release(evict)
            with self._lock:
                self._sockets.pop(raw, None)
            if not handed_off:
                raw.close()

    def _admit(self, raw: socket.socket, secure: SecureSocket) -> Address | None:
        """Return the account address of the swarm member that opened a TLS connection, or None if it must be refused."""
        member = self._pins.member_of(secure.certificate)
        with self._lock:
            if member is None or self._closing or len(self._sockets_of(member)) >= self._limits.connections_per_peer:
                return None
            self._sockets[raw] = member
            self.has_remote_client |= is_remote_connection(raw)
            if self._links_slow:
                self._resize_send_buffers([member])
            return member

    def _make_timer(self, member: Address, raw: socket.socket, *, relayed: bool) -> TransferTimer | None:
        if not is_remote_connection(raw):
            return None
        is_local = not relayed and is_on_local_network(raw.getpeername()[0])
        return TransferTimer(partial(self.upload_meter.record, member, is_local=is_local))

    def _serve_member(
        self, member: Address, secure: SecureSocket, responder: ContentResponseBuilder, timer: TransferTimer | None
    ) -> None:
        on_message = None if self._on_message is None else partial(self._on_message, member)
        try:
            BlockingTlsByteStream(secure).run(
                lambda pipe: serve_requests(
                    pipe, responder, self._limits, allow_wait=True, on_message=on_message, timer=timer
                )
            )
        except BadMessage as error:
            _log.warning("Refused a TLS connection from member %s: %s", format_member_address(member), error)
        except (ContentUnavailable, ContentCorrupt) as error:
            _log.info(
                "Closed a TLS connection from member %s in the middle of a response: %s",
                format_member_address(member),
                error,
            )
