"""A relay server that connects members that can only dial out, and proxies their requests to the chain.

Clients speak HTTP/1.1 inside TLS. Each side presents a certificate that is signed by its member key.

* `CONNECT 0x<member>` calls a member. The relay responds with 200 once that member has connected.
* `CONNECT <token>` answers a call that was announced over `REVERSE_DIAL_PROTOCOL_ID`. The relay responds with 200 once
  both sides
  are present.
* `POST /` is a JSON-RPC request (see `rpc_proxy`).
* `POST /ticket/…` is a request to the ticket server from a partner with a ticket.
* `POST /device/…` is a request from a light device or a reader.

If both sides of a call offer `DIRECT_HEADER`, each 200 names the other's address, for hole punching.

After a 200 to CONNECT, both sides shut down TLS with the relay, which then forwards their bytes unchanged. The two
members start their own TLS session, which the relay cannot read.
"""

import logging
import secrets
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial

import h11
import trio

from swarmp2p import timeouts
from swarmp2p.common.connection_limits import RateLimiter, UnauthenticatedConnectionLimiter
from swarmp2p.common.http_responses import MIN_RESPONSE_BYTES_PER_SECOND
from swarmp2p.common.http_server import HttpServerConnection
from swarmp2p.core.errors import PeerUnreachable
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange.tls import SecureSocket, SecureStream
from swarmp2p.dataplane.dialing.relay_protocol import CALL_TOKEN_LENGTH
from swarmp2p.dataplane.dialing.sockets import CALLER_HEADER, DIRECT_HEADER
from swarmp2p.dataplane.network.addresses import format_host_port
from swarmp2p.dataplane.network.interface import PREFIX, Stream
from swarmp2p.dataplane.network.peer_ids import account_from_certificate
from swarmp2p.dataplane.relay.rpc_proxy import (
    MAX_REQUEST_BYTES,
    MEMBER_INVITATION_HTTP_HEADER,
    NO_CHAIN_NODE_RESPONSE,
    NOT_A_MEMBER_RESPONSE,
    REQUEST_TOO_LARGE_RESPONSE,
    HttpResponse,
    RequestRefusedError,
    RpcProxy,
    error_response,
    too_many_requests_response,
)
from swarmp2p.dataplane.relay.stream_splicing import RelayLimits, SocketPairForwarder

_log = logging.getLogger(__name__)

REVERSE_DIAL_PROTOCOL_ID = f"{PREFIX}/call"
"""The libp2p protocol over which a relay announces a call to a member, by sending the token to connect back with."""
CHAIN_PROTOCOL_ID = f"{PREFIX}/chain"
"""The libp2p protocol that carries JSON-RPC requests over HTTP to a member without an open port."""
_MAX_HTTP_HEAD_BYTES = 16 * 1024
_MEMBER_REQUEST_TIMEOUT, _NON_MEMBER_REQUEST_TIMEOUT = 120.0, 20.0
"""Seconds within which the next request on a connection must arrive completely, for members and for non-members."""
_MAX_MEMBER_CONNECTIONS, _MAX_NON_MEMBER_CONNECTIONS = 256, 32
"""The maximum number of simultaneous connections for one member, and for one key that is not a member's."""
MAX_UNAUTHORIZED_CLIENT_CONNECTIONS = 128
"""The maximum number of connections from non-members that have not shown a valid ticket or invitation yet."""
INVITE_TICKET_REQUESTS_PER_SECOND, INVITE_TICKET_REQUEST_BURST_SIZE = 50.0, 500
"""Requests per second of one key to the ticket server, and how many may arrive at once. One request fetches up to 4 MiB."""
_REFUSED_CLIENT_LINGER_SECONDS = 1.0
"""Seconds for which a refused connection stays open, so that the client can finish its request and read the reason."""
_NO_TICKETS_RESPONSE = error_response(503, "no tickets are answered at this port")

ReverseDialRequestSender = Callable[[Address, bytes], Awaitable[None]]
"""An async function that sends a call's token to a member. It raises `PeerUnreachable` if the member is not connected."""
Desk = Callable[[Address, bytes, bytes], Awaitable[HttpResponse]]
"""An async function that answers a non-member, given its address, the request's target and the body."""
InvitationChecker = Callable[[Address, bytes | None], Awaitable[bool]]
"""An async function that returns whether a non-member may use the RPC proxy, given its address and any invitation.

It raises `RequestRefusedError` if a rate limit prevents the check.
"""


class ConnectionAndRpcRelay:
    """A server that forwards connections between members and proxies their Ethereum JSON-RPC requests, while `run` is
    active.

    Args:
        notify_callee: Tells a member to connect to this relay, because someone wants to reach it.
        is_member: Returns whether an account may use the relay as a member.
        limits: Bandwidth, connection and time limits.
    """

    def __init__(
        self,
        notify_callee: ReverseDialRequestSender,
        is_member: Callable[[Address], bool],
        limits: RelayLimits | None = None,
    ) -> None:
        self._notify_callee = notify_callee
        self._is_member = is_member
        self.rpc_proxy: RpcProxy | None = None
        """The handler for requests to the chain, or None if this relay does not serve them."""
        self.check_invitation: InvitationChecker | None = None
        """The check that gives invited non-members access to the chain."""
        self.desk: Desk | None = None
        """The ticket server's request handler, or None if there is none."""
        self.device_desk: Desk | None = None
        """The handler for light devices and readers, or None if there is none."""
        self.may_call: Callable[[Address, Address], bool] = lambda caller, callee: True
        """A further condition on a member's call to another key."""
        self.may_connect_directly: Callable[[Address, Address], bool] = lambda caller, callee: True
        """Returns whether two keys may learn each other's public address."""
        self.only_forwards = False
        """Whether anything but a CONNECT without a body is refused before it is read."""
        self.on_refusal: Callable[[str, Address], object] = lambda reason, client: None
        """Receives a key of `refusals.REASONS` for each refused call."""
        self._limits = limits or RelayLimits()
        self.splicer = SocketPairForwarder(self._limits, is_member)
        self._pending_calls: dict[bytes, tuple[Address, trio.MemorySendChannel[_ClientSession]]] = {}
        """For each call token, the member that was notified and the channel that hands over its connection."""
        self._calls_by_caller: Counter[Address] = Counter()
        self._connections_by_key: Counter[Address] = Counter()
        """The number of connections on which each key may send requests."""
        self._unverified = UnauthenticatedConnectionLimiter(MAX_UNAUTHORIZED_CLIENT_CONNECTIONS)
        self._ticket_rate = RateLimiter(INVITE_TICKET_REQUESTS_PER_SECOND, INVITE_TICKET_REQUEST_BURST_SIZE)
        self.connection_rate: RateLimiter | None = None
        """The port's limit on new connections, to which those of members are refunded."""
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve connections until canceled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            try:
                await self.splicer.enforce_membership()
            finally:
                self._nursery = None  # The nursery is closing, but connections may still arrive.

    def handle_connection(self, secure: SecureSocket) -> None:
        """Take ownership of a TLS connection that speaks HTTP, and serve it. Call this in the trio thread."""
        if self._nursery is None:
            secure.close()
        else:
            self._nursery.start_soon(self.serve, secure)

    async def serve_stream(self, stream: Stream, client: Address) -> None:
        """Answer the requests on a libp2p stream, within the same limits as on a connection. It cannot carry a call."""
        session = _ClientSession(stream, _MAX_HTTP_HEAD_BYTES)  # type: ignore[arg-type]
        with suppress(trio.BrokenResourceError), self._track_connection(session, client, client.hex()):
            await self._serve_requests(session, client)

    async def reverse_dial(self, member: Address) -> socket.socket:
        """Ask a member to connect to this relay, and return the socket as if the member had been dialed.

        Raises:
            PeerUnreachable: The member does not connect in time, or disconnects.
        """
        stream = (await self._await_callee(member)).stream
        try:
            with trio.fail_after(timeouts.allow_for_queues(self._limits.call_timeout)):
                await _send_connect_ok_response(stream)
                return await stream.unwrap()
        except (trio.BrokenResourceError, trio.TooSlowError) as error:
            raise PeerUnreachable(
                f"0x{member.hex()} connected to the relay but dropped out before the connection was ready."
            ) from error
        finally:
            await stream.aclose()

    async def serve(self, secure: SecureSocket, client: Address | None = None) -> None:
        """Serve and close a connection, including the call that it makes. `client` is its key, if that is verified."""
        session = _ClientSession(SecureStream(secure), _MAX_HTTP_HEAD_BYTES)
        sockets: list[socket.socket] = []
        try:
            client = client or await trio.to_thread.run_sync(account_from_certificate, secure.certificate or b"")
            if client is not None:
                with self._track_connection(session, client, secure.source):
                    sockets = await self._serve_requests(session, client)
        except Exception as error:  # Any failure of a client or its link ends only this connection.
            _log.debug("A client's connection to the relay failed: %r", error)
        finally:
            if not session.handed_off:
                await session.stream.aclose()
        if sockets and client is not None:
            await self.splicer.copy(client, *sockets)

    @contextmanager
    def _track_connection(self, session: "_ClientSession", client: Address, source: str) -> Iterator[None]:
        """Count a client's connection against the connection limits during a `with` block.

        The block is canceled if the connection is evicted to make room for another.
        """
        self._connections_by_key[client] += 1
        try:
            with session.scope:
                if not self._is_member(client):
                    self._unverified.acquire(source, session.scope.cancel)
                elif self.connection_rate is not None:
                    self.connection_rate.refund(source)
                yield
            if session.scope.cancelled_caught:
                _log.info(
                    "Closed a relay connection from %s because the limit of %d unverified connections was reached",
                    source,
                    MAX_UNAUTHORIZED_CLIENT_CONNECTIONS,
                )
        finally:
            self._unverified.release(session.scope.cancel)
            self._connections_by_key[client] -= 1
            if not self._connections_by_key[client]:
                del self._connections_by_key[client]

    def _mark_verified(self, session: "_ClientSession") -> None:
        """Exempt a connection from eviction at the connection limit, because its client is a swarm member or has shown
        an invitation or an invitation ticket.
        """
        self._unverified.release(session.scope.cancel)

    async def _serve_requests(self, session: "_ClientSession", client: Address) -> list[socket.socket]:
        """Answer a client's HTTP requests until the connection ends.

        If it ends with a CONNECT tunnel to another member, return the two sockets between which to forward bytes.
        """
        max_connections = _MAX_MEMBER_CONNECTIONS if self._is_member(client) else _MAX_NON_MEMBER_CONNECTIONS
        if self._connections_by_key[client] > max_connections:
            self.on_refusal("call_limit", client)
            with trio.move_on_after(timeouts.scale_for_latency(_REFUSED_CLIENT_LINGER_SECONDS)):
                if await session.receive_head() is not None:
                    await session.refuse(
                        too_many_requests_response(f"the limit is {max_connections} connections per key")
                    )
            return []
        while True:
            with trio.fail_after(
                timeouts.scale_for_latency(
                    _MEMBER_REQUEST_TIMEOUT if self._is_member(client) else _NON_MEMBER_REQUEST_TIMEOUT
                )
            ):
                try:
                    request = await session.receive_head()
                except h11.RemoteProtocolError as error:
                    self.on_refusal("request", client)
                    message = (
                        f"the request is not HTTP, or its headers exceed the limit of {_MAX_HTTP_HEAD_BYTES:,} bytes"
                    )
                    await session.refuse(error_response(error.error_status_hint, message))
                    return []
                if request is None:
                    return []
                if self.only_forwards and (request.method != b"CONNECT" or await session.receive_body(0) is None):
                    self.on_refusal("request", client)
                    await session.refuse(error_response(405, "this relay takes only CONNECT requests without a body"))
                    return []
                body = b"" if self.only_forwards else await session.receive_body(MAX_REQUEST_BYTES)
            if request.method == b"CONNECT":
                if not isinstance(session.stream, SecureStream):
                    await session.refuse(error_response(405, "a call needs a connection of its own"))
                    return []
                session.offers_direct = DIRECT_HEADER.encode() in dict(request.headers)
                return await self._handle_connect(session, client, request.target)
            if body is None:
                response = REQUEST_TOO_LARGE_RESPONSE
            elif request.target.startswith(b"/ticket/"):
                response = await self._ask_desk(self.desk, session, client, request.target, body)
            elif request.target.startswith(b"/device/"):
                response = await self._ask_desk(self.device_desk, session, client, request.target, body)
            else:
                response = await self._handle_rpc_request(session, client, request, body)
            if body is None or (response[0] >= 400 and not self._is_member(client)):
                await session.refuse(response)
                return []
            await session.send_response(*response)

    async def _ask_desk(
        self, desk: Desk | None, session: "_ClientSession", client: Address, target: bytes, body: bytes
    ) -> HttpResponse:
        if desk is None:  # The server may be starting.
            return _NO_TICKETS_RESPONSE
        if retry_after := self._ticket_rate.try_acquire(client):
            return too_many_requests_response(
                f"the limit is {INVITE_TICKET_REQUESTS_PER_SECOND:g} ticket requests per second", retry_after
            )
        response = await desk(client, target, body)
        if response[0] == 200:
            self._mark_verified(session)
        return response

    # Chain requests

    async def _handle_rpc_request(
        self, session: "_ClientSession", client: Address, request: h11.Request, body: bytes
    ) -> HttpResponse:
        if self.rpc_proxy is None:
            return NO_CHAIN_NODE_RESPONSE
        if not self._is_member(client):
            invitation = dict(request.headers).get(MEMBER_INVITATION_HTTP_HEADER.lower().encode())
            try:
                if self.check_invitation is None or not await self.check_invitation(client, invitation):
                    return NOT_A_MEMBER_RESPONSE
            except RequestRefusedError as error:
                return error.response
        self._mark_verified(session)
        return await session.run_while_connected(partial(self.rpc_proxy.answer, client, body))

    # Calls between members

    async def _handle_connect(self, session: "_ClientSession", client: Address, target: bytes) -> list[socket.socket]:
        """Handle an HTTP CONNECT request, which opens or accepts a tunnel between two members.

        If it opens a tunnel that the other member accepts, return the two sockets between which to forward bytes.
        Otherwise return no sockets.
        """
        if target in self._pending_calls and self._pending_calls[target][0] == client:
            _, send_channel = self._pending_calls.pop(target)
            send_channel.send_nowait(session)
            session.handed_off = True
            return []
        callee = _parse_member_address(target)
        if callee is None or not self._is_member(client) or not self.may_call(client, callee):
            if callee is not None:  # Otherwise, it answers a call that has ended.
                self.on_refusal("not_member", client)
            await session.send_response(403, {}, b"only members of the swarm can be connected through this relay")
            return []
        self._mark_verified(session)
        account = self.splicer.account_of(client)
        if self._is_full(account):
            self.on_refusal("call_limit", client)
            await session.send_response(503, {}, b"too many connections are already open through this relay")
            return []
        self._calls_by_caller[account] += 1
        try:
            return await self._pair_with_callee(session, client, callee)
        finally:
            self._calls_by_caller[account] -= 1

    def _is_full(self, caller: Address) -> bool:
        pairs = self._calls_by_caller + Counter({member: usage.pairs for member, usage in self.splicer.traffic.items()})
        return pairs.total() >= self._limits.max_pairs or pairs[caller] >= self._limits.max_pairs_per_member

    async def _pair_with_callee(
        self, session: "_ClientSession", caller: Address, callee: Address
    ) -> list[socket.socket]:
        """Ask the member `callee` to connect to this relay, for a tunnel that the client of `session` has requested.

        Return the sockets of both after their TLS sessions with the relay have ended, or no sockets if either side
        drops out.
        """
        try:
            answer = await self._await_callee(callee)
        except PeerUnreachable as error:
            await session.send_response(502, {}, str(error).encode())
            return []
        sockets: list[socket.socket] = []
        for_caller: dict[str, str] = {}
        for_callee = {CALLER_HEADER: f"0x{caller.hex()}"}
        if session.offers_direct and answer.offers_direct and self.may_connect_directly(caller, callee):
            with suppress(OSError):  # One side has already dropped out.
                for_caller[DIRECT_HEADER] = format_host_port(*answer.stream.getpeername()[:2])
                for_callee[DIRECT_HEADER] = format_host_port(*session.stream.getpeername()[:2])

        async def detach(stream: SecureStream, headers: Mapping[str, str]) -> None:
            with suppress(trio.BrokenResourceError):
                await _send_connect_ok_response(stream, headers)
                sockets.append(await stream.unwrap())

        is_paired = False
        try:
            with trio.move_on_after(timeouts.allow_for_queues(self._limits.call_timeout)):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(detach, session.stream, for_caller)
                    nursery.start_soon(detach, answer.stream, for_callee)
            is_paired = len(sockets) == 2
            return sockets if is_paired else []
        finally:
            if not is_paired:  # The caller may also have been evicted.
                for sock in sockets:
                    sock.close()
                await answer.stream.aclose()

    async def _await_callee(self, member: Address) -> "_ClientSession":
        """Ask a member to connect back to this relay and return its connection, or raise `PeerUnreachable`."""
        token = secrets.token_hex(CALL_TOKEN_LENGTH // 2).encode()
        send_channel, receive_channel = trio.open_memory_channel[_ClientSession](1)
        self._pending_calls[token] = member, send_channel
        try:
            with trio.move_on_after(timeouts.allow_for_queues(self._limits.call_timeout)):
                await self._notify_callee(member, token)
                return await receive_channel.receive()
        finally:
            self._pending_calls.pop(token, None)
        raise PeerUnreachable(f"0x{member.hex()} did not answer the relay's connection request.")


async def _send_connect_ok_response(stream: SecureStream, headers: Mapping[str, str] | None = None) -> None:
    lines = "".join(f"{name}: {value}\r\n" for name, value in (headers or {}).items())
    await stream.send_all(f"HTTP/1.1 200 OK\r\n{lines}\r\n".encode())


def _parse_member_address(target: bytes) -> Address | None:
    with suppress(ValueError):
        address = bytes.fromhex(target.decode("ascii", "replace").removeprefix("0x"))
        return address if len(address) == 20 else None
    return None


class _ClientSession(HttpServerConnection):
    """The HTTP connection of one relay client."""

    stream: SecureStream
    offers_direct = False
    handed_off = False
    """Whether the connection answered a call and now belongs to the task that waits for it, so it must stay open."""

    def __init__(self, stream: SecureStream, max_head_bytes: int) -> None:
        super().__init__(stream, max_head_bytes)
        self.scope = trio.CancelScope()

    async def send_response(self, status: int, headers: Mapping[str, str], body: bytes) -> None:
        """Send a response. Raises trio.TooSlowError if the client does not read it at the minimum rate."""
        with trio.fail_after(
            timeouts.scale_for_latency(_NON_MEMBER_REQUEST_TIMEOUT) + len(body) / MIN_RESPONSE_BYTES_PER_SECOND
        ):
            await super().send_response(status, headers, body)

    async def refuse(self, refusal: HttpResponse) -> None:
        """Send the HTTP error response `refusal` as the last response on this connection."""
        status, headers, body = refusal
        await self.send_response(status, {**headers, "connection": "close"}, body)
        # Closing with unread data would reset the connection before the client has read the reason.
        discarded = 0
        with trio.move_on_after(timeouts.scale_for_latency(_REFUSED_CLIENT_LINGER_SECONDS)):
            while discarded < MAX_REQUEST_BYTES and (data := await self.stream.receive_some()):
                discarded += len(data)
