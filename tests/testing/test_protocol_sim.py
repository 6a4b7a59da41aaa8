"""The protocol simulator: invariants, mutation tests and deterministic replay."""

import subprocess
import sys
from functools import cache, partial

import pytest

from swarmp2p.testing.protocol_sim import Totals, random_scenario, run_simulation_for_seed
from swarmp2p.testing.protocol_sim.__main__ import main
from swarmp2p.testing.protocol_sim.mutants import MUTANTS
from swarmp2p.testing.protocol_sim.scores import scored_scenario

GIVEN_UP = 108
"""A seed for the rare case in which a speculative model is discarded because another becomes the head."""
SEEDS_PER_MUTANT = 100
FOUND_BEFORE = {
    "claims-only": 11,
    "unequal-claims": 4,
    "recompute-waiting": 3,
    "returners": 52,
    "heads": 8,
    "floor": 9,
    "coverage": 44,
    "one-objection": 28,
    "no-way-back": 1,
}
"""The first seed to try for each mutant (default 0). These seeds have detected it before, which saves time."""
SEEDS = sorted({*range(12), *FOUND_BEFORE.values(), GIVEN_UP})
"""Enough seeds to detect every mutant. `make accept-loop LONG=1` runs 10,000."""

run_unmutated = cache(run_simulation_for_seed)
"""A swarm without a planted fault, simulated once for all tests."""


@pytest.mark.integration
def test_swarms_keep_the_invariants() -> None:
    totals = Totals()
    for seed in SEEDS:
        totals.add(run_unmutated(seed))
    assert totals.failed == []
    assert totals.finalized_share >= 0.99, totals.stalled
    assert totals.finalized > 2 * len(SEEDS)
    assert totals.eligible > len(SEEDS)
    for fault in (
        "crash",
        "crash for ever",
        "partition",
        "message lost",
        "message doubled",
        "joiner",
        "clock set",
        "lie told",
    ):
        assert totals.faults[fault] > 0, fault
    assert totals.faults["model taken over early"] > 10 * totals.faults["model given up"] > 0


@pytest.mark.integration
def test_invariants_hold_if_only_aggregators_fetch_updates(monkeypatch: pytest.MonkeyPatch) -> None:
    """Large swarms work this way."""
    monkeypatch.setattr("swarmp2p.core.swarm_size.MAX_PEERS_FOR_FULL_MESH", 0)
    monkeypatch.setattr("swarmp2p.core.swarm_size.MAX_FULLY_CONNECTED_MEMBERS", 0)
    totals = Totals()
    for seed in range(5):
        totals.add(run_simulation_for_seed(seed))
    assert totals.failed == []
    assert totals.finalized_share == 1, totals.stalled


@pytest.mark.integration
@pytest.mark.parametrize("plant", MUTANTS)
def test_each_mutant_is_detected(plant: str) -> None:
    first = FOUND_BEFORE.get(plant, 0)
    for seed in range(first, first + SEEDS_PER_MUTANT):
        outcome = run_simulation_for_seed(seed, plant)
        if outcome.violations or outcome.stalled:
            assert (run_unmutated(seed).violations, run_unmutated(seed).stalled) == ([], [])
            return
    raise AssertionError(f"{SEEDS_PER_MUTANT} seeds do not show: {MUTANTS[plant].description}")


@pytest.mark.integration
def test_false_mixed_and_missing_scores_break_no_invariant() -> None:
    totals = Totals()
    for seed in range(24):
        masked = seed % 6 == 5
        totals.add(run_simulation_for_seed(seed, masked=masked, make_scenario=partial(scored_scenario, masked=masked)))
    assert totals.failed == totals.stalled == []
    for fault in (
        "liar: false scores",
        "liar: mixed scores",
        "liar: no scores",
        "own score overruled",
        "model judged as the best",
        "model judged as stale",
    ):
        assert totals.faults[fault] > 0, fault


@pytest.mark.integration
@pytest.mark.parametrize(
    "violation", [pytest.param("worse for every honest member", marks=pytest.mark.long), "counts as stale"]
)
def test_an_unbounded_sum_of_scores_is_detected(violation: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmp2p.core.best_model.vote_for_model", lambda own, others, **_: own + sum(others) > 0)
    outcomes = (run_simulation_for_seed(seed, make_scenario=scored_scenario) for seed in range(SEEDS_PER_MUTANT))
    assert any(violation in found for outcome in outcomes for found in outcome.violations)


@pytest.mark.integration
def test_a_seed_replays_to_the_same_trace() -> None:
    seeds = (5, 8, 11)
    traces = [run_unmutated(seed).trace for seed in seeds]
    assert [run_simulation_for_seed(seed).trace for seed in seeds] == traces
    assert len(set(traces)) == len(seeds)


@pytest.mark.integration
def test_a_trace_does_not_depend_on_the_hash_seed() -> None:
    code = "from swarmp2p.testing.protocol_sim import run_simulation_for_seed as run; print(run(8).trace)"
    # This process has a hash seed of its own already.
    other = subprocess.run(
        [sys.executable, "-c", code], env={"PYTHONHASHSEED": "1"}, capture_output=True, text=True, check=True
    )
    assert other.stdout == run_unmutated(8).trace + "\n"


def test_random_scenarios_cover_the_intended_swarm_sizes() -> None:
    plans = [random_scenario(seed) for seed in range(400)]
    sizes = {len(plan.peers) for plan in plans}
    assert min(sizes) == 2
    assert max(sizes) == 16
    assert {plan.config.f for plan in plans} == {0, 1, 2, 3}
    assert {plan.config.k_max for plan in plans} == {1, 2, 4, 8, 16}
    for plan in plans:
        assert sum(1 for peer in plan.peers if peer.misbehaviors) <= plan.config.f


@pytest.mark.integration
def test_cli_prints_totals_and_the_replay_command(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--swarms", "2", "--seed", "5"]) == 0
    assert "rounds had enough honest, reachable members to succeed" in capsys.readouterr().out
    assert main(["--swarms", "2", "--seed", "8", "--plant", "heads"]) == 1
    assert "--seed-only 8 --trace --plant heads" in capsys.readouterr().out
    assert main(["--seed-only", "8", "--trace", "--plant", "heads"]) == 1
    assert "Sealed" in capsys.readouterr().out
