"""Compares the built-in regressions and survival analyses with statsmodels, scikit-learn and R on pooled public data."""

import subprocess
from functools import cache
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm
from scipy.special import logit
from sklearn import linear_model, metrics
from statsmodels.stats.proportion import proportion_confint

import swarmp2p
from tests.statistics.model_sites import TOLERANCE, analyze_survival, assert_agree, errors, estimates, regress

ROOT = Path(__file__).parents[3]
AUC_RESOLUTION = 1e-3
RISK_RESOLUTION = 0.005
RIDGE, THRESHOLD, INTERVAL, HORIZON = 5.0, 0.4, 30, 1000
MODELS = [
    ("logistic", "heart", "ill", ["age", "sex", "cp", "thalch", "exang", "oldpeak"], "sex"),
    ("logistic", "fair", "any_affair", ["rate_marriage", "age", "yrs_married", "religious"], "religious"),
    ("logistic", "anes96", "vote", ["selfLR", "age", "income", "college"], "college"),
    ("linear", "heart", "thalch", ["age", "sex", "cp", "exang"], "cp"),
    ("linear", "fair", "rate_marriage", ["age", "yrs_married", "children", "religious"], "religious"),
    ("linear", "anes96", "selfLR", ["PID", "age", "income", "college"], "college"),
    ("poisson", "heart", "severity", ["age", "sex", "cp", "oldpeak"], "sex"),
    ("poisson", "randhie", "mdvis", ["lncoins", "idp", "lpi", "physlm", "disea", "hlthg"], "idp"),
    ("poisson", "anes96", "TVnews", ["age", "income", "college"], "college"),
]
each_model = pytest.mark.parametrize(
    ("family", "name", "outcome", "predictors", "subgroup"), MODELS, ids=[f"{item[0]}-{item[1]}" for item in MODELS]
)
each_survival_table = pytest.mark.parametrize("name", ["lung", "veteran", "colon"])


@cache
def load(name):
    if name == "heart":
        table = swarmp2p.read_table(ROOT / "examples/heart/heart.csv", ROOT / "examples/heart/data.toml")
        table["exang"] = table.exang.map({0: "no", 1: "yes"}).astype(pd.CategoricalDtype(["no", "yes"]))
        return table.assign(site=pd.factorize(table.hospital)[0], ill=table.num != "0", severity=table.num.cat.codes)
    table = getattr(sm.datasets, name).load_pandas().data
    if name == "fair":
        religious = table.religious.astype(str).astype("category")
        return table.assign(site=table.occupation.astype(int) - 1, any_affair=table.affairs > 0, religious=religious)
    if name == "anes96":
        return table.assign(site=pd.qcut(table.popul, 4, labels=False), college=table.educ > 4)
    return table.assign(site=np.arange(len(table)) * 5 // len(table), idp=table.idp == 1)


def pooled_rows(name, outcome, predictors, *, site_effects=False):
    rows = load(name).dropna(subset=[outcome, *predictors])
    blocks = [pd.get_dummies(rows[[column]], drop_first=True) for column in predictors]
    blocks += [pd.get_dummies(rows.site, drop_first=True)] if site_effects else []
    return rows, np.column_stack([np.ones(len(rows)), *blocks]).astype(float), rows[outcome].to_numpy(float)


def fit_pooled(family, x, y):
    if family == "linear":
        return sm.OLS(y, x).fit()
    return {"logistic": sm.Logit, "poisson": sm.Poisson}[family](y, x).fit(disp=0, tol=1e-12, maxiter=100)


def assert_performance(family, performance, y, predicted, *, exact_auc):
    values = {name: estimate.value for name, estimate in performance.metrics.items()}
    if family == "logistic":
        difference = abs(values.pop("AUC") - metrics.roc_auc_score(y, predicted.round(12)))
        print(f"{'exact' if exact_auc else 'binned'} AUC of {len(y)} rows: difference {difference:.0e}")
        assert difference < (TOLERANCE if exact_auc else AUC_RESOLUTION)
        (tn, fp), (fn, tp) = metrics.confusion_matrix(y, predicted >= THRESHOLD)
        assert performance.confusion == (tp, fp, fn, tn)
        expected = {"Brier": metrics.brier_score_loss(y, predicted)}
        for name, hits, misses in (("sensitivity", tp, fn), ("specificity", tn, fp), ("PPV", tp, fp), ("NPV", tn, fn)):
            if hits + misses:
                expected[name] = hits / (hits + misses)
                interval = proportion_confint(hits, hits + misses, method="wilson")
                assert performance.metrics[name][1:] == pytest.approx(interval, abs=1e-9)
        totals, edges = performance.calibration, np.linspace(0, 1, 11)
        for ours, weights in ((totals.cases, None), (totals.events, y)):
            np.testing.assert_allclose(ours, np.histogram(predicted, edges, weights=weights)[0], rtol=TOLERANCE)
        # The sums of risks follow from counts and the total. A held-out site has only these ten bins.
        cases, exact = np.array(totals.cases), np.histogram(predicted, edges, weights=predicted)[0]
        if exact_auc:
            position = (exact.sum() - cases @ edges[:-1]) / len(y)
            np.testing.assert_allclose(totals.risks, cases * (edges[:-1] + position), rtol=TOLERANCE)
        else:
            assert (abs(totals.risks - exact) <= RISK_RESOLUTION * cases).all()
    else:
        expected = {
            "RMSE": metrics.root_mean_squared_error(y, predicted),
            "MAE": metrics.mean_absolute_error(y, predicted),
        }
    if family == "linear":
        expected["R²"] = metrics.r2_score(y, predicted)
    else:
        expected["observed/expected"] = y.sum() / predicted.sum()
    assert values == pytest.approx(expected, rel=TOLERANCE)


@each_model
@pytest.mark.parametrize("site_effects", [False, True])
def test_coefficients_agree_with_statsmodels(family, name, outcome, predictors, subgroup, site_effects):
    options = {"site_effects": site_effects, "subgroups": [subgroup], "threshold": THRESHOLD}
    result = regress(load(name), family, outcome, predictors, **options)
    rows, x, y = pooled_rows(name, outcome, predictors, site_effects=site_effects)
    pooled = fit_pooled(family, x, y)
    assert (result.size.rows, result.excluded_rows) == (len(rows), len(load(name)) - len(rows))
    assert_agree("coefficients", estimates(result.coefficients), pooled.params)
    assert_agree("standard errors", errors(result.coefficients), pooled.bse)
    np.testing.assert_allclose([item.estimate[1:] for item in result.coefficients], pooled.conf_int(), atol=TOLERANCE)
    np.testing.assert_allclose([item.p_value for item in result.coefficients], pooled.pvalues, atol=TOLERANCE)
    distribution = {"logistic": sm.families.Binomial, "linear": sm.families.Gaussian, "poisson": sm.families.Poisson}
    glm = sm.GLM(y, x, distribution[family]()).fit(start_params=pooled.params)
    assert result.deviance == pytest.approx(glm.deviance, rel=TOLERANCE)
    if family != "logistic":
        assert result.dispersion == pytest.approx(glm.pearson_chi2 / glm.df_resid, rel=TOLERANCE)
    assert_performance(family, result.performance, y, pooled.predict(), exact_auc=False)
    labels = rows[subgroup].map({False: "no", True: "yes"}) if rows[subgroup].dtype == bool else rows[subgroup]
    assert {*result.subgroups[subgroup]} == {*labels}
    for category, performance in result.subgroups[subgroup].items():
        selected = (labels == category).to_numpy()
        assert_performance(family, performance, y[selected], pooled.predict()[selected], exact_auc=False)


@each_model
def test_leave_one_site_out_agrees_with_statsmodels(family, name, outcome, predictors, subgroup):
    result = regress(load(name), family, outcome, predictors, leave_one_site_out=True, threshold=THRESHOLD)
    rows, x, y = pooled_rows(name, outcome, predictors)
    assert_agree("coefficients", estimates(result.coefficients), fit_pooled(family, x, y).params)
    assert len(result.held_out) == rows.site.nunique()
    for site, performance in enumerate(result.held_out):
        own = (rows.site == site).to_numpy()
        assert_performance(
            family, performance, y[own], fit_pooled(family, x[~own], y[~own]).predict(x[own]), exact_auc=True
        )


@each_model
@pytest.mark.parametrize("site_effects", [False, True])
def test_ridge_agrees_with_scikit_learn(family, name, outcome, predictors, subgroup, site_effects):
    result = regress(load(name), family, outcome, predictors, ridge=RIDGE, site_effects=site_effects)
    _, x, y = pooled_rows(name, outcome, predictors, site_effects=site_effects)
    # scikit-learn penalizes all columns. Stretching a site's indicator by 1e5 reduces its penalty by 1e10.
    scale = np.where([item.term.site is None for item in result.coefficients], x.std(axis=0, ddof=1), 1e-5)[1:]
    pooled = {
        "logistic": linear_model.LogisticRegression(alpha=RIDGE, solver="newton-cholesky", tol=1e-10),
        "linear": linear_model.Ridge(RIDGE, solver="svd"),
        "poisson": linear_model.PoissonRegressor(alpha=RIDGE / len(y), solver="newton-cholesky", tol=1e-10),
    }[family].fit(x[:, 1:] / scale, y)
    assert_agree("ridge", estimates(result.coefficients), np.r_[pooled.intercept_, pooled.coef_.ravel() / scale])


@pytest.fixture(scope="module")
def from_r(tmp_path_factory):
    directory, script = tmp_path_factory.mktemp("r"), Path(__file__).with_name("survival_reference.R")
    subprocess.run([ROOT / ".tools/bin/Rscript", script, directory, *map(str, (INTERVAL, HORIZON, RIDGE))], check=True)
    return lambda name, part: pd.read_csv(directory / f"{name}.{part}.csv", dtype={"group": "category"})


@each_survival_table
def test_curves_and_log_rank_tests_agree_with_r(from_r, name):
    result = analyze_survival(from_r(name, "rows"), groups="group", interval=INTERVAL, horizon=HORIZON)
    for group, pooled in from_r(name, "curves").groupby("group"):
        curve = result.kaplan_meier.curves[group]
        ours = np.column_stack([curve.times, curve.survival, curve.standard_error, *curve.interval()])
        with np.errstate(invalid="ignore"):
            assert_agree("curve", ours[curve.events > 0], pooled.drop(columns="group").to_numpy())
    statistics = [result.kaplan_meier.log_rank.statistic, result.stratified_log_rank.statistic]
    assert_agree("log-rank tests", statistics, from_r(name, "log_rank").to_numpy()[0])


@each_survival_table
def test_cox_models_and_the_c_index_agree_with_r(from_r, name):
    models = from_r(name, "cox").groupby(["stratified", "ties", "penalized"])
    assert len(models) == 8
    for (stratified, ties, penalized), pooled in models:
        options = {"stratified": bool(stratified), "ties": ties, "ridge": RIDGE * penalized}
        cox = analyze_survival(
            from_r(name, "rows"), predictors=["group", "age", "x"], interval=INTERVAL, horizon=HORIZON, **options
        ).cox
        assert_agree("coefficients", estimates(cox.coefficients), pooled.coefficient.to_numpy())
        if not penalized:
            assert_agree("standard errors", errors(cox.coefficients), pooled.error.to_numpy())
        index, _, high = cox.concordance
        error = (logit(high) - logit(index)) * index * (1 - index) / 1.959963984540054
        assert_agree("C-index", [index, error], pooled[["concordance", "concordance_error"]].to_numpy()[0])
