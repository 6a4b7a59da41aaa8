"""Tests of how the HTTP server limits request heads, and distinguishes closed TCP connections from half-closed ones."""

import h11
import pytest
import trio
from trio.testing import memory_stream_pair, open_stream_to_socket_listener, wait_all_tasks_blocked

from swarmp2p.common import http_server
from swarmp2p.common.http_server import HttpServerConnection

RESPONSE = b"HTTP/1.1 200 \r\ncontent-length: 2\r\n\r\nok"


@pytest.fixture
async def connection():
    """Yield both ends of a TCP connection on which the client has sent two pipelined requests."""
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener, await open_stream_to_socket_listener(listener) as client, await listener.accept() as stream:
        await client.send_all(2 * b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        yield client, HttpServerConnection(stream, 1024)


@pytest.mark.parametrize("allow_half_close", [False, True])
async def test_work_is_canceled_when_the_client_closes_its_socket(connection, allow_half_close):
    client, server = connection
    await server.receive_head()
    await server.receive_body(0)
    await client.aclose()
    with pytest.raises(trio.BrokenResourceError):
        await server.run_while_connected(trio.sleep_forever, allow_half_close=allow_half_close)


@pytest.mark.parametrize("probes", [0, 1, 9])
async def test_a_half_closed_client_receives_unaltered_responses(connection, monkeypatch, probes):
    monkeypatch.setattr(http_server, "_FIRST_PROBE_INTERVAL", 0)
    client, server = connection
    await client.send_eof()

    async def receive(size):
        return b"".join([await client.receive_some(1) for _ in range(size)])

    for _ in range(2):
        await server.receive_head()
        await server.receive_body(0)
        start = await server.run_while_connected(lambda: receive(probes), allow_half_close=True)
        await server.send_response(200, {}, b"ok")
        assert start + await receive(len(RESPONSE) - probes) == RESPONSE


@pytest.mark.parametrize("excess", [1, 50_000])
@pytest.mark.parametrize("earlier_requests", [0, 2])
async def test_a_head_over_the_limit_is_refused_even_if_it_arrives_at_once(earlier_requests, excess):
    def request(head_bytes):
        return (
            b"POST / HTTP/1.1\r\nContent-Length: 3000\r\nHost: ".ljust(head_bytes - 4, b"a") + b"\r\n\r\n" + bytes(3000)
        )

    client, stream = memory_stream_pair()
    server = HttpServerConnection(stream, 1024)
    await client.send_all(earlier_requests * request(1024) + request(1024 + excess))
    for _ in range(earlier_requests):
        await server.receive_head()
        assert await server.receive_body(3000) == bytes(3000)
        await server.run_while_connected(wait_all_tasks_blocked)
        await server.send_response(200, {}, b"ok")
    with pytest.raises(h11.RemoteProtocolError) as raised:
        await server.receive_head()
    assert raised.value.error_status_hint == 431
