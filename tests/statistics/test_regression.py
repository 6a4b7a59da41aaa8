import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import roc_auc_score

from swarmp2p.core.errors import ConfigError
from tests.statistics.model_sites import errors, estimates, regress, simulate_patients

PREDICTORS = ["age", "stage", "smoker"]
FAMILIES = {"logistic": ("ill", sm.Logit), "linear": ("pressure", sm.OLS), "poisson": ("visits", sm.Poisson)}


@pytest.fixture
def table():
    return simulate_patients()


def pooled_design(table, *, site_effects=False):
    sites = [table.site == site for site in (1, 2) if site_effects]
    columns = [np.ones(len(table)), table.age, table.stage == "II", table.stage == "III", table.smoker, *sites]
    return np.column_stack(columns).astype(float)


def fit_pooled(table, family, **options):
    outcome, model = FAMILIES[family]
    quiet = {} if family == "linear" else {"disp": 0}
    return model(table[outcome].to_numpy(float), pooled_design(table, **options)).fit(**quiet)


def warning_texts(result):
    return " ".join(warning.text for warning in result.warnings)


@pytest.mark.integration
@pytest.mark.parametrize("site_effects", [False, True])
@pytest.mark.parametrize("family", FAMILIES)
def test_a_regression_equals_that_of_the_pooled_complete_rows(table, family, site_effects):
    table.loc[:6, "age"] = np.nan
    table.loc[5:9, "stage"] = np.nan
    result = regress(table, family, FAMILIES[family][0], PREDICTORS, site_effects=site_effects)
    pooled = fit_pooled(table.dropna(), family, site_effects=site_effects)
    np.testing.assert_allclose(estimates(result.coefficients), pooled.params, rtol=1e-7)
    np.testing.assert_allclose(errors(result.coefficients), pooled.bse, rtol=1e-7)
    np.testing.assert_allclose([item.estimate[1:] for item in result.coefficients], pooled.conf_int(), rtol=1e-6)
    np.testing.assert_allclose([item.p_value for item in result.coefficients], pooled.pvalues, atol=1e-7)
    assert (result.size.rows, result.excluded_rows, result.warnings) == (590, 10, ())
    assert [str(item.term) for item in result.coefficients[2:5]] == [
        "stage=II vs I",
        "stage=III vs I",
        "smoker=yes vs no",
    ]


def test_the_result_has_the_sizes_of_categories_and_sites(table):
    result = regress(table, "logistic", "ill", PREDICTORS, site_effects=True)
    assert result.category_sizes["stage"] == {
        key: (len(rows), rows.ill.sum()) for key, rows in table.groupby("stage", observed=True)
    }
    assert [*result.site_sizes] == [(len(rows), rows.ill.sum()) for _, rows in table.groupby("site")]


@pytest.mark.integration
@pytest.mark.parametrize(("factor", "offset"), [(1e-12, 0), (1e12, 0), (1, 1e7)])
def test_the_unit_of_a_predictor_does_not_matter(table, factor, offset):
    plain = regress(table, "logistic", "ill", PREDICTORS).coefficients[1]
    scaled = regress(table.assign(age=table.age * factor + offset), "logistic", "ill", PREDICTORS).coefficients[1]
    assert np.array(scaled.estimate) * factor == pytest.approx(plain.estimate, rel=1e-6)


def test_a_poisson_fit_recovers_from_a_step_that_overflows(table):
    table["smoker"] = np.arange(len(table)) < 2
    table.loc[:1, "visits"] = 10**7
    result = regress(table, "poisson", "visits", ["smoker"])
    assert result.coefficients[1].ratio.value == pytest.approx(1e7 / table.visits[2:].mean(), rel=1e-7)


def test_ridge_penalizes_standardized_predictors_and_gives_no_intervals(table):
    result, x = regress(table, "logistic", "ill", PREDICTORS, ridge=30), pooled_design(table)[:, 1:]
    scale = x.std(axis=0, ddof=1)
    pooled = LogisticRegression(alpha=30, solver="newton-cholesky", tol=1e-12).fit(x / scale, table.ill)
    np.testing.assert_allclose(
        estimates(result.coefficients), [*pooled.intercept_, *pooled.coef_[0] / scale], rtol=1e-7
    )
    assert {(item.estimate.low, item.standard_error, item.p_value) for item in result.coefficients} == {(None,) * 3}


def test_performance_matches_the_pooled_predictions(table):
    result = regress(table, "logistic", "ill", PREDICTORS, threshold=0.3, subgroups=["smoker"], leave_one_site_out=True)
    risks = fit_pooled(table, "logistic").predict()
    held_out = fit_pooled(table[table.site != 1], "logistic").predict(pooled_design(table))
    for performance, predicted, rows, resolution in (
        (result.performance, risks, table.site >= 0, 1e-3),
        (result.subgroups["smoker"]["yes"], risks, table.smoker, 1e-3),
        (result.held_out[1], held_out, table.site == 1, 1e-8),
    ):
        y, risk = table.ill[rows].to_numpy(), predicted[rows]
        values = {name: estimate.value for name, estimate in performance.metrics.items()}
        assert values.pop("AUC") == pytest.approx(roc_auc_score(y, risk), abs=resolution)
        assert values == pytest.approx(
            {
                "Brier": np.mean((y - risk) ** 2),
                "observed/expected": y.sum() / risk.sum(),
                "sensitivity": np.mean(risk[y] >= 0.3),
                "specificity": np.mean(risk[~y] < 0.3),
                "PPV": y[risk >= 0.3].mean(),
                "NPV": 1 - y[risk < 0.3].mean(),
            }
        )


def test_the_pooled_auc_resolves_rare_risks():
    table = simulate_patients(40_000)
    table["ill"] = np.random.default_rng(1).random(len(table)) < 0.001 * np.exp(0.05 * (table.age - 60))
    auc = regress(table, "logistic", "ill", ["age"]).performance.metrics["AUC"]
    assert auc.value == pytest.approx(roc_auc_score(table.ill, table.age), abs=5e-4)


@pytest.mark.parametrize("direction", [1, -1])
def test_the_pooled_auc_resolves_the_risks_of_a_skewed_predictor(table, direction):
    rng = np.random.default_rng(1)
    table["marker"] = rng.lognormal(0, 4, len(table))
    table["ill"] = rng.logistic(size=len(table)) < direction * (table.marker - 2)
    auc = regress(table, "logistic", "ill", ["marker"]).performance.metrics["AUC"]
    assert auc.value == pytest.approx(roc_auc_score(table.ill, direction * table.marker), abs=0.003)


@pytest.mark.parametrize("family", FAMILIES)
def test_a_site_with_another_outcome_level_gets_a_calibration_warning(family):
    table = simulate_patients(1500)
    table.loc[table.site == 2, "age"] -= 25
    result = regress(table, family, FAMILIES[family][0], PREDICTORS, leave_one_site_out=True)
    assert any(
        item.site == 2 and "badly calibrated" in item.text and "too low" in item.text for item in result.warnings
    )


def test_overdispersed_counts_get_a_warning(table):
    assert "overdispersed" in warning_texts(
        regress(table.assign(visits=3 * table.visits), "poisson", "visits", PREDICTORS)
    )


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["complete", "quasi", "category"])
def test_separation_names_the_column_and_ridge_resolves_it(table, kind):
    noise = np.random.default_rng(0).random(len(table))
    table["marker"] = {
        "complete": table.ill + noise / 2,
        "quasi": table.ill * (noise < 0.1) * noise,
        "category": table.ill & (noise < 0.1),
    }[kind]
    with pytest.raises(ConfigError, match=r"no finite estimate for 'marker',.*ridge = 1"):
        regress(table, "logistic", "ill", [*PREDICTORS, "marker"])
    assert regress(table, "logistic", "ill", [*PREDICTORS, "marker"], ridge=1).coefficients[-1].estimate.value > 0


def test_a_predictor_of_zero_counts_is_named(table):
    table["marker"] = (table.visits == 0) * table.age
    with pytest.raises(ConfigError, match="no finite estimate for 'marker',"):
        regress(table, "poisson", "visits", [*PREDICTORS, "marker"])


@pytest.mark.parametrize("kind", ["constant", "collinear", "site"])
def test_a_redundant_column_is_dropped_with_a_warning(table, kind):
    table["extra"] = {"constant": 0.1, "collinear": 12 * table.age - table.smoker, "site": table.site**2}[kind]
    result = regress(table, "logistic", "ill", [*PREDICTORS, "extra"], site_effects=True)
    assert [warning.column for warning in result.warnings] == ["extra"]
    assert result.coefficients[5].estimate is None
    others = result.coefficients[:5] + result.coefficients[6:]
    np.testing.assert_allclose(errors(others), fit_pooled(table, "logistic", site_effects=True).bse, rtol=1e-7)


def test_ridge_gives_no_coefficient_to_a_predictor_that_the_site_effects_determine(table):
    result = regress(table.assign(beds=table.site**2), "logistic", "ill", ["age", "beds"], site_effects=True, ridge=1)
    assert [str(item.term) for item in result.coefficients if item.estimate is None] == ["beds"]
    assert [warning.column for warning in result.warnings] == ["beds"]


@pytest.mark.integration
@pytest.mark.parametrize("ridge", [0, 2])
@pytest.mark.parametrize("categories", [["0", "I", "II", "III"], ["I", "0", "II", "III"]])
def test_an_empty_category_has_no_coefficient_and_is_never_the_reference(table, categories, ridge):
    expected = regress(table, "logistic", "ill", ["stage"], ridge=ridge).coefficients
    result = regress(
        table.assign(stage=table.stage.cat.set_categories(categories)), "logistic", "ill", ["stage"], ridge=ridge
    )
    intercept, empty, *others = result.coefficients
    assert (empty.term.category, empty.estimate) == ("0", None)
    assert [item.term for item in others] == [item.term for item in expected[1:]]
    np.testing.assert_allclose(estimates([intercept, *others]), estimates(expected))
    assert [warning.column for warning in result.warnings] == ["stage"]


def test_a_site_without_events_is_pointed_out(table):
    table.loc[table.site == 1, "ill"] = False
    with pytest.raises(ConfigError, match="'ill' does not vary at one or more sites"):
        regress(table, "logistic", "ill", PREDICTORS, site_effects=True)
    result = regress(table, "logistic", "ill", PREDICTORS, leave_one_site_out=True)
    assert "AUC" not in result.held_out[1].metrics
    assert "At least one site has no events" in warning_texts(result)
    assert any(warning.site == 1 and "no AUC" in warning.text for warning in result.warnings)


def test_a_fit_that_needs_the_held_out_site_fails_alone(table):
    table.loc[(table.site != 0) & table.smoker, "ill"] = True
    table.loc[(table.site != 2) & (table.stage == "III"), "stage"] = "II"
    result = regress(table, "logistic", "ill", PREDICTORS, leave_one_site_out=True)
    assert [item is None for item in result.held_out] == [True, False, False]
    assert any(warning.site == 0 and "no validation" in warning.text for warning in result.warnings)
    assert any(warning.site == 2 and warning.column == "stage" for warning in result.warnings)
    np.testing.assert_allclose(estimates(result.coefficients), fit_pooled(table, "logistic").params, rtol=1e-7)


@pytest.mark.parametrize(
    ("change", "arguments", "options", "message"),
    [
        (lambda t: t[:12], ("logistic", "ill", ["age"]), {}, "fewer than 5 complete rows"),
        (lambda t: t.assign(age=t.age.where(t.site > 0)), ("logistic", "ill", PREDICTORS), {}, "'age' has no values"),
        (
            lambda t: t[:18],
            ("linear", "pressure", PREDICTORS),
            {"site_effects": True},
            "7 parameters needs at least 21",
        ),
        (
            lambda t: t[:40],
            ("linear", "pressure", PREDICTORS),
            {"leave_one_site_out": True},
            "15 complete rows at each",
        ),
        (lambda t: t.assign(ill=False), ("logistic", "ill", ["age"]), {}, "'ill' has the same value"),
        (lambda t: t.assign(pressure=0.1), ("linear", "pressure", ["age"]), {}, "'pressure' has the same value"),
        (lambda t: t.assign(age=1e30), ("linear", "pressure", ["age"]), {}, "'age' has values that are too large"),
        (lambda t: t.assign(note="text"), ("linear", "pressure", ["note"]), {}, "'note' is neither numeric"),
        (pd.DataFrame, ("poisson", "pressure", ["age"]), {}, "'pressure' of a Poisson regression must be a count"),
        (pd.DataFrame, ("logistic", "visits", ["age"]), {}, "'visits'.*other values than 0 and 1"),
        (pd.DataFrame, ("logistic", "stage", ["age"]), {}, "'stage'.*must be binary"),
        (pd.DataFrame, ("linear", "stage", ["age"]), {}, "'stage'.*must be numeric"),
        (pd.DataFrame, ("logistic", "ill", ["ill"]), {}, "'ill', which the model already uses"),
        (pd.DataFrame, ("logistic", "ill", ["age"]), {"subgroups": ["age"]}, "'age', which has no categories"),
        (pd.DataFrame, ("logistic", "ill", ["age"]), {"site_effects": True, "leave_one_site_out": True}, "combined"),
    ],
)
def test_unsuitable_data_and_settings_are_refused(table, change, arguments, options, message):
    with pytest.raises(ConfigError, match=message):
        regress(change(table), *arguments, **options)
