"""The HTTP proxy of `make accept-consortium` forwards only TLS, and only to one port."""

import ssl
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import httpx
import pytest
import trio
from trio.testing import open_stream_to_socket_listener

from interop.support import node_proxy
from interop.support.http_proxy import NotTls, Proxy, Records
from tests.own_authority import make_authority

NAME, HERE = "relay.example", "127.0.0.1"
LOGIN = ("hospital", "a:b@c")
RECORD = bytes.fromhex("1603010005") + b"hello"
LIBP2P = b"\x13/multistream/1.0.0\n"


@asynccontextmanager
async def proxy_to(port: int) -> AsyncIterator[trio.SocketListener]:
    """Run a proxy that allows connections to `port`."""
    proxy = Proxy(":".join(LOGIN), {NAME: HERE}, port)
    async with trio.open_nursery() as nursery:
        (listener,) = await nursery.start(partial(trio.serve_tcp, proxy.serve, 0, host=HERE))
        yield listener
        nursery.cancel_scope.cancel()


async def test_proxy_tunnels_only_authenticated_requests_to_known_hosts_and_one_port(tmp_path: Path) -> None:
    authority, server = make_authority(tmp_path)
    tls, trust = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context(cafile=authority)
    tls.load_cert_chain(server)
    trust.check_hostname = False  # The certificate is for localhost.
    trust.verify_flags &= ~ssl.VERIFY_X509_STRICT
    with node_proxy.proxy(lambda path, authorization, body: (200, {}, body * 50_000), tls) as port:
        async with proxy_to(port) as listener:
            at = f"http://{HERE}:{listener.socket.getsockname()[1]}"

            async def post(url: str, login: tuple[str, str] = LOGIN) -> httpx.Response:
                proxy = httpx.Proxy(at, auth=login)
                async with httpx.AsyncClient(proxy=proxy, verify=trust, trust_env=False) as client:
                    return await client.post(url, content=b"hello")

            assert (await post(f"https://{NAME}:{port}")).content == b"hello" * 50_000
            assert (await post(f"http://{NAME}:{port}")).status_code == 405
            with pytest.raises(httpx.ProxyError, match="407"):
                await post(f"https://{NAME}:{port}", ("hospital", "a"))
            with pytest.raises(httpx.ProxyError, match="403"):
                await post(f"https://{NAME}:{port - 1}")
            with pytest.raises(httpx.ProxyError, match="503"):
                await post(f"https://other.example:{port}")


@pytest.mark.parametrize(("said", "answered"), [(LIBP2P, b""), (RECORD, LIBP2P), (RECORD + b"GET /", b"")])
async def test_proxy_closes_connections_that_are_not_tls(said: bytes, answered: bytes) -> None:
    heard = bytearray()

    async def serve(client: trio.SocketStream) -> None:
        async for data in client:
            heard.extend(data)
            await client.send_all(answered)

    async with trio.open_nursery() as nursery:
        (server,) = await nursery.start(partial(trio.serve_tcp, serve, 0, host=HERE))
        port = server.socket.getsockname()[1]
        async with proxy_to(port) as listener, await open_stream_to_socket_listener(listener) as client:
            login = b64encode(":".join(LOGIN).encode()).decode()
            ask = f"CONNECT {NAME}:{port} HTTP/1.1\r\nHost: {NAME}\r\nProxy-Authorization: Basic {login}\r\n\r\n"
            await client.send_all(ask.encode())
            assert (await client.receive_some()).startswith(b"HTTP/1.1 200 ")
            await client.send_all(said)
            assert await client.receive_some() == b""
        nursery.cancel_scope.cancel()
    assert bytes(heard) == (RECORD if answered else b"")


def test_tls_records_can_be_split_at_any_byte() -> None:
    records = Records()
    for byte in RECORD + b"\x17\x03\x03\x00\x00" + RECORD:
        records.check(bytes([byte]))
    with pytest.raises(NotTls):
        records.check(b"G")
