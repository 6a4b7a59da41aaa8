"""Members that are slower than the others, in simulated swarms (docs/reference/protocol.md, section 10, invariant 11)."""

from dataclasses import replace

import pytest

from swarmp2p.testing.protocol_sim import SwarmSimulation
from swarmp2p.testing.protocol_sim.scenario import PeerScenario
from tests.testing.restarts_support import quiet_plan

INTERVAL, ROUNDS = 4.0, 12


def test_final_model_reaches_a_member_with_a_slow_link() -> None:
    """The download takes longer than the others would wait for an idle member."""
    plan = quiet_plan([])
    plan.peers[3].slow_link_time = 2 * plan.settings.linger
    world = SwarmSimulation(replace(plan, config=replace(plan.config, frac_bps=5000)))
    outcome = world.run()
    assert (outcome.violations, outcome.end) == ([], "MAX_ROUNDS")
    assert all(peer.finished and peer.store.applied == outcome.head for peer in world.peers)


@pytest.mark.integration
@pytest.mark.parametrize(("slower", "merges"), [(1, ROUNDS), (5, ROUNDS), (20, ROUNDS * 2 // 3)])
def test_slow_trainer_is_included_in_merges(slower: int, merges: int) -> None:
    """Its speed is unknown until its first interval ends, which may take `slower` rounds."""
    plan = quiet_plan([])
    config = replace(plan.config, frac_bps=5000, max_rounds=ROUNDS)
    peers = [PeerScenario(address, INTERVAL) for address in config.founders]
    peers[3].train_time = slower * INTERVAL
    world = SwarmSimulation(replace(plan, config=config, peers=peers, interval=INTERVAL))
    outcome = world.run()
    assert (outcome.violations, outcome.finalized) == ([], ROUNDS)
    model = world.chain.model
    slow, fast = (model.members[peers[i].address] for i in (3, 0))
    assert sum(result.included >> slow.index & 1 for result in model.results.values()) >= merges
    assert all(result.included >> fast.index & 1 for result in model.results.values())
