"""An HTTP server that imitates what a wrong RPC URL may point to."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PAGE = b"<html><body>Welcome!</body></html>"


class _Handler(BaseHTTPRequestHandler):
    """Serves a web page at /page, a different chain at /other, and a reset chain without contracts at /anew."""

    def do_POST(self) -> None:
        asked = json.loads(self.rfile.read(int(self.headers["content-length"])))
        results = {"eth_chainId": "0x4d" if self.path == "/other" else hex(31415), "eth_blockNumber": "0x1"}
        body = {"jsonrpc": "2.0", "id": asked["id"], "result": results.get(asked["method"], "0x")}
        answer = PAGE if self.path == "/page" else json.dumps(body).encode()
        self.send_response(200)
        self.send_header("content-length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, format: str, *args: object) -> None:
        pass


@contextmanager
def wrong_servers() -> Iterator[str]:
    """Start the server and yield its base URL."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.daemon_threads = True
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()
