"""Invariant 8: a peer that is killed at any step and restarts from its disk reaches the same final state."""

from dataclasses import replace
from itertools import cycle, product

import pytest

from swarmp2p.testing.protocol_sim import Outcome, SwarmSimulation
from swarmp2p.testing.protocol_sim.scenario import Outage, PeerScenario
from tests.long_runs import long_cases
from tests.testing.restarts_support import quiet_plan

HEAD_LOST = "head lost with its only holder (f = 0)"
BOUNDARIES = 180
"""The approximate number of crash points that a peer passes in a fault-free run.

The quick tests sample them across the whole run, and the long ones try each.
"""


def run(outages: list[Outage], *, speculative: bool = False) -> tuple[Outcome, SwarmSimulation]:
    world = SwarmSimulation(quiet_plan(outages, speculative=speculative))
    return world.run(), world


def test_baseline_scenario_has_no_faults() -> None:
    outcome, world = run([])
    assert outcome.violations == []
    assert (outcome.finalized, outcome.aborted, outcome.eligible, outcome.stalled) == (3, 0, 3, [])
    assert len(world.plan.peers) == 4
    assert all(abs(peer.crash_points_passed - BOUNDARIES) < 10 for peer in world.peers)


@pytest.mark.integration
@pytest.mark.parametrize(("speculative", "step"), [(False, 7), (True, 11), *long_cases([(False, 1), (True, 1)])])
def test_peer_recovers_from_a_crash_at_any_point(speculative: bool, step: int) -> None:
    for boundary in range(1, BOUNDARIES - 1, step):  # at the last one the others have gone
        outcome, world = run([Outage(0.3, at_crash_point=boundary)], speculative=speculative)
        assert outcome.violations == [], boundary
        assert (outcome.finalized, outcome.stalled) == (3, []), boundary
        assert all(peer.finished and peer.store.applied == outcome.head for peer in world.peers), boundary


def test_peer_recovers_from_repeated_crashes() -> None:
    outcome, world = run([Outage(0.3, at_crash_point=7) for _ in range(12)])
    assert outcome.violations == []
    assert outcome.finalized == 3
    assert all(peer.finished and peer.store.applied == outcome.head for peer in world.peers)
    assert outcome.faults["crash"] > 5


@pytest.mark.integration
@pytest.mark.parametrize(
    ("victim", "step"), [*zip(range(4), [17] * 4, strict=True), *long_cases(product(range(4), [1]))]
)
def test_swarm_finishes_after_a_permanent_crash_at_any_point(victim: int, step: int) -> None:
    plan = quiet_plan([])
    config = replace(plan.config, k_max=1, frac_bps=5000)
    for boundary in range(1 + 4 * victim % step, BOUNDARIES, step):
        peers = [PeerScenario(peer.address, peer.train_time) for peer in plan.peers]
        peers[victim].outages = [Outage(float("inf"), at_crash_point=boundary)]
        world = SwarmSimulation(replace(plan, config=config, peers=peers))
        outcome = world.run()
        assert outcome.violations == [], boundary
        assert outcome.end == "MAX_ROUNDS", boundary
        assert all(peer.finished for peer in world.peers if peer.id != victim), boundary


@pytest.mark.integration
@pytest.mark.parametrize(
    "deaths",
    [
        [*zip(range(1, BOUNDARIES, 3), cycle(range(3)), strict=False)],  # each leads in some round
        *long_cases([[*product(range(1, BOUNDARIES, 3), range(3))]]),
    ],
    ids=["some", "all"],
)
def test_with_f_0_a_crash_can_lose_the_head_but_violates_no_invariant(deaths: list[tuple[int, int]]) -> None:
    # One attestation is enough then, so the only one who holds the merged model may be the one who dies.
    plan = quiet_plan([])
    config = replace(plan.config, initial_members=3, f=0, k_max=1, frac_bps=5000)
    lost = 0
    for boundary, victim in deaths:
        peers = [PeerScenario(peer.address, peer.train_time) for peer in plan.peers[:3]]
        peers[victim].outages = [Outage(float("inf"), at_crash_point=boundary)]
        outcome = SwarmSimulation(replace(plan, config=config, peers=peers)).run()
        assert outcome.violations == [], boundary
        assert outcome.end == "MAX_ROUNDS" or outcome.faults[HEAD_LOST], boundary
        lost += outcome.faults[HEAD_LOST]
    assert 0 < lost < len(deaths) / 2
