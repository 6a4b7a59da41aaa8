"""A small, strict HTTP/1.1 server for the embedded chain, built on trio and h11, with keep-alive and limits on all
input.
"""

import gzip
import json
import logging
import math
import os
import socket
import time
from collections.abc import Callable, Collection, Sequence
from email.utils import formatdate
from pathlib import Path

import h11
import trio
from trio import TaskStatus  # type: ignore[attr-defined,unused-ignore]
from trio.abc import HalfCloseableStream

from swarmp2p import timeouts
from swarmp2p.common.connection_limits import RateLimiter, get_remote_ip_for_rate_limiting
from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.http_server import HttpServerConnection
from swarmp2p.common.locks import exclude_descriptor_from_forks
from swarmp2p.common.retries import add_jitter
from swarmp2p.control.devchain.embedded.endpoint import ChainEndpoint, is_allowed_http_host_header
from swarmp2p.control.devchain.embedded.evm import DEFAULT_CHAIN_ID as DEFAULT_CHAIN_ID
from swarmp2p.control.devchain.embedded.evm import EmbeddedChain
from swarmp2p.control.devchain.embedded.integrity import require_intact_chain
from swarmp2p.control.devchain.embedded.rpc_encoding import PARSE_ERROR, RpcError
from swarmp2p.control.devchain.embedded.rpc_methods import MAX_READ_DELAY, RpcDispatcher
from swarmp2p.core.errors import PortInUse, SwarmError

MAX_HEADER_BYTES = 16 * 1024
MAX_BODY_BYTES = 2 * 1024 * 1024
"""The maximum size of a request body in bytes. The largest transaction, a deployment, is about 50 kB."""
MAX_CONNECTIONS = 512
"""The number of open connections at which a new one evicts the connection that has been idle for the longest time."""
MAX_CONCURRENT_OVERLOAD_RESPONSES = 64
"""The maximum number of excess connections that are sent an overload response at the same time."""
REQUEST_TIMEOUT = 20.0
"""Seconds allowed for receiving a request's body, and again for the client to receive the response."""
IDLE_CONNECTION_TIMEOUT = 120.0
ABANDONED_REQUEST_GRACE_SECONDS = 2.0
"""The age from which a request is canceled if its client has disconnected, so that retries do not pile up behind it."""
MAX_JSON_BRACKETS_PER_REQUEST = 2_000
"""The maximum number of opening brackets in a request, which bounds its nesting depth.

py-evm raises the recursion limit beyond what the C stack can hold, so the JSON parser's own check is not enough.
"""
MAX_REQUESTS_PER_SECOND_PER_IP, MAX_REQUEST_BURST_PER_IP = 500.0, 5000
"""The HTTP requests per second allowed from one remote address, and the number that may arrive in a burst."""
_LOOPBACK_SOURCE_ADDRESSES = ("127.0.0.1", "::/64")
"""The source addresses of this machine's own programs, whose rate is not limited."""
MIN_RESPONSE_BYTES_TO_GZIP = 8 * 1024
"""The response size in bytes from which a response is compressed for clients that accept gzip."""
_DRAIN_BEFORE_CLOSE_TIMEOUT = 2.0
_RECEIVE_CHUNK_BYTES = 64 * 1024

_log = logging.getLogger(__name__)


class _BadRequestError(Exception):
    """An invalid or refused request, which is answered with an HTTP error before the connection is closed."""

    def __init__(self, status: int, reason: str, retry_after: float = 0.0) -> None:
        super().__init__(reason)
        self.status, self.retry_after = status, retry_after


async def serve_chain(
    host: str = "127.0.0.1",
    port: int = 8545,
    folder: str | os.PathLike[str] = "chain",
    *,
    chain_id: int = DEFAULT_CHAIN_ID,
    allowed_hosts: Collection[str] = (),
    clock: Callable[[], float] = time.time,
    task_status: TaskStatus[ChainEndpoint] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve the library's built-in development blockchain over JSON-RPC until canceled.

    Args:
        host: The address to listen on. With any address other than loopback, everyone who can reach it can use the
            faucet.
        port: The port to listen on, or 0 for a free one.
        folder: The directory in which the chain is stored. It is created if necessary.
        chain_id: The ID of the chain.
        allowed_hosts: The names allowed in a request's `Host` header, besides `host`, localhost and IP addresses. This
            check keeps a web page from reaching the chain through DNS rebinding.
        clock: A function that returns the Unix time in seconds.
        task_status: Receives a `ChainEndpoint` once the server accepts requests.

    Raises:
        PortInUse: If the address is taken or cannot be bound.
        HomeLocked: If another process runs the chain in `folder`.
        ConfigError: If the stored chain has another ID or is corrupted, or `folder` holds a CometBFT network.
        SwarmError: If `host` cannot be resolved.

    Example:
        ```python
        async with trio.open_nursery() as nursery:
            endpoint = await nursery.start(serve_chain, "127.0.0.1", 0, "chain")
            print(endpoint.url)
            nursery.cancel_scope.cancel()
        ```
    """
    require_trio("serve_chain", "SwarmPeer.create")
    listeners = await _open_tcp_listeners(host, port)
    try:
        await trio.to_thread.run_sync(require_intact_chain, Path(folder))
        chain = await trio.to_thread.run_sync(lambda: EmbeddedChain(Path(folder), chain_id, clock))
    except BaseException:
        for listener in listeners:
            listener.socket.close()
        raise
    try:
        server = _JsonRpcHttpServer(
            RpcDispatcher(chain), {"localhost", host.lower(), *(name.lower() for name in allowed_hosts)}, chain.clock
        )
        bound_port = listeners[0].socket.getsockname()[1]
        url_host = f"[{host}]" if ":" in host else host
        async with trio.open_nursery() as nursery:
            await nursery.start(trio.serve_listeners, server.serve, listeners)
            task_status.started(ChainEndpoint(f"http://{url_host}:{bound_port}", chain_id))
    finally:
        chain.close()


async def _open_tcp_listeners(host: str, port: int) -> Sequence[trio.SocketListener]:
    try:
        listeners = await trio.open_tcp_listeners(port, host=host)
        for listener in listeners:
            exclude_descriptor_from_forks(listener.socket.fileno())
        return listeners
    except OSError as error:
        if isinstance(error, socket.gaierror):
            raise SwarmError(
                f"Cannot listen on {host!r}: the host name could not be resolved.",
                "Specify a host name or IP address of this machine.",
            ) from None
        raise PortInUse(
            f"The chain cannot listen on {host}:{port}: {error.strerror or error}.",
            "Stop the program that uses the port, or pass another --port (0 selects a free port).",
        ) from None


class _JsonRpcHttpServer:
    def __init__(self, methods: RpcDispatcher, hosts: Collection[str], clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self._methods = methods
        self._hosts = hosts
        self._open_connections = 0
        self._active_rejections = 0
        self._rate_limiter = RateLimiter(MAX_REQUESTS_PER_SECOND_PER_IP, MAX_REQUEST_BURST_PER_IP)
        self._idle_scopes: dict[trio.CancelScope, None] = {}
        """The cancel scopes of the connections that are waiting for a request, longest idle first."""

    async def serve(self, stream: HalfCloseableStream) -> None:
        """Serve one connection. No exception other than `trio.Cancelled` escapes."""
        try:
            async with stream:
                await (self._serve_admitted(stream) if self._try_admit() else self._reject_connection(stream))
        except (trio.BrokenResourceError, trio.ClosedResourceError, h11.LocalProtocolError, OSError):
            _log.debug("A JSON-RPC client disconnected", exc_info=True)
        except Exception:
            _log.exception("Unexpected error while serving a JSON-RPC connection")

    def _try_admit(self) -> bool:
        """Return whether another connection can be accepted, closing an idle one if necessary."""
        if self._open_connections >= MAX_CONNECTIONS:
            if not self._idle_scopes:
                return False
            longest_idle = next(iter(self._idle_scopes))
            del self._idle_scopes[longest_idle]
            longest_idle.cancel()
        return True

    async def _reject_connection(self, stream: HalfCloseableStream) -> None:
        if self._active_rejections < MAX_CONCURRENT_OVERLOAD_RESPONSES:
            self._active_rejections += 1
            try:
                await _send_error_and_drain(
                    stream,
                    HttpServerConnection(stream, MAX_HEADER_BYTES),
                    503,
                    f"the server has reached its limit of {MAX_CONNECTIONS} concurrent connections",
                    MAX_READ_DELAY,
                )
            finally:
                self._active_rejections -= 1

    async def _serve_admitted(self, stream: HalfCloseableStream) -> None:
        self._open_connections += 1
        try:
            await self._serve_requests(stream)
        finally:
            self._open_connections -= 1

    async def _serve_requests(self, stream: HalfCloseableStream) -> None:
        requests = HttpServerConnection(stream, MAX_HEADER_BYTES)
        source = get_remote_ip_for_rate_limiting(stream.socket) if isinstance(stream, trio.SocketStream) else ""
        while True:
            try:
                request = await self._read_request_head(requests)
                if request is None:
                    return
                if source not in _LOOPBACK_SOURCE_ADDRESSES and (delay := self._rate_limiter.try_acquire(source)):
                    raise _BadRequestError(
                        429,
                        f"the limit is {MAX_REQUESTS_PER_SECOND_PER_IP:g} requests per second from one address",
                        delay,
                    )
                with trio.move_on_after(timeouts.adapt(REQUEST_TIMEOUT)) as scope:
                    self._validate_request(request)
                    body = await requests.receive_body(MAX_BODY_BYTES)
                if scope.cancelled_caught:
                    raise _BadRequestError(408, f"the request took too long: the limit is {REQUEST_TIMEOUT:g} seconds")
                if body is None:
                    raise _BadRequestError(413, f"the request body is larger than the limit of {MAX_BODY_BYTES} bytes")
                response = await self._handle_body(body, requests)
            except h11.RemoteProtocolError as error:
                await _send_error_and_drain(stream, requests, error.error_status_hint or 400, str(error))
                return
            except _BadRequestError as error:
                await _send_error_and_drain(stream, requests, error.status, str(error), error.retry_after)
                return
            headers, encoded = _encode_response(request, response)
            headers["date"] = formatdate(self._clock(), usegmt=True)  # Clients take the chain's time from it.
            with trio.move_on_after(timeouts.adapt(REQUEST_TIMEOUT)) as scope:
                await requests.send_response(200 if response else 204, headers, encoded)
            if scope.cancelled_caught:
                raise trio.BrokenResourceError("timed out sending the response to the client")

    async def _read_request_head(self, requests: HttpServerConnection) -> h11.Request | None:
        """Return the next HTTP request line and headers, or `None` if the client has finished, has timed out or was
        disconnected to make room for another.
        """
        with trio.move_on_after(timeouts.scale_for_latency(IDLE_CONNECTION_TIMEOUT)) as scope:
            self._idle_scopes[scope] = None
            try:
                return await requests.receive_head()
            finally:
                self._idle_scopes.pop(scope, None)
        return None

    def _validate_request(self, request: h11.Request) -> None:
        if request.method != b"POST":
            raise _BadRequestError(405, "JSON-RPC requests must use the POST method")
        headers = dict(request.headers)
        if not is_allowed_http_host_header(headers.get(b"host", b"").decode("latin-1"), self._hosts):
            raise _BadRequestError(
                403,
                "the host name in the request is not allowed; use an IP address, or start the chain with --allow-host NAME",
            )
        content_type = headers.get(b"content-type", b"").split(b";")[0].strip().lower()
        # An HTML form cannot send this content type, so a web page cannot post here without a CORS preflight.
        if content_type != b"application/json":
            raise _BadRequestError(415, "the content type must be application/json")
        length = headers.get(b"content-length")
        if length is not None and int(length) > MAX_BODY_BYTES:
            raise _BadRequestError(413, f"the request body is larger than the limit of {MAX_BODY_BYTES} bytes")

    async def _handle_body(self, body: bytes, requests: HttpServerConnection) -> bytes:
        try:
            request = json.loads(body) if body.count(b"[") + body.count(b"{") <= MAX_JSON_BRACKETS_PER_REQUEST else None
        except ValueError:
            request = None
        if request is None:
            error = RpcError(PARSE_ERROR, "parse error")
            raise _BadRequestError(400, json.dumps({"jsonrpc": "2.0", "id": None, "error": error.to_json()}))
        if delay := self._methods.retry_after(request):
            raise _BadRequestError(503, "the chain is overloaded", delay)
        response = await requests.run_while_connected(
            lambda: self._methods.dispatch(request), grace=ABANDONED_REQUEST_GRACE_SECONDS, allow_half_close=True
        )
        return b"" if response is None else json.dumps(response, separators=(",", ":")).encode()


def _response_headers(body: bytes) -> dict[str, str]:
    return {"content-type": "application/json"} if body else {}


def _encode_response(request: h11.Request, body: bytes) -> tuple[dict[str, str], bytes]:
    """Return a response's headers and body, compressed if worthwhile. Contract states and event logs are mostly zeros
    and shrink to a tenth.
    """
    accepted = [encoding.strip() for encoding in dict(request.headers).get(b"accept-encoding", b"").split(b",")]
    if len(body) < MIN_RESPONSE_BYTES_TO_GZIP or b"gzip" not in accepted:
        return _response_headers(body), body
    return _response_headers(body) | {"content-encoding": "gzip"}, gzip.compress(body, 1)


async def _send_error_and_drain(
    stream: HalfCloseableStream, requests: HttpServerConnection, status: int, reason: str, retry_after: float = 0.0
) -> None:
    if requests.http.our_state not in (h11.IDLE, h11.SEND_RESPONSE):
        return
    body = (reason if reason.startswith("{") else json.dumps({"error": reason})).encode()
    headers = {**_response_headers(body), "connection": "close"}
    if retry_after:
        headers["retry-after"] = str(math.ceil(add_jitter(2 * retry_after)))
    with trio.move_on_after(timeouts.scale_for_load(_DRAIN_BEFORE_CLOSE_TIMEOUT)):
        await requests.send_response(status, headers, body)
        await stream.send_eof()
        # Closing with unread data would reset the connection, and the client would never see the error.
        for _ in range(2 * MAX_BODY_BYTES // _RECEIVE_CHUNK_BYTES):
            if not await stream.receive_some(_RECEIVE_CHUNK_BYTES):
                break
