"""A survival analysis gives a result that covers all sites or no result, whatever happens to its rounds."""

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from examples.survival.__main__ import (
    COLUMNS,
    MONTHS,
    make_cox_learner,
    make_kaplan_meier_learner,
    make_stratified_learner,
)
from swarmp2p import ConfigError, SchemaMismatch, SwarmError, simulate
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.statistics.survival import CoxLearner, read_cox, read_kaplan_meier
from swarmp2p.statistics.survival.fixed_point_sums import WIDE_RANGE_FIXED_POINT_FORMAT
from swarmp2p.statistics.survival.newton import RISK_SET_SUM_FIXED_POINT_FORMAT
from tests.long_runs import long_cases
from tests.quick_swarm import open_quick_swarm
from tests.statistics.survival.survival_sites import (
    PATIENTS,
    SITES,
    begun,
    one_round,
    require_central,
    to_the_end,
    together,
)

pytestmark = pytest.mark.integration


def make_learners(make_learner: Any = make_cox_learner) -> Any:
    return begun([make_learner(own) for own in SITES.values()])


@given(st.lists(st.integers(-(2**45), 2**45), min_size=1, max_size=256), st.integers(-150, 90))
def test_fixed_point_sums_are_recovered_exactly_from_a_rounded_mean(whole: list[int], exponent: int) -> None:
    spread = WIDE_RANGE_FIXED_POINT_FORMAT.encode(np.ldexp(np.array(whole, np.float64), exponent))
    merged = np.rint(spread.mean(axis=1)).astype(np.int32)
    assert WIDE_RANGE_FIXED_POINT_FORMAT.decode_sum(merged, len(whole)) == pytest.approx(
        np.ldexp(float(sum(whole)), exponent), rel=1e-15, abs=0
    )


@pytest.mark.parametrize(
    "settings",
    [
        {"rule": "weighted_mean;wire=masked"},
        {"rule": "weighted_mean;wire=masked;top=1"},
        {"rule": "weighted_mean;wire=int4", "apply": "nesterov"},
        {"rule": "fedavgm;wire=sparse", "overlap": True},
        {"rule": "fedadam;wire=f16", "apply": "elastic"},
        {"rule": "norm_clipping"},
        {"rule": "geometric_median"},
        {"keep_learners": False},
    ],
    ids=str,
)
def test_codecs_momentum_and_restarts_give_bit_identical_coefficients(settings: dict[str, Any]) -> None:
    learners = make_learners()
    to_the_end(learners)
    assert (
        read_cox(together(make_cox_learner, **settings)).coefficients.tolist()
        == learners[0].result().coefficients.tolist()
    )


@pytest.mark.parametrize(("sites", "top"), [(14, 5000), *long_cases([(20, 1)])])
def test_secure_aggregation_with_many_sites_matches_the_pooled_fit(sites: int, top: int) -> None:
    def make(own: Any) -> CoxLearner:
        return CoxLearner(own[COLUMNS], own.months, own.died, sites=sites, times=MONTHS)

    require_central(
        read_cox(simulate(make, PATIENTS, members=sites, rule=f"weighted_mean;wire=masked;top={top}").final)
    )


@pytest.mark.parametrize("top", [200_000, 2**21 // 3, 1_000_000])
def test_masks_that_round_too_much_give_no_result(top: int) -> None:
    with pytest.raises(SwarmError, match=r"introduced rounding errors.*top=1"):
        read_cox(together(make_cox_learner, rule=f"weighted_mean;wire=masked;range=0.1;top={top}", rounds=3))


def test_rules_that_choose_among_updates_give_no_result() -> None:
    with pytest.raises(ConfigError, match="does not average all updates"):
        together(make_kaplan_meier_learner, rule="coordinate_median")
    with pytest.raises(SwarmError, match=r"included data from 1 site\..*weighted_mean"):
        read_kaplan_meier(together(make_kaplan_meier_learner, rule="krum;f=0", rounds=2))


@pytest.mark.parametrize("make_learner", [make_cox_learner, make_stratified_learner])
def test_round_that_lacks_a_site_is_repeated(make_learner: Any, caplog: pytest.LogCaptureFixture) -> None:
    undisturbed, learners = make_learners(make_learner), make_learners(make_learner)
    for number in range(to_the_end(undisturbed)):
        one_round(learners, [each for place, each in enumerate(learners) if place != number % 3])
        with pytest.raises(SwarmError, match="expects 3 sites, but the last round included data from 2"):
            learners[0].result()
        one_round(learners)
    assert learners[0].result().coefficients.tolist() == undisturbed[0].result().coefficients.tolist()
    assert "Repeating this round of the survival analysis" in caplog.text


@pytest.mark.parametrize(
    ("weights", "said"), [((140, 90, 70), "were not weighted equally"), ((100, 101, 100), "introduced rounding errors")]
)
def test_unequal_aggregation_weights_give_no_result(weights: tuple[int, ...], said: str) -> None:
    learners = make_learners(make_kaplan_meier_learner)
    one_round(learners, weights=weights)
    with pytest.raises(SwarmError, match=f"{said}.*aggregation weight of 1"):
        learners[0].result()
    one_round(learners, weights=(7, 7, 7))
    assert learners[0].result().cases == 300


@pytest.mark.parametrize(("names", "found"), [("north north south", 2), ("north south east west", 4)])
def test_duplicate_data_or_an_extra_site_gives_no_result(names: str, found: int) -> None:
    learners = begun([make_kaplan_meier_learner(SITES.get(name, PATIENTS.head(9))) for name in names.split()])
    with pytest.raises(SwarmError, match=f"included data from {found}"):
        read_kaplan_meier(one_round(learners))


def test_single_site_trial_gives_no_result_but_can_fit_locally(caplog: pytest.LogCaptureFixture) -> None:
    (learner,) = begun([make_cox_learner(SITES["north"])])
    one_round([learner])
    with pytest.raises(SwarmError, match=r"only this site participated.*--members 3"):
        learner.result()
    assert (learner.finished, caplog.text) == (False, "")
    require_central(learner.alone(), SITES["north"])


def test_fit_tolerates_floating_point_differences_between_sites(monkeypatch: pytest.MonkeyPatch) -> None:
    solve, chance = np.linalg.solve, np.random.default_rng(0)
    monkeypatch.setattr(np.linalg, "solve", lambda *both: solve(*both) * chance.normal(1, 1e-12, 3))
    learners = make_learners()
    while not learners[0].finished:
        one_round(learners, learners[:2])
        one_round(learners)
    require_central(learners[0].result())


def test_fit_restarts_when_a_sites_data_changes() -> None:
    learners = make_learners()
    for _ in range(4):
        merged = one_round(learners)
    grown = pd.concat([SITES["east"], SITES["north"].head(40)])  # the likelihood of more cases is lower
    learners[2] = make_cox_learner(grown)
    learners[2].set_weights(merged)
    to_the_end(learners)
    require_central(learners[0].result(), pd.concat([SITES["north"], SITES["south"], grown]))


def test_result_survives_further_rounds_and_a_late_site_gets_an_error() -> None:
    learners = make_learners()
    to_the_end(learners)
    again, late = make_cox_learner(SITES["north"].sample(frac=1, random_state=0)), make_cox_learner(PATIENTS.head(9))
    one_round([again, late], learners[:2], weights=(5, 1))
    last = one_round([again, late])
    require_central(again.result())
    require_central(read_cox(last))
    with pytest.raises(SwarmError, match="finished without this site's data"):
        late.result()


@pytest.mark.parametrize("make_learner", [make_kaplan_meier_learner, make_cox_learner, make_stratified_learner])
def test_initial_model_does_not_depend_on_the_data(make_learner: Any) -> None:
    one, other = (make_learner(SITES[name]).get_weights() for name in ("north", "south"))
    assert all(np.array_equal(one[name], other[name]) for name in one)
    with pytest.raises(SwarmError, match="no round has been aggregated"):
        make_learner(PATIENTS).result()


@pytest.mark.parametrize(
    ("other", "said"),
    [
        ({"times": range(2, 122, 2)}, "setting `times` is 1.0 in the swarm, but 2.0 at this site"),
        ({"sites": 4}, "setting `sites` is 3 in the swarm, but 4 at this site"),
        ({"ties": "breslow"}, "setting `ties` is"),
        ({"x": PATIENTS[COLUMNS[::-1]]}, "setting `names` is"),
    ],
)
def test_a_member_with_another_plan_is_refused(other: dict[str, Any], said: str) -> None:
    plan = {"x": PATIENTS[COLUMNS], "time": PATIENTS.months, "event": PATIENTS.died, "sites": 3, "times": MONTHS}
    with pytest.raises(SchemaMismatch, match=said):
        CoxLearner(**plan | other).set_weights(make_cox_learner(PATIENTS).get_weights())


def test_reading_an_unrelated_or_missing_model_fails(tmp_path: Path) -> None:
    with pytest.raises(SchemaMismatch, match="does not contain a survival analysis"):
        read_cox({"weight": np.zeros(3)})
    with pytest.raises(ConfigError, match="Model file not found"):
        read_kaplan_meier(tmp_path / "none.safetensors")


def test_unstratified_sums_reveal_the_only_case_at_a_time_point() -> None:
    """The manual warns about this. Secure aggregation hides only which site the case belongs to."""
    last = together(make_cox_learner, rule="weighted_mean;wire=masked")
    month = PATIENTS.months.value_counts().idxmin()
    (case,) = PATIENTS[PATIENTS.months == month][COLUMNS].to_numpy(float)
    risk, *weighted = RISK_SET_SUM_FIXED_POINT_FORMAT.decode_sum(last["leaving"], 3)[:4, int(month) - 1]
    centre, scale = (WIDE_RANGE_FIXED_POINT_FORMAT.decode_sum(last[f"state.{name}"], 1) for name in ("centre", "scale"))
    assert np.array(weighted) / risk * scale + centre == pytest.approx(case, abs=1e-9)


@pytest.mark.parametrize("rule", ["weighted_mean;wire=int8", "weighted_mean;wire=masked"])
async def test_peers_reach_the_pooled_fit_when_one_restarts(rule: str, tmp_path: Path) -> None:
    """Without secure aggregation, the peer returns only after the other two have merged a round without it."""
    masked, without = "masked" in rule, trio.Event()
    results, settings = [], {"rule": rule_from_draft(rule).id, "grace": 1}

    async def run_learner(name: str, *, stops: bool = False) -> None:
        learner = make_cox_learner(SITES[name])
        async with swarm.peer(name, learner, weight=learner.weight) as peer:
            async for merged in peer.rounds():
                if merged.included < 3:
                    without.set()
                if stops and merged.number >= 2:
                    break
            else:
                results.append((learner.result(), read_cox(await peer.export(tmp_path / f"{name}.safetensors"))))
                return
        if not masked:
            await without.wait()
        await run_learner(name)

    first = make_cox_learner(PATIENTS).get_weights()
    with trio.fail_after(300):
        async with (
            open_quick_swarm(first, [*SITES], rounds=1000, folder=tmp_path, **settings) as swarm,
            trio.open_nursery() as nursery,
        ):
            for name in SITES:
                nursery.start_soon(lambda name=name: run_learner(name, stops=name == "east"))
    assert len({(*model.coefficients,) for both in results for model in both}) == 1
    assert len(results) == 3
    require_central(results[0][0])
