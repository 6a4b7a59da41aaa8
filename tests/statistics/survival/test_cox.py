"""Federated Cox models match statsmodels on the pooled data, or fail with an explanation."""

from typing import Any

import numpy as np
import pandas as pd
import pytest
from statsmodels.duration.hazard_regression import PHReg

from examples.survival.__main__ import COLUMNS, MONTHS, make_cox_learner, make_stratified_learner
from swarmp2p import ConfigError, SwarmError
from swarmp2p.statistics.survival import CoxLearner, StratifiedCoxLearner, newton, read_cox
from tests.statistics.survival.survival_sites import PATIENTS, SITES, begun, require_central, to_the_end, together

pytestmark = pytest.mark.integration

KINDS = pytest.mark.parametrize("kind", [CoxLearner, StratifiedCoxLearner])


def learner_of(own: Any, kind: Any = CoxLearner, columns: Any = COLUMNS, **more: Any) -> Any:
    return kind(own[columns], own.months, own.died, sites=3, **({"times": MONTHS} if kind is CoxLearner else {}) | more)


def fitted(patients: Any, kind: Any = CoxLearner, columns: Any = COLUMNS, **more: Any) -> Any:
    learners = begun([learner_of(own, kind, columns, **more) for _, own in patients.groupby("hospital")])
    to_the_end(learners)
    return learners[0].result()


@KINDS
@pytest.mark.parametrize("ties", ["efron", "breslow"])
def test_cox_model_of_three_sites_matches_the_pooled_fit(kind: Any, ties: str) -> None:
    model = read_cox(together(lambda own: learner_of(own, kind, ties=ties), rounds=7))
    assert (model.sites, model.ties, model.stratified) == (3, ties, kind is StratifiedCoxLearner)
    require_central(model)


def require_baseline(model: Any, fit: Any, stratum: int) -> None:
    times, hazard, _ = fit.baseline_cumulative_hazard[stratum]  # For zero covariates, just before each time.
    at = np.searchsorted(model.times, times[:-1])
    np.testing.assert_allclose(-np.log(model.survival(np.zeros((1, 3)))[0, at]), hazard[1:], rtol=1e-5)
    risk = np.exp(PATIENTS[COLUMNS].mean().to_numpy() @ fit.params)
    np.testing.assert_allclose(model.baseline_survival[at], np.exp(-risk * hazard[1:]), rtol=1e-5)


def test_baseline_survival_matches_the_pooled_fit() -> None:
    model = fitted(PATIENTS)
    require_baseline(model, require_central(model), 0)
    with pytest.raises(ConfigError, match="Pass these columns, in this order: treated, age, stage"):
        model.survival(np.zeros((1, 2)))


def test_a_stratified_models_baselines_stay_at_their_sites() -> None:
    last = together(make_stratified_learner)
    with pytest.raises(ConfigError, match="each site keeps its baseline hazard locally"):
        read_cox(last).survival(PATIENTS[COLUMNS])
    fit = require_central(read_cox(last))
    for stratum, name in enumerate(sorted(SITES)):
        learner = make_stratified_learner(SITES[name])
        learner.set_weights(last)
        require_baseline(learner.result(), fit, stratum)


def test_stratified_model_uses_exact_times_without_a_grid() -> None:
    patients = PATIENTS.assign(months=PATIENTS.months * 30.4 - np.random.default_rng(1).uniform(0, 30, 300))
    require_central(fitted(patients, StratifiedCoxLearner), patients)


def test_coarse_grid_matches_a_fit_on_rounded_times() -> None:
    model = fitted(PATIENTS, times=[12, 24, 36])
    years = np.where(PATIENTS.died, np.ceil(PATIENTS.months / 12), np.floor(PATIENTS.months / 12 + 0.5))
    months = np.clip(years * 12, 12, 36)
    require_central(model, PATIENTS.assign(months=months, died=PATIENTS.died & (PATIENTS.months <= 36)))
    assert model.beyond == (PATIENTS.months > 36).sum() > 0


@KINDS
def test_fit_handles_a_site_without_events_and_a_site_with_one_case(kind: Any) -> None:
    patients = pd.concat([SITES["north"], SITES["south"].assign(died=False), SITES["east"].head(1)])
    require_central(fitted(patients, kind), patients)


@KINDS
def test_fit_is_invariant_to_units_offsets_and_float32(kind: Any) -> None:
    odd = {"treated": PATIENTS.treated.astype(np.float32), "age": PATIENTS.age + 1e9, "stage": PATIENTS.stage * 1e-9}
    model, plain = fitted(PATIENTS.assign(**odd), kind), fitted(PATIENTS, kind)
    np.testing.assert_allclose(model.coefficients * [1, 1, 1e-9], plain.coefficients, rtol=1e-6)
    np.testing.assert_allclose(model.p_values, plain.p_values, rtol=1e-4)


@KINDS
@pytest.mark.parametrize("count", [120, 3000])
def test_overshooting_newton_step_is_backtracked(kind: Any, count: int) -> None:
    """Two marked cases die early, so the first step is far too long. With many cases, the risks overflow."""
    chance = np.random.default_rng(0)
    months = np.r_[1, 2, 1, 1, 2, chance.integers(3, 61, count - 5)]
    patients = pd.DataFrame({"hospital": np.arange(count) % 3, "months": months, "died": True, "mark": 0.0})
    patients.loc[:1, "mark"] = 1.0
    model = fitted(patients, kind, ["mark"], ties="breslow")
    strata = patients.hospital.to_numpy() if model.stratified else None
    oracle = PHReg(months, patients[["mark"]].to_numpy(), np.ones(count), strata=strata)
    assert model.coefficients[0] > 3
    assert oracle.score(model.coefficients) == pytest.approx([0], abs=1e-8)


def test_step_onto_a_likelihood_plateau_is_not_mistaken_for_separation() -> None:
    """The data is almost separated, so the likelihood far beyond its maximum is still higher than at 0."""
    months, mark = np.r_[1:22, np.full(400, 30)], np.r_[np.ones(19), 0, 1, np.zeros(400)]
    model = StratifiedCoxLearner(mark[:, None], months, np.ones(421), sites=3, ties="breslow").alone()
    assert PHReg(months, mark[:, None], np.ones(421)).score(model.coefficients) == pytest.approx([0], abs=1e-8)


@KINDS
@pytest.mark.parametrize(
    ("column", "said"),
    [
        (~PATIENTS.died & (PATIENTS.age > 60), "The Cox model's coefficient for more diverges to infinity"),
        (
            PATIENTS.died / 2 - PATIENTS.months,
            "coefficient for .*more.* Check whether the covariate perfectly predicts the event",
        ),
    ],
    ids=["a group without events", "the time itself"],
)
def test_perfect_separation_is_reported_with_the_column(
    kind: Any, column: Any, said: str, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(ConfigError, match=said):
        fitted(PATIENTS.assign(more=column), kind, [*COLUMNS, "more"])
    assert caplog.text.count("The survival analysis ended without a result") == 3


def test_site_level_covariate_has_a_coefficient_only_without_strata() -> None:
    patients, columns = PATIENTS.assign(south=PATIENTS.hospital == "south"), [*COLUMNS, "south"]
    require_central(fitted(patients, CoxLearner, columns), patients, columns)
    assert fitted(patients, StratifiedCoxLearner, columns).aliased == ("south",)
    with pytest.raises(ConfigError, match="Column south is constant within the Cox model's risk sets"):
        fitted(patients, StratifiedCoxLearner, ["south"])


@KINDS
@pytest.mark.parametrize(
    "column", [PATIENTS.stage - 2 * PATIENTS.treated, 0.1, 0], ids=["collinear", "constant", "zero"]
)
def test_aliased_columns_are_dropped_with_a_warning(kind: Any, column: Any, caplog: pytest.LogCaptureFixture) -> None:
    patients, columns = PATIENTS.assign(more=column, again=PATIENTS.age), ["treated", "stage", "more", "age", "again"]
    independent, places = ["treated", "stage", "age"], [0, 1, 3]
    model, plain = fitted(patients, kind, columns), fitted(patients, kind, independent)
    assert model.aliased == ("more", "again")
    assert "collinear with earlier columns: more, again." in caplog.text
    assert str(model).count("dropped") == 2
    np.testing.assert_allclose(model.coefficients[places], plain.coefficients, rtol=1e-6)
    np.testing.assert_allclose(model.p_values[places], plain.p_values, rtol=1e-4)
    np.testing.assert_allclose(model.survival(patients[columns]), plain.survival(patients[independent]), rtol=1e-5)


@KINDS
@pytest.mark.parametrize("categories", [["1", "2", "3"], [3, 1, 2], ["low", "middle", "high"]])
def test_first_category_is_the_reference(kind: Any, categories: list[Any]) -> None:
    codes = np.arange(len(PATIENTS)) // 7 % 3
    patients = PATIENTS.assign(arm=pd.Categorical.from_codes(codes, categories), second=codes == 1, third=codes == 2)
    model, by_hand = fitted(patients, kind, ["arm", "age"]), fitted(patients, kind, ["second", "third", "age"])
    assert model.columns == (*(f"arm={each} vs {categories[0]}" for each in categories[1:]), "age")
    np.testing.assert_allclose(model.coefficients, by_hand.coefficients)
    np.testing.assert_allclose(model.survival(patients[["arm", "age"]]), by_hand.survival(patients[[*by_hand.columns]]))


def test_new_cases_are_matched_by_the_names_of_columns_and_categories() -> None:
    arms = pd.Categorical.from_codes(np.arange(len(PATIENTS)) // 7 % 3, ["I", "II", "III"])
    model = fitted(PATIENTS.assign(arm=arms), columns=["arm", "age"])
    new = pd.DataFrame({"id": ["a", "b", "c"], "age": [50, 60, 70], "arm": ["III", "I", "II"]})
    expected = model.survival(np.array([[0, 1, 50], [0, 0, 60], [1, 0, 70]]))
    np.testing.assert_allclose(model.survival(new), expected)
    np.testing.assert_allclose(model.survival(new[:1].astype({"arm": "category"})), expected[:1])
    for unknown in "IV", None:
        with pytest.raises(ConfigError, match="The model compares II vs I, III vs I"):
            model.survival(new.assign(arm=unknown))
    with pytest.raises(ConfigError, match="one column for the Cox model's covariate 'age'"):
        model.survival(new[["arm"]])
    with pytest.raises(ConfigError, match="missing or infinite"):
        model.survival(new.assign(age=np.nan))


def test_an_indicator_keeps_its_name_and_text_gets_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    patients = PATIENTS.assign(treated=pd.Categorical(PATIENTS.treated.astype(int).astype(str)))
    assert str(fitted(patients)) == str(fitted(PATIENTS))
    assert not caplog.messages
    learner_of(PATIENTS.assign(stage=PATIENTS.stage.astype(str)))
    assert "Column stage contains strings that are treated as a numeric covariate" in caplog.text


@KINDS
def test_a_ridge_penalty_keeps_collinear_and_separating_columns(kind: Any) -> None:
    patients = PATIENTS.assign(again=PATIENTS.age, survivor=~PATIENTS.died & (PATIENTS.age > 60))
    x = patients[[*COLUMNS, "again", "survivor"]].astype(float)
    model = fitted(patients, kind, [*x.columns], penalty=2, ties="breslow")
    strata = patients.hospital.to_numpy() if model.stratified else None
    oracle = PHReg(patients.months.to_numpy(), x.to_numpy(), patients.died.to_numpy(), strata=strata)
    assert oracle.score(model.coefficients) == pytest.approx(2 * x.var().to_numpy() * model.coefficients, abs=1e-6)
    assert model.log_likelihood == pytest.approx(oracle.loglike(model.coefficients))
    assert "ridge penalty 2" in str(model)


def test_the_penalty_is_part_of_the_plan_only_if_there_is_one() -> None:
    plain = learner_of(PATIENTS).get_weights()
    assert b"penalty" not in plain["plan"].tobytes()
    with pytest.raises(SwarmError, match=r"setting `penalty` is .* in the swarm, but .* at this site"):
        learner_of(PATIENTS, penalty=1).set_weights(plain)


def test_fit_without_events_is_rejected() -> None:
    with pytest.raises(ConfigError, match="no subject had an event"):
        fitted(PATIENTS.assign(died=False))


def test_fit_that_has_not_converged_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(SwarmError, match=r"not converged after 3 rounds.*Increase `max_rounds`"):
        read_cox(together(make_cox_learner, rounds=3))
    monkeypatch.setattr(newton, "MAX_FIT_ROUNDS", 3)
    with pytest.raises(ConfigError, match="not converged after 3 rounds"):
        fitted(PATIENTS)


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ({"x": pd.DataFrame({"age": [1, np.nan]})}, "Column age contains missing or infinite values"),
        ({"x": pd.DataFrame({"sex": ["f", "m"]})}, "Column sex contains non-numeric values"),
        (
            {"x": pd.DataFrame({"arm": pd.Categorical(["a", None], ["a", "b"])})},
            "Column arm contains missing or infinite values",
        ),
        ({"penalty": -1}, "Invalid value for `penalty`: -1"),
        ({"x": [[1], [1e200]]}, "Column x0 has values that are too large"),
        ({"x": [1, 2]}, "Pass a table with the shape"),
        ({"x": [[1]]}, "`x` has length 1,"),
        ({"x": np.zeros((2, 0))}, "`x` has no columns"),
        ({"ties": "exact"}, "Invalid value for `ties`: 'exact'"),
        ({"x": np.zeros((2, 100)), "times": range(3650)}, "each model update would be 2.0 GiB"),
    ],
)
def test_invalid_covariates_and_options_are_rejected(wrong: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        CoxLearner(**{"x": [[1], [2]], "time": [1, 2], "event": [1, 0], "sites": 3, "times": [1, 2]} | wrong)
