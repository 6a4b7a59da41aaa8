"""A round waits `grace` for a slow member, but only `offline_grace` for a lost one. Peers run on a virtual clock."""

from contextlib import AsyncExitStack
from itertools import pairwise

import pytest
import trio

from swarmp2p import PeerSettings
from swarmp2p.peer.round.train import LocalUpdateTrainer
from tests.peer.virtual_swarm import Buffered, draft_of, merges_of
from tests.quick_swarm import open_quick_swarm


class Steady(Buffered):
    def train(self, interval):
        self.mean = self.mean + 1


@pytest.fixture
def run_swarm(tmp_path, monkeypatch):
    """Run a member for each of `seconds`, its time per round. Return each later round's duration and updates."""

    async def run(seconds, rounds, lost=False, **arguments):
        names = "abcde"
        train = LocalUpdateTrainer.train

        async def train_slowly(self, action):
            await trio.sleep(seconds[self._ctx.view.member(self._ctx.store.me).index])
            await train(self, action)

        monkeypatch.setattr(LocalUpdateTrainer, "train", train_slowly)
        keys = "grace", "offline_grace", "collect_timeout", "fraction", "min_updates", "max_missed"
        settings = {key: getattr(draft_of(members=5, **arguments), key) for key in keys}
        async with (
            open_quick_swarm(
                Steady().get_weights(), names, rounds=rounds, folder=tmp_path, settings=PeerSettings(), **settings
            ) as swarm,
            AsyncExitStack() as stack,
        ):
            for name in names[:-1]:
                await stack.enter_async_context(swarm.peer(name, Steady(1)))
            async with swarm.peer(names[-1], Steady(1)):
                while len(merges_of(swarm)) < (1 if lost else rounds):
                    await trio.sleep(1)
            while len(merges_of(swarm)) < rounds:
                await trio.sleep(1)
        return [(b.block_timestamp - a.block_timestamp, b.included.bit_count()) for a, b in pairwise(merges_of(swarm))]

    return run


@pytest.mark.integration
@pytest.mark.parametrize(
    ("seconds", "duration", "included"),
    [([2, 2, 2, 2, 2], 2, 5), ([2, 2, 2, 30, 55], 55, 5), ([2, 2, 100, 120, 150], 150, 5), ([2, 2, 2, 40, 90], 64, 4)],
)
async def test_connected_members_get_the_whole_grace_period(virtual_time, run_swarm, seconds, duration, included):
    assert await run_swarm(seconds, rounds=2, grace=60) == [(pytest.approx(duration, abs=2), included)]


@pytest.mark.integration
async def test_a_lost_member_costs_three_short_waits(virtual_time, run_swarm):
    durations, included = zip(*await run_swarm([2] * 5, rounds=6, lost=True), strict=True)
    assert included == (4,) * 5
    assert durations == pytest.approx([14, 12, 12, 2, 2], abs=2)
