"""On virtual time, what happens in an in-memory swarm does not depend on how fast the machine computes."""

import math
import random
import threading
import time

import numpy as np
import pytest
import trio
import trio.testing

from swarmp2p import SwarmWaiting, timeouts
from swarmp2p.testing import learner_turns
from swarmp2p.testing.memory_swarm import open_memory_swarm, run_memory_swarm
from swarmp2p.testing.virtual_time import MAX_STANDSTILL, swarm_time, time_limit
from tests.peer.swarm_support import Average


def compute(seconds):
    until = time.thread_time() + seconds
    while time.thread_time() < until:
        pass


def learner(value):
    average = Average(value)
    average.weight = 1
    return average


async def test_pauses_are_skipped_and_computing_takes_no_time(autojump_clock):
    with swarm_time(has_real_io=False):
        await trio.sleep(3600)
        with trio.fail_after(MAX_STANDSTILL / 10):
            await trio.to_thread.run_sync(compute, MAX_STANDSTILL / 3)
        assert trio.current_time() == pytest.approx(3600, abs=MAX_STANDSTILL / 10)


async def test_a_thread_that_blocks_does_not_stop_the_clock(autojump_clock):
    released = threading.Event()
    with swarm_time(has_real_io=False):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, released.wait)
            await trio.sleep(0.1)
            released.set()


async def test_endless_computing_reaches_a_time_limit(autojump_clock):
    with swarm_time(has_real_io=False), time_limit(0.1) as scope:
        while True:
            await trio.to_thread.run_sync(compute, 0.01)
    assert scope.cancelled_caught


@pytest.mark.parametrize(("has_real_io", "rate"), [(False, 0), (True, 1)])
async def test_only_real_io_makes_time_real_and_the_clock_is_restored(autojump_clock, has_real_io, rate):
    with swarm_time(has_real_io=has_real_io):
        assert autojump_clock.rate == rate
    assert (autojump_clock.rate, autojump_clock.autojump_threshold) == (0, 0)


async def test_a_clock_that_the_test_moves_by_hand_is_left_alone(mock_clock):
    with swarm_time(has_real_io=False) as virtual:
        await trio.lowlevel.checkpoint()
        assert (virtual, mock_clock.rate, mock_clock.autojump_threshold) == (None, 0, math.inf)


def test_timeouts_ignore_the_load_only_on_virtual_time(monkeypatch):
    monkeypatch.setattr(timeouts._load_meter, "factor", lambda: 8.0)

    async def read_factor():
        with swarm_time(has_real_io=False):
            return timeouts.load_factor()

    assert trio.run(read_factor, clock=trio.testing.MockClock(autojump_threshold=0)) == 1
    assert trio.run(read_factor) == 8
    assert timeouts.load_factor() == 8


@pytest.mark.integration
async def test_the_contract_shares_the_virtual_clock_and_ends_its_grace_period(autojump_clock):
    names = ["north", "south", "away"]
    async with open_memory_swarm(learner(1.0), names, rounds=1, min_updates=2, grace=30, metric="accuracy") as swarm:
        async with swarm.peer("away", learner(9.0)):
            pass
        async with swarm.peer("north", learner(1.0)) as north, swarm.peer("south", learner(3.0)):
            assert (await north.run()).reason == "max_rounds"


@pytest.mark.integration
async def test_the_clock_jumps_while_a_member_that_is_cut_off_waits_for_updates(autojump_clock, monkeypatch):
    """Without the jumps, the clock could advance only by following real time, which this test takes away."""
    monkeypatch.setattr("swarmp2p.testing.virtual_time.MAX_CPU_SHARE_WHILE_ASLEEP", 0)
    monkeypatch.setattr("swarmp2p.testing.virtual_time.MAX_STANDSTILL", math.inf)
    names = ["north", "south", "east"]

    async def train(name):
        async with swarm.peer(name, learner(names.index(name))) as peer:
            assert (await peer.run()).reason == "max_rounds"

    opening = open_memory_swarm(learner(1.0), names, rounds=4, every=600, metric="accuracy")
    async with opening as swarm, trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(train, name)
        await trio.sleep(300)
        swarm.cut_off("south")
        await trio.sleep(1200)
        assert swarm.chain.model.state().merged_rounds == 3
        swarm.network.heal()


@pytest.mark.integration
async def test_a_partition_of_a_paced_swarm_always_costs_the_same_rounds(autojump_clock):
    names, included = ["north", "south", "east"], []

    async def train(name):
        async with swarm.peer(name, learner(names.index(name))) as peer:
            await peer.run()

    opening = open_memory_swarm(learner(1.0), names, rounds=6, every=120, metric="accuracy")
    async with opening as swarm, trio.open_nursery() as nursery:
        for name in names[1:]:
            nursery.start_soon(train, name)
        async with swarm.peer("north", learner(0.0)) as north:
            async for round_ in north.rounds():
                included.append(round_.included)
                if round_.merged_rounds == 1:
                    swarm.cut_off("east")
                if round_.merged_rounds == 4:
                    swarm.network.heal()
    assert included == [3, 2, 2, 2, 2, 3]  # Round 5 began without east.


def test_skipped_pauses_count_toward_the_timeout():
    with pytest.raises(SwarmWaiting, match="has not stopped after 5 s"):
        run_memory_swarm(
            {"north": learner(1.0), "south": learner(3.0)}, rounds=3, every=60, timeout=5, metric="accuracy"
        )


class Drawing(Average):
    """Draws from the global generators, and lets other threads run in between."""

    weight = 1

    def __init__(self, wait=lambda: time.sleep(0.002)):
        super().__init__(1.0)
        self.wait = wait
        self.draws = []

    def train(self, interval):
        self.draws.append(random.random())
        self.wait()
        self.draws.append(np.random.random())
        return super().train(interval)


@pytest.mark.integration
def test_each_learner_draws_the_random_numbers_of_its_own_seed():
    learners = {"north": Drawing(), "south": Drawing()}
    before = np.random.get_state()[1:3]
    run_memory_swarm(learners, rounds=2, metric="accuracy")
    for seed, each in enumerate(learners.values()):
        generators = random.Random(seed), np.random.RandomState(seed)
        assert each.draws == [generator.random() for generator in 2 * generators]
    np.testing.assert_equal(np.random.get_state()[1:3], before)


def test_learners_that_wait_for_each_other_finish_with_a_warning(monkeypatch):
    monkeypatch.setattr(learner_turns, "MAX_BLOCKED_SECONDS_WITH_RANDOM_NUMBERS", 0.04)
    both_train = threading.Barrier(2, timeout=60)
    has_warned = threading.Event()
    monkeypatch.setattr(learner_turns._log, "warning", lambda message: has_warned.set())

    def wait():
        if both_train.wait() == 1:  # The later learner is still running when the earlier one ends.
            has_warned.wait(10)

    assert (
        run_memory_swarm({"north": Drawing(wait), "south": Drawing(wait)}, rounds=1, metric="accuracy").reason
        == "max_rounds"
    )
    assert has_warned.is_set()
