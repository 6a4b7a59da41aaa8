"""Runs the built-in models on the parts of a data frame, and simulates such data."""

import numpy as np
import pandas as pd
from scipy.special import expit

from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition, DataDictionary
from swarmp2p.statistics.analyses.analysis import AnalysisPlan, SiteData, run_in_process
from swarmp2p.statistics.analyses.regression import RegressionAnalysis
from swarmp2p.statistics.analyses.settings import AnalysisSettings
from swarmp2p.statistics.analyses.survival import SurvivalAnalysis

TOLERANCE = 1e-6
"""The largest relative difference from a reference value."""


def define(name, dtype):
    if isinstance(dtype, pd.CategoricalDtype):
        return ColumnDefinition(name, "string", categories=tuple(dtype.categories))
    return ColumnDefinition(name, {"b": "boolean", "O": "string"}.get(dtype.kind, "number"))


def prepare(table, **settings):
    """Return the plan and the sites for a table whose column `site` holds each row's site index."""
    dictionary = DataDictionary(tuple(define(name, dtype) for name, dtype in table.dtypes.items()))
    sites = [SiteData(rows, index, 5, False) for index, (_, rows) in enumerate(table.groupby("site"))]
    return AnalysisPlan(AnalysisSettings(**settings), dictionary, len(sites)), sites


def regress(table, family, outcome, predictors, **options):
    regression = {"family": family, "predictors": predictors, **options}
    plan, sites = prepare(table, outcome=outcome, regression=regression)
    return run_in_process(RegressionAnalysis(plan), sites)


def analyze_survival(table, **options):
    plan, sites = prepare(table, survival={"time": "time", "event": "event", **options})
    return run_in_process(SurvivalAnalysis(plan), sites)


def simulate_patients(rows=600, sites=3, seed=0):
    rng = np.random.default_rng(seed)
    age, stage, smoker = rng.normal(60, 10, rows), rng.integers(3, size=rows), rng.random(rows) < 0.4
    score = 0.05 * (age - 60) + 0.4 * stage + 0.5 * smoker - 1
    dies, lost = rng.exponential(10 / np.exp(score)), rng.uniform(5, 40, rows)
    return pd.DataFrame(
        {
            "site": np.arange(rows) % sites,
            "age": age,
            "stage": pd.Categorical.from_codes(stage, ["I", "II", "III"]),
            "smoker": smoker,
            "ill": rng.random(rows) < expit(score),
            "pressure": 120 + 10 * score + rng.normal(0, 8, rows),
            "visits": rng.poisson(5 * np.exp(score)),
            "time": np.ceil(np.minimum(dies, lost)),
            "event": dies <= lost,
        }
    )


def estimates(coefficients):
    return np.array([item.estimate.value for item in coefficients])


def errors(coefficients):
    return np.array([item.standard_error for item in coefficients])


def assert_agree(what, ours, theirs):
    np.testing.assert_allclose(ours, theirs, rtol=TOLERANCE, atol=1e-12)
    print(f"{what}: largest relative difference {np.nanmax(np.abs(np.divide(ours, theirs) - 1)):.0e}")
