"""Devices that come and go in the protocol simulator: true reasons for waits, and bounded times."""

from functools import cache, partial

import pytest

from swarmp2p.testing.protocol_sim import Totals, run_simulation_for_seed
from swarmp2p.testing.protocol_sim.__main__ import main
from swarmp2p.testing.protocol_sim.fleet import fleet_scenario
from swarmp2p.testing.protocol_sim.mutants import FLEET_MUTANTS

SEEDS = range(25)
BROKEN_INVARIANTS = {"no-reserves": 14, "endless-wait": 14, "wrong-members": 13, "silent-merge": 13, "early-limit": 13}

run_fleet = cache(partial(run_simulation_for_seed, make_scenario=fleet_scenario))


@pytest.mark.parametrize("seed", [1, 4, 14])
def test_a_fleet_keeps_the_invariants(seed):
    outcome = run_fleet(seed)
    assert (outcome.end, outcome.violations) == ("MAX_ROUNDS", [])
    assert outcome.wait_checks
    assert outcome.timed_checks


@pytest.mark.integration
def test_fleets_check_the_common_reasons_and_all_bounds():
    totals = Totals()
    for seed in SEEDS:
        totals.add(run_fleet(seed))
    assert totals.failed == totals.stalled == []
    assert totals.wait_checks.keys() >= {"joining", "pause", "work", "updates", "masking_partners", "signers", "merge"}
    bounds = {check.name for check in totals.timed_checks}
    assert bounds == {"end of a sealed round", "merge", "merge after collect_timeout"}


@pytest.mark.integration
@pytest.mark.parametrize("plant", FLEET_MUTANTS)
def test_each_fleet_mutant_is_detected(plant):
    violations = (violation for seed in SEEDS for violation in run_fleet(seed, plant).violations)
    assert any(violation.startswith(f"Invariant {BROKEN_INVARIANTS[plant]}") for violation in violations)


def test_the_summary_counts_the_checks_and_shows_how_to_replay(capsys):
    assert main(["--fleet", "--seed-only", "14", "--plant", "silent-merge"]) == 1
    output = capsys.readouterr().out
    assert "end of a sealed round" in output
    assert "--fleet" in output
