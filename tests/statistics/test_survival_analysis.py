import numpy as np
import pandas as pd
import pytest
from statsmodels.duration.hazard_regression import PHReg
from statsmodels.duration.survfunc import SurvfuncRight, survdiff

from swarmp2p.core.errors import ConfigError
from swarmp2p.statistics.analyses.analysis import run_in_process
from swarmp2p.statistics.analyses.survival import SurvivalAnalysis
from swarmp2p.statistics.survival.concordance import concordance_index, concordance_sums
from swarmp2p.statistics.survival.follow_up_data import SiteTimeToEventData
from tests.statistics.model_sites import analyze_survival, errors, estimates, prepare, simulate_patients

GRID = {"interval": 1, "horizon": 40}


@pytest.fixture
def table():
    return simulate_patients(300)


def test_curves_and_the_stratified_log_rank_test_equal_those_of_the_pooled_rows(table):
    table.loc[:4, "stage"] = np.nan
    result, table = analyze_survival(table, groups="stage", **GRID), table.dropna()
    pooled = SurvfuncRight(*table[table.stage == "II"][["time", "event"]].to_numpy(float).T)
    curve = result.kaplan_meier.curves["II"]
    np.testing.assert_allclose(curve.survival[curve.events > 0], pooled.surv_prob)
    statistic, _ = survdiff(table.time, table.event, table.stage.cat.codes, strata=table.site)
    assert result.stratified_log_rank.statistic == pytest.approx(statistic)
    assert (result.excluded_rows, result.cox, result.warnings) == (5, None, ())


def test_the_stratified_log_rank_test_compares_only_groups_that_share_a_site(table):
    table["site"] %= 2
    table["arm"] = pd.Categorical.from_codes(2 * table.site + table.smoker, [*"ABCDE"])
    result = analyze_survival(table, groups="arm", **GRID)
    statistic = sum(survdiff(rows.time, rows.event, rows.smoker)[0] for _, rows in table.groupby("site"))
    test = result.stratified_log_rank
    assert (test.statistic, test.degrees_of_freedom) == (pytest.approx(statistic), 2)
    assert [*result.kaplan_meier.curves] == [*"ABCD"]
    assert [warning.column for warning in result.warnings] == ["arm"]


@pytest.mark.parametrize("stratified", [True, False])
def test_a_cox_model_equals_that_of_the_pooled_rows_censored_at_the_horizon(table, stratified):
    table["stage"] = table.stage.cat.set_categories(["0", "I", "II", "III"])
    result = analyze_survival(table, predictors=["stage", "age"], stratified=stratified, interval=1, horizon=20)
    x = np.column_stack([table.stage == "II", table.stage == "III", table.age])
    strata = table.site.to_numpy() if stratified else None
    pooled = PHReg(table.time.clip(upper=20), x, table.event & (table.time <= 20), strata=strata, ties="efron").fit()
    empty, *coefficients = result.cox.coefficients
    assert (empty.estimate, str(coefficients[0].term)) == (None, "stage=II vs I")
    np.testing.assert_allclose(estimates(coefficients), pooled.params, rtol=1e-9)
    np.testing.assert_allclose(errors(coefficients), pooled.bse, rtol=1e-9)
    assert 0.5 < result.cox.concordance.low < result.cox.concordance.value < result.cox.concordance.high < 1


@pytest.mark.parametrize("event_rate", [0, 0.6, 1])
def test_the_c_index_equals_a_count_of_all_pairs(event_rate):
    rng = np.random.default_rng(0)
    time, event, risk = rng.integers(12, size=90), rng.random(90) < event_rate, rng.integers(20, size=90) / 3
    found = concordance_index(concordance_sums(SiteTimeToEventData(time, event, None), risk))
    comparable = event[:, None] & ((time[:, None] < time) | ((time[:, None] == time) & ~event))
    if not event_rate:
        assert found is None
        return
    concordant = comparable * (1 + np.sign(risk[:, None] - risk)) / 2
    index = concordant.sum() / comparable.sum()
    influence = (concordant - index * comparable) / comparable.sum()
    assert found == pytest.approx((index, np.linalg.norm(influence.sum(axis=0) + influence.sum(axis=1))))


@pytest.mark.integration
@pytest.mark.parametrize("dtype", [bool, float])
def test_a_diverging_cox_model_leaves_the_curves_and_names_the_column(table, dtype):
    table["marker"] = (~table.event & table.smoker).astype(dtype)
    result = analyze_survival(table, predictors=["age", "marker"], **GRID)
    assert (result.cox, result.kaplan_meier.cases) == (None, 300)
    assert "marker" in result.warnings[0].text
    penalized = analyze_survival(table, predictors=["age", "marker"], ridge=1, **GRID).cox.coefficients[1]
    assert penalized.ratio.value < 1
    assert penalized.ratio.low is None


def test_a_site_without_events_and_a_collinear_column_get_warnings(table):
    table.loc[table.site == 1, "event"] = False
    result = analyze_survival(table.assign(months=12 * table.age), predictors=["age", "months"], **GRID)
    assert [warning.column for warning in result.warnings] == ["event", "months"]
    assert [item.estimate is None for item in result.cox.coefficients] == [False, True]


@pytest.mark.parametrize(
    ("changes", "options", "message"),
    [
        ({"time": -1.0}, {}, "'time' has negative"),
        ({"event": 2}, {}, "'event'.*other values than 0 and 1"),
        ({"age": np.nan}, {"predictors": ["age"]}, "'age' has no values"),
        ({}, {"event": "stage"}, "unclear which values of the column 'stage'"),
        ({}, {"time": "stage"}, "'stage', which holds no times"),
        ({}, {"interval": 1e-4}, "more than 10,000 time points"),
    ],
)
def test_unsuitable_data_and_settings_are_refused(table, changes, options, message):
    with pytest.raises(ConfigError, match=message):
        analyze_survival(table.assign(**changes), **GRID | options)


@pytest.mark.parametrize(("event", "no_event"), [("dead", "alive"), ("yes", "no")])
def test_the_order_of_the_outcome_categories_does_not_decide_what_the_event_is(table, event, no_event):
    coded = table.assign(event=pd.Categorical(np.where(table.event, event, no_event), [event, no_event]))
    settings = {"outcome": "event", "survival": {"time": "time", "event": "event", **GRID}}
    if event != "yes":
        with pytest.raises(ConfigError, match="unclear which values of the column 'event'"):
            SurvivalAnalysis(prepare(coded, **settings)[0])
        settings["positive"] = [event]
    plan, sites = prepare(coded, **settings)
    assert run_in_process(SurvivalAnalysis(plan), sites).kaplan_meier.events == table.event.sum()


def test_ridge_gives_no_hazard_ratio_to_a_predictor_that_is_constant_within_sites(table):
    table = table.assign(months=12 * table.age, beds=table.site**2)
    result = analyze_survival(table, predictors=["age", "months", "beds"], ridge=1, **GRID)
    assert [item.estimate is None for item in result.cox.coefficients] == [False, False, True]
    assert [warning.column for warning in result.warnings] == ["beds"]


def test_a_cox_model_without_a_varying_predictor_is_explained(table):
    result = analyze_survival(table.assign(smoker=True), predictors=["smoker"], **GRID)
    assert result.cox is None
    assert "smoker=yes vs no is constant" in result.warnings[0].text


def test_the_event_can_have_several_numeric_codes(table):
    coded = table.assign(event=1 + table.event * (1 + table.smoker))
    assert analyze_survival(coded, event_value=[2, 3], **GRID).kaplan_meier.events == table.event.sum()
