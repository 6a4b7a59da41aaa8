"""Connecting through a proxy that requires a password, resolves names itself, and allows only TLS to one port."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from interop.support.http_proxy import Proxy
from swarmp2p.common.identity import Key
from swarmp2p.common.ports import free_ports
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange.tls import SecureStream
from swarmp2p.dataplane.content.interface import Stream
from swarmp2p.dataplane.network import libp2p_patches
from swarmp2p.dataplane.network.host import Libp2pHost, open_host
from swarmp2p.dataplane.network.peer_ids import peer_id_of
from swarmp2p.peer.connections.transfers import TlsConnectionManager, open_tls_connection_manager

HERE, NAME, LOGIN = "127.0.0.1", "open.hospital.example", "hospital:pass word@1"
INSIDE, OPEN = Key.from_seed("inside"), Key.from_seed("open")


@asynccontextmanager
async def behind_proxy(port: int, monkeypatch: pytest.MonkeyPatch, login: str = LOGIN) -> AsyncIterator[list[str]]:
    """Route this process through a proxy that allows only `port`, and yield the proxy's request log."""
    asked: list[str] = []
    monkeypatch.setattr("builtins.print", lambda *words, **_: asked.append(" ".join(map(str, words))))
    proxy = Proxy(LOGIN, {NAME: HERE}, port)
    async with trio.open_nursery() as nursery:
        (listener,) = await nursery.start(partial(trio.serve_tcp, proxy.serve, 0, host=HERE))
        at = f"{HERE}:{listener.socket.getsockname()[1]}"
        user, _, password = login.partition(":")
        monkeypatch.setenv("HTTPS_PROXY", f"http://{user}:{password.replace(' ', '%20').replace('@', '%40')}@{at}")
        yield asked
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def peer(key: Key, listen: int, announce: str) -> AsyncIterator[tuple[Libp2pHost, TlsConnectionManager]]:
    async with (
        open_host(key.secret, [f"{HERE}:{listen}"], [announce]) as host,
        open_tls_connection_manager(host, key.secret) as tls,
    ):
        yield host, tls


async def echo(stream: Stream, _: Address) -> None:
    await stream.send_all(await stream.receive_some(100))


async def test_libp2p_and_content_are_tunnelled_as_tls_with_dns_left_to_the_proxy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    port, closed = free_ports(2)
    watched: set[object] = set()
    monkeypatch.setattr(libp2p_patches, "enable_keepalive", lambda stream, **_: watched.add(stream))
    async with (
        behind_proxy(port, monkeypatch) as asked,
        peer(OPEN, port, f"{NAME}:{port}") as (outside, _),
        peer(INSIDE, closed, f"{HERE}:9") as (inside, tls),
    ):
        outside.handle("/test/echo", echo)
        inside.know(outside.multiaddrs())
        await inside.wait_connected([OPEN.address])
        stream = await inside.open_stream(OPEN.address, "/test/echo")
        await stream.send_all(b"hello")
        assert await stream.receive_some(100) == b"hello"
        await stream.aclose()
        link = await tls.links.connect(OPEN.address)
        assert link is not None
        await link.release(reusable=False)
    assert [type(each) for each in watched].count(SecureStream) == 2, "else a proxy that loses its power is not noticed"
    assert f"CONNECT {NAME}:{port} 200" in asked
    assert not [each for each in asked if "hung up" in each], "something else than TLS"


@pytest.mark.integration
async def test_members_behind_proxies_connect_through_a_reachable_member(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    port, *closed = free_ports(3)
    other = Key.from_seed("inside too")
    async with (
        behind_proxy(port, monkeypatch),
        peer(OPEN, port, f"{NAME}:{port}") as (outside, _),
        peer(INSIDE, closed[0], f"{HERE}:9") as (inside, tls),
        peer(other, closed[1], f"{HERE}:9") as (inside_too, _),
    ):
        inside.know([*outside.multiaddrs(), *inside_too.multiaddrs()])
        inside_too.know([*outside.multiaddrs(), *inside.multiaddrs()])
        outside.set_members(frozenset([OPEN.address, INSIDE.address, other.address]))
        await inside.wait_connected([OPEN.address, other.address])
        link = await tls.links.connect(other.address)
        assert link is not None
        await link.release(reusable=False)


async def test_status_reports_proxy_rejection_without_the_password(monkeypatch: pytest.MonkeyPatch) -> None:
    port, closed = free_ports(2)
    async with (
        behind_proxy(port, monkeypatch, login="hospital:wrong"),
        peer(INSIDE, closed, f"{HERE}:9") as (inside, _),
    ):
        inside.know([f"/dns/{NAME}/tcp/{port}/p2p/{peer_id_of(OPEN.public)}"])
        while not (tried := inside.status().targets[0].tried):
            await trio.sleep(0.01)
    (direct, _), (proxied, answer) = tried
    assert direct == f"{NAME}:{port}"
    assert proxied.startswith(f"{NAME}:{port} through the proxy http://{HERE}:")
    assert "407" in answer
    assert "HTTPS_PROXY" in answer
    assert "wrong" not in f"{proxied} {answer}"
