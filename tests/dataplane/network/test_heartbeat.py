"""When a silent connection counts as lost, on a virtual clock."""

import math

import pytest
import trio

from swarmp2p.dataplane.network.activity import Activity
from swarmp2p.dataplane.network.heartbeat import Heartbeat


@pytest.fixture(autouse=True)
def _unloaded(monkeypatch):
    monkeypatch.setattr("swarmp2p.timeouts.load_factor", lambda: 1.0)


class Link:
    """A connection whose answers take `delay` seconds, to a member whose probes take `probe_seconds` or else fail."""

    def __init__(self, nursery, delay, probe_seconds=None):
        self.delay = delay
        self.probe_seconds = probe_seconds
        self.pings = 0
        self.probes = 0
        self.lost_at = None
        self.heartbeat = Heartbeat(Activity())
        nursery.start_soon(self.heartbeat.run, self._ping, lambda: 5, self._probe, self._lose)

    async def _ping(self):
        self.pings += 1
        await trio.sleep(self.delay)
        self.heartbeat.record_received()

    async def _probe(self):
        self.probes += 1
        await trio.sleep(self.probe_seconds or 0)
        return self.probe_seconds is not None

    def _lose(self, _):
        self.lost_at = trio.current_time()


@pytest.mark.parametrize(("probe_seconds", "expected"), [(0.25, 8.5), (None, 65)], ids=["has moved", "is gone"])
async def test_a_dead_path_is_given_up(autojump_clock, nursery, probe_seconds, expected):
    link = Link(nursery, math.inf, probe_seconds)
    await trio.sleep(100)
    assert link.lost_at == pytest.approx(expected)


@pytest.mark.parametrize("round_trip", [0.1, 3, 12])
async def test_a_full_link_is_no_loss_and_is_probed_at_most_once(autojump_clock, nursery, round_trip):
    link = Link(nursery, round_trip, probe_seconds=2 * round_trip)
    await trio.sleep(600)
    assert link.lost_at is None
    assert link.probes <= 1


async def test_a_frozen_member_keeps_its_connection(autojump_clock, nursery):
    link = Link(nursery, delay=50)
    await trio.sleep(600)
    assert link.lost_at is None


async def test_a_pause_of_this_process_is_not_held_against_the_other(autojump_clock, nursery):
    link = Link(nursery, delay=1005)
    await trio.sleep(8)
    autojump_clock.jump(1000)
    await trio.sleep(10)
    assert link.lost_at is None


async def test_a_side_that_only_receives_still_pings(autojump_clock, nursery):
    link = Link(nursery, delay=0.1)
    for _ in range(22):
        await trio.sleep(1)
        link.heartbeat.record_received()
    assert link.pings == 4


@pytest.mark.parametrize(("delay", "expected"), [(math.inf, 9), (0.1, None)])
async def test_a_new_session_ends_only_a_silent_one_and_does_not_wait_for_a_probe(
    autojump_clock, nursery, delay, expected
):
    link = Link(nursery, delay, probe_seconds=math.inf)
    await trio.sleep(8)
    link.heartbeat.doubt()
    await trio.sleep(100)
    assert link.lost_at == expected
