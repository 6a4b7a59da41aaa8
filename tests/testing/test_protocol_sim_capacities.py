"""Merge plans in the protocol simulator: uneven links, members that only train, and attacks on the plan."""

from dataclasses import replace
from functools import partial

import pytest

from swarmp2p.testing.protocol_sim import Totals, random_scenario, run_simulation_for_seed
from swarmp2p.testing.protocol_sim.__main__ import main
from swarmp2p.testing.protocol_sim.capacities import planned_scenario
from swarmp2p.testing.protocol_sim.scenario import PLAN_ATTACKS, Scenario


@pytest.mark.integration
def test_false_and_disputed_plans_break_no_invariant() -> None:
    totals = Totals()
    for seed in (*range(12), 22):  # In the last one, a leader withholds the updates that it should forward.
        masked = seed % 6 == 5
        totals.add(run_simulation_for_seed(seed, masked=masked, make_scenario=partial(planned_scenario, masked=masked)))
    assert totals.failed == totals.stalled == []
    assert totals.eligible > 2 * totals.swarms
    assert totals.faults["round with another plan"] > totals.finalized / 2
    for fault in (
        "round with a disputed plan",
        "announcement lost",
        "announcement late",
        "member that only trains",
        "capacity overstated",
        "mixed capacities",
        "capacity changed in mid-merge",
        "update forwarded",
        "forwarding withheld",
        "forwarding trickled",
        "forwarder given up",
    ):
        assert totals.faults[fault] > 0, fault


@pytest.mark.integration
def test_a_claim_by_a_member_that_only_trains_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    def one_member_only_trains(seed: int) -> Scenario:
        plan = random_scenario(seed)
        next(peer for peer in plan.peers if not peer.misbehaviors).merges = False
        return plan

    monkeypatch.setattr("swarmp2p.core.decisions.merging._AggregationActionPlanner.rank", lambda *_: 0)
    outcome = run_simulation_for_seed(5, make_scenario=one_member_only_trains)
    assert any("only trains" in violation for violation in outcome.violations)


def test_scenarios_keep_a_quorum_of_honest_mergers_and_at_most_f_liars() -> None:
    for seed in range(200):
        plan = planned_scenario(seed)
        founders = plan.peers[: plan.config.initial_members]
        assert sum(bool(peer.misbehaviors) for peer in plan.peers) <= plan.config.f
        if not all(peer.merges for peer in plan.peers):
            assert sum(peer.merges and not peer.misbehaviors for peer in founders) >= plan.config.q


def test_a_planned_scenario_only_adds_to_the_seeds_random_scenario() -> None:
    for seed in range(50):
        plan = planned_scenario(seed)
        peers = [
            replace(peer, misbehaviors=peer.misbehaviors - PLAN_ATTACKS, merges=True, capacities=())
            for peer in plan.peers
        ]
        assert replace(plan, peers=peers, announcement_trouble=0.0) == random_scenario(seed)


@pytest.mark.integration
def test_cli_simulates_capacities(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--capacities", "--seed-only", "5"]) == 0
    assert "round with another plan" in capsys.readouterr().out
