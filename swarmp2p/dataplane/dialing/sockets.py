"""The steps of every route: a TCP connection, a tunnel through the organization's proxy, TLS, and a call at a relay."""

import os
import socket
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import h11
import trio

from swarmp2p import timeouts
from swarmp2p.common.http_client import find_proxy_for_url
from swarmp2p.common.http_proxies import open_proxy_tunnel
from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.common.urls import redact_url
from swarmp2p.core.errors import PeerUnreachable
from swarmp2p.dataplane.content.exchange.tls import PinnedCertificates, SecureSocket, SecureStream
from swarmp2p.dataplane.network.addresses import format_host_port
from swarmp2p.dataplane.network.peer_ids import describe_tls_interception

MAX_RELAY_REFUSAL_BYTES = 4096
"""The maximum size of the body of a relay's response to CONNECT."""
DIRECT_HEADER = "swarmp2p-direct"
"""In a CONNECT request, the offer to punch a hole. In its response, the other side's `ip:port` if both have offered."""
CALLER_HEADER = "swarmp2p-caller"
"""In the response to a callee, the caller's address. It is a hint, because the caller has yet to prove its key."""


class MemberOfflineError(PeerUnreachable):
    """The relay cannot reach the requested member."""


def proxy_url_for(host: str, port: int) -> str | None:
    """Return the URL of the proxy that is configured for this host and port, or None if there is none."""
    return find_proxy_for_url(f"https://{format_host_port(host, port)}")


def format_host_port_and_proxy(host: str, port: int) -> str:
    """Format a host and port for messages, including the proxy that is used to reach it, if any."""
    proxy = proxy_url_for(host, port)
    endpoint = format_host_port(host, port)
    return endpoint if proxy is None else f"{endpoint} through the proxy {redact_url(proxy)}"


async def dial(host: str, port: int, timeout: float | None = None) -> socket.socket:
    """Open a TCP connection. Raise `OSError` if that fails or times out."""
    timeout = timeout or timeouts.adapt(timeouts.CONNECT)
    with trio.move_on_after(timeout):
        resolved = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        if len(resolved) == 1:  # Most hosts have one address, and `trio.open_tcp_stream` takes three times as long.
            family, kind, protocol, _, address = resolved[0]
            with trio.socket.socket(family, kind, protocol) as sock:
                try:
                    await sock.connect(address)
                except OSError as error:
                    raise ConnectionError(f"{host} port {port}: {os.strerror(error.errno or 0)}") from error
                return socket.socket(fileno=sock.detach())
        stream = await trio.open_tcp_stream(host, port)
        return socket.socket(fileno=stream.socket.detach())
    raise TimeoutError(f"no answer from {host} port {port} within {timeout:g} seconds")


async def dial_through_proxy(proxy: str, host: str, port: int, threads: trio.CapacityLimiter) -> socket.socket:
    """Open a tunnel through an HTTP proxy, or raise `OSError`."""
    timeout = timeouts.adapt(timeouts.DIAL)
    return await trio.to_thread.run_sync(
        open_proxy_tunnel, proxy, host, port, timeout, limiter=threads, abandon_on_cancel=True
    )


def allow_port_reuse(sock: Any) -> None:
    """Let another socket of this user connect from the same local port."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    with suppress(AttributeError, OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)


async def dial_from_reusable_port(host: str, port: int) -> socket.socket:
    """Open a TCP connection whose local port can also be used for hole punching, or raise `OSError`."""
    timeout = timeouts.adapt(timeouts.CONNECT)
    resolved = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    error: OSError = ConnectionError(f"{host} has no address")
    for family, kind, protocol, _, address in sorted(resolved, key=lambda entry: entry[0] != socket.AF_INET):
        error = TimeoutError(f"no answer from {host} port {port} within {timeout:g} seconds")
        try:
            with trio.move_on_after(timeout), trio.socket.socket(family, kind, protocol) as sock:
                await sock.bind(("", 0))  # Before the options are set, the kernel chooses a port that is not shared.
                allow_port_reuse(sock)
                await sock.connect(address)
                return socket.socket(fileno=sock.detach())
        except OSError as failure:
            error = ConnectionError(f"{host} port {port}: {os.strerror(failure.errno or 0)}")
    raise error


def start_tls(pins: PinnedCertificates, raw: socket.socket, protocol: bytes, host: str) -> SecureSocket:
    """Start TLS with a member's port, offering the ALPN protocol `protocol`. This call blocks.

    The caller must still check which account the certificate belongs to.

    Raises:
        OSError: The handshake failed, or the certificate is not bound to any account.
    """
    name = "" if _is_ip_address(host) else host
    secure = pins.wrap_socket(
        raw, server=False, timeout=timeouts.allow_for_queues(timeouts.HANDSHAKE), protocol=protocol, name=name
    )
    if interception := describe_tls_interception(secure.certificate or b""):
        secure.close()
        raise ConnectionError(interception)
    return secure


def _is_ip_address(host: str) -> bool:
    return ":" in host or host.replace(".", "").isdigit()


async def send_connect_request(stream: SecureStream, target: str, *, offers_direct: bool = False) -> Mapping[str, str]:
    """Ask a relay to forward this connection to `target`, and return the headers of its consent.

    Raises:
        PeerUnreachable: If the relay refuses.
    """
    http = h11.Connection(h11.CLIENT)
    headers = [("Host", target), *([(DIRECT_HEADER, "1")] if offers_direct else [])]
    request = h11.Request(method="CONNECT", target=target, headers=headers)
    await stream.send_all(b"".join(http.send(event) or b"" for event in (request, h11.EndOfMessage())))
    status, body = 0, bytearray()
    while True:
        event = http.next_event()
        if event is h11.NEED_DATA:
            http.receive_data(await stream.receive_some())
        elif isinstance(event, h11.Response):
            status = event.status_code
            if status == 200:
                return {name.decode(): value.decode("ascii", "replace") for name, value in event.headers}
        elif isinstance(event, h11.Data):
            body += event.data
            if len(body) > MAX_RELAY_REFUSAL_BYTES:
                raise PeerUnreachable(
                    f"the relay's response is larger than the limit of {MAX_RELAY_REFUSAL_BYTES:,} bytes"
                )
        else:
            error_type = MemberOfflineError if status == 502 else PeerUnreachable
            reason = escape_to_single_line(body.decode("utf-8", "replace"))
            raise error_type(f"the relay says {reason or status}")
