"""A relay that needs no swarm and no chain. It forwards calls within each swarm whose founder holds its string.

Each swarm has its own `ConnectionAndRpcRelay` and its own limits, and no call crosses from one to another. The relay
forwards TLS sessions between two keys, so it can read neither models nor requests to a member's chain.
"""

import logging
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

import trio

from swarmp2p import timeouts
from swarmp2p.common.connection_limits import (
    MAX_NEW_CONNECTION_BURST,
    MAX_NEW_CONNECTIONS_PER_SECOND,
    RateLimiter,
    UnauthenticatedConnectionLimiter,
    get_remote_ip_for_rate_limiting,
)
from swarmp2p.common.identity import ADDRESS_SIZE, Key
from swarmp2p.common.relay_pass import ACCEPTED, ALPN_RELAY, CALL, SECRET_BYTES
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.core.errors import PeerUnreachable, SwarmError
from swarmp2p.core.swarm_size import is_sparse_size
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange.tls import PinnedCertificates, SecureSocket, SecureStream, abort_socket
from swarmp2p.dataplane.dialing.relay_protocol import (
    LISTEN,
    LISTEN_FOR_GUESTS,
    MAX_LISTED_MEMBERS,
    PING,
    PONG,
    REFUSED,
    receive_exactly,
)
from swarmp2p.dataplane.network.interface import NOT_CONNECTED_TEXT
from swarmp2p.dataplane.network.peer_ids import account_from_certificate, create_member_tls_certificate
from swarmp2p.dataplane.network.tcp import enable_keepalive
from swarmp2p.dataplane.relay.access_policy import AccessPolicy, members_file
from swarmp2p.dataplane.relay.refusals import UNKNOWN_SWARM, Refusals
from swarmp2p.dataplane.relay.server import ConnectionAndRpcRelay
from swarmp2p.dataplane.relay.stream_splicing import GUESTS, RelayLimits, SocketPairForwarder, Throttle

_log = logging.getLogger(__name__)

MAX_PENDING_HANDSHAKES = 128
MAX_LISTENERS_PER_KEY = 3
"""The newest one gets the calls. Older ones are usually from before a restart or a change of address."""
MIN_PING_INTERVAL = 0.25
"""Seconds after a ping for which nothing more is read from that listener."""
MAX_GUEST_CONNECTIONS = 256
"""The connections of any kind that all keys of a swarm share while the founder does not list them. An old one makes room."""
GUEST_CALLS_PER_SECOND = 50.0
"""The rate at which those keys can make a member answer calls."""
GUEST_CALL_BURST = 128
POLICY_POLL_INTERVAL = 1.0


@dataclass(eq=False, slots=True)
class _Listener:
    stream: SecureStream
    takes_guests: bool
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    send_lock: trio.Lock = field(default_factory=trio.Lock)

    async def send(self, data: bytes) -> None:
        async with self.send_lock:
            await self.stream.send_all(data)


@dataclass(eq=False, slots=True)
class _Connection:
    key: Address
    source: str
    token: bytes
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    refusal: str = ""

    def end(self, refusal: str = "guest_limit") -> None:
        self.refusal = refusal
        self.scope.cancel()


class _Swarm:
    """The keys that have shown one founder's pass, and the calls between them."""

    def __init__(self, founder: Address, file: Path, limits: RelayLimits, refusals: Refusals) -> None:
        self.founder = founder
        self.name = f"0x{founder.hex()}"
        self.connections: set[_Connection] = set()
        self._refusals = refusals
        self._guests = UnauthenticatedConnectionLimiter(min(MAX_GUEST_CONNECTIONS, limits.max_pairs // 4))
        self._guest_calls = RateLimiter(GUEST_CALLS_PER_SECOND, GUEST_CALL_BURST)
        self.listeners: dict[Address, list[_Listener]] = {}
        self.relay = ConnectionAndRpcRelay(self._announce_call, lambda _: True, limits)
        self.relay.may_call = self._may_call
        self.relay.may_connect_directly = lambda caller, callee: {caller, callee} <= self.members
        self.relay.only_forwards = True
        self.relay.on_refusal = lambda reason, key: refusals.record(self.name, reason, f"0x{key.hex()}")
        self.relay.splicer.account_of = lambda key: key if key in self.members else GUESTS
        self._file = file
        self._save_lock = trio.Lock()
        self.members = {founder}
        with suppress(SwarmError, OSError, ValueError, TypeError):  # The founder names them again when it connects.
            self.members.update(map(bytes.fromhex, read_saved_command_state(file).get("members", ())))

    def count_guest_connections(self) -> int:
        return sum(connection.key not in self.members for connection in self.connections)

    @contextmanager
    def track(self, connection: _Connection) -> Iterator[None]:
        """Count a connection during a block, which is cancelled if the connection has to end."""
        self.connections.add(connection)
        try:
            with connection.scope:
                self._classify(connection)
                yield
        finally:
            self.connections.remove(connection)
            self._guests.release(connection.end)
            if connection.refusal:
                self._refusals.record(self.name, connection.refusal, _describe(connection.key, connection.source))

    def _classify(self, connection: _Connection) -> None:
        if connection.key in self.members:
            self._guests.release(connection.end)
        elif not connection.refusal:
            self._guests.acquire(connection.source, connection.end)

    async def wait_for_turn(self, caller: Address) -> None:
        if caller not in self.members:
            await self._guest_calls.wait()

    def _may_call(self, caller: Address, callee: Address) -> bool:
        """A former member keeps its pass, so one side of every call must be a member by the founder's latest word."""
        if caller in self.members:
            return True
        return callee in self.members and all(listener.takes_guests for listener in self.listeners.get(callee, ())[-1:])

    async def _announce_call(self, callee: Address, token: bytes) -> None:
        if listeners := self.listeners.get(callee):
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                return await listeners[-1].send(token)
        raise PeerUnreachable(f"0x{callee.hex()} {NOT_CONNECTED_TEXT}.")

    async def listen(self, key: Address, listener: _Listener) -> None:
        """Keep a key's standing connection until it ends or must make room."""
        listeners = self.listeners.setdefault(key, [])
        listeners.append(listener)
        for surplus in listeners[:-MAX_LISTENERS_PER_KEY]:
            surplus.scope.cancel()
        try:
            with listener.scope:
                await listener.send(PONG)
                while True:
                    head = await receive_exactly(listener.stream, len(PING))
                    if head == PING:
                        await listener.send(PONG)
                        await trio.sleep(MIN_PING_INTERVAL)
                    elif key == self.founder:
                        await self._receive_members(listener.stream, int.from_bytes(head))
                    else:
                        return
        finally:
            listeners.remove(listener)
            if not listeners:
                del self.listeners[key]

    async def _receive_members(self, stream: SecureStream, count: int) -> None:
        if count > MAX_LISTED_MEMBERS:
            raise trio.BrokenResourceError("the founder has named too many members")
        data = await receive_exactly(stream, count * ADDRESS_SIZE)
        members = {self.founder, *(data[start : start + ADDRESS_SIZE] for start in range(0, len(data), ADDRESS_SIZE))}
        if members != self.members:
            self.members = members
            self.relay.splicer.reassign()
            for connection in self.connections:
                self._classify(connection)
            await self.save()

    async def save(self) -> None:
        try:
            async with self._save_lock:
                state = {"members": sorted(member.hex() for member in self.members)}
                await trio.to_thread.run_sync(save_command_state, self._file, state)
        except (SwarmError, OSError) as error:
            _log.warning("Could not store a swarm's members, which a restart needs if its founder is lost: %s", error)


def _describe(key: Address, source: str) -> str:
    return f"0x{key.hex()} at {source}"


class StandaloneRelayServer:
    """The server behind a standalone relay's port.

    Args:
        key: The relay's key.
        home: The relay's home directory.
        limits: The limits for each swarm.
        total_rate: The bytes per second that all swarms share.
    """

    def __init__(self, key: Key, home: Path, limits: RelayLimits, total_rate: float) -> None:
        self._key = key
        self._home = home
        self.policy = AccessPolicy.load(home, key)
        self.refusals = Refusals()
        self._pins = PinnedCertificates(create_member_tls_certificate(key.secret)[1], (ALPN_RELAY,))
        self._limits = limits
        self._total = Throttle(total_rate)
        self.swarms: dict[Address, _Swarm] = {}
        self._handshakes = UnauthenticatedConnectionLimiter(MAX_PENDING_HANDSHAKES)
        self._threads = trio.CapacityLimiter(MAX_PENDING_HANDSHAKES)
        self._connection_rate = RateLimiter(MAX_NEW_CONNECTIONS_PER_SECOND, MAX_NEW_CONNECTION_BURST)

    @property
    def listening_keys(self) -> int:
        return sum(len(swarm.listeners) for swarm in self.swarms.values())

    @property
    def forwarders(self) -> list[SocketPairForwarder]:
        return [swarm.relay.splicer for swarm in self.swarms.values()]

    def serves_sparse_swarm(self) -> bool:
        return any(is_sparse_size(len(swarm.listeners)) for swarm in [*self.swarms.values()])

    async def follow_policy(self) -> None:
        """Apply the operator's changes, also to open connections, until cancelled."""
        is_readable = True
        while True:
            await trio.sleep(POLICY_POLL_INTERVAL)
            try:
                self.policy = AccessPolicy.load(self._home, self._key)  # During a flood, no thread may be available.
                is_readable = True
            except (SwarmError, OSError) as error:
                if is_readable:
                    _log.warning("The relay keeps its present secret and dropped swarms: %s", error)
                is_readable = False
            find_refusal = cache(self._find_refusal)
            for swarm in self.swarms.values():
                for connection in swarm.connections:
                    if refusal := find_refusal(swarm.founder, connection.token, connection.key):
                        connection.end(refusal)

    def _find_refusal(self, founder: Address, token: bytes, key: Address) -> str | None:
        def is_member() -> bool:
            is_known = founder in self.swarms or members_file(self._home, founder).exists()
            return is_known and key in self._swarm_of(founder).members

        if not self.policy.accepts(founder, token, is_member):
            return "pass"
        return "dropped" if founder in self.policy.dropped else None

    async def accept(self, stream: trio.SocketStream) -> None:
        """Serve one connection to the relay's port."""
        source = get_remote_ip_for_rate_limiting(stream.socket)
        raw = socket.socket(fileno=stream.socket.detach())
        try:
            await self._serve(raw, source)
        except Exception as error:  # Any failure of a client or its link ends only this connection.
            _log.debug("A connection from %s to the relay failed: %r", source, error)

    async def _serve(self, raw: socket.socket, source: str) -> None:
        with ExitStack() as cleanup:
            cleanup.callback(abort_socket, raw)
            try:
                with (
                    trio.fail_after(2 * timeouts.allow_for_queues(timeouts.HANDSHAKE)) as scope,
                    self._handshakes.hold(source, scope.cancel),
                ):
                    await self._connection_rate.wait(source)
                    secure, key = await trio.to_thread.run_sync(
                        self._handshake, raw, limiter=self._threads, abandon_on_cancel=True
                    )
                    cleanup.pop_all()
                    cleanup.callback(secure.close)
                    stream = SecureStream(secure)
                    founder = await receive_exactly(stream, ADDRESS_SIZE)
                    token = await receive_exactly(stream, SECRET_BYTES)
                    purpose = await receive_exactly(stream, 1)
            except (trio.TooSlowError, TimeoutError):  # A client that hangs up has often just found a better route.
                self.refusals.record(UNKNOWN_SWARM, "handshake", source)
                return
            refusal = self._find_refusal(founder, token, key)
            if refusal or purpose not in (CALL, LISTEN, LISTEN_FOR_GUESTS):
                name = UNKNOWN_SWARM if refusal == "pass" and founder not in self.swarms else f"0x{founder.hex()}"
                self.refusals.record(name, refusal or "request", _describe(key, source))
                await stream.send_all(REFUSED)
                return
            is_new = founder not in self.swarms
            swarm = self._swarm_of(founder)
            if key in swarm.members:
                self._connection_rate.refund(source)
            with swarm.track(_Connection(key, source, token)):
                if is_new:  # The file is how the operator's commands know of the swarm.
                    await swarm.save()
                await stream.send_all(ACCEPTED)
                if purpose == CALL:
                    await swarm.wait_for_turn(key)
                    cleanup.pop_all()
                    await swarm.relay.serve(secure, key)
                else:
                    enable_keepalive(stream, idle=True)
                    await swarm.listen(key, _Listener(stream, takes_guests=purpose == LISTEN_FOR_GUESTS))

    def _handshake(self, raw: socket.socket) -> tuple[SecureSocket, Address]:
        try:
            secure = self._pins.wrap_socket(raw, server=True, timeout=timeouts.allow_for_queues(timeouts.HANDSHAKE))
            key = account_from_certificate(secure.certificate or b"")
            if key is None or secure.protocol != ALPN_RELAY:
                raise ConnectionError("the client is not a member of any swarm")
        except BaseException:
            raw.close()
            raise
        return secure, key

    def _swarm_of(self, founder: Address) -> _Swarm:
        if founder not in self.swarms:
            self.swarms[founder] = _Swarm(founder, members_file(self._home, founder), self._limits, self.refusals)
            self.swarms[founder].relay.splicer.total = self._total
        return self.swarms[founder]
