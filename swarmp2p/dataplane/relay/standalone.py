"""A relay that needs no swarm and no chain. It forwards calls within each swarm whose founder holds its string.

Each swarm has its own `ConnectionAndRpcRelay` and its own limits, and no call crosses from one to another. The relay
forwards TLS sessions between two keys, so it can read neither models nor requests to a member's chain.
"""

import hmac
import logging
import socket
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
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
from swarmp2p.common.project_dir import read_saved_command_state, save_command_state
from swarmp2p.core.errors import PeerUnreachable, SwarmError
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange.tls import PinnedCertificates, SecureSocket, SecureStream, abort_socket
from swarmp2p.dataplane.dialing.relay_access import SECRET_BYTES, RelayString
from swarmp2p.dataplane.dialing.relay_protocol import (
    ACCEPTED,
    ALPN_RELAY,
    CALL,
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
from swarmp2p.dataplane.relay.server import ConnectionAndRpcRelay
from swarmp2p.dataplane.relay.stream_splicing import RelayLimits, SocketPairForwarder

_log = logging.getLogger(__name__)

SWARMS_FOLDER = "swarms"
"""The directory in a relay's home with the members that each founder has last named."""
MAX_PENDING_HANDSHAKES = 128
MAX_LISTENERS_PER_KEY = 3
"""The newest one gets the calls. Older ones are usually from before a restart or a change of address."""
MIN_PING_INTERVAL = 0.25
"""Seconds after a ping for which nothing more is read from that listener."""
MAX_UNLISTED_LISTENERS = 256
"""The number of keys per swarm that may listen before the founder has named them. The oldest makes room."""


@dataclass(eq=False, slots=True)
class _Listener:
    stream: SecureStream
    takes_guests: bool
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    send_lock: trio.Lock = field(default_factory=trio.Lock)

    async def send(self, data: bytes) -> None:
        async with self.send_lock:
            await self.stream.send_all(data)


class _Swarm:
    """The keys that have shown one founder's pass, and the calls between them."""

    def __init__(self, founder: Address, file: Path, limits: RelayLimits) -> None:
        self.founder = founder
        self.listeners: dict[Address, list[_Listener]] = {}
        self.relay = ConnectionAndRpcRelay(self._announce_call, lambda _: True, limits)
        self.relay.may_call = self._may_call
        self.relay.may_connect_directly = lambda caller, callee: {caller, callee} <= self.members
        self._file = file
        self.members = {founder}
        with suppress(SwarmError, OSError, ValueError, TypeError):  # The founder names them again when it connects.
            self.members.update(map(bytes.fromhex, read_saved_command_state(file).get("members", ())))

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
        for unlisted in [other for other in self.listeners if other not in self.members][:-MAX_UNLISTED_LISTENERS]:
            for surplus in self.listeners[unlisted]:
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
            try:
                state = {"members": sorted(member.hex() for member in members)}
                await trio.to_thread.run_sync(save_command_state, self._file, state)
            except (SwarmError, OSError) as error:
                _log.warning(
                    "Could not store a swarm's members, which a restart needs if its founder is lost: %s", error
                )


class StandaloneRelayServer:
    """The server behind a standalone relay's port.

    Args:
        key: The relay's key, from which its secret is derived.
        home: The relay's home directory.
        limits: The limits for each swarm.
        nursery: Runs the swarms' forwarding.
    """

    def __init__(self, key: Key, home: Path, limits: RelayLimits, nursery: trio.Nursery) -> None:
        self._access = RelayString.of(key, ())
        self._pins = PinnedCertificates(create_member_tls_certificate(key.secret)[1], (ALPN_RELAY,))
        self._folder = home / SWARMS_FOLDER
        self._limits = limits
        self._nursery = nursery
        self._swarms: dict[Address, _Swarm] = {}
        self._swarms_lock = trio.Lock()
        self._handshakes = UnauthenticatedConnectionLimiter(MAX_PENDING_HANDSHAKES)
        self._threads = trio.CapacityLimiter(MAX_PENDING_HANDSHAKES)
        self._connection_rate = RateLimiter(MAX_NEW_CONNECTIONS_PER_SECOND, MAX_NEW_CONNECTION_BURST)

    @property
    def listening_keys(self) -> int:
        return sum(len(swarm.listeners) for swarm in self._swarms.values())

    @property
    def forwarders(self) -> list[SocketPairForwarder]:
        return [swarm.relay.splicer for swarm in self._swarms.values()]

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
            with (
                trio.fail_after(2 * timeouts.adapt(timeouts.HANDSHAKE)) as scope,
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
                is_valid = hmac.compare_digest(token, self._access.pass_for(founder).token)
                if not is_valid or purpose not in (CALL, LISTEN, LISTEN_FOR_GUESTS):
                    await stream.send_all(REFUSED)
                    return
                await stream.send_all(ACCEPTED)
            swarm = await self._swarm_of(founder)
            if key in swarm.members:
                self._connection_rate.refund(source)
            if purpose == CALL:
                cleanup.pop_all()
                swarm.relay.handle_connection(secure)
            else:
                enable_keepalive(stream, idle=True)
                await swarm.listen(key, _Listener(stream, takes_guests=purpose == LISTEN_FOR_GUESTS))

    def _handshake(self, raw: socket.socket) -> tuple[SecureSocket, Address]:
        try:
            secure = self._pins.wrap_socket(raw, server=True, timeout=timeouts.adapt(timeouts.HANDSHAKE))
            key = account_from_certificate(secure.certificate or b"")
            if key is None or secure.protocol != ALPN_RELAY:
                raise ConnectionError("the client is not a member of any swarm")
        except BaseException:
            raw.close()
            raise
        return secure, key

    async def _swarm_of(self, founder: Address) -> _Swarm:
        async with self._swarms_lock:
            if founder not in self._swarms:
                swarm = _Swarm(founder, self._folder / f"{founder.hex()}.json", self._limits)
                await self._nursery.start(swarm.relay.run)
                self._swarms[founder] = swarm
        return self._swarms[founder]
