"""Responses that are too large or too slow, from each kind of server that the package contacts."""

import gzip
import itertools
import socket
import threading
import time
from contextlib import closing, contextmanager, suppress

import cbor2
import httpx
import pytest
import trio.testing

from swarmp2p import timeouts
from swarmp2p.common import http_responses
from swarmp2p.common.http_client import ProxyAwareTransport
from swarmp2p.common.http_proxies import open_proxy_tunnel
from swarmp2p.common.http_responses import (
    MIN_RESPONSE_BYTES_PER_SECOND,
    ResponseTooLargeError,
    SizeLimitedResponseBody,
    send_request,
)
from swarmp2p.control.chain.endpoint import RpcEndpoint, build_json_rpc_request
from swarmp2p.control.chain.json_rpc import NoResponseError
from swarmp2p.control.terms.program_bundle import MAX_BUNDLE_BYTES, MAX_BUNDLE_FILES, TrainingScriptBundle
from swarmp2p.core.errors import ConfigError, PeerUnreachable, StoreUnreachable
from swarmp2p.dataplane.content.kubo import KuboApi
from swarmp2p.dataplane.dialing.sockets import send_connect_request
from swarmp2p.peer.hosting import invitation_ticket_client
from swarmp2p.peer.hosting.ticket_server import (
    FILE_DOWNLOAD_CHUNK_BYTES,
    FILE_DOWNLOAD_ROUTE,
    MEMBERSHIP_OFFER_ROUTE,
)
from tests.harness.clocks import WATCHDOG_SECONDS
from tests.limits.support import gzip_bomb, open_port

OK = b"HTTP/1.1 200 OK\r\n"


@contextmanager
def server(pieces):
    """Answer one request with these bytes, and yield the port."""

    def answer():
        with suppress(OSError), listener.accept()[0] as client:
            client.recv(65536)
            for piece in pieces:
                client.sendall(piece)
            while client.recv(65536):
                pass

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=answer, daemon=True)
        thread.start()
        yield listener.getsockname()[1]
    thread.join(WATCHDOG_SECONDS)
    assert not thread.is_alive(), "the client has not closed the connection"


def bomb():
    return [OK + b"Content-Encoding: gzip\r\n\r\n", gzip_bomb()]


def endless():
    return itertools.chain([OK + b"\r\n"], itertools.repeat(bytes(2**20)))


def drip(start=OK + b"\r\n"):
    yield start
    while True:
        time.sleep(0.01)
        yield b"x"


def many_values():
    body = gzip.compress(b"[" + b"[]," * 20_000_000 + b"0]", 1)
    return [OK + b"Content-Encoding: gzip\r\nContent-Length: %d\r\n\r\n" % len(body), body]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("pieces", "timeout", "limit"),
    [
        (bomb, 20, "limit of 67,108,864 bytes"),
        (endless, 20, "limit of 67,108,864 bytes"),
        (many_values, 20, "limit of 2,000,000 JSON values"),
        (drip, 0.3, "limit of 4,096 bytes per second"),
        (lambda: drip(OK + b"Name: "), 0.3, "limit of 4,096 bytes per second"),
    ],
)
async def test_oversized_or_slow_rpc_response_is_rejected(pieces, timeout, limit):
    with server(pieces()) as port:
        async with ProxyAwareTransport() as web:
            with pytest.raises(NoResponseError, match=limit):
                await RpcEndpoint(web, f"http://127.0.0.1:{port}", None, timeout).query(
                    build_json_rpc_request("eth_chainId", ())
                )


@pytest.mark.integration
@pytest.mark.parametrize(
    ("pieces", "limit"), [(bomb, "67,108,864 bytes"), (endless, "67,108,864 bytes"), (drip, "4,096 bytes per second")]
)
def test_oversized_or_slow_kubo_response_is_rejected(pieces, limit, monkeypatch):
    monkeypatch.setattr(timeouts, "IPFS_ANSWER", 0.5 if pieces is drip else 20)
    with (
        server(pieces()) as port,
        closing(KuboApi(f"/ip4/127.0.0.1/tcp/{port}")) as kubo,
        pytest.raises(StoreUnreachable, match=f"limit of {limit}"),
    ):
        kubo.check_version()


async def test_ticket_response_is_limited_to_one_download_chunk():
    responses = [
        ({}, bytes(FILE_DOWNLOAD_CHUNK_BYTES)),
        ({}, bytes(FILE_DOWNLOAD_CHUNK_BYTES + 1)),
        ({"content-encoding": "gzip"}, gzip_bomb()),
    ]

    async def ticket_server(*_):
        return 200, *responses.pop(0)

    async with open_port() as port:
        port.tls.relay.desk, client = ticket_server, port.ticket_client()
        assert await client.ask(FILE_DOWNLOAD_ROUTE) == bytes(FILE_DOWNLOAD_CHUNK_BYTES)
        for _ in range(2):
            with pytest.raises(ConfigError, match="limit of 4,194,304 bytes"):
                await client.ask(MEMBERSHIP_OFFER_ROUTE)


async def test_request_to_a_silent_ticket_server_times_out(monkeypatch):
    monkeypatch.setattr(invitation_ticket_client, "READ_TIMEOUT", 60.0)
    monkeypatch.setattr(
        http_responses, "GRACE_PERIOD_TIMEOUT_MULTIPLIER", 1 / 60
    )  # The whole request expires before a read does.

    async def never_answer(*_):
        await trio.sleep_forever()

    async with open_port() as port:
        port.tls.relay.desk = never_answer
        with pytest.raises(PeerUnreachable, match="limit of 4,096 bytes per second"):
            await port.ticket_client().ask(MEMBERSHIP_OFFER_ROUTE)


@pytest.mark.parametrize(("count", "size"), [(MAX_BUNDLE_FILES, 0), (1, MAX_BUNDLE_BYTES)], ids=["files", "bytes"])
def test_a_received_training_script_beyond_a_limit_is_refused(count, size):
    files = {"train.py": b"\n"} | {f"{number}.bin": bytes(size) for number in range(count)}
    with pytest.raises(ConfigError, match="the limit is 64 MiB in 500 files"):
        TrainingScriptBundle.from_bytes(cbor2.dumps(files), bytes(32))


async def test_oversized_relay_response_is_rejected():
    ours, theirs = trio.testing.memory_stream_pair()
    await theirs.send_all(b"HTTP/1.1 502 \r\n\r\n" + bytes(2**20))
    with pytest.raises(PeerUnreachable, match="limit of 4,096 bytes"):
        await send_connect_request(ours, "0x00")


def test_oversized_or_slow_proxy_response_is_rejected():
    with server(drip(OK + b"Name: ")) as port, pytest.raises(TimeoutError):
        open_proxy_tunnel(f"http://127.0.0.1:{port}", "member.example", 443, 0.3)
    with (
        server(itertools.chain([OK], itertools.repeat(b"Name: value\r\n" * 1000))) as port,
        pytest.raises(ConnectionError, match="limit of 65,536 bytes"),
    ):
        open_proxy_tunnel(f"http://127.0.0.1:{port}", "member.example", 443, 20)


async def test_a_large_response_may_take_long_on_a_slow_link(autojump_clock):
    async def pieces():
        for _ in range(600):
            await trio.sleep(1)
            yield bytes(MIN_RESPONSE_BYTES_PER_SECOND)

    transport = httpx.MockTransport(lambda _: httpx.Response(200, content=pieces()))
    sent = httpx.Request("GET", "http://node.example", extensions={"timeout": httpx.Timeout(2).as_dict()})
    assert len((await send_request(transport, sent, 2**22)).body) == 600 * MIN_RESPONSE_BYTES_PER_SECOND


def decode(encoding, data, limit=1000):
    body = SizeLimitedResponseBody(encoding, limit)
    for at in range(0, len(data), 7):
        body.feed(data[at : at + 7])
    return body.finish()


def test_a_body_is_returned_whole_or_not_at_all():
    packed = gzip.compress(bytes(1000))
    assert decode("GZIP", packed) == bytes(1000)
    with pytest.raises(ResponseTooLargeError):
        decode("gzip", packed, 999)
    for encoding, data in [("gzip", packed[:-1]), ("gzip", packed * 2), ("gzip", b"plain"), ("gzip, gzip", packed)]:
        with pytest.raises(httpx.DecodingError):
            decode(encoding, data)
