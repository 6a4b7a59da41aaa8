"""Correcting local clock skew from the Date headers of RPC nodes."""

import time
from email.utils import formatdate

import pytest

from swarmp2p import timeouts
from swarmp2p.control.chain.endpoint import MedianNodeTimeClock, SkewCorrectedClock

NOW = 1_800_000_000.0


def clock(monkeypatch: pytest.MonkeyPatch, ahead: float, date: str = "") -> float:
    """The corrected clock's error in seconds after one response."""
    monkeypatch.setattr(time, "time", lambda: NOW + ahead)
    found = SkewCorrectedClock()
    found.observe_date(date or formatdate(NOW, usegmt=True))
    return found() - NOW


@pytest.mark.parametrize("ahead", [86_400.0, -86_400.0, 3600.0, 61.0])
def test_node_time_is_used_when_the_local_clock_is_skewed(
    ahead: float, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    assert clock(monkeypatch, ahead) == 0
    assert "This machine's clock shows 2027-01-1" in caplog.text
    assert "but the blockchain node's clock shows 2027-01-15 08:00 UTC" in caplog.text


@pytest.mark.parametrize(("ahead", "date"), [(59.0, ""), (-59.0, ""), (86_400.0, "yesterday")])
def test_local_time_is_used_for_small_skew_or_an_invalid_date(
    ahead: float, date: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    assert clock(monkeypatch, ahead, date) == ahead
    assert caplog.text == ""


def test_correction_ends_when_the_local_clock_is_fixed(monkeypatch: pytest.MonkeyPatch) -> None:
    found = SkewCorrectedClock()
    for ahead, second in ((90.0, 1), (0.0, 2)):
        monkeypatch.setattr(time, "time", lambda ahead=ahead, second=second: NOW + second + ahead)
        found.observe_date(formatdate(NOW + second, usegmt=True))
        assert found() == NOW + second


@pytest.mark.parametrize(("ahead", "nodes"), [(0, (0, 86_400)), (0, (-86_400, 0)), (3600, (0, 0, 86_400))])
def test_median_clock_ignores_a_single_wrong_node(
    ahead: int, nodes: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "time", lambda: NOW + ahead)
    clocks = [SkewCorrectedClock() for _ in range(4)]  # one has not said anything yet
    for clock, wrong in zip(clocks, nodes, strict=False):
        clock.observe_date(formatdate(NOW + wrong, usegmt=True))
    assert MedianNodeTimeClock(clocks)() == NOW


def test_network_latency_is_not_mistaken_for_skew(caplog: pytest.LogCaptureFixture) -> None:
    found = SkewCorrectedClock()
    with timeouts.assume_round_trip_time(4800):
        found.observe_date(formatdate(time.time() - 2400, usegmt=True))
    assert not caplog.records
    assert abs(found() - time.time()) < 60
