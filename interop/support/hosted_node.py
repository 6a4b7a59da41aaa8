"""A proxy that makes a local chain node behave like a hosted RPC provider.

It uses TLS with a private CA, requires basic authentication and an API key in the path, and limits both the block range
of `eth_getLogs` and the request rate.
"""

import json
import ssl
import threading
import time
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from interop.support.node_proxy import forward, proxy
from tests.own_authority import make_authority

USER, PASSWORD, KEY = "hospital", "hunter2-hunter2", "0123456789abcdef0123456789abcdef"
SECRETS = (USER + ":", PASSWORD, KEY)
MOST_BLOCKS = 10
"""The block range limit in a large provider's free plan."""
MOST_REQUESTS = 50
PATIENCE = 1


@dataclass
class HostedNode:
    """The proxy's request handler and statistics.

    Attributes:
        behind: The URL of the real node.
        authority: The CA certificate that clients must trust.
    """

    behind: str
    authority: Path
    url: str = ""
    spans: list[tuple[int, int]] = field(default_factory=list)
    """The first and last block of each accepted `eth_getLogs` request."""
    refused: dict[str, int] = field(default_factory=lambda: {"span": 0, "rate": 0, "account": 0})
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _asked: int = 0
    _limited_until: float = 0.0

    def answer(self, path: str, authorization: str | None, content: bytes) -> tuple[int, dict[str, str], bytes]:
        """Status, headers and body for a request."""
        if path != f"/v3/{KEY}" or authorization != "Basic " + b64encode(f"{USER}:{PASSWORD}".encode()).decode():
            return self._refuse("account", 401, {}, {"code": -32000, "message": f"no project at {path}"})
        if self._is_rate_limited():
            return self._refuse(
                "rate", 429, {"Retry-After": str(PATIENCE)}, {"code": 429, "message": "too many requests"}
            )
        body = json.loads(content)
        for each in body if isinstance(body, list) else [body]:
            if each["method"] == "eth_getLogs":
                first, last = (int(each["params"][0][name], 16) for name in ("fromBlock", "toBlock"))
                if last - first >= MOST_BLOCKS:
                    problem = f"You can make eth_getLogs requests with up to a {MOST_BLOCKS} block range."
                    return self._refuse("span", 400, {}, {"code": -32600, "message": problem})
                self.spans.append((first, last))
        return 200, {}, forward(self.behind, content)

    def _is_rate_limited(self) -> bool:
        with self._lock:
            now = time.monotonic()
            if now >= self._limited_until:
                self._asked += 1
                if self._asked <= MOST_REQUESTS:
                    return False
                self._asked, self._limited_until = 0, now + PATIENCE
            return True

    def _refuse(self, why: str, status: int, headers: dict[str, str], error: dict[str, Any]) -> tuple[int, Any, bytes]:
        self.refused[why] += 1
        return status, headers, json.dumps({"jsonrpc": "2.0", "id": None, "error": error}).encode()


@contextmanager
def hosted_node(behind: str, folder: Path) -> Iterator[HostedNode]:
    """Proxy the node at `behind`, and write the CA certificate to `folder`."""
    authority, certificate = make_authority(folder)
    node = HostedNode(behind, authority)

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    with proxy(node.answer, context) as port:
        node.url = f"https://{USER}:{PASSWORD}@localhost:{port}/v3/{KEY}"
        yield node
