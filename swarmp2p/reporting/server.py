"""The dashboard's read-only HTTP server, which serves this package's static files and views of the dashboard state.

By default, only this machine can reach it.
"""

import functools
import io
import ipaddress
import json
import logging
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.resources import files
from pathlib import Path
from socketserver import TCPServer
from typing import Any
from urllib.parse import parse_qs, urlsplit

from swarmp2p.common.connection_limits import (
    RateLimiter,
    UnauthenticatedConnectionLimiter,
    get_remote_ip_for_rate_limiting,
)
from swarmp2p.control.devchain.embedded.endpoint import is_allowed_http_host_header
from swarmp2p.control.devchain.embedded.process import run_cli_server_subprocess
from swarmp2p.core.errors import ConfigError, PortInUse, SwarmError
from swarmp2p.reporting.prometheus import CONTENT_TYPE, render_metrics
from swarmp2p.reporting.site_results import results_by_site
from swarmp2p.reporting.site_tables import build_site_tables
from swarmp2p.reporting.state import DashboardState
from swarmp2p.reporting.view_model import (
    build_events_page,
    build_metric_curves,
    build_models_page,
    build_scores_page,
    build_swarm_overview,
)

MAX_CONNECTIONS = 64
MAX_REQUEST_HEAD_BYTES = 64 * 1024
"""The size limit for a request's line and headers. Browsers also send the cookies of every other program on localhost."""
MAX_REQUESTS_PER_SECOND, MAX_REQUEST_BURST = 100.0, 1000
"""The rate limit for one address: the requests per second, and the number that may arrive at once."""
MAX_ROWS_PER_PAGE = 100
HEARTBEAT_INTERVAL = 2.0
"""Seconds without a change after which the event stream repeats the version, so that a page notices a stalled server."""
MIN_BROWSER_PUSH_INTERVAL = 0.25
"""The shortest time in seconds between two messages to a browser, however often the state changes."""
SWARM_PAGE_ROUTE = "/swarm"
"""The route at which the swarm's page is available even if another front page replaces it."""
REPORTS_ROUTE = "/reports/"
_REPORT_CONTENT_TYPES = {"html": "text/html", "csv": "text/csv", "svg": "image/svg+xml"}
_REPORT_SECURITY_POLICY = "default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'; frame-ancestors 'none'"
_SCRIPTS = ("main", "dom", "chart", "lineage", "sections", "refresh")
_STATIC_FILES = {
    "/": ("index.html", "text/html"),
    SWARM_PAGE_ROUTE: ("index.html", "text/html"),
    "/style.css": ("style.css", "text/css"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
} | {f"/{name}.js": (f"{name}.js", "text/javascript") for name in _SCRIPTS}
_SECURITY_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cache-Control": "no-store",
}

_log = logging.getLogger(__name__)


class DashboardServer(ThreadingHTTPServer):
    """The dashboard's HTTP server, which handles each connection in its own thread. `serve_dashboard` starts and stops
    it.
    """

    daemon_threads = True
    request_queue_size = 64
    front_page: Callable[[], str] | None = None
    report_files: Callable[[str], str | None] | None = None

    def __init__(self, state: DashboardState, host: str, port: int, allowed_hosts: Collection[str]) -> None:
        self.state, self.allowed_hosts = state, {"localhost", host.lower(), *map(str.lower, allowed_hosts)}
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._slots = UnauthenticatedConnectionLimiter(MAX_CONNECTIONS)
        self.rate_limiter = RateLimiter(MAX_REQUESTS_PER_SECOND, MAX_REQUEST_BURST, time.monotonic)
        super().__init__((host, port), _DashboardRequestHandler)

    @property
    def url(self) -> str:
        """The URL at which this machine reaches the server."""
        host, port = self.server_address[:2]
        address = str(host)
        if ipaddress.ip_address(address).is_unspecified:
            address = "::1" if ":" in address else "127.0.0.1"
        return f"http://[{address}]:{port}/" if ":" in address else f"http://{address}:{port}/"

    def server_bind(self) -> None:
        """Bind the socket without the host name lookup that `http.server` makes."""
        if self.address_family == socket.AF_INET6:
            self.socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        TCPServer.server_bind(self)

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Serve one connection. If the connection limit is reached, an old connection is closed, whose browser then
        reconnects by itself.
        """

        def evict() -> None:
            _log.info("Closed a dashboard connection because the limit of %d connections was reached", MAX_CONNECTIONS)
            with suppress(OSError):
                request.shutdown(socket.SHUT_RDWR)

        with self._slots.hold(get_remote_ip_for_rate_limiting(request), evict):
            super().finish_request(request, client_address)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Log a failed connection at debug level only, because browsers may disconnect at any time."""
        _log.debug("A dashboard connection failed", exc_info=True)


class _RequestHeadersTooLargeError(Exception):
    """An error raised when a request's line and headers exceed `MAX_REQUEST_HEAD_BYTES`."""


class _LimitedRequestReader(io.RawIOBase):
    """A connection's input, with limits on the total size and time of each request. http.server only limits single reads."""

    def __init__(self, connection: socket.socket, timeout: float) -> None:
        self._connection, self._timeout = connection, timeout
        self.start_request()

    def start_request(self) -> None:
        self._bytes_left, self._deadline = MAX_REQUEST_HEAD_BYTES, time.monotonic() + self._timeout

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._bytes_left:
            raise _RequestHeadersTooLargeError
        if (seconds_left := self._deadline - time.monotonic()) <= 0:
            raise TimeoutError(f"The HTTP request was not received within {self._timeout:g} seconds.")
        self._connection.settimeout(seconds_left)
        try:
            size = self._connection.recv_into(buffer, min(len(buffer), self._bytes_left))
        finally:
            self._connection.settimeout(self._timeout)
        self._bytes_left -= size
        return size


class _DashboardRequestHandler(BaseHTTPRequestHandler):
    server: DashboardServer
    protocol_version = "HTTP/1.1"
    timeout = 30.0
    """Seconds allowed for receiving a request, and for the client to accept a response."""
    server_version, sys_version = "swarmp2p", ""

    def setup(self) -> None:
        super().setup()
        self.rfile.close()
        self._reader = _LimitedRequestReader(self.connection, self.timeout)
        self.rfile = io.BufferedReader(self._reader)

    def handle_one_request(self) -> None:
        self._reader.start_request()
        try:
            super().handle_one_request()
        except _RequestHeadersTooLargeError:
            self.requestline, self.command, self.request_version = "", "", self.protocol_version
            self.send_error(
                HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE,
                f"The request headers exceed the limit of {MAX_REQUEST_HEAD_BYTES:,} bytes.",
            )

    def log_message(self, format: str, *args: Any) -> None:
        _log.debug(format, *args)

    def send_error(self, code: int, message: str | None = None, explain: str | None = None) -> None:
        """Send an error as one line of plain text. `http.server` also calls this for malformed requests and unsupported
        methods.
        """
        status = HTTPStatus.METHOD_NOT_ALLOWED if code == HTTPStatus.NOT_IMPLEMENTED else HTTPStatus(code)
        self.close_connection = True
        self._send(f"{message or status.phrase}\n".encode(), "text/plain; charset=utf-8", status)

    def do_GET(self) -> None:
        if self.server.rate_limiter.try_acquire(get_remote_ip_for_rate_limiting(self.connection)):
            self.send_error(
                HTTPStatus.TOO_MANY_REQUESTS,
                f"Too many requests. The limit is {MAX_REQUESTS_PER_SECOND:g} requests per second.",
            )
            return
        if not is_allowed_http_host_header(self.headers.get("Host", ""), self.server.allowed_hosts):
            self.send_error(
                HTTPStatus.FORBIDDEN,
                "This host name is not allowed. Use an IP address, or start the dashboard with --allow-host NAME.",
            )
            return
        url = urlsplit(self.path)
        if url.path == "/" and self.server.front_page is not None:
            self._send_front_page(self.server.front_page)
        elif url.path.startswith(REPORTS_ROUTE) and self.server.report_files is not None:
            self._send_report_file(self.server.report_files, url.path.removeprefix(REPORTS_ROUTE))
        elif url.path in _STATIC_FILES:
            name, content_type = _STATIC_FILES[url.path]
            self._send(_read_static_file(name), f"{content_type}; charset=utf-8")
        elif url.path == "/events":
            self._stream_events()
        elif url.path in _RENDERERS_BY_ROUTE:
            try:
                before, count = _parse_pagination(url.query)
            except ValueError:
                self.send_error(HTTPStatus.BAD_REQUEST, "The query parameters `before` and `count` must be integers.")
                return
            try:
                with self.server.state.lock:
                    view = _RENDERERS_BY_ROUTE[url.path](self.server.state, before, count)
                    body = view if isinstance(view, str) else json.dumps(view, separators=(",", ":"))
            except Exception:
                self._send_internal_error(url.path)
            else:
                self._send(body.encode(), CONTENT_TYPE if view is body else "application/json")
        else:
            self.send_error(HTTPStatus.NOT_FOUND, "Page not found.")

    do_HEAD = do_GET  # noqa: N815

    def _send_front_page(self, render: Callable[[], str]) -> None:
        try:
            body = render().encode()
        except Exception:
            self._send_internal_error("/")
        else:
            self._send(body, "text/html; charset=utf-8")

    def _send_report_file(self, read: Callable[[str], str | None], path: str) -> None:
        try:
            text = read(path)
        except Exception:
            self._send_internal_error(REPORTS_ROUTE)
            return
        if text is None:
            self.send_error(HTTPStatus.NOT_FOUND, "Page not found.")
        else:
            content_type = f"{_REPORT_CONTENT_TYPES[path.rpartition('.')[2]]}; charset=utf-8"
            self._send(text.encode(), content_type, policy=_REPORT_SECURITY_POLICY)

    def _send_internal_error(self, route: str) -> None:
        _log.exception("Could not render the dashboard route %s", route)
        self.send_error(
            HTTPStatus.INTERNAL_SERVER_ERROR, "Internal error in swarmp2p. See the dashboard's log for details."
        )

    def _send(self, body: bytes, content_type: str, status: HTTPStatus = HTTPStatus.OK, policy: str = "") -> None:
        fields = {"Content-Type": content_type, "Content-Length": str(len(body))}
        self._send_headers(status, fields | ({"Content-Security-Policy": policy} if policy else {}))
        if self.command != "HEAD":
            self.wfile.write(body)

    def _send_headers(self, status: HTTPStatus, fields: dict[str, str]) -> None:
        self.send_response(status)
        if status is HTTPStatus.METHOD_NOT_ALLOWED:
            fields["Allow"] = "GET, HEAD"
        for name, value in {**_SECURITY_HEADERS, **fields}.items():
            self.send_header(name, value)
        if self.close_connection:
            self.send_header("Connection", "close")
        self.end_headers()

    def _stream_events(self) -> None:
        """Stream server-sent events that carry the state's version whenever it changes."""
        self.close_connection = True
        # Without this header, nginx would buffer such short messages.
        self._send_headers(
            HTTPStatus.OK, {"Content-Type": "text/event-stream; charset=utf-8", "X-Accel-Buffering": "no"}
        )
        if self.command == "HEAD":
            return
        state, sent_version, sent_at = self.server.state, -1, 0.0
        while not state.closed:
            version = state.version
            if version != sent_version or time.monotonic() - sent_at >= HEARTBEAT_INTERVAL:
                kind = "event: heartbeat\n" if version == sent_version else ""  # Scripts never see a comment.
                self.wfile.write(f"{kind}data: {version}\n\n".encode())
                self.wfile.flush()
                sent_version, sent_at = version, time.monotonic()
            time.sleep(MIN_BROWSER_PUSH_INTERVAL)


@functools.cache
def _read_static_file(name: str) -> bytes:
    return (files(__package__) / "page" / name).read_bytes()


def _parse_pagination(query: str) -> tuple[int | None, int]:
    """Return the `before` and `count` parameters of a query string. Raise `ValueError` if one is not an integer."""
    values_by_name = {name: int(values[-1]) for name, values in parse_qs(query).items() if name in ("before", "count")}
    return values_by_name.get("before"), max(1, min(MAX_ROWS_PER_PAGE, values_by_name.get("count", 20)))


_RENDERERS_BY_ROUTE: dict[str, Callable[[DashboardState, int | None, int], Any]] = {
    "/summary.json": lambda board, *_: build_swarm_overview(board),
    "/curves.json": lambda board, *_: build_metric_curves(board),
    "/scores.json": build_scores_page,
    "/sites.json": lambda board, *_: [
        *map(asdict, build_site_tables(results_by_site(board), board.manifest.metric.name))
    ],
    "/models.json": build_models_page,
    "/happenings.json": build_events_page,
    "/metrics": lambda board, *_: render_metrics(board),
}
"""The function that renders each dynamic route. A string result is sent as it is, and any other result as JSON."""


def _bind_server(
    state: DashboardState, host: str, port: int, allowed_hosts: Collection[str], fall_back_to_free_port: bool
) -> DashboardServer:
    try:
        return DashboardServer(state, host, port, allowed_hosts)
    except socket.gaierror:
        raise ConfigError(
            f"The dashboard cannot listen on {host!r}: the host name could not be resolved.",
            "Use an IP address or host name of this machine.",
        ) from None
    except OSError as error:
        if fall_back_to_free_port and port:
            return _bind_server(state, host, 0, allowed_hosts, False)
        raise PortInUse(
            f"The dashboard cannot listen on {host}:{port}: {error.strerror or error}.",
            "Stop the program that is using the port, or choose another port (0 selects a free one).",
        ) from None


@contextmanager
def serve_dashboard(
    state: DashboardState,
    host: str = "127.0.0.1",
    port: int = 0,
    *,
    allowed_hosts: Collection[str] = (),
    fall_back_to_free_port: bool = False,
    front_page: Callable[[], str] | None = None,
    report_files: Callable[[str], str | None] | None = None,
) -> Iterator[str]:
    """Serve the dashboard from a background thread for the duration of a `with` block.

    Args:
        state: The data to show.
        host: The address to listen on.
        port: The port to listen on. With 0, a free port is chosen.
        allowed_hosts: Host names that requests may use in addition to `host` and `localhost`.
        fall_back_to_free_port: Whether to choose a free port if `port` is taken.
        front_page: Renders the HTML to serve at `/` instead of the swarm's page. Several threads may call it at once.
        report_files: Returns the text of the file with a path below `/reports/`, or None if there is no such file.

    Yields:
        The dashboard's URL.

    Raises:
        PortInUse: If the address cannot be bound, such as when the port is taken.
        ConfigError: If `host` cannot be resolved.
    """
    server = _bind_server(state, host, port, allowed_hosts, fall_back_to_free_port)
    server.front_page, server.report_files = front_page, report_files
    thread = threading.Thread(target=server.serve_forever, name="swarmp2p dashboard", kwargs={"poll_interval": 0.1})
    thread.start()
    try:
        yield server.url
    finally:
        state.closed = True
        server.shutdown()
        thread.join()
        server.server_close()


@contextmanager
def run_dashboard_process(manifest: Path, home: Path) -> Iterator[str]:
    """Run `swarmp2p dashboard` in a child process for the duration of a `with` block.

    Args:
        manifest: The path of the manifest.
        home: The home directory of the local peer.

    Yields:
        The dashboard's URL.

    Raises:
        SwarmError: If the dashboard does not start.
    """
    failed = SwarmError("The dashboard did not start.", "See the dashboard's error message above.")
    arguments = "dashboard", str(manifest), "--home", str(home), "--with-parent"
    # In its own session, the process does not receive Ctrl-C, so it ends after the peer.
    with run_cli_server_subprocess(
        *arguments, startup_error=failed, stdin=subprocess.DEVNULL, start_new_session=True
    ) as url:
        yield url
