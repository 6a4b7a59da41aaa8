"""An HTTP proxy in front of a local chain node, for emulating nodes that respond differently."""

import contextlib
import ssl
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TypeAlias
from urllib.parse import urlsplit

Answer: TypeAlias = Callable[[str, str | None, bytes], tuple[int, Mapping[str, str], bytes]]
"""Maps a request's path, authorization and body to the response's status, headers and body."""


def forward(behind: str, content: bytes) -> bytes:
    """Send a request to the real node and return the response body."""
    connection = HTTPConnection(urlsplit(behind).netloc)
    try:
        connection.request("POST", "/", content, {"Content-Type": "application/json"})
        return connection.getresponse().read()
    finally:
        connection.close()


@contextmanager
def proxy(answer: Answer, tls: ssl.SSLContext | None = None) -> Iterator[int]:
    """Serve on a free loopback port, and yield the port."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def handle(self) -> None:
            with contextlib.suppress(ConnectionError):  # Clients may disconnect at any time.
                super().handle()

        def do_POST(self) -> None:
            content = self.rfile.read(int(self.headers["Content-Length"]))
            status, headers, body = answer(self.path, self.headers["Authorization"], content)
            self.send_response(status)
            for name, value in {**headers, "Content-Length": str(len(body))}.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: object) -> None:
            """Suppress the request log."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    if tls is not None:
        server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    server.daemon_threads = True
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05})
    thread.start()
    try:
        yield server.server_port
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
