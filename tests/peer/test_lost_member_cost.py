"""What a lost member costs the others with the default timeouts, on virtual time, with and without masks."""

import math

import numpy as np
import pytest
import trio

from swarmp2p.core.types import iter_bits
from swarmp2p.testing.memory_swarm import open_memory_swarm
from tests.peer.virtual_swarm import merges_of

NAMES = ("ann", "bob", "cy", "dee", "eve", "lost")
ROUNDS = 6
RULES = {"plain": "weighted_mean", "masked": "weighted_mean;codec=masked"}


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


async def test_probe(virtual_time):
        for kw in ({}, {"back_after": 5}, {"back_after": 20}, {"leaves": True}):
            for name, rule in RULES.items():
                print(kw, name, await lose_a_member(rule, has_submitted=True, **kw))
