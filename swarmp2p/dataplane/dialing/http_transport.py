"""HTTP requests to a key, such as those for a member's chain and for its tickets."""

import ssl
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import httpcore
import httpx
import trio

from swarmp2p.common.http_client import UnusableProxyError
from swarmp2p.common.http_proxies import ProxyConfigError
from swarmp2p.common.ticket_format import HostAndPort
from swarmp2p.core.errors import PeerUnreachable
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange.tls import ALPN_HTTP, SecureSocket, SecureStream
from swarmp2p.dataplane.dialing.dialer import Dialer, NoRouteError
from swarmp2p.dataplane.network.interface import Stream
from swarmp2p.dataplane.network.sessions import Session

IDLE_CONNECTION_SECONDS = 15.0
"""This spans a short round, but is below the timeouts of NATs and of a relay for non-members."""


class KeyTransport(httpx.AsyncHTTPTransport):
    """An httpx transport that sends every request to one key, whatever its URL says, and only once the key is proved.

    A key without an open port gets them in its session if there is one, so that they need no relay.
    A failure to connect is an `httpx.ConnectError` that a `NoRouteError` has caused.
    """

    def __init__(self, dialer: Dialer, key: Address, hints: Sequence[HostAndPort]) -> None:
        self._check_path = partial(dialer.check, key)
        self._pool = httpcore.AsyncConnectionPool(
            ssl_context=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),  # It is unused, and the default is slow to load.
            max_connections=100,
            keepalive_expiry=IDLE_CONNECTION_SECONDS,
            network_backend=_DialerBackend(dialer, key, hints),
        )

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        try:
            return await super().handle_async_request(request)
        except httpx.TimeoutException:
            self._check_path()
            raise
        except NoRouteError as error:
            failures = error.failures.values()
            is_permanent = failures and all(isinstance(failure, ProxyConfigError) for failure in failures)
            raise (UnusableProxyError if is_permanent else httpx.ConnectError)(_describe(error)) from error


def _describe(error: NoRouteError) -> str:
    if len(error.failures) != 1:
        return str(error)
    ((route, failure),) = error.failures.items()
    _, through, proxy = route.partition(" through the proxy ")
    return f"{failure},{through}{proxy}" if through else str(failure)


class _DialerBackend(httpcore.AsyncNetworkBackend):
    def __init__(self, dialer: Dialer, key: Address, hints: Sequence[HostAndPort]) -> None:
        self._dialer = dialer
        self._key = key
        self._hints = hints
        self._refusing_session: Session | None = None

    def _usable_session(self) -> Session | None:
        session = self._dialer.session_for_requests(self._key)
        return None if session is self._refusing_session else session

    async def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,
        local_address: str | None = None,
        socket_options: Iterable[Any] | None = None,
    ) -> httpcore.AsyncNetworkStream:
        with _translate_errors(timeout, httpcore.ConnectTimeout, httpcore.ConnectError):
            while True:
                with self._dialer.until_found(self._key):  # The attempt may be waiting on a dead path.
                    return await self._open_in_session() or await self._open_connection()

    async def _open_in_session(self) -> "_SecuredStream | None":
        while (session := self._usable_session()) and self._dialer.open_http_stream is not None:
            try:
                return _SecuredStream(await self._dialer.open_http_stream(self._key), session.ended.is_set)
            except PeerUnreachable as error:
                if isinstance(error.__cause__, trio.TooSlowError):
                    break
                self._refusing_session = session  # It has ended, or its node does not serve this protocol.
        return None

    async def _open_connection(self) -> "_SecuredStream":
        try:
            secure = await self._dialer.connect(self._key, ALPN_HTTP, self._hints, "only")
        except BaseException:
            self._refusing_session = None  # The stream may have failed for another reason.
            raise
        return _SecuredStream(SecureStream(secure), partial(self._should_replace, secure))

    def _should_replace(self, secure: SecureSocket) -> bool:
        return not secure.is_idle() or self._usable_session() is not None or self._dialer.can_improve(self._key, secure)

    async def sleep(self, seconds: float) -> None:
        await trio.sleep(seconds)


class _SecuredStream(httpcore.AsyncNetworkStream):
    """An encrypted connection or stream on which the key has already proved itself."""

    def __init__(self, stream: SecureStream | Stream, should_replace: Callable[[], bool]) -> None:
        self._stream = stream
        self._should_replace = should_replace

    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        with _translate_errors(timeout, httpcore.ReadTimeout, httpcore.ReadError):
            return await self._stream.receive_some(max_bytes)

    async def write(self, buffer: bytes, timeout: float | None = None) -> None:
        with _translate_errors(timeout, httpcore.WriteTimeout, httpcore.WriteError):
            await self._stream.send_all(buffer)

    async def aclose(self) -> None:
        await self._stream.aclose()

    async def start_tls(self, *_: Any, **__: Any) -> httpcore.AsyncNetworkStream:
        return self

    def get_extra_info(self, info: str) -> Any:
        if info == "is_readable":  # The pool closes an idle connection that is readable, and opens another.
            return self._should_replace()
        return None


@contextmanager
def _translate_errors(timeout: float | None, too_slow: type[Exception], broken: type[Exception]) -> Iterator[None]:
    try:
        with trio.fail_after(float("inf") if timeout is None else timeout):
            yield
    except trio.TooSlowError:
        raise too_slow() from None
    except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
        raise broken(error) from error
