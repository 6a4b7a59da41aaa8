"""Asynchronous TLS streams, and unwrapping them to plain sockets."""

import random
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from swarmp2p.common.identity import Key
from swarmp2p.dataplane.content.exchange import PinnedCertificates
from swarmp2p.dataplane.content.exchange.tls import ALPN_HTTP, ALPN_LIBP2P, SecureStream
from swarmp2p.dataplane.network.peer_ids import account_from_certificate, create_member_tls_certificate

CLIENT, SERVER = Key.from_seed("client"), Key.from_seed("server")


@asynccontextmanager
async def connected(protocol: bytes = ALPN_HTTP) -> AsyncIterator[tuple[SecureStream, SecureStream]]:
    """Yield both ends of a TLS connection without pinned certificates."""
    raw = socket.socketpair(socket.AF_UNIX)
    found: dict[bool, SecureStream] = {}

    async def shake(server: bool) -> None:
        pins = PinnedCertificates(create_member_tls_certificate((SERVER if server else CLIENT).secret)[1])
        chosen = b"" if server else protocol
        sock = await trio.to_thread.run_sync(
            lambda: pins.wrap_socket(raw[server], server=server, timeout=600, protocol=chosen)
        )
        assert sock.protocol == protocol
        assert account_from_certificate(sock.certificate or b"") == (CLIENT if server else SERVER).address
        found[server] = SecureStream(sock)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(shake, True)
        nursery.start_soon(shake, False)
    async with found[False], found[True]:
        yield found[False], found[True]


@pytest.mark.parametrize("protocol", [ALPN_HTTP, ALPN_LIBP2P])
async def test_large_full_duplex_transfer_arrives_intact(protocol: bytes) -> None:
    data = [random.Random(seed).randbytes(3_000_000) for seed in range(2)]
    received: list[bytes] = [b"", b""]

    async def read(index: int, stream: SecureStream) -> None:
        got = bytearray()
        while len(got) < len(data[index]):
            got += await stream.receive_some()
        received[index] = bytes(got)

    async with connected(protocol) as ends, trio.open_nursery() as nursery:
        for index, stream in enumerate(ends):
            nursery.start_soon(stream.send_all, data[1 - index])
            nursery.start_soon(read, index, stream)
    assert received == data


async def test_unwrap_preserves_plaintext_sent_right_after_tls_shutdown() -> None:
    async with connected() as (client, server):
        plain: dict[str, socket.socket] = {}

        async def end(name: str, stream: SecureStream, then: bytes) -> None:
            plain[name] = await stream.unwrap()
            plain[name].sendall(then)

        await server.send_all(b"200")
        assert await client.receive_some() == b"200"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(end, "server", server, b"from the server")
            nursery.start_soon(end, "client", client, b"from the client")
        for name, said in (("server", b"from the client"), ("client", b"from the server")):
            plain[name].setblocking(True)
            assert plain[name].recv(100) == said
            plain[name].close()


async def test_reader_wakes_on_local_or_remote_close() -> None:
    async with connected() as (client, server):
        with pytest.RaisesGroup(trio.ClosedResourceError):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(client.receive_some)
                await trio.testing.wait_all_tasks_blocked()
                await client.aclose()
        assert await server.receive_some() == b""
