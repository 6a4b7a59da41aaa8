"""When a member tries to punch a hole, and where. interop/ has the attempts through real NATs."""

import math
import socket

import pytest
import trio

from swarmp2p.dataplane.dialing import hole_punching
from swarmp2p.dataplane.dialing.hole_punching import FAILURE_BURST, HolePuncher, PunchHistory, parse_public_endpoint
from swarmp2p.dataplane.dialing.sockets import dial_from_reusable_port


@pytest.mark.parametrize(
    "text",
    [
        "", "127.0.0.1:22", "[::1]:22", "[::ffff:127.0.0.1]:22", "0.0.0.0:22", "169.254.0.1:80", "224.0.0.251:5353",
        "255.255.255.255:1", "localhost:22", "0x7f.1:22", "192.0.2.1:0", "192.0.2.1:65536", "192.0.2.1",
    ],
)  # fmt: skip
def test_a_relay_cannot_name_this_machine_or_a_special_address(text):
    assert parse_public_endpoint(text) is None


def test_ordinary_addresses_are_accepted():
    texts = "192.0.2.1:4001", "10.0.0.7:1", "[2001:db8::1]:443", "[::ffff:192.0.2.1]:4001"
    expected = [("192.0.2.1", 4001), ("10.0.0.7", 1), ("2001:db8::1", 443), ("192.0.2.1", 4001)]
    assert [*map(parse_public_endpoint, texts)] == expected


async def test_failures_back_off_and_never_hold_up_a_caller_again(autojump_clock):
    history, attempts = PunchHistory(), []
    assert history.patience(0.2) == 0.2
    while trio.current_time() < 86_400:
        if history.is_due():
            attempts.append(trio.current_time())
            for _ in range(3):  # Simultaneous attempts count once.
                history.record(False)
            assert history.patience(0.2) == 0
        await trio.sleep(60)
    assert attempts[:4] == [0, 60, 300, 1260]
    assert len(attempts) < 10


async def test_a_working_path_survives_two_failures(autojump_clock):
    history = PunchHistory()
    history.record(True)
    for _ in range(3):
        assert history.is_due()
        assert history.patience(0.2) == math.inf
        history.record(False)
    assert not history.works
    assert not history.is_due()


async def test_a_path_that_keeps_dying_at_once_is_tried_ever_more_rarely(autojump_clock):
    history = PunchHistory()
    attempts = []
    while trio.current_time() < 2000:
        if history.is_due():
            attempts.append(trio.current_time())
            history.record(True)
            history.record_loss(direct_seconds=1)
        await trio.sleep(60)
    assert attempts == [0, 60, 300, 1260]


@pytest.mark.parametrize("direct_seconds", [None, 600])
async def test_a_change_of_network_allows_an_attempt_at_once(direct_seconds):
    history = PunchHistory()
    history.record(direct_seconds is not None)
    history.record_loss(direct_seconds)
    assert history.is_due()
    assert history.patience(0.2) == 0.2


@pytest.fixture
def attempts(monkeypatch):
    """The sockets that attempts have prepared. Each then fails to bind."""
    prepared = []

    def refuse(sock):
        prepared.append(sock)
        raise OSError

    monkeypatch.setattr(hole_punching, "allow_port_reuse", refuse)
    return prepared


async def test_failing_attempts_are_bounded(autojump_clock, attempts):
    puncher = HolePuncher()
    for port in range(1, 2000):
        assert await puncher.punch(("127.0.0.1", 0), ("127.0.0.1", port)) is None
    assert len(attempts) == FAILURE_BURST


async def test_no_attempt_bypasses_a_proxy_or_the_setting(monkeypatch, attempts):
    puncher = HolePuncher()
    puncher.is_enabled = False
    await puncher.punch(("127.0.0.1", 0), ("127.0.0.1", 1))
    monkeypatch.setattr(hole_punching, "proxy_url_for", lambda *_: "http://proxy.example")
    await HolePuncher().punch(("127.0.0.1", 0), ("127.0.0.1", 1))
    assert not attempts


async def test_an_attempt_leaves_from_the_port_of_the_call():
    with (
        socket.create_server(("127.0.0.1", 0)) as relay,
        socket.create_server(("127.0.0.1", 0)) as other,
        await dial_from_reusable_port(*relay.getsockname()) as call,
        await HolePuncher().punch(call.getsockname(), other.getsockname()) as direct,
    ):
        assert direct.getsockname() == call.getsockname()
