"""Members that hang or feign work delay a simulated swarm only within the bounds of the protocol's section 4."""

import math
from dataclasses import replace
from functools import partial
from itertools import pairwise
from statistics import fmean

import pytest

from swarmp2p.testing.protocol_sim import SwarmSimulation, make_scenario_with_member_count
from swarmp2p.testing.protocol_sim.scores import scored_scenario
from swarmp2p.testing.protocol_sim.waiting import waiting_scenario
from tests.peer.virtual_swarm import draft_of

pytestmark = pytest.mark.integration

LIMIT = 600
ROUNDS = 7
PLAIN_ROUND = 45
"""The seconds that a round with a missing member can take without any wait, if a notice is lost too."""


def scenario(members, *, grace=8, limit=LIMIT, masked=False):
    plan = make_scenario_with_member_count(1, members, ROUNDS)
    config = replace(plan.config, grace=grace, mask_group=int(masked), min_updates=plan.config.min_updates + masked)
    return replace(plan, config=config, wait_limit=limit)


class LosesAMember(SwarmSimulation):
    def on_deciding(self, peer):
        super().on_deciding(peer)
        if peer.id and self.peers[0].up and peer.view.merged_rounds == 2:
            self.peers[0].crash(math.inf)


def simulate(plan, simulation=SwarmSimulation):
    """Return the duration of each round and of the final vote."""
    world = simulation(plan)
    outcome = world.run()
    assert (outcome.end, outcome.violations) == ("MAX_ROUNDS", [])
    assert world.chain.model.judged_round == world.chain.model.head_round
    times = [0, *(time for time, _ in outcome.merges), world.loop.now - world.start]
    return [end - start for start, end in pairwise(times)]


@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize(("feigns_work", "limits"), [(False, 1), (True, 2)])
def test_a_member_that_delivers_nothing_uses_up_its_limit(masked, feigns_work, limits):
    plan = scenario(5, masked=masked)
    plan.peers[0].hangs_in_round = 3
    plan.peers[0].feigns_work = feigns_work
    durations = simulate(plan)
    assert max(durations) < LIMIT + PLAIN_ROUND
    assert sum(duration > PLAIN_ROUND for duration in durations[:-1]) == limits
    assert durations[-1] < plan.settings.linger + PLAIN_ROUND


@pytest.mark.parametrize("round_", [1, ROUNDS + 1])
def test_the_limit_also_holds_in_the_first_round_and_in_the_final_vote(round_):
    plan = scenario(4)
    plan.peers[0].hangs_in_round = round_
    *others, longest = sorted(simulate(plan))
    assert LIMIT < longest < LIMIT + plan.settings.linger + PLAIN_ROUND
    assert max(others) < plan.settings.linger + PLAIN_ROUND


def test_colluders_share_the_limit_of_a_round():
    plan = scenario(7)
    for round_, liar in enumerate(plan.peers[:2], 2):
        liar.hangs_in_round = round_
        liar.feigns_work = True
    durations = simulate(plan)
    assert max(durations) < LIMIT + PLAIN_ROUND
    assert sum(durations) < 2 * 2 * LIMIT + ROUNDS * PLAIN_ROUND


@pytest.mark.parametrize("masked", [False, True])
def test_a_lost_member_costs_no_more_than_with_a_deadline(masked):
    def total_time(**arguments):
        terms = draft_of(members=5, rule="weighted_mean" + ";codec=masked" * masked, **arguments)
        plan = scenario(5, grace=terms.contract_grace, limit=terms.wait_limit, masked=masked)
        # It is a matter of chance whether the member becomes idle before or after the fourth round opens.
        return fmean(sum(simulate(replace(plan, loss=0, seed=seed), LosesAMember)) for seed in range(1, 16, 2))

    # Blocks are a second apart, and a message can move a submission into the next one.
    assert total_time() <= total_time(grace=60) + ROUNDS


@pytest.mark.parametrize("seed", range(4))
def test_the_invariants_hold_with_liars_and_crashes(seed):
    plan = waiting_scenario(seed, partial(scored_scenario, masked=seed == 3))
    assert SwarmSimulation(plan).run().violations == []
