"""Timers follow the time that the process waits for a CPU, within limits."""

import pytest

from swarmp2p import timeouts
from swarmp2p.core.config import PeerSettings
from swarmp2p.cpu_load import MAX_LOAD_FACTOR, LoadMeter
from swarmp2p.peer.round.load_timers import lengthen_round_timers


def factor_after(*phases):
    """Each phase is its length in seconds, and the parts of a second spent running and waiting."""
    now = running = waiting = 0.0
    meter = LoadMeter(lambda: (running, waiting), lambda: now)
    for seconds, runs, waits in phases:
        for _ in range(seconds):
            now, running, waiting = now + 1, running + runs, waiting + waits
            meter.factor()
    return meter.factor()


def test_the_factor_follows_the_share_of_the_cpu_and_returns_to_one():
    assert factor_after((60, 0.5, 0.5)) == factor_after((60, 0.0001, 0.005)) == 1
    assert factor_after((60, 1 / 15, 14 / 15)) == pytest.approx(5, rel=0.1)
    assert factor_after((60, 0.001, 0.999)) == MAX_LOAD_FACTOR
    assert factor_after((60, 0.001, 0.999), (60, 0.01, 0)) == 1


def test_load_and_latency_do_not_multiply(monkeypatch):
    monkeypatch.setattr(timeouts, "load_factor", lambda: 4)
    assert timeouts.adapt(5) == 20
    with timeouts.assume_round_trip_time(10 * timeouts.NEAR):
        assert timeouts.adapt(5) == 50


def test_round_timers_leave_time_to_replace_a_failed_leader_and_never_shrink():
    assert (
        lengthen_round_timers(PeerSettings(), 1, 64, 600)
        == lengthen_round_timers(PeerSettings(), 16, 4, 8)
        == PeerSettings()
    )
    expected = PeerSettings(leader_timeout=75, fetch_timeout=50, stagger=10, announce_interval=10)
    assert lengthen_round_timers(PeerSettings(), 10, 4, 600) == expected
