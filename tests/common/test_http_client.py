"""The RPC, web3.py and Kubo clients with proxies and private certificate authorities."""

import json
import ssl
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from swarmp2p.adapters.web3_contracts import FailoverProvider
from swarmp2p.common.http_client import find_proxy_for_url
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.errors import ChainUnreachable, ConfigError, StoreUnreachable
from swarmp2p.dataplane.content.kubo import KuboApi
from tests.common.http_client_support import clean_http_environment as clean_http_environment
from tests.own_authority import make_authority

NOWHERE = "http://127.0.0.1:9"


class MockHandler(BaseHTTPRequestHandler):
    """Acts as a node of chain 7, as Kubo, and as a proxy to both. Proxied requests contain the full URL."""

    protocol_version = "HTTP/1.1"
    asked: list[str]

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.asked.append(self.path)
        kubo = "/api/v0/" in self.path
        answer = {"Version": "0.43.0"} if kubo else {"jsonrpc": "2.0", "id": json.loads(body)["id"], "result": "0x7"}
        data = json.dumps(answer).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the request log."""


class Server(ThreadingHTTPServer):
    """A loopback server, which uses TLS if it is given a certificate."""

    def __init__(self, certificate: Path | None = None) -> None:
        self.asked: list[str] = []
        super().__init__(("127.0.0.1", 0), type("Own", (MockHandler,), {"asked": self.asked}))
        if certificate is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate)
            self.socket = context.wrap_socket(self.socket, server_side=True)

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore clients that disconnect because they do not trust the certificate."""

    def __enter__(self) -> "Server":
        threading.Thread(target=self.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


@pytest.fixture
def server() -> Iterator[Server]:
    with Server() as server:
        yield server


async def ask(url: str) -> int:
    """Request the block number through both web3.py and `RpcClient`."""
    provider = FailoverProvider([url], 7, [], 5.0)
    try:
        assert provider.make_request("eth_blockNumber", [])["result"] == "0x7"  # type: ignore[arg-type]
    finally:
        provider.close()
    async with RpcClient([url], chain_id=7) as rpc:
        return await rpc.block_number()


def ask_kubo(api: str) -> str:
    kubo = KuboApi(api, retry_timeout=0.0)
    try:
        return kubo.check_version()
    finally:
        kubo.close()


def test_proxy_is_selected_from_environment_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    assert find_proxy_for_url("https://node.example") is None
    monkeypatch.setenv("ALL_PROXY", "socks5://all:1080")
    monkeypatch.setenv("https_proxy", "secure:3128")
    monkeypatch.setenv("NO_PROXY", "own.example,10.0.0.0/8")
    assert find_proxy_for_url("http://node.example") == "socks5://all:1080"
    assert find_proxy_for_url("https://node.example:8545/rpc") == "http://secure:3128"
    for direct in ("https://a.own.example", "http://10.1.2.3:8545"):
        assert find_proxy_for_url(direct) is None
    monkeypatch.setenv("NO_PROXY", "")
    for own in (
        "http://127.0.0.2:1",
        "http://localhost",
        "http://[::1]:1",
        "http://node.localhost",
        "http://%2Fkubo.sock",
    ):
        assert find_proxy_for_url(own) is None


async def test_proxy_is_used_except_for_loopback(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ALL_PROXY", f"http://127.0.0.1:{server.server_port}")
    assert await ask("http://node.example:8545/rpc") == 7
    assert set(server.asked) == {"http://node.example:8545/rpc"}
    server.asked.clear()
    for api in ("/dns/ipfs.example/tcp/5001", "/ip4/192.0.2.7/tcp/5001"):
        assert ask_kubo(api) == "0.43.0"
    kubos = [url.partition("/api/")[0] for url in server.asked]
    assert kubos == ["http://ipfs.example:5001", "http://192.0.2.7:5001"]

    monkeypatch.setenv("ALL_PROXY", NOWHERE)
    server.asked.clear()
    assert await ask(f"http://localhost:{server.server_port}/rpc") == 7
    for host in ("ip4/127.0.0.1", "dns/localhost", "dns4/localhost"):
        assert ask_kubo(f"/{host}/tcp/{server.server_port}") == "0.43.0"
    assert {url.partition("?")[0] for url in server.asked} == {"/rpc", "/api/v0/version"}


@pytest.mark.parametrize(
    ("proxy", "says"),
    [
        ("http://me:hunter2@127.0.0.1:9", "through the proxy http://127.0.0.1:9"),
        ("ftp://me:hunter2@127.0.0.1:9", "through the proxy ftp://127.0.0.1:9"),
    ],
)
async def test_error_names_an_unusable_proxy_without_its_password(
    proxy: str, says: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HTTP_PROXY", proxy)
    async with RpcClient(["http://node.example"]) as rpc:
        with pytest.raises(ChainUnreachable, match=says) as caught:
            await rpc.block_number()
    assert "hunter2" not in str(caught.value)


@pytest.mark.integration
async def test_private_ca_is_trusted_through_ssl_cert_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    authority, certificate = make_authority(tmp_path)
    with Server(certificate) as server:
        url, api = f"https://localhost:{server.server_port}", f"/dns/localhost/tcp/{server.server_port}/https"
        async with RpcClient([url]) as rpc:
            with pytest.raises(ChainUnreachable, match="SSL_CERT_FILE"):
                await rpc.block_number()
        with pytest.raises(StoreUnreachable):
            ask_kubo(api)
        monkeypatch.setenv("SSL_CERT_FILE", str(authority))
        assert await ask(url) == 7
        assert ask_kubo(api) == "0.43.0"
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "none"))
        async with RpcClient([url]) as rpc:
            with pytest.raises(ConfigError, match=r"SSL_CERT_FILE=.*none"):
                await rpc.block_number()
