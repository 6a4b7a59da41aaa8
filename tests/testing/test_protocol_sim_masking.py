"""Secure aggregation in the protocol simulator: privacy invariants and mutation tests."""

from dataclasses import replace
from functools import cache, partial

import pytest

from swarmp2p.testing.protocol_sim import Totals, random_scenario, run_simulation_for_seed
from swarmp2p.testing.protocol_sim.__main__ import main
from swarmp2p.testing.protocol_sim.masking_invariants import SECURE_AGGREGATION_MUTANTS
from swarmp2p.testing.protocol_sim.masking_model import (
    MaskedUpdateFile,
    is_sum_too_large_for_honest_updates,
    make_unmasked_update,
    mask_update,
    members_exposed_to_colluders,
    modular_sum,
)
from swarmp2p.testing.protocol_sim.scenario import (
    Outage,
    compute_max_unblockable_update_quorum,
    make_scenario_with_member_count,
)
from tests.long_runs import long_cases

SEEDS = (*range(15), 57, 70)
ALONE = "colluding members can recover information about a single member's update"
FOUND_BEFORE = {
    "masked-again": (0, ALONE),
    "old-key": (4, ALONE),
    "few": (2, ALONE),
    "spoilt": (16, "merged an incomplete group, or updates whose masks do not cancel"),
    "nobody-out": (35, "no round produced a merged model"),
    "renamed": (140, "no round produced a merged model"),
}
"""The first seed to try for each mutant, and the expected violation."""
SEEDS_PER_MUTANT = 100
SLOW = ["nobody-out", "renamed"]
"""Mutants that are detected only after a long time without a merge."""
run_unmutated = cache(partial(run_simulation_for_seed, masked=True))
"""A swarm without a planted fault, simulated once for all tests."""

MEMBERS = [bytes([index]) * 20 for index in range(4)]
WHOSE = dict(zip(MEMBERS, "abcd", strict=True))


def masked(round_: int, rosters: dict[int, tuple[int, ...]], again: tuple[int, ...] = ()) -> list[MaskedUpdateFile]:
    """Mask each member's update for the roster that it sees. Members in `again` reuse their update of round 2."""
    updates = {
        i: make_unmasked_update(MEMBERS[i], 2 if i in again else round_, bytes([i, round_]) * 16, 1, 3)
        for i in range(4)
    }
    return [
        mask_update(updates[i], {MEMBERS[j]: updates[j].key for j in roster}, (bytes(32), round_, bytes(32)))
        for i, roster in rosters.items()
    ]


def test_masks_cancel_in_the_sum_of_a_whole_roster_only() -> None:
    files = masked(2, dict.fromkeys((0, 1, 2), (0, 1, 2)))
    assert modular_sum(file.numbers for file in files) == modular_sum(file.update.numbers for file in files)
    assert not is_sum_too_large_for_honest_updates(modular_sum(file.numbers for file in files), 3)
    assert is_sum_too_large_for_honest_updates(modular_sum(file.numbers for file in files[1:]), 2)
    others = masked(2, {0: (0, 1, 2), 1: (0, 1, 2), 2: (0, 1, 2, 3)})
    assert is_sum_too_large_for_honest_updates(modular_sum(file.numbers for file in others), 3)


def test_small_rosters_and_reused_updates_expose_members_to_colluders() -> None:
    whole = masked(2, dict.fromkeys(range(4), (0, 1, 2, 3)))
    assert members_exposed_to_colluders(whole, WHOSE, 1) == set()
    assert members_exposed_to_colluders(whole, WHOSE, 2) == set()
    assert members_exposed_to_colluders(whole, WHOSE, 3) == set(MEMBERS)
    pair = masked(4, dict.fromkeys((0, 1), (0, 1)))
    assert members_exposed_to_colluders([*whole, *pair], WHOSE, 1) == {MEMBERS[0], MEMBERS[1]}
    alone = masked(4, {2: (2,)})
    assert members_exposed_to_colluders([*whole, *alone], WHOSE, 1) == {MEMBERS[2]}
    three = dict.fromkeys((0, 1, 2), (0, 1, 2))
    assert members_exposed_to_colluders([*masked(2, three), *masked(4, three)], WHOSE, 1) == set()
    # The difference of both sums is what the two others changed, of whom one may collude.
    assert members_exposed_to_colluders([*masked(2, three), *masked(4, three, again=(0,))], WHOSE, 1) == {
        MEMBERS[1],
        MEMBERS[2],
    }


@pytest.mark.integration
def test_masked_swarms_keep_the_invariants() -> None:
    totals = Totals()
    for seed in SEEDS:
        totals.add(run_unmutated(seed))
    assert totals.failed == totals.stalled == []
    assert totals.finalized > 2 * len(SEEDS)
    assert totals.eligible > len(SEEDS) / 2
    for fault in (
        "crash",
        "garbage masked",
        "liar: withhold",
        "masked file of an aborted round",
        "shown a false roster",
        "spoilt sum found",
        "groups left out",
        "node key changed",
    ):
        assert totals.faults[fault] > 0, fault


@pytest.mark.integration
@pytest.mark.parametrize("plant", [*sorted(SECURE_AGGREGATION_MUTANTS.keys() - SLOW), *long_cases(SLOW)])
def test_each_masking_mutant_is_detected(plant: str) -> None:
    first, says = FOUND_BEFORE[plant]
    for seed in range(first, first + SEEDS_PER_MUTANT):
        if any(says in violation for violation in run_simulation_for_seed(seed, plant, masked=True).violations):
            assert run_unmutated(seed).violations == []
            return
    raise AssertionError(f"{SEEDS_PER_MUTANT} seeds do not show: {SECURE_AGGREGATION_MUTANTS[plant].description}")


def test_masked_plans_have_two_honest_members_in_every_sum() -> None:
    for seed in range(200):
        plan = random_scenario(seed, masked=True)
        config, liars = plan.config, sum(1 for peer in plan.peers if peer.misbehaviors)
        assert config.mask_group in (1, config.f + 2)
        assert config.f >= 1
        assert config.min_updates >= max(config.f + 2, 2 * config.f + 1)
        assert liars <= config.f
        assert config.min_updates <= compute_max_unblockable_update_quorum(config.initial_members, config.f)


@pytest.mark.integration
def test_the_command_line_simulates_masked_swarms(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--secure-aggregation", "--swarms", "2"]) == 0
    assert "violations: 0" in capsys.readouterr().out
    assert main(["--secure-aggregation", "--seed-only", "2", "--plant", "few"]) == 1
    assert "--seed-only 2 --trace --secure-aggregation --plant few" in capsys.readouterr().out
    with pytest.raises(SystemExit):
        main(["--plant", "few"])
    assert "unknown fault for --plant: few (choose from claims-only" in capsys.readouterr().err


@pytest.mark.integration
@pytest.mark.parametrize(("crashed", "downtime"), [(1, 10), (1, 900), (3, 100)])
def test_swarm_that_needs_everyone_resumes_soon_after_a_crash(crashed: int, downtime: int) -> None:
    def scenario(crash_point: int):
        plan = make_scenario_with_member_count(0, members=3, rounds=2)
        plan.config = replace(plan.config, mask_group=1, min_updates=3, k_max=2)
        for peer in plan.peers[-crashed:]:
            peer.outages = [Outage(downtime, at_crash_point=crash_point)]
        return plan

    outcomes = [run_simulation_for_seed(point, masked=True, make_scenario=scenario) for point in range(10, 35, 3)]
    assert any(outcome.aborted for outcome in outcomes)
    for outcome in outcomes:
        assert (outcome.violations, [included for _, included in outcome.merges]) == ([], [3, 3])
        assert outcome.merges[-1][0] < crashed * downtime + 60
