"""A pool of outbound TLS connections to members. The dialer chooses their routes, and reports losses."""

import logging
import math
import socket
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import trio

from swarmp2p import timeouts
from swarmp2p.common.happy_eyeballs import CONNECTION_ATTEMPT_DELAY
from swarmp2p.common.retries import Backoff
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange.client import post_message
from swarmp2p.dataplane.content.exchange.io import (
    BadMessage,
    BlockingTlsByteStream,
    RequestResponseRoutine,
    TrioHttpByteStream,
    run_in_trio_thread,
)
from swarmp2p.dataplane.content.exchange.tls import (
    ALPN_CONTENT,
    Endpoint,
    PinnedCertificates,
    SecureSocket,
    SecureStream,
    TlsError,
)

_log = logging.getLogger(__name__)


MIN_REDIAL_DELAY, MAX_REDIAL_DELAY = 1.0, 8.0
"""The range of seconds before a member is dialed again after a failure. The delay doubles with each failure in a row.

In the meantime, the member is reached over libp2p streams. At startup it may just not know yet that this peer is a
member, and later its link may have been down briefly. Longer delays would save little: an attempt costs one exchange of
endpoints over libp2p, and callers do not wait for an attempt that is likely to fail.
"""
SLOW_DIAL_FAILURE_SECONDS = 1.0
"""Seconds that a failed dial must take for callers not to wait for the next one.

If a firewall drops packets, every attempt is slow.
"""
NEW_CONNECTION_ASSUMED_OK_SECONDS = 5.0
"""Seconds for which a new connection is assumed to be usable, even if data has arrived on it."""
MAX_CONCURRENT_DIALS = 3
"""The number of dial attempts to one member at a time. On a full link, more would only make all of them fail."""
MAX_IDLE_CONNECTIONS = 8
"""The maximum number of idle connections that are kept per member."""
MIN_NAT_TIMEOUT = 20.0
"""Seconds without traffic after which a NAT may have forgotten a connection."""
STALE_CONNECTION_TIMEOUT_SHARE = 1 / 3
"""The part of a message's timeout that such a connection gets, which leaves time for a new one."""

TlsEndpointExchanger = Callable[[Address], Awaitable[Endpoint | None]]
"""An async function that sends our certificate to a member over libp2p and returns its TLS endpoint, or None."""


class MemberDialer(Protocol):
    """The part of `dialing.dialer.Dialer` that a pool uses."""

    pins: PinnedCertificates
    on_lost: list[Callable[[Address], object]]
    on_found: list[Callable[[Address], object]]

    async def connect(self, key: Address, protocol: bytes, hints: Sequence[tuple[str, int]]) -> SecureSocket: ...

    def can_improve(self, key: Address, secure: SecureSocket) -> bool: ...

    def is_doubtful(self, sock: socket.socket) -> bool: ...

    def check(self, key: Address) -> None: ...


class TlsConnection:
    """A pooled TLS connection to a member, which runs one HTTP request-response routine at a time in a worker thread."""

    def __init__(self, peer: Address, sock: SecureSocket, pool: "TlsConnectionPool") -> None:
        self.peer = peer
        self.sock = sock
        self._pipe = BlockingTlsByteStream(sock)
        self._pool = pool
        self._broken = False
        self._in_use = False
        self.fresh_until = -math.inf
        """The time, on the pool's clock, until which this new connection is handed out without an idle check."""
        self.idle_since = math.inf
        """The time, on the pool's clock, at which the previous use ended. It is infinite for a new connection."""

    @property
    def is_stale(self) -> bool:
        """Whether the connection was reused and failed without any answer, which says nothing about the member."""
        return self._broken and self.idle_since < math.inf and not self.sock.has_received

    async def run[ResultT](self, conversation: RequestResponseRoutine[ResultT]) -> ResultT:
        """Run `conversation`, an async function that exchanges HTTP messages on this connection, in a worker thread.

        After a cancellation or an error, the connection cannot be reused.
        """

        def run_in_thread() -> ResultT:
            self._in_use = True
            try:
                return self._pipe.run(conversation)
            except BaseException as error:
                # If the connection is already marked as broken, this side aborted it.
                if isinstance(error, TlsError) and not self._broken:
                    self._pool.handle_rejection(self.peer)
                self._broken = True
                raise
            finally:
                self._in_use = False
                if self._broken:
                    self.sock.close()

        try:
            return await trio.to_thread.run_sync(run_in_thread, limiter=self._pool.threads, abandon_on_cancel=True)
        except BaseException:
            # After a cancellation the thread is still running. It sees the broken connection and closes it.
            self._broken = True
            self.sock.abort()
            raise

    async def run_on_loop[ResultT](self, conversation: RequestResponseRoutine[ResultT]) -> ResultT:
        """Run `conversation`, an async function that exchanges HTTP messages, in the current trio task.

        For a few bytes, this is faster than waking a thread.
        """
        try:
            return await conversation(TrioHttpByteStream(SecureStream(self.sock), run_in_trio_thread))
        except BaseException as error:
            if isinstance(error.__cause__, TlsError):
                self._pool.handle_rejection(self.peer)
            self._broken = True
            self.sock.abort()
            raise

    async def release(self, *, reusable: bool) -> None:
        """Return the connection to the pool, or close it. This also works during cancellation."""
        if reusable and not self._broken:
            self._pool.put_back(self)
        elif not self._in_use:
            self.sock.close()


@dataclass(slots=True)
class _DialBackoff:
    """The backoff state of a member that could not be dialed since its last working connection."""

    delays: Backoff = field(default_factory=lambda: Backoff(MIN_REDIAL_DELAY, MAX_REDIAL_DELAY))
    until: float = -math.inf
    """The time, on the pool's clock, at which the member may be dialed again."""
    took_long: bool = False
    """Whether the last attempt failed slowly, in which case callers do not wait for the next one."""


class _DialAttempt:
    """The state of a background task that looks up a member's endpoint if necessary and dials it."""

    def __init__(self) -> None:
        self.scope = trio.CancelScope()
        self.done = False
        self.succeeded = False


class TlsConnectionPool:
    """A pool of TLS connections to the members that can be dialed, which are faster than libp2p streams.

    Dialing runs in background tasks that continue when the caller stops waiting, and their connections are kept for the
    next use. On a slow system, dialing would otherwise be restarted repeatedly and never finish.

    Args:
        dialer: Opens the connections, and holds the members' certificates.
        greet: Asks a member for its TLS endpoint.
        threads: The maximum number of request-response exchanges that run at the same time.
        clock: A monotonic clock in seconds.
        can_greet: Returns whether a member is connected, so that it can be asked for its endpoint.
        needs_no_greeting: Returns whether a member is dialed without being asked first, as in a sparse swarm.
    """

    def __init__(
        self,
        dialer: MemberDialer,
        greet: TlsEndpointExchanger,
        *,
        threads: int = 64,
        clock: Callable[[], float] = time.monotonic,
        can_greet: Callable[[Address], bool] = lambda peer: True,
        needs_no_greeting: Callable[[Address], bool] = lambda peer: False,
    ) -> None:
        self._clock = clock
        self._dialer = dialer
        self._pins = dialer.pins
        self._greet = greet
        self._can_greet = can_greet
        self._needs_no_greeting = needs_no_greeting
        self.threads = trio.CapacityLimiter(threads)
        self._endpoints: dict[Address, Endpoint] = {}
        self._refused: set[Address] = set()
        """The members that ended their last connection with a TLS error."""
        self._backoffs: dict[Address, _DialBackoff] = {}
        self._attempts: defaultdict[Address, list[_DialAttempt]] = defaultdict(list)
        """The dial attempts that are in progress, by member."""
        self._idle: defaultdict[Address, list[TlsConnection]] = defaultdict(list)
        self._messages_in_flight: Counter[Address] = Counter()
        """The number of connections to each member that are currently sending a message."""
        self._waiters: defaultdict[Address, trio.lowlevel.ParkingLot] = defaultdict(trio.lowlevel.ParkingLot)
        """The tasks that wait for a connection to each member. They wake when one becomes idle or a dial attempt ends."""
        self._closed = False
        dialer.on_lost.append(self._disconnect)
        dialer.on_found.append(lambda peer: self._backoffs.pop(peer, None))

    async def connect(self, peer: Address, *, for_message: bool = False) -> TlsConnection | None:
        """Return the first connection to `peer` that becomes idle, reused or new, or None if it cannot be dialed now."""
        attempt: _DialAttempt | None = None
        deadline: float | None = None
        while (connection := self._pop_idle(peer)) is None:
            if attempt is None or attempt.succeeded:  # If the attempt succeeded, another task has taken its connection.
                if self._closed or self._is_backing_off(peer):
                    return None
                # An attempt would fail, and its backoff would delay TLS after the member has connected.
                if peer not in self._endpoints and not (self._can_greet(peer) or self._needs_no_greeting(peer)):
                    return None
                if (
                    for_message and self._messages_in_flight[peer]
                ):  # Waiting for another message to finish is faster than dialing.
                    deadline = deadline or trio.current_time() + timeouts.adapt(CONNECTION_ATTEMPT_DELAY)
                    if trio.current_time() < deadline:
                        with trio.move_on_at(deadline):
                            await self._waiters[peer].park()
                        continue
                attempt = self._start_dial(peer, reuse=for_message)
                if peer in self._backoffs and self._backoffs[peer].took_long:
                    return None
            elif attempt.done:
                return None
            await self._waiters[peer].park()
        return connection

    def _pop_idle(self, peer: Address) -> TlsConnection | None:
        idle = self._idle[peer]
        while idle:
            connection = idle.pop()
            # Only a conversation reveals whether the member accepts this peer, and if not, why.
            if connection.fresh_until > self._clock():
                return connection
            if connection.sock.is_idle() and not self._dialer.is_doubtful(connection.sock.raw):
                return connection
            connection.sock.close()
        return None

    def _is_backing_off(self, peer: Address) -> bool:
        return peer in self._backoffs and self._backoffs[peer].until > self._clock()

    def _start_dial(self, peer: Address, *, reuse: bool) -> _DialAttempt:
        """Start a dial attempt, or return a running one if `reuse` is set or the member's endpoint is still unknown."""
        running = self._attempts[peer]
        if not running or (not reuse and peer in self._endpoints and len(running) < MAX_CONCURRENT_DIALS):
            running.append(_DialAttempt())
            trio.lowlevel.spawn_system_task(self._run_dial_attempt, running[-1], peer)
        return running[-1]

    async def _run_dial_attempt(self, attempt: _DialAttempt, peer: Address) -> None:
        sock, started = None, self._clock()
        try:
            with attempt.scope:
                sock = await self._resolve_and_dial(peer)
        except Exception:
            _log.exception("Unexpected error while connecting to member 0x%s", peer.hex())
        attempt.done, attempt.succeeded = True, sock is not None
        self._attempts[peer].remove(attempt)
        if sock is not None:
            connection = TlsConnection(peer, sock, self)
            connection.fresh_until = self._clock() + timeouts.scale_for_latency(NEW_CONNECTION_ASSUMED_OK_SECONDS)
            self._add_idle(connection)
        elif not attempt.scope.cancel_called:
            self._back_off(peer, took_long=self._clock() - started > timeouts.adapt(SLOW_DIAL_FAILURE_SECONDS))
        self._waiters[peer].unpark_all()

    async def _resolve_and_dial(self, peer: Address) -> SecureSocket | None:
        known = self._endpoints.get(peer) or (Endpoint(b"", ()) if self._needs_no_greeting(peer) else None)
        sock = None if known is None else await self._dial(peer, known)
        if sock is None:
            # A member that has restarted has a new certificate and a new port.
            endpoint = await self._greet(peer)
            if endpoint is not None:
                self._store_endpoint(peer, endpoint)
                if endpoint != known:
                    sock = await self._dial(peer, endpoint)
        return sock

    async def _dial(self, peer: Address, endpoint: Endpoint) -> SecureSocket | None:
        try:
            return await self._dialer.connect(peer, ALPN_CONTENT, endpoint.addresses)
        except OSError as error:
            _log.info("Could not open a TLS connection to member 0x%s: %s", peer.hex(), error)
        # Keep the endpoint if the member has announced a new one in the meantime.
        if self._endpoints.get(peer) == endpoint:
            del self._endpoints[peer]
        return None

    def _back_off(self, peer: Address, *, took_long: bool = False) -> None:
        now, backoff = self._clock(), self._backoffs.setdefault(peer, _DialBackoff())
        if backoff.until <= now:  # Attempts that fail at the same time count only once.
            backoff.until = now + backoff.delays.next_delay()
            backoff.took_long = took_long

    async def send_message(self, peer: Address, topic: str, message: bytes, timeout: float) -> bool | None:
        """Send a message to a member. Return whether it was accepted, or None if it was not delivered within `timeout`
        seconds.
        """
        with trio.move_on_after(timeout):
            while connection := await self.connect(peer, for_message=True):
                accepted = await self._post(connection, topic, message, timeout)
                if not connection.is_stale:
                    return accepted
                self.discard_stale(peer)
        return None

    async def _post(self, connection: TlsConnection, topic: str, message: bytes, timeout: float) -> bool | None:
        peer = connection.peer
        if self._clock() > connection.idle_since + MIN_NAT_TIMEOUT:
            timeout *= STALE_CONNECTION_TIMEOUT_SHARE
        accepted: bool | None = None
        self._messages_in_flight[peer] += 1
        try:
            accepted = await connection.run_on_loop(lambda pipe: post_message(pipe, topic, message, timeout))
        except (BadMessage, OSError, trio.BrokenResourceError, trio.TooSlowError) as error:
            _log.info("Could not deliver a message to member 0x%s: %s", peer.hex(), error)
        finally:
            self._messages_in_flight[peer] -= 1
            await connection.release(reusable=accepted is not None)
        return accepted

    def discard_stale(self, peer: Address) -> None:
        """Prepare for a retry after a connection has turned out to be stale. The idle ones have probably died with it."""
        self._close_idle_to(peer)
        self._dialer.check(peer)

    def _close_idle_to(self, peer: Address) -> None:
        for connection in self._idle.pop(peer, []):
            connection.sock.close()

    def _disconnect(self, peer: Address) -> None:
        for attempt in self._attempts.get(peer, []):
            attempt.scope.cancel()
        self._backoffs.pop(peer, None)
        self._close_idle_to(peer)

    def _store_endpoint(self, peer: Address, endpoint: Endpoint) -> None:
        self._pins.pin(peer, endpoint.certificate)
        self._endpoints[peer] = endpoint

    def update_endpoint(self, peer: Address, endpoint: Endpoint) -> None:
        """Record the endpoint that a member has announced, and allow dialing it again immediately."""
        self._store_endpoint(peer, endpoint)
        if peer in self._backoffs:
            self._backoffs[peer].until = -math.inf

    def handle_rejection(self, peer: Address) -> None:
        """Handle a member's rejection of a TLS connection, which may mean that it has forgotten our certificate.

        After the first rejection, the next dial exchanges certificates and endpoints with the member again. After
        another one, libp2p streams are used until the backoff ends.
        """
        known = self._endpoints.pop(peer, None) is not None
        if not known or peer in self._refused:
            self._back_off(peer)
        self._refused.add(peer)

    def put_back(self, connection: TlsConnection) -> None:
        """Return a reusable connection to the pool, and clear the member's backoff."""
        self._refused.discard(connection.peer)
        self._backoffs.pop(connection.peer, None)
        connection.fresh_until = -math.inf
        connection.idle_since = self._clock()
        connection.sock.has_received = False
        # A waiting task needs the connection now.
        if not self._waiters[connection.peer] and self._dialer.can_improve(connection.peer, connection.sock):
            connection.sock.close()
        else:
            self._add_idle(connection)

    def _add_idle(self, connection: TlsConnection) -> None:
        # Reinsert the key, so that the dictionary stays ordered by last use.
        idle = self._idle[connection.peer] = self._idle.pop(connection.peer, [])
        if (
            self._closed
            or len(idle) >= MAX_IDLE_CONNECTIONS
            or self._pins.member_of(connection.sock.certificate) is None
        ):
            connection.sock.close()
        else:
            idle.append(connection)
            self._waiters[connection.peer].unpark_all()

    def close_idle(self, keep_recent: int) -> None:
        """Close all idle connections, except one to each of the `keep_recent` most recently used members."""
        for rank, idle in enumerate(reversed([*filter(None, self._idle.values())])):
            while len(idle) > (rank < keep_recent):
                idle.pop(0).sock.close()

    def close_idle_except(self, kept: Address) -> None:
        for peer in self._idle.keys() - {kept}:
            self._close_idle_to(peer)

    def retain(self, members: frozenset[Address]) -> None:
        """Cancel dial attempts, close idle connections and forget endpoints for everyone who is not in `members`."""
        for peer in (self._idle.keys() | self._endpoints.keys() | self._attempts.keys()) - members:
            self._endpoints.pop(peer, None)
            self._disconnect(peer)

    def close(self) -> None:
        """Close idle connections and cancel dial attempts. Connections in use are closed when released. Idempotent."""
        self._closed = True
        self.retain(frozenset())
