"""The division of a round's time."""

import json
import math
from contextlib import AsyncExitStack
from types import SimpleNamespace as Fake

import pytest
import trio
import trio.testing

from swarmp2p import PeerSettings
from swarmp2p.core.types import CHUNK_SIZE, Phase
from swarmp2p.peer.learner import LearnerThread
from swarmp2p.peer.status.round_times import RoundTimer, RoundTimes
from swarmp2p.peer.status.snapshot import status_to_json
from swarmp2p.peer.status.status_text import describe_round_seconds
from tests.peer.swarm_support import Average
from tests.peer.virtual_swarm import draft_of
from tests.quick_swarm import open_quick_swarm


class ScriptedPeer:
    """The parts of a `Context` that the timer reads."""

    def __init__(self):
        self.view = Fake(phase=Phase.COLLECTING, head_round=1)
        self.live = Fake(bytes_sent=0)
        self.fetcher = Fake(arrivals=Fake(bytes_transferred=0))
        self.activity = Fake(is_idle=False)
        self.downloads = Fake(stall_timeout=5.0)
        self.site = Fake(learner=self)
        self.training = (0.0, 0.0)
        self._changed = trio.Event()

    def busy_seconds(self):
        start, end = self.training
        return min(max(trio.current_time(), start), end) - start

    def next_change_event(self):
        return self._changed

    def enter(self, phase):
        self.view.phase = phase
        self._changed.set()
        self._changed = trio.Event()

    async def transfer(self, seconds, per_chunk=0.05, *, upload=False):
        for _ in range(round(seconds / per_chunk)):
            await trio.sleep(per_chunk)
            if upload:
                self.live.bytes_sent += CHUNK_SIZE
            else:
                self.fetcher.arrivals.bytes_transferred += CHUNK_SIZE


async def overlap(peer):
    peer.training = (0, 20)
    await peer.transfer(30)


async def only_upload_and_download(peer):
    peer.enter(Phase.MERGING)
    await peer.transfer(10, upload=True)
    await peer.transfer(10)


async def slow_link(peer):
    peer.enter(Phase.MERGING)
    await peer.transfer(0.1)
    await peer.transfer(30, per_chunk=3)


async def stragglers(peer):
    for pause in (4, 60, 0):
        await peer.transfer(5)
        await trio.sleep(pause)


async def dead_leader(peer):
    peer.enter(Phase.MERGING)
    await peer.transfer(5)
    await trio.sleep(30)


async def wait_for_block(peer):
    await peer.transfer(5)
    await trio.sleep(3)
    peer.enter(Phase.MERGING)
    await peer.transfer(5)


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        (overlap, (20, 10, 0)),
        (only_upload_and_download, (0, 20, 0)),
        (slow_link, (0, 30, 0)),
        (stragglers, (0, 15, 64)),
        (dead_leader, (0, 5, 30)),
        (wait_for_block, (0, 10, 3)),
    ],
)
def test_each_moment_of_a_round_counts_once(script, expected):
    async def measure():
        peer = ScriptedPeer()
        timer = RoundTimer(peer)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(timer.run)
            await script(peer)
            nursery.cancel_scope.cancel()
        times = timer.finish_round(2)
        assert times.total == pytest.approx(trio.current_time())
        assert (times.training, times.transferring, times.waiting) == pytest.approx(expected, abs=0.7)
        assert timer.finish_round(3) == RoundTimes()

    trio.run(measure, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_quiet_peer_has_no_timer_and_a_model_from_before_the_start_is_no_round():
    async def measure():
        timer = RoundTimer(ScriptedPeer())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(timer.run)
            await trio.sleep(15)
            assert trio.lowlevel.current_statistics().seconds_to_next_deadline == math.inf
            nursery.cancel_scope.cancel()
        assert timer.finish_round(1) is None
        assert timer.last_round is None

    trio.run(measure, clock=trio.testing.MockClock(autojump_threshold=0))


async def test_a_running_call_of_the_learner_counts_as_busy():
    now = [0.0]
    thread = LearnerThread(Average(1.0), clock=lambda: now[0])

    def work(_):
        now[0] += 2
        return thread.busy_seconds()

    assert await thread.call(work) == 2
    now[0] += 100
    assert await thread.call(work) == thread.busy_seconds() == 4


@pytest.mark.integration
async def test_the_status_counts_a_pause_as_waiting(tmp_path, virtual_time):
    draft = draft_of(every=300)
    timing = {key: getattr(draft, key) for key in ("every", "grace", "collect_timeout", "abandon_after")}
    weights = Average(1.0).get_weights()
    async with (
        open_quick_swarm(weights, "ab", rounds=9, folder=tmp_path, settings=PeerSettings(), **timing) as swarm,
        AsyncExitStack() as stack,
    ):
        peer = await stack.enter_async_context(swarm.peer("a", Average(1.0)))
        assert peer.status().round_seconds is None
        await stack.enter_async_context(swarm.peer("b", Average(2.0)))
        rounds = peer.rounds()
        await anext(rounds)
        second = await anext(rounds)
        seconds = json.loads(json.dumps(status_to_json(peer.status(), b"", b"", None)))["round_seconds"]
        assert sum(seconds.values()) == pytest.approx(second.seconds, abs=0.01)
        assert seconds["waiting"] > 280
        assert peer._ctx.fetcher.arrivals.bytes_transferred + peer._ctx.live.bytes_sent


def test_the_line_of_the_status_command():
    line = describe_round_seconds({"training": 12.2, "transferring": 0.31, "waiting": 300})
    assert line == "this member's last round: training 12 s, transferring 0.3 s, waiting 5 min"
