"""Pings and redials of an idle host, on a virtual clock."""

import socket
from itertools import pairwise
from types import SimpleNamespace

import pytest
import trio

from swarmp2p.common.identity import Key
from swarmp2p.dataplane.network.activity import Activity
from swarmp2p.dataplane.network.bootstrap import Bootstrap
from swarmp2p.dataplane.network.libp2p_patches import keep_connection_alive
from swarmp2p.dataplane.network.peer_ids import peer_id_of

ME, PRESENT, ABSENT = (peer_id_of(Key.from_seed(name).public) for name in ("me", "present", "absent"))
HOUR = 3600


async def test_absent_member_is_dialed_rarely_only_while_idle_and_reachable(autojump_clock, nursery):
    dials = []
    connected = {PRESENT}

    async def dial(route, peer_id):
        dials.append(peer_id)
        raise ConnectionRefusedError

    async def dials_within(seconds):
        dials.clear()
        await trio.sleep(seconds)
        return dials.count(ABSENT)

    network = SimpleNamespace(get_connections=connected.__contains__, dial_addr=dial)
    activity = Activity()
    bootstrap = Bootstrap(SimpleNamespace(get_network=lambda: network, get_id=lambda: ME), lambda _: True, activity)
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
async def test_idle_connection_is_pinged_rarely_and_checked_on_waking(autojump_clock, nursery):
    pings = []

    async def write(frame):
        pings.append(trio.current_time())

    activity = Activity()
    with socket.socket() as sock:
        muxer = SimpleNamespace(
            secured_conn=SimpleNamespace(keepalive=(activity, sock)),
            event_shutting_down=trio.Event(),
            is_initiator_value=True,
            _ping_id=0,
            _write_frame=write,
        )
        nursery.start_soon(keep_connection_alive, muxer)
        await trio.sleep(40.5)
        activity.become_idle()
        await trio.sleep(225)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 120
        activity.wake()
        await trio.sleep(31)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 10
    assert [later - earlier for earlier, later in pairwise(pings)] == [30, 10, 110, 110, 5, 30]
