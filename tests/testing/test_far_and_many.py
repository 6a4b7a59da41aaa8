"""Protocol simulations of large swarms and of members with a 40-minute latency."""

from dataclasses import replace
from functools import partial

import pytest

from interop.acceptance.high_latency import MARS, lines_for
from swarmp2p.core.config import MIN_SWARM_WIDE_TIMEOUTS_IN_RTTS, PeerSettings
from swarmp2p.testing.protocol_sim import (
    SwarmSimulation,
    Totals,
    make_scenario_with_member_count,
    run_simulations_for_seeds,
)
from swarmp2p.testing.protocol_sim.__main__ import main
from tests.long_runs import long_cases


def test_documented_timeouts_match_the_simulated_ones() -> None:
    plan, lines = make_scenario_with_member_count(0, 4, 1, away=1, distance=MARS), lines_for(MARS)
    assert lines["timing"] == {name: getattr(plan.config, name) for name in MIN_SWARM_WIDE_TIMEOUTS_IN_RTTS}
    assert PeerSettings(**lines["local"]).in_force() == plan.settings


@pytest.mark.integration
@pytest.mark.parametrize(("members", "away"), [(4, 1), (3, 3), *long_cases([(4, 2), (7, 3)])])
def test_members_on_mars_are_in_every_merge(members: int, away: int) -> None:
    outcome = SwarmSimulation(make_scenario_with_member_count(0, members, 3, away=away, distance=MARS)).run()
    assert (outcome.violations, outcome.end, outcome.aborted) == ([], "MAX_ROUNDS", 0)
    assert [updates for _, updates in outcome.merges] == 3 * [members]
    assert outcome.merges[-1][0] > 3 * 4 * MARS, "each update has to go there, and each model back"


def test_default_timeouts_exclude_a_member_on_mars() -> None:
    far, near = (
        make_scenario_with_member_count(0, 4, 3, away=1, distance=MARS),
        make_scenario_with_member_count(0, 4, 3),
    )
    outcome = SwarmSimulation(replace(far, config=near.config)).run()
    assert [updates for _, updates in outcome.merges] == [3, 3, 3]


@pytest.mark.integration
@pytest.mark.parametrize("swarms", [3, *long_cases([300])])
def test_far_swarms_with_faults_keep_the_invariants(swarms: int) -> None:
    totals = Totals()
    for outcome in run_simulations_for_seeds(
        range(swarms),
        make_scenario=partial(make_scenario_with_member_count, members=5, rounds=3, away=2, distance=MARS, faults=True),
    ):
        totals.add(outcome)
    assert totals.passed, (totals.failed, totals.stalled)
    assert totals.faults["crash"] > 0 < totals.faults["liar"]
    assert totals.finalized > 2 * swarms


@pytest.mark.integration
@pytest.mark.parametrize("members", [24, *long_cases([256])])
def test_many_members_end_with_one_model(members: int, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--members", str(members), "--rounds", "2"]) == 0
    said = capsys.readouterr().out
    assert f"Merge 2: aggregated {members} updates" in said
    assert "Swarms by stop reason: MAX_ROUNDS 1" in said


@pytest.mark.parametrize(
    "wrong",
    [
        "--members 257",
        "--away 1",
        "--members 4 --delay 9",
        "--members 4 --away 5 --delay 9",
        "--members 4 --secure-aggregation",
    ],
)
def test_invalid_scenario_options_are_rejected(wrong: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(wrong.split())
    assert "error: --" in capsys.readouterr().err
