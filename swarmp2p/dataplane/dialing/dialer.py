"""The one owner of the question how to reach a member: at its addresses, by a reversed connection, or through a relay."""

import logging
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, Protocol, TypeAlias
from weakref import WeakKeyDictionary

import h11
import trio

from swarmp2p import timeouts
from swarmp2p.common.happy_eyeballs import race_connection_attempts
from swarmp2p.common.identity import parse_address
from swarmp2p.common.locks import exclude_descriptor_from_forks
from swarmp2p.core.errors import ConfigError, PeerUnreachable
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange.tls import (
    UNPINNED_CERT_ALPN_PROTOCOLS,
    PinnedCertificates,
    SecureSocket,
    SecureStream,
    abort_socket,
)
from swarmp2p.dataplane.content.exchange.tls_client import dial
from swarmp2p.dataplane.dialing.address_book import AddressBook
from swarmp2p.dataplane.dialing.hole_punching import HolePuncher, parse_public_endpoint
from swarmp2p.dataplane.dialing.relay_access import HostAndPort, RelayPass
from swarmp2p.dataplane.dialing.relay_protocol import ACCEPTED, ALPN_RELAY, CALL, receive_exactly
from swarmp2p.dataplane.dialing.sockets import (
    CALLER_HEADER,
    DIRECT_HEADER,
    dial_from_reusable_port,
    dial_through_proxy,
    format_host_port_and_proxy,
    proxy_url_for,
    send_connect_request,
    start_tls,
)
from swarmp2p.dataplane.network.addresses import format_host_port
from swarmp2p.dataplane.network.peer_ids import account_from_certificate, create_member_tls_certificate

_log = logging.getLogger(__name__)

INDIRECT_ROUTE_PREFERENCE_SECONDS = 60.0
"""Seconds for which an indirect route is tried first after it has worked. Then a member's own addresses lead again."""
RELAY_CONNECT_TIMEOUT = 15.0
"""Seconds to wait for a relay's response to CONNECT. The relay gives up sooner if the other member does not connect."""
MAX_DIALED_ADDRESSES = 12
"""The number of a key's addresses that one connection attempt tries."""
MAX_ANSWERED_CALLS = 64
"""The number of relayed calls that this member answers at the same time."""
_MAX_TRACKED_CALLERS = 1024
WRONG_PEER_MESSAGE = "the server's TLS certificate does not match the peer ID in the address"

Path: TypeAlias = Literal["direct", "relayed"]
Relay: TypeAlias = Address | RelayPass
"""A connected node that forwards calls on its own port, or a standalone relay."""
ProxyUse: TypeAlias = Literal["first", "last", "only"]
"""When a configured proxy is tried, compared with a direct connection."""


class WrongPeerError(ConnectionError):
    """Another key has answered."""


class UnsupportedProtocolError(ConnectionError):
    """The right key has answered, but does not speak the requested protocol on this port."""


class NoRouteError(ConnectionError):
    """Every route to a key has failed.

    Attributes:
        failures: The error of each route, by the route's description.
    """

    def __init__(self, failures: Mapping[str, Exception]) -> None:
        self.failures = failures
        reasons = [f"{route}: {error}" if len(failures) > 1 else str(error) for route, error in failures.items()]
        super().__init__("; ".join(reasons) or "no address of it is known, and no relay is connected")


@dataclass(frozen=True, slots=True)
class Route:
    """One way to get a socket to a key.

    Attributes:
        endpoint: The key's own host and port, if the route leads there.
    """

    description: str
    open: Callable[[], Awaitable[socket.socket]]
    endpoint: HostAndPort | None = None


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


@dataclass(frozen=True, slots=True)
class _Call:
    """A connection that a relay forwards, with what the relay has said about its other side."""

    sock: socket.socket
    local: Any
    has_offered: bool
    remote: HostAndPort | None
    caller: Address | None


class Dialer:
    """A member's outgoing connections. Callers name a key, and get a connection on which that key has proved itself.

    Args:
        secret: The member's 32-byte private key, which signs its TLS certificate.
        book: The known addresses and relays.
        proxy_use: When a configured proxy is tried.
        served_protocols: The ALPN protocols that the member's own port offers to any key.

    Attributes:
        pins: The TLS contexts, which the member's port uses too.
        neighbors: The member's standing connections, once it has any.
        on_direct: Receives a key to which hole punching has succeeded after a caller had settled for the relay.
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
        self.on_direct: Callable[[Address], object] = lambda key: None
        self._proxy_use = proxy_use
        self._threads = trio.CapacityLimiter(32)
        self._answers = trio.CapacityLimiter(MAX_ANSWERED_CALLS)
        self._preferred: dict[Address, tuple[str, float]] = {}
        """For each key, the description of the last route that worked, and until when it is tried first."""
        self._paths: dict[Address, Path] = {}
        self._last_relays: dict[Address, Relay] = {}
        """For each key, the relay of the latest call to or from it."""
        self._cannot_relay_until: dict[Address, float] = {}
        self._punching: Counter[Address] = Counter()
        self._opened_by: WeakKeyDictionary[socket.socket, Route] = WeakKeyDictionary()
        self._relayed: WeakKeyDictionary[socket.socket, bool] = WeakKeyDictionary()
        """The sockets whose bytes pass through a relay, and whether hole punching could replace them."""

    # Choosing routes

    def routes(self, key: Address, hints: Iterable[HostAndPort] = (), proxy_use: ProxyUse | None = None) -> list[Route]:
        """Return every way to a key, with the most promising first. Pass the socket that is used to `confirm`."""
        routes = self._routes_to_ports(self._addresses_of(key, hints), proxy_use or self._proxy_use, dial)
        relays: Sequence[Relay] = self.book.relays
        if self.neighbors is not None:
            relays = self.neighbors.relays_to(key)
            if reverse_dial := self.neighbors.reverse_dialer(key):
                routes.append(Route("a reversed connection", reverse_dial))
        routes += [Route(self.describe_relay(relay), partial(self.call, relay, key)) for relay in relays]
        preferred, until = self._preferred.get(key, ("", 0.0))
        if trio.current_time() < until:
            routes.sort(key=lambda route: route.description != preferred)
        return [Route(route.description, partial(self._open, route), route.endpoint) for route in routes]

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

    async def _open(self, route: Route) -> socket.socket:
        try:
            raw = await route.open()
        except PeerUnreachable as error:
            raise ConnectionError(error.args[0]) from error
        self._opened_by[raw] = route
        return raw

    def confirm(self, key: Address, secure: SecureSocket) -> None:
        """Note that a key has proved itself on a connection, so that its route is tried first next time."""
        is_relayed = secure.raw in self._relayed
        self._paths[key] = "relayed" if is_relayed else "direct"
        if (route := self._opened_by.get(secure.raw)) is None:
            return
        preferred, until = self._preferred.get(key, ("", 0.0))
        is_plain = route.endpoint is not None and route.description == format_host_port(*route.endpoint)
        if is_plain or (not is_relayed and self.puncher.works(key)):
            until = float("inf")
        elif preferred != route.description or not trio.current_time() < until < float("inf"):
            until = trio.current_time() + timeouts.scale_for_latency(INDIRECT_ROUTE_PREFERENCE_SECONDS)
        self._preferred[key] = route.description, until
        if route.endpoint is not None:
            self.book.confirm(key, route.endpoint)

    def path_to(self, key: Address) -> Path | None:
        """Return how the latest connection with a key was made, if this dialer has had a part in one."""
        return "direct" if self.puncher.works(key) else self._paths.get(key)

    def relay_to(self, key: Address) -> Address | None:
        """Return the node that relays the connections with a key.

        The result is None if they are direct, may be about to become so, or use a standalone relay.
        """
        is_undecided = self._punching[key] and not self.puncher.has_tried(key)
        relay = self._last_relays.get(key) if self.path_to(key) == "relayed" and not is_undecided else None
        return None if isinstance(relay, RelayPass) else relay

    def is_relayed(self, secure: SecureSocket) -> bool:
        return secure.raw in self._relayed

    def can_improve(self, key: Address, secure: SecureSocket) -> bool:
        """Return whether a connection passes through a relay, although a new one might be direct."""
        if not self.is_relayed(secure) or not self.puncher.is_due(key) or self._punching.get(key):
            return False
        return self._relayed[secure.raw] or self.puncher.works(key)  # A guest gets no direct path until it has joined.

    # Connecting

    async def connect(
        self, key: Address, protocol: bytes, hints: Iterable[HostAndPort] = (), proxy_use: ProxyUse | None = None
    ) -> SecureSocket:
        """Open a TLS connection to a key over the first route that works. Raise `NoRouteError` if none does."""
        secure = await self._race(self.routes(key, hints, proxy_use), key, protocol)
        self.confirm(key, secure)
        return secure

    async def connect_to_port(self, key: Address, protocol: bytes, hints: Iterable[HostAndPort] = ()) -> SecureSocket:
        """Act like `connect`, but try only the key's own addresses."""
        return await self._race(
            self._routes_to_ports(self._addresses_of(key, hints), self._proxy_use, dial), key, protocol
        )

    async def _race(self, routes: Sequence[Route], key: Address, protocol: bytes) -> SecureSocket:
        failures: dict[str, Exception] = {}

        async def try_route(route: Route) -> SecureSocket | None:
            try:
                return await self.secure(await route.open(), key, protocol, route.endpoint[0] if route.endpoint else "")
            except OSError as error:
                failures[route.description] = error
                return None

        if secure := await race_connection_attempts(
            [partial(try_route, route) for route in routes], SecureSocket.close
        ):
            return secure
        raise NoRouteError({route.description: failures[route.description] for route in routes})

    async def secure(self, raw: socket.socket, key: Address | None, protocol: bytes, host: str = "") -> SecureSocket:
        """Start TLS on a connected socket, and verify that `key`, if given, answers with `protocol`. Close it otherwise."""

        def handshake() -> SecureSocket:
            try:
                raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                exclude_descriptor_from_forks(raw.fileno())
                secure = start_tls(self.pins, raw, protocol, host)
                if key is not None and account_from_certificate(secure.certificate or b"") != key:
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
            raise

    async def open_proxy_tunnel(self, host: str, port: int) -> socket.socket:
        """Connect through the proxy that is configured for a host, or raise `OSError`."""
        if (proxy := proxy_url_for(host, port)) is None:
            raise ConnectionError("cannot connect through a proxy, because no proxy is configured for this host")
        return await dial_through_proxy(proxy, host, port, self._threads)

    # Relays

    def can_relay(self, node: Address) -> bool:
        """Return False for a while after a node of an earlier release has turned out not to forward calls."""
        return trio.current_time() >= self._cannot_relay_until.get(node, 0.0)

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
        try:
            return await self._race(
                self._routes_to_ports(endpoints, self._proxy_use, dial_from_reusable_port), key, protocol
            )
        except NoRouteError as error:
            for failure in error.failures.values():
                if isinstance(failure, UnsupportedProtocolError):
                    delay = timeouts.scale_for_latency(INDIRECT_ROUTE_PREFERENCE_SECONDS)
                    self._cannot_relay_until[key] = trio.current_time() + delay
                    raise failure from None
            raise ConnectionError(f"could not connect to the relay: {error}") from None

    async def _request_call(self, relay: Relay, target: str, offers_direct: bool) -> _Call:
        secure = await self._connect_to_relay(relay)
        endpoints = relay.endpoints if isinstance(relay, RelayPass) else self._addresses_of(relay)
        async with SecureStream(secure) as stream:
            local = secure.raw.getsockname()
            offers_direct = offers_direct and not any(_has_proxy(endpoint) for endpoint in endpoints)
            if isinstance(relay, RelayPass):
                await _present_pass(stream, relay, CALL)
            try:
                with trio.fail_after(timeouts.adapt(RELAY_CONNECT_TIMEOUT)):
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
        return _Call(sock, local, offers_direct, remote, caller)

    async def call(self, relay: Relay, key: Address) -> socket.socket:
        """Ask a relay for a connection to a key. The result is a direct one if hole punching succeeds in time.

        Raises:
            OSError: The relay cannot be reached.
            PeerUnreachable: The relay refused the request.
        """
        started_at = trio.current_time()
        is_due = self.puncher.is_due(key)
        call = await self._request_call(relay, f"0x{key.hex()}", is_due)
        self._last_relays[key] = relay
        self._relayed[call.sock] = call.remote is not None or (self.puncher.has_tried(key) and not is_due)
        if call.remote is None:
            if call.has_offered and self.puncher.has_tried(key):
                self.puncher.record(key, False)
            return call.sock
        patience = self.puncher.patience(key, trio.current_time() - started_at)
        handover, outcome = trio.open_memory_channel[socket.socket](0)
        self._punching[key] += 1
        trio.lowlevel.spawn_system_task(self._punch_for_caller, key, call.local, call.remote, handover)
        try:
            with outcome, trio.move_on_after(patience), suppress(trio.EndOfChannel):
                direct = await outcome.receive()
                call.sock.close()
                return direct
        except BaseException:
            call.sock.close()
            raise
        return call.sock

    async def _punch_for_caller(
        self, key: Address, local: Any, remote: HostAndPort, handover: trio.MemorySendChannel[socket.socket]
    ) -> None:
        """Finish an attempt even if its caller has stopped waiting, so that later connections benefit from it."""
        with handover:
            direct = await self.puncher.punch(local, remote)
            self._punching[key] -= 1
            self.puncher.record(key, direct is not None)
            if direct is not None:
                try:
                    handover.send_nowait(direct)
                except (trio.WouldBlock, trio.BrokenResourceError):
                    direct.close()
                    self.on_direct(key)

    async def answer(self, relay: Relay, token: str, serve: Callable[[socket.socket], object]) -> None:
        """Take the call that a relay has announced with `token`, and pass each resulting connection to `serve`."""
        try:
            async with self._answers:
                call = await self._request_call(relay, token, self.puncher.is_enabled)
        except (OSError, PeerUnreachable) as error:
            _log.info("Could not accept a call through %s: %s", self.describe_relay(relay), error)
            return
        serve(call.sock)
        caller = call.caller if call.caller in self._paths or len(self._paths) < _MAX_TRACKED_CALLERS else None
        if caller is not None:
            self._paths.setdefault(caller, "relayed")
            self._last_relays[caller] = relay
        if call.remote is not None:
            attempt = Counter(filter(None, [caller]))
            self._punching += attempt
            try:
                direct = await self.puncher.punch(call.local, call.remote)
            finally:
                self._punching -= attempt
            if direct is not None:
                serve(direct)
            if caller is not None:
                self.puncher.record(caller, direct is not None)


async def _present_pass(stream: SecureStream, relay: RelayPass, purpose: bytes) -> SecureStream:
    try:
        with trio.fail_after(timeouts.adapt(RELAY_CONNECT_TIMEOUT)):
            await stream.send_all(relay.founder + relay.token + purpose)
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
