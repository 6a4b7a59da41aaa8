"""What the report of a trial needs: strata, subgroup effects, survival summaries and exact counts."""

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf
from statsmodels.duration.hazard_regression import PHReg
from statsmodels.duration.survfunc import SurvfuncRight

from swarmp2p.core.errors import ConfigError
from swarmp2p.statistics.report.content import Table
from swarmp2p.statistics.report.publication import prepare_publication
from tests.statistics.model_sites import analyze_survival, errors, estimates, regress, simulate_patients
from tests.statistics.report_cases import analyze

PATIENTS = simulate_patients(601)
GRID = {"interval": 1, "horizon": 40}
CURVES = {"time": "time", "event": "event", **GRID}


def publish(table, **settings):
    sections = prepare_publication(
        analyze(table, range(3), **{"cohort": None, "version": 3} | settings)
    ).results.values()
    return {each.name: pd.DataFrame(each.tidy) for blocks in sections for each in blocks if isinstance(each, Table)}


@pytest.mark.integration
def test_strata_equal_statsmodels_although_one_has_no_events_and_some_rows_have_none():
    table = PATIENTS.assign(stage=PATIENTS.stage.mask(PATIENTS.index < 20))
    table.loc[(table.site == 0) & (table.stage == "I"), "event"] = False
    cox = analyze_survival(table, formula="age + strata(stage, smoker)", **GRID).cox
    rows = table.dropna()
    strata = rows.groupby(["site", "stage", "smoker"], observed=True).ngroup()
    pooled = PHReg(rows.time, rows[["age"]], rows.event, strata=strata.to_numpy(), ties="efron").fit()
    np.testing.assert_allclose(
        [estimates(cox.coefficients), errors(cox.coefficients)], [pooled.params, pooled.bse], 1e-6
    )


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"formula": "smoker + strata(age)"}, "no categories"),
        ({"formula": "age * strata(stage)"}, "not supported"),
        ({"formula": "age + strata(event)"}, "cannot define strata"),
        ({"formula": "age + strata(stage)", "stratified": False}, "stratified = false"),
        ({"times": [41]}, "horizon"),
    ],
)
def test_invalid_strata_and_times_are_explained(options, named):
    with pytest.raises(ConfigError, match=named):
        analyze_survival(PATIENTS, **GRID, **options)


def test_each_subgroup_effect_equals_the_fit_of_that_subgroup():
    model = regress(PATIENTS, "logistic", "ill", (), formula="C(stage, ref='II') * age * smoker")
    assert len(model.subgroup_effects) == 6
    for subgroup, effect in model.subgroup_effects:
        rows = PATIENTS[(PATIENTS.stage == subgroup["stage"]) & (PATIENTS.smoker == (subgroup["smoker"] == "yes"))]
        own = smf.logit("I(ill * 1) ~ age", rows).fit(disp=0)
        assert (effect.estimate.value, effect.standard_error) == pytest.approx((own.params["age"], own.bse["age"]))


def test_the_curve_passes_through_the_median_and_the_chosen_times():
    days = np.r_[np.arange(1, 100) * 10, 2500, np.full(84, 3000)]
    table = pd.DataFrame({"site": np.arange(184) % 3, "time": days, "event": days < 3000})
    tables = publish(table, survival=CURVES | {"interval": 10, "horizon": 3000, "times": [365, 380, 900]})
    curve = tables["survival"].set_index("time").estimate
    assert curve[curve <= 0.5].index[0] == tables["survival_groups"]["median"][0] == 920
    np.testing.assert_allclose(tables["survival_times"].estimate, [curve[365], np.nan, curve[900]])
    assert curve[365] == round((days > 365).mean(), 4)
    assert not (tables["survival_at_risk"].time % 10).any()


def test_median_follow_up_is_that_of_the_reverse_curve():
    groups = [PATIENTS, *(rows for _, rows in PATIENTS.groupby("smoker"))]
    medians = publish(PATIENTS, survival=CURVES | {"groups": "smoker"})["follow_up"]["median"]
    assert [*medians] == [SurvfuncRight(rows.time, ~rows.event).quantile(0.5) for rows in groups]


def test_agreed_counts_are_exact_unless_they_would_give_away_a_small_one():
    table = PATIENTS.assign(rare=PATIENTS.index < 3, age=PATIENTS.age.mask(PATIENTS.index > 598))
    settings = {"outcome": "ill", "cohort": {}, "survival": CURVES | {"formula": "age"}}
    tables = publish(table, exact_counts=True, complete_cases=True, **settings)
    counts = tables["cohort"].query("group == 'all'").set_index(["variable", "level"]).n.to_dict()
    assert counts["rows", ""] == tables["survival_groups"].nobs[0] == tables["cox_counts"].nobs[0] == 599
    assert counts["smoker", "yes"] == table.dropna().smoker.sum()
    assert counts["rare", "no"] == 595
    np.testing.assert_equal([*tables["flow"]["n.rows"][:3]], [600, np.nan, 599])


def test_the_methods_name_each_models_terms_and_repeat_nothing():
    models = {"family": "logistic", "models": {"plain": "smoker", "full": "event ~ smoker + rcs(age, [50, 60, 70])"}}
    (text,) = prepare_publication(analyze(PATIENTS, outcome="ill", cohort=None, regression=models)).appendix["Methods"]
    assert "knots at 50, 60 and 70" in text
    assert text.count("complete cases") == text.count("Apparent performance") == 1
