"""What a lost member costs the others with the default timeouts, on virtual time, with and without masks."""

import math

import numpy as np
import pytest
import trio

from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.types import iter_bits
from swarmp2p.peer.learner import PartialTrainingResult
from swarmp2p.testing.memory_swarm import open_memory_swarm
from tests.peer.virtual_swarm import merges_of

NAMES = ("ann", "bob", "cy", "dee", "eve", "lost")
ROUNDS = 6
GRACE = 8
PLAIN, MASKED = "weighted_mean", "weighted_mean;codec=masked"

pytestmark = pytest.mark.integration


class Walker:
    weight = 100

    def __init__(self, seed):
        self.rng = np.random.default_rng(seed)
        self.weights = {"way": np.zeros(8, np.float32)}

    def train(self, interval):
        self.weights = {"way": self.weights["way"] + self.rng.normal(0, 0.1, 8).astype(np.float32)}

    def evaluate(self):
        return None

    def get_weights(self):
        return self.weights

    def set_weights(self, weights):
        self.weights = dict(weights)


async def lose_a_member(rule, *, has_submitted, back_after=math.inf, leaves=False):
    """Stop one member in the round after the first merge, before or just after its first transaction there.

    Returns:
        The seconds from then to the last merge, and for each later merge whether it includes that member.
    """
    async with open_memory_swarm(Walker(0).weights, NAMES, rounds=ROUNDS, rule=rule, metric="accuracy") as swarm:
        swarm.saves_models = False
        chain, lost = swarm.chain, swarm.keys["lost"].address

        async def train(name):
            async with swarm.peer(name, Walker(NAMES.index(name))) as peer:
                async for _ in peer.rounds():
                    pass

        async def wait_until(condition):
            while not condition(chain.model):
                await chain.wait_for_block()

        async def return_later():
            if leaves:
                await chain.control(lost).leave()
            await trio.sleep(back_after)
            await train("lost")

        with trio.fail_after(3000):
            async with trio.open_nursery() as nursery:
                for name in NAMES[:-1]:
                    nursery.start_soon(train, name)
                async with trio.open_nursery() as first_life:
                    first_life.start_soon(train, "lost")
                    await wait_until(lambda model: model.merged_rounds)
                    if has_submitted:
                        await wait_until(lambda model: model.members[lost].last_round > model.head_round)
                    first_life.cancel_scope.cancel()
                lost_at = trio.current_time()
                nursery.start_soon(return_later)
                await wait_until(lambda model: model.merged_rounds == ROUNDS)
                delay = trio.current_time() - lost_at
                nursery.cancel_scope.cancel()
        index = chain.model.members[lost].index
        return delay, [index in iter_bits(merge.included) for merge in merges_of(swarm)[1:]]


@pytest.mark.parametrize(
    "loss",
    [{}, {"back_after": 15}, {"leaves": True}],
    ids=["offline", "restarted", "departed"],
)
async def test_a_member_that_is_lost_while_it_trains_costs_the_same_with_masks(virtual_time, loss):
    plain_delay, plain_merges = await lose_a_member(PLAIN, has_submitted=False, **loss)
    delay, merges = await lose_a_member(MASKED, has_submitted=False, **loss)
    assert delay <= plain_delay + 1 < 35
    assert merges == plain_merges


@pytest.mark.parametrize(
    ("loss", "seconds", "is_included"),
    [({}, 3 * GRACE, False), ({"back_after": 20}, 20, True), ({"leaves": True}, GRACE, False)],
    ids=["offline", "restarted", "departed"],
)
async def test_a_member_that_is_lost_after_joining_costs_one_wait(virtual_time, loss, seconds, is_included):
    delay, merges = await lose_a_member(MASKED, has_submitted=True, **loss)
    assert seconds - 1 < delay < seconds + 3
    assert merges == [is_included] * (ROUNDS - 1)


class Spent(Walker):
    """A learner whose privacy budget lasts for one round."""

    is_spent = False

    def train(self, interval):
        if self.is_spent:
            return PartialTrainingResult(0)
        self.is_spent = True
        return super().train(interval)


@pytest.mark.parametrize("rounds", [8, UNLIMITED_ROUNDS], ids=["waiting", "deadline"])
async def test_a_member_that_has_finished_training_delays_only_a_few_rounds(virtual_time, rounds):
    learners = {"ann": Walker(0), "bob": Walker(1), "cy": Walker(2), "spent": Spent(3)}
    options = {"rounds": rounds, "rule": MASKED, "metric": "accuracy"}
    async with open_memory_swarm(Walker(0).weights, tuple(learners), **options) as swarm:
        swarm.saves_models = False

        async def train(name):
            async with swarm.peer(name, learners[name]) as peer:
                async for _ in peer.rounds():
                    pass

        with trio.fail_after(3000):
            async with trio.open_nursery() as nursery:
                for name in learners:
                    nursery.start_soon(train, name)
                started_at, merged_at = trio.current_time(), []
                for merges in (5, 8):
                    while swarm.chain.model.merged_rounds < merges:
                        await swarm.chain.wait_for_block()
                    merged_at.append(trio.current_time())
                nursery.cancel_scope.cancel()
        assert [merge.included.bit_count() for merge in merges_of(swarm)[:8]] == [4, *[3] * 7]
    assert merged_at[1] - merged_at[0] < GRACE
    assert merged_at[1] - started_at < 4 * (GRACE + 3)
