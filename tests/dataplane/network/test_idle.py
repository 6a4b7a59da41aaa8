"""Pings and redials of an idle host, on a virtual clock."""

import socket
from types import SimpleNamespace

import pytest
import trio

from swarmp2p.common.identity import Key
from swarmp2p.dataplane.network.activity import Activity
from swarmp2p.dataplane.network.bootstrap import Bootstrap
from swarmp2p.dataplane.network.neighborhood import Neighborhood
from swarmp2p.dataplane.network.peer_ids import peer_id_of
from swarmp2p.dataplane.network.sessions import NoRouteError
from swarmp2p.dataplane.network.tcp import enable_keepalive
from tests.dataplane.network.host_support import hosts

ME, PRESENT, ABSENT = (peer_id_of(Key.from_seed(name).public) for name in ("me", "present", "absent"))
HOUR = 3600


async def test_absent_member_is_dialed_rarely_only_while_idle_and_reachable(autojump_clock, nursery):
    dials = []
    connected = {PRESENT}

    async def open_session(request):
        dials.append(request.key)
        raise NoRouteError({})

    async def dials_within(seconds):
        dials.clear()
        await trio.sleep(seconds)
        return dials.count(Key.from_seed("absent").address)

    network = SimpleNamespace(get_connections=connected.__contains__)
    activity = Activity()
    bootstrap = Bootstrap(
        SimpleNamespace(get_network=lambda: network, get_id=lambda: ME), lambda _: True, activity, Neighborhood(b"")
    )
    bootstrap.connector = SimpleNamespace(open_session=open_session)
    await nursery.start(bootstrap.run)
    bootstrap.add_addresses(f"/ip4/127.0.0.1/tcp/9/p2p/{peer_id}" for peer_id in (PRESENT, ABSENT))
    assert await dials_within(60) >= 12
    activity.become_idle()
    assert 4 <= await dials_within(HOUR) <= 12
    activity.wake()
    assert await dials_within(0.1) == 1
    activity.become_idle()
    connected.clear()
    assert await dials_within(60) >= 12


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="needs Linux's socket options")
async def test_idle_connection_is_pinged_rarely_and_checked_on_waking(autojump_clock, monkeypatch):
    monkeypatch.setattr("swarmp2p.timeouts.load_factor", lambda: 1.0)
    async with hosts(2) as pair:
        muxers = [host._network.get_connections()[0].muxed_conn for host in pair]
        sock = muxers[1].secured_conn.session.socket

        async def pings_within(seconds):
            before = sum(muxer._ping_id for muxer in muxers)
            await trio.sleep(seconds)
            return sum(muxer._ping_id for muxer in muxers) - before

        await trio.sleep(2)
        assert await pings_within(15) == 3
        for host in pair:
            host.activity.become_idle()
        assert await pings_within(30) == 2
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 120
        pair[1].activity.wake()
        assert await pings_within(1) == 1
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 10


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="imitates macOS on Linux")
def test_keepalive_knows_the_option_names_of_macos(monkeypatch):
    monkeypatch.setattr(socket, "TCP_KEEPALIVE", socket.TCP_KEEPIDLE, raising=False)
    monkeypatch.delattr(socket, "TCP_KEEPIDLE")
    monkeypatch.delattr(socket, "TCP_USER_TIMEOUT")
    with socket.socket() as sock:
        enable_keepalive(sock, idle=True)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPALIVE) == 120
