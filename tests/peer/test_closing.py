"""Closing a peer takes seconds whatever other machines do, and leaves nothing behind."""

import gc
import math
import socket
import threading
import time
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from functools import partial

import psutil
import pytest
import trio
import trio.testing

from swarmp2p import BlockingSwarmPeer, SwarmPeer, timeouts
from swarmp2p.common import closing as closing_module
from swarmp2p.common.closing import MAX_CLOSING_TIMEOUT, ClosingDeadline, closing_timeout, shield_until_closing
from swarmp2p.common.ports import free_ports
from swarmp2p.core.errors import StoreUnreachable
from swarmp2p.dataplane.content.kubo import KuboStore
from swarmp2p.dataplane.network.host import open_host
from swarmp2p.peer.connections.ipfs import _publish_before_closing, keep_publishing_files_to_ipfs
from swarmp2p.peer.runtime.asyncio_bridge import TrioBridge
from tests.dataplane.content.fake_kubo import fake_kubo
from tests.dataplane.network.host_support import key
from tests.peer.guest_support import freezable_proxy, member, real_peers, run_in

PROMPTLY = 20.0
"""A limit in seconds that a busy machine meets, but no closing that waits for an ordinary network timeout."""


@pytest.fixture
def short_closing(monkeypatch):
    monkeypatch.setattr(closing_module, "MAX_CLOSING_TIMEOUT", 0.2)


@pytest.mark.integration
@real_peers
@pytest.mark.real_start
@pytest.mark.parametrize("loop", ["blocking", "asyncio", "trio"])
def test_a_closed_peer_leaves_no_thread_descriptor_or_process(tmp_path, loop):
    settings = member(tmp_path / "north", members=1, rounds=None, every=1)
    settings["learner"].set_weights = lambda _: None  # An array that it kept would keep its file open.
    process = psutil.Process()

    async def open_and_close():
        async with SwarmPeer.create(metric="accuracy", **settings) as peer:
            await peer.wait_for_round(0)

    def resources():
        gc.collect()
        # trio keeps idle workers for ten seconds, to share them among all event loops.
        threads = {thread for thread in threading.enumerate() if not thread.name.startswith("Trio thread")}
        files = {file.path for file in process.open_files() if file.path.startswith(str(tmp_path))}
        return threads | files | {connection.laddr for connection in process.net_connections()} | {*process.children()}

    before = resources()
    if loop == "blocking":
        with BlockingSwarmPeer.create(metric="accuracy", **settings) as peer:
            peer.wait_for_round(0)
    else:
        run_in(loop, open_and_close)
    # A worker whose call was abandoned, such as the learner's thread, notices the closing a moment later.
    deadline = time.monotonic() + PROMPTLY
    while (left := resources() - before) and time.monotonic() < deadline:
        assert all(isinstance(resource, threading.Thread) for resource in left), left
    assert left == set()


async def test_closing_shortens_current_and_later_shielded_waits(autojump_clock):
    async def wait(seconds):
        with shield_until_closing(seconds):
            await trio.sleep_forever()

    deadline = ClosingDeadline()
    with deadline.activate():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait, math.inf)
            await wait(100)
            assert trio.current_time() == 100
            deadline.start()
            nursery.cancel_scope.cancel()
        await wait(100)
    assert 100 < trio.current_time() <= 100 + 2 * MAX_CLOSING_TIMEOUT


class UploadingStore:
    """A store whose node completes a request every `interval` seconds."""

    def __init__(self, interval):
        self.interval = interval

    def publishing_progress(self):
        return int(trio.current_time() // self.interval)


@pytest.mark.parametrize(
    ("interval", "size", "succeeds"),
    [(1, 2 * 10**8, True), (math.inf, 2 * 10**8, False), (1, 1000, False)],
    ids=["large model", "frozen node", "trickling node"],
)
async def test_the_final_upload_continues_only_at_a_healthy_rate(autojump_clock, interval, size, succeeds):
    with nullcontext() if succeeds else pytest.raises(StoreUnreachable), trio.CancelScope() as cancelled:
        cancelled.cancel()
        await _publish_before_closing(UploadingStore(interval), partial(trio.sleep, 100), size)
    assert trio.current_time() == 100 if succeeds else trio.current_time() <= 2 * closing_timeout() + 1


@pytest.mark.integration
@real_peers
@pytest.mark.parametrize("ending", ["normal", "cancelled", "cancelled after the stop"])
async def test_a_frozen_ipfs_node_neither_delays_closing_nor_keeps_a_thread(tmp_path, short_closing, caplog, ending):
    has_returned = threading.Event()

    class WatchedStore(KuboStore):
        def publish(self, files):
            try:
                super().publish(files)
            finally:
                has_returned.set()

    with socket.create_server(("127.0.0.1", 0)) as node:
        api = f"http://127.0.0.1:{node.getsockname()[1]}"
        with closing(WatchedStore(tmp_path, api, lazy=True)) as store, trio.CancelScope() as scope:
            store._is_connected = True  # The node froze after it had told its version.
            files, has_stopped = [store.put(b"model").digest], ending.endswith("stop")
            async with keep_publishing_files_to_ipfs(store, lambda: files, trio.Event, lambda: has_stopped):
                connection, _ = await trio.to_thread.run_sync(node.accept)
                await trio.to_thread.run_sync(connection.recv, 1)
                started = time.monotonic()
                if ending != "normal":
                    scope.cancel()
                    await trio.sleep_forever()
        with connection:
            assert has_returned.wait(PROMPTLY)
    assert time.monotonic() - started < PROMPTLY
    assert ("Could not publish" in caplog.text) == (ending != "cancelled")


def test_opening_a_store_does_not_wait_long_for_a_frozen_ipfs_node(tmp_path, monkeypatch):
    monkeypatch.setattr(timeouts, "IPFS_CONNECT", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as node, pytest.raises(StoreUnreachable, match="not responding"):
        KuboStore(tmp_path, f"http://127.0.0.1:{node.getsockname()[1]}", patience=0)


@pytest.mark.integration
@real_peers
def test_a_healthy_ipfs_node_gets_the_final_model(tmp_path, chain_url):
    with fake_kubo() as node:
        settings = member(tmp_path, members=1, rounds=1, rpc=chain_url, public=True, ipfs=node.multiaddr)
        with BlockingSwarmPeer.create(metric="accuracy", **settings) as peer:
            head = peer.run().head
        assert str(head) in node.pins


@pytest.mark.integration
@real_peers
def test_a_frozen_founder_and_its_chain_do_not_delay_closing(tmp_path, chain_url):
    (port,) = free_ports(1)
    with freezable_proxy(port) as link, freezable_proxy(chain_url.rpartition(":")[2]) as chain:
        addresses = {"listen": f"127.0.0.1:{port}", "announce": link.address, "rpc": f"http://{chain.address}"}
        with (
            BlockingSwarmPeer.create(
                metric="accuracy", **member(tmp_path / "a", **addresses), members=2, rounds=1000
            ) as founder,
            BlockingSwarmPeer.join(founder.ticket("b"), **member(tmp_path / "b")) as joined,
        ):
            joined.wait_for_round(0)
            link.is_frozen = chain.is_frozen = True
            assert chain.holds_data.wait()
            started = time.monotonic()
        assert time.monotonic() - started < PROMPTLY


@pytest.mark.integration
@real_peers
async def test_a_member_that_stops_reading_does_not_delay_closing(short_closing):
    """Once the socket's buffers are full, a frame is half written, and that write is shielded from cancellation."""

    async def ignore(*_):
        await trio.sleep_forever()

    @asynccontextmanager
    async def open_sender():
        async with open_host(key("sender").secret) as host, trio.open_nursery() as host.tasks:
            yield host
            host.tasks.cancel_scope.cancel()

    (port,) = free_ports(1)
    with freezable_proxy(port) as link:
        async with open_host(key("reader").secret, [f"127.0.0.1:{port}"], [link.address]) as reader:
            reader.handle("/test/ignore", ignore)
            async with TrioBridge().run(open_sender()) as sender:
                sender.know(reader.multiaddrs())
                await sender.wait_connected([reader.address])
                streams = [await sender.open_stream(reader.address, "/test/ignore") for _ in range(32)]
                link.is_frozen = True
                for stream in streams:
                    sender.tasks.start_soon(send_quietly, stream)
                await trio.testing.wait_all_tasks_blocked(0.05)
                started = time.monotonic()
            assert time.monotonic() - started < PROMPTLY


async def send_quietly(stream):
    with suppress(OSError, trio.BrokenResourceError):
        await stream.send_all(bytes(1 << 20))
