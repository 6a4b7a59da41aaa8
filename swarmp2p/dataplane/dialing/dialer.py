"""The one owner of a member's connections: it chooses the route to each key, and acts when that key's path is lost.

A route leads to the key's own port, through a proxy, over a reversed connection, or through a relay. The libp2p host,
the pool of content connections and the chain client all name a key, and keep no opinion on routes of their own.
"""

import logging
import math
import socket
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, Protocol, TypeAlias
from weakref import WeakKeyDictionary, WeakSet

import h11
import trio

from swarmp2p import timeouts
from swarmp2p.common.happy_eyeballs import CONNECTION_ATTEMPT_DELAY, race_connection_attempts
from swarmp2p.common.identity import Key, parse_address
from swarmp2p.common.locks import exclude_descriptor_from_forks
from swarmp2p.common.relay_pass import ACCEPTED, ALPN_RELAY, CALL, RelayPass
from swarmp2p.common.ticket_format import HostAndPort
from swarmp2p.core.errors import ConfigError, PeerUnreachable
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange.tls import (
    ALPN_CONTENT,
    ALPN_HTTP,
    ALPN_LIBP2P,
    UNPINNED_CERT_ALPN_PROTOCOLS,
    PinnedCertificates,
    SecureSocket,
    SecureStream,
    abort_socket,
    tune_socket,
)
from swarmp2p.dataplane.dialing.address_book import AddressBook
from swarmp2p.dataplane.dialing.call_queue import CallQueue
from swarmp2p.dataplane.dialing.hole_punching import HolePuncher, parse_public_endpoint
from swarmp2p.dataplane.dialing.key_state import Absence, KeyState, Path
from swarmp2p.dataplane.dialing.key_state import Relay as Relay
from swarmp2p.dataplane.dialing.relay_protocol import receive_exactly
from swarmp2p.dataplane.dialing.sockets import (
    CALLER_HEADER,
    DIRECT_HEADER,
    MemberOfflineError,
    dial,
    dial_from_reusable_port,
    dial_through_proxy,
    format_host_port_and_proxy,
    proxy_url_for,
    send_connect_request,
    start_tls,
)
from swarmp2p.dataplane.network.activity import Activity
from swarmp2p.dataplane.network.addresses import format_host_port
from swarmp2p.dataplane.network.interface import NOT_CONNECTED_TEXT, WRONG_PEER_MESSAGE, Stream
from swarmp2p.dataplane.network.peer_ids import account_from_certificate, create_member_tls_certificate
from swarmp2p.dataplane.network.sessions import NoRouteError as NoRouteError
from swarmp2p.dataplane.network.sessions import Session, SessionRequest

_log = logging.getLogger(__name__)

INDIRECT_ROUTE_PREFERENCE_SECONDS = 60.0
"""Seconds for which an indirect route is tried first after it has worked. Then a member's own addresses lead again."""
RELAY_CONNECT_TIMEOUT = 15.0
"""Seconds to wait for a relay's response to CONNECT. The relay gives up sooner if the other member does not connect."""
MAX_DIALED_ADDRESSES = 12
"""The number of a key's addresses that one connection attempt tries."""
MAX_ANSWERED_CALLS = 64
"""The number of relayed calls that this member answers at the same time."""
HANDSHAKE_WAIT_BEFORE_NEXT_DIAL = 1.0
"""Seconds that further routes wait for a running handshake. On a busy CPU all are slow, and more would make it worse."""
CALL_WAIT_BEFORE_NEXT_DIAL = 0.5
"""Seconds that further routes wait for a call through a relay, which takes two handshakes of its own."""
DIRECT_PROOF_WAIT = 1.0
"""Seconds that a caller waits for the key to answer on a punched connection, before it uses the relayed one."""
MAX_CONCURRENT_PROBES = 4
"""The number of silent keys that are probed at the same time, so that overload causes little further work."""
OTHER_SESSION_WAIT = 0.5
"""Seconds that a key's other session gets to answer a ping, which makes a probe unnecessary."""
MIN_UPGRADE_INTERVAL = 15.0
"""Seconds between two attempts to replace a key's relayed session with a direct one. It doubles after each."""
_MAX_TRACKED_KEYS = 1024
_ALREADY_CONNECTED_MESSAGE = "no relayed connection is needed, because the member has connected in the meantime"

ProxyUse: TypeAlias = Literal["first", "last", "only"]
"""When a configured proxy is tried, compared with a direct connection."""
_Purpose: TypeAlias = Literal["request", "session", "probe"]


class WrongPeerError(ConnectionError):
    """Another key has answered."""


class UnsupportedProtocolError(ConnectionError):
    """The right key has answered, but does not speak the requested protocol on this port."""


@dataclass(frozen=True, slots=True)
class _Call:
    """A connection that a relay forwards, with what the relay has said about its other side."""

    sock: socket.socket
    local: Any
    has_offered: bool
    remote: HostAndPort | None
    caller: Address | None
    seconds: float


@dataclass(frozen=True, slots=True)
class Route:
    """A method of connecting to a key.

    Attributes:
        endpoint: The key's own host and port, if the route leads there.
        relay: The relay, if the route leads through one.
    """

    description: str
    open: Callable[[], Awaitable[socket.socket | _Call]]
    endpoint: HostAndPort | None = None
    relay: Relay | None = None

    @property
    def is_plain(self) -> bool:
        """Return whether the route is an ordinary TCP connection, without a proxy or a relay."""
        return self.endpoint is not None and self.description == format_host_port(*self.endpoint)


class Neighbors(Protocol):
    """What a running member adds to its dialer: the nodes with which it has standing connections."""

    relay_protocol: bytes
    """The ALPN protocol with which those nodes forward calls."""

    def addresses_of(self, key: Address) -> Sequence[HostAndPort]:
        """Return the addresses that are known for a key besides those in the address book."""

    def relays_to(self, key: Address) -> Sequence[Relay]:
        """Return the relays that are worth asking for a key, with the most promising first."""

    def reverse_dialer(self, key: Address) -> Callable[[], Awaitable[socket.socket]] | None:
        """Return a function that asks a connected key to connect to this member's port, if it can do so."""


class Dialer:
    """A member's connections. Callers name a key, and get a connection on which that key has proved itself.

    Args:
        secret: The member's 32-byte private key, which signs its TLS certificate.
        book: The known addresses and relays.
        proxy_use: When a configured proxy is tried.
        served_protocols: The ALPN protocols that the member's own port offers to any key.

    Attributes:
        pins: The TLS contexts, which the member's port uses too.
        neighbors: The member's standing connections, once it has any.
        activity: Whether the member is idle.
        open_http_stream: Opens a stream for HTTP requests in a key's session, once the member has a host.
        relay_problems: For each standalone relay at which the member takes calls, why it cannot, or "" if it can.
        on_found: Functions that receive a key with which a session has begun.
        on_lost: Functions that receive a key whose path has died, or whose last session has ended.
        on_relay_found: Functions that are called when a standalone relay has become usable.
        relays_changed: Set and replaced by `set_relays`.
        relay_check_due: Set and replaced when there is reason to doubt the connections to the standalone relays.
    """

    def __init__(
        self,
        secret: bytes,
        book: AddressBook | None = None,
        proxy_use: ProxyUse = "last",
        served_protocols: Sequence[bytes] = UNPINNED_CERT_ALPN_PROTOCOLS,
    ) -> None:
        self.certificate, chain = create_member_tls_certificate(secret)
        self.pins = PinnedCertificates(chain, served_protocols)
        self.book = book or AddressBook()
        self.puncher = HolePuncher()
        self.neighbors: Neighbors | None = None
        self.activity = Activity()
        self.open_http_stream: Callable[[Address], Awaitable[Stream]] | None = None
        self.relay_problems: dict[Relay, str] = {}
        self.on_found: list[Callable[[Address], object]] = []
        self.on_lost: list[Callable[[Address], object]] = []
        self.on_relay_found: list[Callable[[], object]] = []
        self.relays_changed = trio.Event()
        self.relay_check_due = trio.Event()
        self._address = Key(secret).address
        self._proxy_use = proxy_use
        self._threads = trio.CapacityLimiter(64)
        self._answers = trio.CapacityLimiter(MAX_ANSWERED_CALLS)
        self._probes = trio.CapacityLimiter(MAX_CONCURRENT_PROBES)
        self._calls = CallQueue()
        self._states: dict[Address, KeyState] = {}
        self._punched: WeakSet[socket.socket] = WeakSet()
        self._relay_of: WeakKeyDictionary[socket.socket, Relay] = WeakKeyDictionary()
        self._relayed: WeakKeyDictionary[socket.socket, bool] = WeakKeyDictionary()
        """The sockets whose bytes pass through a relay, and whether hole punching could replace them."""

    def _state(self, key: Address) -> KeyState:
        if key not in self._states:
            if len(self._states) >= _MAX_TRACKED_KEYS:  # Callers can make up keys.
                del self._states[min(self._states, key=lambda known: len(self._states[known].sessions))]
            self._states[key] = KeyState()
        return self._states[key]

    # Choosing routes

    def _routes(
        self,
        key: Address,
        hints: Iterable[HostAndPort] = (),
        proxy_use: ProxyUse | None = None,
        purpose: _Purpose = "request",
    ) -> list[Route]:
        """Return every way to a key, with the most promising first."""
        dial_directly = dial if purpose == "request" else partial(dial, timeout=timeouts.adapt(timeouts.DIAL))
        routes = self._routes_to_ports(self._addresses_of(key, hints), proxy_use or self._proxy_use, dial_directly)
        relays: Sequence[Relay] = self.book.relays
        if self.neighbors is not None:
            relays = self.neighbors.relays_to(key)
            if purpose == "request" and (reverse_dial := self.neighbors.reverse_dialer(key)):
                routes.append(Route("a reversed connection", reverse_dial))
        for relay in relays:
            routes.append(Route(self.describe_relay(relay), partial(self._call, relay, key, purpose), relay=relay))
        state = self._state(key)
        if trio.current_time() < state.preferred_until:
            routes.sort(key=lambda route: route.description != state.preferred_route)
        return sorted(routes, key=lambda route: bool(route.relay and self.relay_problems.get(route.relay)))

    def _addresses_of(self, key: Address, hints: Iterable[HostAndPort] = ()) -> list[HostAndPort]:
        known = self.neighbors.addresses_of(key) if self.neighbors else ()
        stored = self.book.addresses(key)
        new = [endpoint for endpoint in (*hints, *known) if endpoint not in stored]
        return [*dict.fromkeys([*new, *stored])][:MAX_DIALED_ADDRESSES]

    def _routes_to_ports(
        self,
        endpoints: Iterable[HostAndPort],
        proxy_use: ProxyUse,
        dial_directly: Callable[[str, int], Awaitable[socket.socket]],
    ) -> list[Route]:
        direct, proxied = [], []
        for endpoint in endpoints:
            name = format_host_port(*endpoint)
            try:
                endpoint[0].encode("idna")  # Another site has chosen the name, and the resolver would raise this error.
                proxy = proxy_url_for(*endpoint)
            except ValueError:
                direct.append(Route(name, partial(_refuse_host_name, endpoint[0])))
                continue
            if proxy:
                tunnel = partial(self.open_proxy_tunnel, *endpoint)
                proxied.append(Route(format_host_port_and_proxy(*endpoint), tunnel, endpoint))
            if not proxy or proxy_use != "only":
                direct.append(Route(name, partial(dial_directly, *endpoint), endpoint))
        return [*direct, *proxied] if proxy_use == "last" else [*proxied, *direct]

    def describe_relay(self, relay: Relay) -> str:
        endpoints = relay.endpoints if isinstance(relay, RelayPass) else self._addresses_of(relay)
        return f"the relay {format_host_port(*endpoints[0])}" if endpoints else "a relay"

    def _prefer(self, key: Address, route: Route, *, is_relayed: bool) -> None:
        """Note that a key has proved itself on a route, so that the route is tried first next time."""
        state = self._state(key)
        now = trio.current_time()
        state.path = "relayed" if is_relayed else "direct"
        state.has_open_port = route.endpoint is not None
        if route.is_plain or (not is_relayed and state.punches.works):
            state.preferred_until = math.inf
        elif state.preferred_route != route.description or not now < state.preferred_until < math.inf:
            state.preferred_until = now + timeouts.scale_for_latency(INDIRECT_ROUTE_PREFERENCE_SECONDS)
        state.preferred_route = route.description
        if route.endpoint is not None:
            self.book.confirm(key, route.endpoint)

    def path_to(self, key: Address) -> Path | None:
        """Return how the latest connection with a key was made, if this dialer has had a part in one."""
        state = self._state(key)
        return "direct" if state.punches.works else state.path

    def relay_to(self, key: Address) -> Address | None:
        """Return the node that relays the connections with a key.

        The result is None if they are direct, may be about to become so, or use a standalone relay.
        """
        state = self._state(key)
        is_undecided = state.punches.running and not state.punches.has_tried
        relay = state.relay if self.path_to(key) == "relayed" and not is_undecided else None
        return None if isinstance(relay, RelayPass) else relay

    def is_relayed(self, secure: SecureSocket) -> bool:
        return secure.raw in self._relayed

    def can_improve(self, key: Address, secure: SecureSocket) -> bool:
        """Return whether a connection passes through a relay, although a new one might be direct."""
        state = self._state(key)
        punches = state.punches
        if secure.raw in self._relayed and state.has_open_port:
            return True
        if secure.raw not in self._relayed or not (self.puncher.is_enabled and punches.is_due()) or punches.running:
            return False
        return self._relayed[secure.raw] or punches.works  # A guest gets no direct path until it has joined.

    def session_for_requests(self, key: Address) -> Session | None:
        """Return the session that should carry HTTP requests to a key, because a new connection would need a relay."""
        state = self._state(key)
        sessions = (session for session in state.sessions if not session.ended.is_set())
        return None if state.has_open_port else min(sessions, key=lambda session: session.is_silent, default=None)

    @contextmanager
    def until_found(self, key: Address) -> Iterator[None]:
        """Cancel a `with` block when a session with `key` begins."""

        def cancel(found: Address) -> None:
            if found == key:
                scope.cancel()

        with trio.CancelScope() as scope:
            self.on_found.append(cancel)
            try:
                yield
            finally:
                self.on_found.remove(cancel)

    # Connecting

    async def connect(
        self, key: Address, protocol: bytes, hints: Iterable[HostAndPort] = (), proxy_use: ProxyUse | None = None
    ) -> SecureSocket:
        """Open a TLS connection to a key over the first route that works. Raise `NoRouteError` if none does."""
        routes = self._routes(key, hints, proxy_use)
        route, secure = await self._race_tls(routes, key, protocol)
        self._prefer(key, route, is_relayed=secure.raw in self._relayed)
        state = self._state(key)
        state.sockets[secure.raw] = trio.current_time()
        if route.endpoint is not None:
            self._upgrade_session(key)
        elif protocol == ALPN_CONTENT and secure.raw in self._relayed and trio.current_time() >= state.port_check_at:
            state.port_check_at = trio.current_time() + timeouts.scale_for_latency(INDIRECT_ROUTE_PREFERENCE_SECONDS)
            trio.lowlevel.spawn_system_task(self._check_port, key, [each for each in routes if each.endpoint])
        return secure

    async def _check_port(self, key: Address, routes: Sequence[Route]) -> None:
        """Try a key's own port without a rival, and leave the relay if it answers.

        On a full link, one lost packet lets a relay win the race. It would then carry all models between the two members.
        """
        try:
            with trio.fail_after(timeouts.allow_for_queues(timeouts.DIAL)):
                route, secure = await self._race_tls(routes, key, ALPN_HTTP)
        except Exception as error:  # An error in a system task would end the whole program.
            _log.debug("0x%s does not answer at its own port: %r", key.hex(), error)
            return
        secure.close()
        self._prefer(key, route, is_relayed=False)
        self._state(key).port_check_at = -math.inf
        self._upgrade_session(key)

    async def connect_to_port(self, key: Address, protocol: bytes, hints: Iterable[HostAndPort] = ()) -> SecureSocket:
        """Act like `connect`, but try only the key's own addresses."""
        routes = self._routes_to_ports(self._addresses_of(key, hints), self._proxy_use, dial)
        return (await self._race_tls(routes, key, protocol))[1]

    async def open_session(self, request: SessionRequest) -> bool:
        """Connect a host to a key, and return whether it was reached at its own port. Raise `NoRouteError` on failure."""
        key = request.key

        async def start_session(route: Route, opened: socket.socket | _Call) -> socket.socket:
            if route.is_plain and isinstance(opened, socket.socket):
                await request.handshake(trio.SocketStream(trio.socket.from_stdlib_socket(opened)))
                return opened
            secure = await self._prove(key, ALPN_LIBP2P, route, opened)  # Some proxies allow nothing but TLS.
            if route.relay is not None and self._state(key).sessions:
                secure.close()
                raise ConnectionError(_ALREADY_CONNECTED_MESSAGE)
            await request.handshake(SecureStream(secure))
            return secure.raw

        routes = self._routes(key, purpose="session")
        route, sock = await _race(routes, start_session, lambda _: None, request.handshake_time)
        self._prefer(key, route, is_relayed=sock in self._relayed)
        return route.endpoint is not None

    async def _race_tls(self, routes: Sequence[Route], key: Address, protocol: bytes) -> tuple[Route, SecureSocket]:
        prove = partial(self._prove, key, protocol)
        return await _race(
            routes, prove, SecureSocket.close, timeouts.allow_for_queues(HANDSHAKE_WAIT_BEFORE_NEXT_DIAL)
        )

    async def _prove(self, key: Address, protocol: bytes, route: Route, opened: socket.socket | _Call) -> SecureSocket:
        """Start TLS with a key. A relayed connection is given up only once the key has answered on a direct one."""
        if isinstance(opened, socket.socket):
            return await self._secure(opened, key, protocol, route.endpoint[0] if route.endpoint else "")
        try:
            direct = await self._try_direct_path(key, protocol, opened)
        except BaseException:
            opened.sock.close()
            raise
        if direct is None:
            return await self._secure(opened.sock, key, protocol)
        opened.sock.close()
        return direct

    async def _secure(self, raw: socket.socket, key: Address, protocol: bytes, host: str = "") -> SecureSocket:
        """Start TLS on a connected socket, and verify that `key` answers with `protocol`. Close the socket otherwise."""
        ownership = threading.Lock()  # The thread that acquires this lock closes the socket.

        def handshake() -> SecureSocket:
            if not ownership.acquire(blocking=False):
                raise ConnectionError("the connection attempt was canceled before the TLS handshake")
            try:
                if protocol == ALPN_CONTENT:
                    tune_socket(raw)
                    secure = self.pins.wrap_socket(
                        raw, server=False, timeout=timeouts.allow_for_queues(timeouts.HANDSHAKE)
                    )
                    remote = self.pins.member_of(secure.certificate)
                else:
                    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    exclude_descriptor_from_forks(raw.fileno())
                    secure = start_tls(self.pins, raw, protocol, host)
                    remote = account_from_certificate(secure.certificate or b"")
                if remote != key:
                    raise WrongPeerError(WRONG_PEER_MESSAGE)
                if secure.protocol != protocol:
                    raise UnsupportedProtocolError(
                        "the member at this address runs an older swarmp2p release, or another command"
                    )
            except BaseException:
                raw.close()
                raise
            return secure

        try:
            return await trio.to_thread.run_sync(handshake, limiter=self._threads, abandon_on_cancel=True)
        except trio.Cancelled:
            abort_socket(raw)  # The thread then sees a broken connection and closes it.
            if ownership.acquire(blocking=False):
                raw.close()
            raise

    async def open_proxy_tunnel(self, host: str, port: int) -> socket.socket:
        """Connect through the proxy that is configured for a host, or raise `OSError`."""
        if (proxy := proxy_url_for(host, port)) is None:
            raise ConnectionError("cannot connect through a proxy, because no proxy is configured for this host")
        return await dial_through_proxy(proxy, host, port, self._threads)

    # Liveness

    def adopt(self, key: Address, sock: socket.socket) -> None:
        """Track an incoming connection on which a key has proved itself."""
        state = self._state(key)
        state.sockets[sock] = trio.current_time()
        if sock in self._punched:
            state.punches.record(True)

    def check(self, key: Address) -> None:
        """Ping a key now, because a request to it has gone unanswered."""
        self._state(key).check_sessions()

    def check_all(self) -> None:
        """Ping every key now, because a relay has fallen silent."""
        for state in self._states.values():
            state.check_sessions()

    def record_relay_loss(self, relay: Relay, lost_at: float) -> None:
        """Drop the sockets through a relay whose path has died, also of keys whose sessions take another route.

        The network has changed, so the sessions that are silent need no probes of their own.
        """
        for state in self._states.values():
            state.abort_sockets(lost_at, lambda sock: self._relay_of.get(sock) == relay)
            state.doubt_sessions()

    def is_doubtful(self, sock: socket.socket) -> bool:
        """Return whether a connection passes through a relay that does not answer, while another relay does."""
        relay = self._relay_of.get(sock)
        return bool(relay and self.relay_problems.get(relay)) and "" in self.relay_problems.values()

    def record_present(self, key: Address) -> None:
        """Forget the relays' reports that a key is offline."""
        self._state(key).absences.clear()

    def record_reconnection(self, key: Address, was_online: bool) -> None:
        """Start over with a key that has no session here, but has lost or renewed the one with its hub."""
        self.record_present(key)
        if was_online:
            for listener in self.on_lost:
                listener(key)

    async def watch_session(self, key: Address, session: Session) -> None:
        """Keep a session alive until it ends. If its path is lost, all of the key's sockets go with it."""
        state = self._state(key)
        started_at = trio.current_time()
        state.doubt_sessions()  # A key that connects again has usually lost its earlier session.
        state.sessions.append(session)
        self.record_present(key)
        self._forget_absences_at(key)
        if session.socket in self._punched:
            state.punches.record(True)
        elif session.socket in self._relayed and len(state.sessions) == 1:
            state.path = "relayed"
        if session.socket not in self._relayed:
            state.upgrades = 0
        for listener in self.on_found:
            listener(key)
        try:
            async with trio.open_nursery() as nursery:
                if session.socket in self._relayed:
                    nursery.start_soon(self._upgrade_when_possible, key)
                await session.keep_alive(partial(self._probe, key, session))
                nursery.cancel_scope.cancel()
        finally:
            state.sessions.remove(session)
        if session.lost_at is not None:
            lifetime = session.heartbeat.received_at - started_at
            self._record_loss(key, session.lost_at, lifetime if session.socket in self._punched else None)
            if self.is_doubtful(session.socket):
                self.record_relay_loss(self._relay_of[session.socket], session.lost_at)
        if session.lost_at is not None or not state.sessions:
            for listener in self.on_lost:
                listener(key)

    def _record_loss(self, key: Address, lost_at: float, direct_seconds: float | None) -> None:
        _log.info("Lost a connection to 0x%s", key.hex())
        state = self._state(key)
        state.abort_sockets(lost_at)
        state.doubt_sessions()
        state.has_open_port = False
        self._check_relays()
        if not any(session.socket in self._punched for session in state.sessions):
            state.punches.record_loss(direct_seconds)
        if self._has_only_relayed_sessions(state):
            state.path = "relayed"

    def _has_only_relayed_sessions(self, state: KeyState) -> bool:
        return bool(state.sessions) and all(session.socket in self._relayed for session in state.sessions)

    async def _probe(self, key: Address, silent: Session) -> bool:
        """Return whether a key answers on any connection other than its `silent` session."""
        self._check_relays()
        if others := [session for session in self._state(key).sessions if session is not silent]:
            asked_at = trio.current_time()
            self.check(key)
            await trio.sleep(timeouts.adapt(OTHER_SESSION_WAIT))
            if any(session.heartbeat.received_at >= asked_at for session in others):
                return True
        async with self._probes:
            with suppress(NoRouteError), trio.move_on_after(timeouts.adapt(timeouts.DIAL)):
                _, secure = await self._race_tls(self._routes(key, purpose="probe"), key, ALPN_HTTP)
                secure.close()
                return True
        return False

    async def _upgrade_when_possible(self, key: Address) -> None:
        """Catch up on an upgrade that was not possible at the time at which hole punching succeeded."""
        while True:
            await trio.sleep(MIN_UPGRADE_INTERVAL)
            if self._state(key).punches.works:
                self._upgrade_session(key)

    def _upgrade_session(self, key: Address) -> None:
        """Close a relayed session with a key that has answered on a direct path. The host then asks for a new one."""
        state = self._state(key)
        if self._has_only_relayed_sessions(state) and trio.current_time() >= state.next_upgrade_at:
            state.next_upgrade_at = trio.current_time() + MIN_UPGRADE_INTERVAL * 2**state.upgrades
            state.upgrades += 1
            for session in state.sessions:
                session.close()

    # Relays

    def set_relays(self, relays: Iterable[RelayPass]) -> None:
        """Replace the standalone relays while the member runs. This stores nothing, and existing calls continue."""
        self.book.relays = (*relays,)
        self.relays_changed.set()
        self.relays_changed = trio.Event()

    def record_relay_state(self, relay: RelayPass, problem: str) -> None:
        """Note why this member cannot take calls at a relay, or with an empty `problem` that it can."""
        was_usable = self.relay_problems.get(relay) == ""
        self.relay_problems[relay] = problem
        if problem and was_usable:  # The cause may be this member's own network.
            self.check_all()
        elif not (problem or was_usable):
            self._forget_absences_at(relay)
            for listener in self.on_relay_found:
                listener()

    def describe_relay_states(self) -> list[dict[str, Any]]:
        """Return the address of each relay at which this member takes calls, and its problem or None."""
        return [
            {"address": format_host_port(*relay.endpoints[0]), "problem": self.relay_problems[relay] or None}
            for relay in self.book.relays
            if relay in self.relay_problems
        ]

    def _check_relays(self) -> None:
        self.relay_check_due.set()
        self.relay_check_due = trio.Event()

    def _forget_absences_at(self, relay: Relay) -> None:
        """Allow all calls through a relay that has just connected, because returning keys could not reach this one."""
        for state in self._states.values():
            state.absences.pop(relay, None)

    async def open_relay_stream(self, relay: RelayPass, purpose: bytes) -> SecureStream:
        """Connect to a standalone relay, and present this swarm's pass. Raise `OSError` if that fails."""
        secure = await self._connect_to_relay(relay)
        return await _present_pass(SecureStream(secure), relay, purpose)

    async def _connect_to_relay(self, relay: Relay) -> SecureSocket:
        if isinstance(relay, RelayPass):
            key, protocol, endpoints = relay.relay, ALPN_RELAY, [*relay.endpoints]
        else:
            assert self.neighbors is not None
            key, protocol, endpoints = relay, self.neighbors.relay_protocol, self._addresses_of(relay)
        routes = self._routes_to_ports(endpoints, self._proxy_use, dial_from_reusable_port)
        try:
            return (await self._race_tls(routes, key, protocol))[1]
        except NoRouteError as error:
            for failure in error.failures.values():
                if isinstance(failure, UnsupportedProtocolError):
                    raise failure from None
            raise ConnectionError(f"could not connect to the relay: {error}") from None

    async def _request_call(self, relay: Relay, target: str, offers_direct: bool) -> _Call:
        started_at = trio.current_time()
        secure = await self._connect_to_relay(relay)
        endpoints = relay.endpoints if isinstance(relay, RelayPass) else self._addresses_of(relay)
        async with SecureStream(secure) as stream:
            local = secure.raw.getsockname()
            offers_direct = offers_direct and not any(_has_proxy(endpoint) for endpoint in endpoints)
            if isinstance(relay, RelayPass):
                await _present_pass(stream, relay, CALL)
            try:
                with trio.fail_after(timeouts.allow_for_queues(RELAY_CONNECT_TIMEOUT)):
                    headers = await send_connect_request(stream, target, offers_direct=offers_direct)
                    sock = await stream.unwrap()
            except trio.TooSlowError:
                raise TimeoutError(f"the relay did not respond within {RELAY_CONNECT_TIMEOUT:g} seconds") from None
            except (h11.ProtocolError, trio.BrokenResourceError) as error:
                raise ConnectionError(f"the relay closed the connection: {error}") from error
        caller = None
        with suppress(ValueError, ConfigError):
            caller = parse_address(headers.get(CALLER_HEADER, ""))
        remote = parse_public_endpoint(headers.get(DIRECT_HEADER, "")) if offers_direct else None
        self._relay_of[sock] = relay
        return _Call(sock, local, offers_direct, remote, caller, trio.current_time() - started_at)

    async def _call(self, relay: Relay, key: Address, purpose: _Purpose) -> _Call:
        """Ask a relay for a connection to a key.

        Raises:
            OSError: The relay cannot be reached.
            PeerUnreachable: The relay refuses the request, or has done so recently.
        """
        state = self._state(key)
        for_session = purpose == "session"
        if for_session and self._address > key:  # Otherwise both members would call at the same moment.
            await trio.sleep(CONNECTION_ATTEMPT_DELAY)
        if for_session and state.sessions:
            raise PeerUnreachable(_ALREADY_CONNECTED_MESSAGE)
        absence = state.absences.get(relay)
        if absence and absence.rules_out_call(for_session=for_session, is_idle=self.activity.is_idle):
            raise PeerUnreachable(absence.message)
        is_due = self.puncher.is_enabled and state.punches.is_due() and purpose != "probe"
        timeout = timeouts.allow_for_queues(timeouts.DIAL) if for_session else math.inf
        try:
            with trio.fail_after(timeout):
                async with self._calls.turn() if purpose == "request" and timeouts.expects_queues() else nullcontext():
                    call = await self._request_call(relay, f"0x{key.hex()}", is_due)
        except trio.TooSlowError:
            raise TimeoutError(f"no answer within {timeout:.0f} seconds") from None
        except MemberOfflineError as error:
            if for_session and not state.sessions:
                is_lasting = not isinstance(relay, RelayPass) and NOT_CONNECTED_TEXT in str(error)
                state.absences[relay] = Absence(trio.current_time(), error.args[0], is_lasting)
            raise
        state.relay = relay
        self._relayed[call.sock] = call.remote is not None or (state.punches.has_tried and not is_due)
        if call.remote is None and call.has_offered and state.punches.has_tried:
            state.punches.record(False)
        return call

    async def _try_direct_path(self, key: Address, protocol: bytes, call: _Call) -> SecureSocket | None:
        """Punch a hole, and return the connection if the key answers on it in time.

        The attempt continues after that, so that later connections benefit from it.
        """
        if call.remote is None:
            return None
        punches = self._state(key).punches
        handover, outcome = trio.open_memory_channel[SecureSocket](0)
        waiting = trio.move_on_at(trio.current_time() + punches.patience(call.seconds))

        async def attempt(remote: HostAndPort) -> None:
            with handover:
                secure = None
                if raw := await self.puncher.punch(call.local, remote):
                    self._punched.add(raw)
                    waiting.deadline = trio.current_time() + timeouts.adapt(DIRECT_PROOF_WAIT)
                    try:
                        secure = await self._secure(raw, key, protocol)
                    except Exception as error:  # An error in a system task would end the whole program.
                        _log.info("0x%s did not answer on a direct path, so the relay is used: %s", key.hex(), error)
                punches.running -= 1
                punches.record(secure is not None)
                if secure is not None:
                    try:
                        handover.send_nowait(secure)
                    except (trio.WouldBlock, trio.BrokenResourceError):
                        secure.close()
                    self._upgrade_session(key)

        punches.running += 1
        trio.lowlevel.spawn_system_task(attempt, call.remote)
        with outcome, waiting, suppress(trio.EndOfChannel):
            return await outcome.receive()
        return None

    async def answer(self, relay: Relay, token: str, serve: Callable[[socket.socket], object]) -> None:
        """Take the call that a relay has announced with `token`, and pass each resulting connection to `serve`."""
        try:
            async with self._answers:
                call = await self._request_call(relay, token, self.puncher.is_enabled)
        except (OSError, PeerUnreachable) as error:
            _log.info("Could not accept a call through %s: %s", self.describe_relay(relay), error)
            return
        self._relayed[call.sock] = False
        serve(call.sock)
        state = KeyState() if call.caller is None else self._state(call.caller)
        state.path = state.path or "relayed"
        state.relay = relay
        if call.remote is None:
            return
        state.punches.running += 1
        try:
            direct = await self.puncher.punch(call.local, call.remote)
        finally:
            state.punches.running -= 1
        if direct is None:
            state.punches.record(False)
        else:
            self._punched.add(direct)  # It counts as a success once the caller has proved its key on it.
            serve(direct)


async def _race[ResultT](
    routes: Sequence[Route],
    prove: Callable[[Route, socket.socket | _Call], Awaitable[ResultT]],
    discard: Callable[[ResultT], object],
    handshake_time: float,
) -> tuple[Route, ResultT]:
    """Return the first route on which `prove` succeeds, with its result. Raise `NoRouteError` if there is none."""
    failures: dict[str, Exception] = {}
    call_time = timeouts.scale_for_latency(CALL_WAIT_BEFORE_NEXT_DIAL)
    calls: list[trio.Event] = []
    handshakes: list[trio.Event] = []

    async def try_route(route: Route) -> tuple[Route, ResultT] | None:
        for running, seconds in (calls, call_time), (handshakes, handshake_time):
            with trio.move_on_after(seconds):
                for attempt in [*running]:
                    await attempt.wait()
        done = trio.Event()
        if route.relay is not None:
            calls.append(done)
        try:
            opened = await route.open()
            handshakes.append(done)
            return route, await prove(route, opened)
        except PeerUnreachable as error:
            failures[route.description] = ConnectionError(error.args[0])
        except (OSError, ValueError) as error:  # The resolver raises the latter for some names.
            failures[route.description] = error
        finally:
            done.set()
        return None

    attempts = [partial(try_route, route) for route in routes]
    if winner := await race_connection_attempts(attempts, lambda late: discard(late[1])):
        return winner
    raise NoRouteError({route.description: failures[route.description] for route in routes})


async def _present_pass(stream: SecureStream, relay: RelayPass, purpose: bytes) -> SecureStream:
    try:
        with trio.fail_after(timeouts.allow_for_queues(RELAY_CONNECT_TIMEOUT)):
            await stream.send_all(relay.greeting(purpose))
            if await receive_exactly(stream, 1) != ACCEPTED:
                raise ConnectionError("the relay refuses this swarm's pass, or has too many of its connections")
    except (trio.TooSlowError, trio.BrokenResourceError) as error:
        await stream.aclose()
        raise ConnectionError("the relay did not answer") from error
    except BaseException:
        await trio.aclose_forcefully(stream)
        raise
    return stream


def _has_proxy(endpoint: HostAndPort) -> bool:
    try:
        return proxy_url_for(*endpoint) is not None
    except ValueError:
        return False


async def _refuse_host_name(host: str) -> socket.socket:
    await trio.lowlevel.checkpoint()
    raise ConnectionError(f"{host} is not a valid host name")
