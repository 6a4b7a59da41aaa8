"""Network timeouts scale with the `round_trip` setting."""

import ast
import math
import socket
from pathlib import Path

import httpx
import pytest
import trio
from trio.testing import MockClock

from swarmp2p import timeouts
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.config import PeerSettings
from swarmp2p.dataplane.content.exchange.client import FetchLimits
from swarmp2p.dataplane.network.host import open_host
from swarmp2p.dataplane.network.interface import Stream
from swarmp2p.dataplane.network.tcp import enable_keepalive
from tests.dataplane.network.host_support import key

pytestmark = pytest.mark.exact_timeouts

MARS = 4800.0
UNSCALED = {"NEAR", "QUEUE_FACTOR", "IPFS_CONNECT", "IPFS_ANSWER", "SIGNER"}
"""Constants that are not timeouts, or that apply to services on the member's own machine."""
SCALERS = [timeouts.scale_for_latency, timeouts.adapt, timeouts.allow_for_queues]


def test_longest_round_trip_time_applies_until_its_context_exits() -> None:
    with timeouts.assume_round_trip_time(timeouts.NEAR):
        assert timeouts.scale_for_latency(5.0) == 5.0
        with timeouts.assume_round_trip_time(MARS), timeouts.assume_round_trip_time(1.0):
            assert {scale(5.0) for scale in SCALERS} == {FetchLimits().stall_timeout} == {20 * MARS}
        assert FetchLimits().stall_timeout == 5.0
    assert timeouts.longest_round_trip_time() == 0


@pytest.mark.integration
def test_every_network_timeout_is_scaled_for_latency() -> None:
    scalers = {f"timeouts.{scale.__name__}" for scale in SCALERS}
    for path in Path(timeouts.__file__).parent.rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        nodes = list(ast.walk(ast.parse(source))) if "timeouts." in source else []
        calls = [node for node in nodes if isinstance(node, ast.Call) and ast.unparse(node.func) in scalers]
        within = {each for call in calls for each in ast.walk(call)}
        for node in nodes:
            if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "timeouts" and node.attr.isupper():
                assert node in within or node.attr in UNSCALED, f"{path}:{node.lineno} lacks timeouts.scale_for_latency"


def test_round_trip_time_never_shortens_local_timeouts() -> None:
    assert PeerSettings(linger=0.0).in_force() == PeerSettings(linger=0.0)
    far = PeerSettings(round_trip=1.0, linger=1000.0).in_force()
    assert (far.leader_timeout, far.slack, far.linger) == (16.0, 2.0, 1000.0)


async def test_rpc_client_timeout_scales_with_the_round_trip_time() -> None:
    waits = []

    def answer(request: httpx.Request) -> httpx.Response:
        waits.append((request.extensions["timeout"]["read"], timeouts.longest_round_trip_time()))
        return httpx.Response(200, json={"jsonrpc": "2.0", "id": 1, "result": "0x7"})

    async with RpcClient(["http://a"], transport=httpx.MockTransport(answer), round_trip=MARS) as rpc:
        assert await rpc.block_number() == 7
    assert waits == [(40 * MARS, MARS)]
    assert timeouts.longest_round_trip_time() == 0


@pytest.mark.parametrize("round_trip", [MARS, 86_400.0])
def test_tcp_user_timeout_scales_with_the_round_trip_time(round_trip: float) -> None:
    with timeouts.assume_round_trip_time(round_trip), socket.socket() as sock:
        enable_keepalive(sock)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) > 10 * round_trip * 1000


async def forward_with_delay(source: trio.SocketStream, target: trio.SocketStream, delay: float) -> None:
    """Forward data from `source` to `target` after `delay` seconds."""
    send, receive = trio.open_memory_channel[tuple[float, bytes]](math.inf)

    async def take() -> None:
        async for data in source:
            send.send_nowait((trio.current_time() + delay, data))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(take)
        async for at, data in receive:
            await trio.sleep_until(at)
            await target.send_all(data)


async def test_hosts_communicate_with_latency_above_libp2p_default_timeouts(autojump_clock: MockClock) -> None:
    delay, heard = 31.0, trio.Event()

    async def serve(stream: Stream, _: bytes) -> None:
        assert await stream.receive_some() == b"hello"
        heard.set()

    async def slow_proxy(near: trio.SocketStream) -> None:
        async with await trio.open_tcp_stream("127.0.0.1", port) as far, trio.open_nursery() as both:
            both.start_soon(forward_with_delay, near, far, delay)
            both.start_soon(forward_with_delay, far, near, delay)

    with timeouts.assume_round_trip_time(2 * delay), trio.fail_after(30 * delay):
        async with open_host(key("a").secret) as a, open_host(key("b").secret) as b, trio.open_nursery() as nursery:
            port = int(a.multiaddrs()[0].split("/")[4])
            (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
            nursery.start_soon(trio.serve_listeners, slow_proxy, [listener])
            a.handle("/far", serve)
            b.know([f"/ip4/127.0.0.1/tcp/{listener.socket.getsockname()[1]}/p2p/{a.peer_id}"])
            while a.address not in b.connected():
                await trio.sleep(delay)
            await (await b.open_stream(a.address, "/far")).send_all(b"hello")
            await heard.wait()
            nursery.cancel_scope.cancel()
