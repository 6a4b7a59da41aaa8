"""Connections that die without a reset, which no socket option of the operating system would notice here."""

from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial

import pytest
import trio

from swarmp2p.common.identity import Key
from swarmp2p.dataplane.content.exchange import Endpoint, Fetcher, FetchLimits, TlsConnectionPool
from swarmp2p.dataplane.content.exchange.tls import ALPN_HTTP, SecureStream
from swarmp2p.dataplane.dialing import relay_listener
from swarmp2p.dataplane.dialing.dialer import Dialer
from swarmp2p.dataplane.network.host import open_host
from swarmp2p.peer.connections.transfers import open_tls_connection_manager
from swarmp2p.peer.relay.standalone_relay import open_standalone_relay
from tests.dataplane.content.tls import LOCAL, Member, Nowhere
from tests.dataplane.network.host_support import TOPIC

HERE = Key.from_seed("here")
THERE = Key.from_seed("there")


@pytest.fixture(autouse=True)
def _short_timers(monkeypatch):
    monkeypatch.setattr(relay_listener, "PING_INTERVAL", 0.5)


class Router:
    """A forwarded port. It still acknowledges the data of a connection that it has forgotten, as a proxy would."""

    def __init__(self):
        self.connections = 0
        self._forgotten = 0

    async def start(self, nursery, target):
        (listener,) = await nursery.start(partial(trio.serve_tcp, partial(self._serve, target), 0, host=LOCAL))
        return listener.socket.getsockname()

    def forget(self):
        self._forgotten = self.connections

    async def _serve(self, target, inner):
        self.connections += 1
        number = self.connections

        async def copy(source, sink):
            with suppress(trio.BrokenResourceError):
                async for data in source:
                    if number > self._forgotten:
                        await sink.send_all(data)
            if number > self._forgotten:
                nursery.cancel_scope.cancel()

        with suppress(OSError):
            async with await trio.open_tcp_stream(*target) as outer, trio.open_nursery() as nursery:
                nursery.start_soon(copy, inner, outer)
                nursery.start_soon(copy, outer, inner)


async def until(condition):
    while not condition():
        await trio.sleep(0.01)


@asynccontextmanager
async def member(key):
    async with open_host(key.secret) as host, open_tls_connection_manager(host, key.secret) as tls:
        host.set_members(frozenset([HERE.address, THERE.address]))
        yield tls


@pytest.mark.integration
async def test_a_lost_session_takes_its_sockets_along_and_gossip_resumes(nursery):
    router = Router()
    async with member(HERE) as here, member(THERE) as there:
        _, port = await router.start(nursery, there.host.bound_endpoints()[0])
        inboxes = [side.host.subscribe(TOPIC, lambda author, data: True) for side in (here, there)]
        here.host.know([f"/ip4/{LOCAL}/tcp/{port}/p2p/{there.host.peer_id}"])
        await here.host.wait_subscribers(TOPIC, [THERE.address])
        await there.host.wait_subscribers(TOPIC, [HERE.address])
        async with SecureStream(await here.dialer.connect(THERE.address, ALPN_HTTP)) as waiting:
            (session,) = here.dialer._state(THERE.address).sessions
            connected_at = trio.current_time()
            session.heartbeat.check()
            await until(lambda: session.heartbeat.received_at > connected_at)  # No earlier ping is in flight.
            lost = []
            there.dialer.on_lost.append(lost.append)
            router.forget()
            with suppress(trio.BrokenResourceError):
                assert await waiting.receive_some() == b""
        await until(lambda: lost)  # This side knows no address of the other, and learns from the second session.

        async def keep_publishing(host):
            while True:
                await host.publish(TOPIC, str(trio.current_time()).encode())
                await trio.sleep(0.2)

        async with trio.open_nursery() as publishers:
            for side in (here, there):
                publishers.start_soon(keep_publishing, side.host)
            assert [(await inbox.receive())[0] for inbox in inboxes] == [THERE.address, HERE.address]
            publishers.cancel_scope.cancel()


async def test_a_download_on_a_forgotten_socket_is_retried_on_a_new_one(tmp_path, nursery, request):
    mine = Member("mine", tmp_path)
    origin = Member("origin", tmp_path)
    for each in (mine, origin):
        request.addfinalizer(each.store.close)
        request.addfinalizer(each.listener.close)
    origin.pins.pin(mine.address, mine.certificate)
    router = Router()
    endpoint = await router.start(nursery, (LOCAL, origin.listener.port))

    async def greet(_):
        return Endpoint(origin.certificate, (endpoint,))

    pool = TlsConnectionPool(mine.dialer, greet)
    request.addfinalizer(pool.close)
    for connection in [await pool.connect(origin.address) for _ in range(3)]:
        await connection.release(reusable=True)
    router.forget()
    file = origin.put(b"an update")
    fetcher = Fetcher(mine.store, Nowhere(origin), direct=pool, limits=FetchLimits(stall_timeout=3))
    await fetcher.fetch_file(file.digest, file.size, prefer=[origin.address])
    assert mine.store.read(file.digest) == b"an update"
    assert router.connections > 3


@pytest.mark.integration
async def test_a_founder_drops_its_sockets_through_a_lost_relay_and_returns_to_it(tmp_path, nursery):
    router = Router()
    async with (
        open_standalone_relay(tmp_path, listen=[f"{LOCAL}:0"]) as relay,
        member(HERE) as founder,
        trio.open_nursery() as listening,
    ):
        relay_pass = relay.string.pass_for(HERE.address)
        endpoint = await router.start(nursery, relay_pass.endpoints[0])
        await listening.start(partial(founder.listen_at_relays, takes_guests=True))
        arrivals = []
        founder.dialer.on_relay_found.append(lambda: arrivals.append(founder.dialer.describe_relay_states()))
        founder.dialer.set_relays([replace(relay_pass, endpoints=(endpoint,))])
        await until(lambda: relay.stats().connected)
        guest = Dialer(THERE.secret)
        guest.set_relays([relay_pass])
        (await guest.connect(HERE.address, ALPN_HTTP)).close()

        async with member(THERE) as other, trio.open_nursery() as answering:
            other.dialer.set_relays([relay_pass])
            await answering.start(partial(other.listen_at_relays, takes_guests=False))
            await until(lambda: relay.stats().connected == 2)
            async with SecureStream(await founder.dialer.connect(THERE.address, ALPN_HTTP)) as without_session:
                founder.dialer.relay_problems.clear()
                await until(lambda: founder.dialer.relay_problems)  # No ping from before the call is in flight.
                arrivals.clear()
                router.forget()
                with suppress(trio.BrokenResourceError):
                    assert await without_session.receive_some() == b""
            answering.cancel_scope.cancel()
        await until(lambda: arrivals)
        assert arrivals[0] == [{"address": f"{LOCAL}:{endpoint[1]}", "problem": None}]
        (await guest.connect(HERE.address, ALPN_HTTP)).close()

        founder.dialer.set_relays([])
        await until(lambda: not founder.dialer.relay_problems)
        listening.cancel_scope.cancel()
