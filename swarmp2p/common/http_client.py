"""An HTTP client transport that uses the machine's proxies and trusted certificates, as other programs do.

`HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY` configure proxies, which are never used for the local machine.
`SSL_CERT_FILE` and `SSL_CERT_DIR` select the trusted certificate authorities. The default is those of the system and of
Mozilla.
"""

import functools
import itertools
import os
import re
import ssl
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any
from urllib.request import getproxies

import httpx

from swarmp2p.common.http_proxies import (
    ProxyConfigError,
    format_http_connect_target,
    get_proxy_authenticate_headers,
    login_state_for_proxy,
)
from swarmp2p.common.http_responses import read_body_blocking
from swarmp2p.common.urls import is_loopback_url, redact_url
from swarmp2p.core.errors import ConfigError

if TYPE_CHECKING:
    import requests

_CA_ENV_VARS = ("SSL_CERT_FILE", "SSL_CERT_DIR")
_OS_ERROR_PATTERN = re.compile(r"\[Errno -?\d+\] ([^'\")]+)")
"""The pattern of an operating system's error message. The text that libraries wrap around it does not help users."""
_CONNECTION_POOL_SIZE = 10
"""The number of connections that a session keeps to one server, which equals the default of the requests library."""
_REQUESTS_PER_POOL = 4
"""The waiting requests above which a further pool is used.

A founder forwards a long poll for each member. One pool would allow only 100, and scan all of them for each request.
"""
MAX_REQUESTS_LIB_RESPONSE_BYTES = 64 * 1024 * 1024
"""The response size limit for `requests` sessions, which only the Kubo client uses. Its largest response lists all pins."""


def find_proxy_for_url(url: str) -> str | None:
    """Return the URL of the proxy through which `url` is reached, or None for a direct connection."""
    if is_loopback_url(url) or not getproxies():
        return None
    from requests.utils import get_environ_proxies, select_proxy  # This import is slow.

    proxy = select_proxy(url, get_environ_proxies(url))
    return f"http://{proxy}" if proxy and "://" not in proxy else proxy or None


def tls_context() -> ssl.SSLContext:
    """Create a TLS context that verifies server certificates.

    Raises:
        ConfigError: `SSL_CERT_FILE` or `SSL_CERT_DIR` names certificates that cannot be read.
    """
    try:
        context = httpx.create_ssl_context()
        context.load_default_certs()  # If the variables are set, the certificates that they name are the defaults.
    except OSError as error:
        settings = " and ".join(f"{name}={os.environ[name]}" for name in _CA_ENV_VARS if os.environ.get(name))
        raise ConfigError(
            f"Cannot load the CA certificates specified by {settings}: {error}.",
            "Set the variable to the path of a certificate file in PEM format.",
        ) from None
    # Organizations' own certificates often lack extensions that RFC 5280 asks for, but that browsers and curl do not need.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


@functools.lru_cache(maxsize=4)
def _cached_tls_context(*_: str | None) -> ssl.SSLContext:
    """Return a TLS context that is cached by the values of the certificate variables. Creating one takes 0.1 s."""
    return tls_context()


class UnusableProxyError(httpx.ProxyError):
    """A proxy failure that lasts until the proxy's URL or credentials are changed."""


class ProxyAwareTransport(httpx.AsyncBaseTransport):
    """An httpx transport that reaches any server, through a proxy if one is configured.

    Without a TLS `context`, it trusts the same certificate authorities as the system.
    """

    def __init__(self, context: ssl.SSLContext | None = None) -> None:
        self._context = context
        self._proxies: dict[tuple[str, str, int | None], str | None] = {}
        self._transports: dict[tuple[str, str | None, int], httpx.AsyncHTTPTransport] = {}
        self._waiting: Counter[int] = Counter()

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        scheme, server = request.url.scheme, (request.url.scheme, request.url.host, request.url.port)
        if server not in self._proxies:
            self._proxies[server] = find_proxy_for_url(str(request.url))
        proxy = self._proxies[server]
        pool = next(number for number in itertools.count() if self._waiting[number] < _REQUESTS_PER_POOL)
        self._waiting[pool] += 1
        try:
            if (scheme, proxy, pool) not in self._transports:
                self._transports[scheme, proxy, pool] = _create_transport(scheme, proxy, self._context)
            transport = self._transports[scheme, proxy, pool]
            return await (
                transport.handle_async_request(request) if proxy is None else _send_via_proxy(proxy, transport, request)
            )
        except (httpx.ConnectError, httpx.ConnectTimeout, httpx.ProxyError, ProxyConfigError, ValueError) as error:
            if proxy is None:
                raise
            # A `ValueError` means that the proxy's URL is invalid.
            cause = "unreachable" if isinstance(error, httpx.ConnectTimeout) else describe_network_error(error)
            error_class = UnusableProxyError if isinstance(error, ProxyConfigError) else httpx.ProxyError
            raise error_class(f"{cause}, through the proxy {redact_url(proxy)}") from None
        finally:
            self._waiting[pool] -= 1

    async def aclose(self) -> None:
        for transport in self._transports.values():
            await transport.aclose()


def _create_transport(scheme: str, proxy: str | None, context: ssl.SSLContext | None) -> httpx.AsyncHTTPTransport:
    if scheme == "http":
        # Plain HTTP needs no certificates, so this context trusts none.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context = context or _cached_tls_context(*map(os.environ.get, _CA_ENV_VARS))
    try:
        return httpx.AsyncHTTPTransport(verify=context, proxy=proxy)
    except ImportError:
        raise ProxyConfigError("SOCKS proxies are not supported unless the socksio package is installed") from None


async def _send_via_proxy(proxy: str, transport: httpx.AsyncHTTPTransport, request: httpx.Request) -> httpx.Response:
    """Send a request through an HTTP proxy, without resending a password that the proxy has already rejected.

    httpx does not expose the CONNECT exchange, so this follows it with the `trace` extension.
    """
    login, outer_trace = login_state_for_proxy(proxy), request.extensions.get("trace")
    proxy_responds = False

    async def trace(event: str, info: dict[str, Any]) -> None:
        nonlocal proxy_responds
        if event == "http11.send_request_headers.started":
            sent = info["request"]
            # Inside a tunnel the server responds, and it must not be able to suspend the proxy's login.
            proxy_responds = sent.method == b"CONNECT" or request.url.scheme == "http"
            if login.omits_password:
                sent.headers = [(name, value) for name, value in sent.headers if name.lower() != b"proxy-authorization"]
            if sent.method == b"CONNECT":  # httpcore omits the brackets of an IPv6 address.
                target = format_http_connect_target(request.url.raw_host.decode(), request.url.port or 443).encode()
                sent.url.target = target
                sent.headers = [(name, target if name.lower() == b"host" else value) for name, value in sent.headers]
        elif event == "http11.receive_response_headers.complete" and proxy_responds:
            _, status, _, headers = info["return_value"]
            login.check(status, get_proxy_authenticate_headers(headers))
        if outer_trace is not None:
            await outer_trace(event, info)

    request.extensions = {**request.extensions, "trace": trace}
    async with login.attempt_async():
        try:
            return await transport.handle_async_request(request)
        except httpx.ProxyError as error:
            if "Invalid username/password" in str(error):  # This message comes from a SOCKS proxy.
                login.check(407)
            raise


def describe_network_error(error: BaseException) -> str:
    """Return a short, readable description of a network error.

    TLS errors have no message themselves, so the message of the error that they wrap is used.
    """
    cause: BaseException | None = error
    while cause is not None and not str(cause):
        cause = cause.__cause__ or cause.__context__
    if "WRONG_VERSION_NUMBER" in str(cause):
        return "the server uses HTTP, not HTTPS"
    message = str(cause or type(error).__name__).rstrip(".")
    os_error = _OS_ERROR_PATTERN.search(message)
    return os_error[1] if os_error else message


def configure_requests_session(session: "requests.Session", url: str) -> None:
    """Configure a `requests` session to reach `url` with this module's proxies, certificates and response limits.

    Its requests may then also raise `ProxyConfigError` and the errors of `http_responses.read_body_blocking`.
    """
    session.trust_env = False
    session.headers["Accept-Encoding"] = "gzip"
    proxy = find_proxy_for_url(url)
    if proxy is not None:
        session.proxies = {"all": proxy}
    for adapter in set(session.adapters.values()):
        adapter.send = functools.partial(_send_request_blocking, adapter.send, proxy)  # type: ignore[method-assign]
    if not url.startswith("https"):
        return
    context = tls_context()
    for adapter in set(session.adapters.values()):
        pooled: Any = adapter
        pooled.init_poolmanager(_CONNECTION_POOL_SIZE, _CONNECTION_POOL_SIZE, ssl_context=context)
        pooled.proxy_manager_for = functools.partial(pooled.proxy_manager_for, ssl_context=context)


def _send_request_blocking(
    send: Callable[..., "requests.Response"], proxy: str | None, request: "requests.PreparedRequest", **options: Any
) -> "requests.Response":
    if proxy is None:
        response = send(request, **options)
    else:
        login = login_state_for_proxy(proxy)
        with login.attempt():
            login.require_password_allowed()
            try:
                response = send(request, **options)
            except OSError as error:
                if "Tunnel connection failed: 407" in str(error):  # requests discards the headers of that response.
                    login.check(407)
                raise
            with ExitStack() as on_failure:
                on_failure.callback(response.close)
                tunneled = str(request.url).startswith("https")
                login.check(200 if tunneled else response.status_code, [response.headers.get("proxy-authenticate", "")])
                on_failure.pop_all()
    timeout = options["timeout"]
    read_body_blocking(
        response, MAX_REQUESTS_LIB_RESPONSE_BYTES, timeout[-1] if isinstance(timeout, tuple) else timeout
    )
    return response
