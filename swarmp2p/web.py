"""Reaches HTTP servers as other programs of the machine do: through its proxies, and trusting the same certificates.

HTTPS_PROXY, HTTP_PROXY, ALL_PROXY and NO_PROXY name proxies; none comes between a program and its own machine. SSL_CERT_FILE
and SSL_CERT_DIR name who may sign certificates; without them it is who the system trusts, and Mozilla.
"""

import functools
import os
import re
import ssl
from typing import TYPE_CHECKING, Any
from urllib.request import getproxies

import httpx

from swarmp2p.core.errors import ConfigError
from swarmp2p.urls import is_own_machine, shown

if TYPE_CHECKING:
    import requests

_AUTHORITIES = ("SSL_CERT_FILE", "SSL_CERT_DIR")
_OF_THE_SYSTEM = re.compile(r"\[Errno -?\d+\] ([^'\")]+)")
"""What libraries have around it says nothing to people."""
_CONNECTIONS = 10
"""Of a session to one server; as many as requests has by default."""


def proxy_for(url: str) -> str | None:
    """The proxy through which a server is reached; None: directly."""
    if is_own_machine(url) or not getproxies():
        return None
    from requests.utils import get_environ_proxies, select_proxy  # takes long to import

    proxy = select_proxy(url, get_environ_proxies(url))
    return f"http://{proxy}" if proxy and "://" not in proxy else proxy or None


def tls_context() -> ssl.SSLContext:
    """Checks servers' certificates. Raises ConfigError: a variable names what cannot be read."""
    try:
        context = httpx.create_ssl_context()
        context.load_default_certs()  # where the variables are set, those are the default
    except OSError as error:
        named = " and ".join(f"{name}={os.environ[name]}" for name in _AUTHORITIES if os.environ.get(name))
        raise ConfigError(f"There are no certificates to read by {named}: {error}.", "Name a file in PEM.") from None
    return context


@functools.lru_cache(maxsize=4)
def _shared_context(*_: str | None) -> ssl.SSLContext:
    """By what the variables say: a tenth of a second goes into each."""
    return tls_context()


class Web(httpx.AsyncBaseTransport):
    """Sends requests to any server. Without a context for TLS it trusts whom the system trusts."""

    def __init__(self, context: ssl.SSLContext | None = None) -> None:
        self._context = context
        self._proxies: dict[tuple[str, str, int | None], str | None] = {}
        self._transports: dict[tuple[str, str | None], httpx.AsyncHTTPTransport] = {}

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        scheme, server = request.url.scheme, (request.url.scheme, request.url.host, request.url.port)
        if server not in self._proxies:
            self._proxies[server] = proxy_for(str(request.url))
        proxy = self._proxies[server]
        try:
            if (scheme, proxy) not in self._transports:
                self._transports[scheme, proxy] = _transport(scheme, proxy, self._context)
            return await self._transports[scheme, proxy].handle_async_request(request)
        except (httpx.ConnectError, httpx.ProxyError, ImportError, ValueError) as error:
            if proxy is None:
                raise
            # ImportError: httpx needs a package for SOCKS. ValueError: this is no proxy's URL.
            raise httpx.ProxyError(f"{reason(error)}, through the proxy {shown(proxy)}") from None

    async def aclose(self) -> None:
        for transport in self._transports.values():
            await transport.aclose()


def _transport(scheme: str, proxy: str | None, context: ssl.SSLContext | None) -> httpx.AsyncHTTPTransport:
    if scheme == "http":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # trusts nobody
    return httpx.AsyncHTTPTransport(verify=context or _shared_context(*map(os.environ.get, _AUTHORITIES)), proxy=proxy)


def reason(error: BaseException) -> str:
    """What went wrong, in words. Errors of TLS come without any, wrapped around those that have them."""
    cause: BaseException | None = error
    while cause is not None and not str(cause):
        cause = cause.__cause__ or cause.__context__
    if "WRONG_VERSION_NUMBER" in str(cause):
        return "it speaks http, not https"
    said = str(cause or type(error).__name__).rstrip(".")
    of_the_system = _OF_THE_SYSTEM.search(said)
    return of_the_system[1] if of_the_system else said


def settle(session: "requests.Session", url: str) -> None:
    """Have a session of requests reach this server in the same way."""
    session.trust_env = False
    proxy = proxy_for(url)
    if proxy is not None:
        session.proxies = {"all": proxy}
    if not url.startswith("https"):
        return
    context = tls_context()
    for adapter in set(session.adapters.values()):
        pooled: Any = adapter
        pooled.init_poolmanager(_CONNECTIONS, _CONNECTIONS, ssl_context=context)
        pooled.proxy_manager_for = functools.partial(pooled.proxy_manager_for, ssl_context=context)
