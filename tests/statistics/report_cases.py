"""Data sets and complete sets of results for the tests of the cohort table and the report."""

from functools import cache
from pathlib import Path

import numpy as np
import pandas as pd
from scipy.special import expit

import swarmp2p
from swarmp2p.ml.tabular.data_dictionary import DataDictionary
from swarmp2p.statistics.analyses.analysis import AnalysisPlan, SiteData, run_in_process
from swarmp2p.statistics.analyses.cohort import CohortAnalysis
from swarmp2p.statistics.analyses.model_format import create_analyses
from swarmp2p.statistics.analyses.results import StatisticsResults
from swarmp2p.statistics.analyses.settings import AnalysisSettings
from tests.statistics.model_sites import define

HEART = Path(__file__).parents[2] / "examples" / "heart"
HEART_MODEL = {
    "family": "logistic",
    "predictors": ("age", "sex", "cp", "thalch", "exang", "oldpeak"),
    "subgroups": ("sex", "cp"),
    "leave_one_site_out": True,
}


def read_heart():
    return _read_heart_once().copy()


@cache
def _read_heart_once():
    table = swarmp2p.read_table(HEART / "heart.csv", HEART / "data.toml")
    table["site"] = pd.factorize(table.pop("hospital"))[0]
    table["ill"] = pd.Categorical.from_codes((table.pop("num") != "0").astype(int), ["no", "yes"])
    for name in ("fbs", "exang"):
        table[name] = pd.Categorical.from_codes(table[name].fillna(-1).astype(int), ["no", "yes"])
    return table


def simulate_rare_categories(seed, rows=400, missing=3):
    rng = np.random.default_rng(seed)
    age, smoker = rng.normal(60, 10, rows).round(), rng.random(rows) < 0.3
    stage = rng.choice(4, rows, p=[0.5, 0.4, 0.08, 0.02])
    ill = rng.random(rows) < expit(0.08 * (age - 60) + 0.5 * stage + smoker - 1)
    dies, lost = rng.exponential(8 / (1 + smoker)), rng.exponential(15, rows).clip(0, 12)
    age[rng.choice(rows, missing, replace=False)] = np.nan
    return pd.DataFrame(
        {
            "site": rng.choice(4, rows, p=[0.4, 0.3, 0.2, 0.1]),
            "age": age,
            "stage": pd.Categorical.from_codes(stage, ["I", "II", "III", "IV"]),
            "smoker": pd.Categorical.from_codes(smoker.astype(int), ["no", "yes"]),
            "implant": (rng.random(rows) < 0.04).astype(float),
            "ill": pd.Categorical.from_codes(ill.astype(int), ["no", "yes"]),
            "time": np.ceil(np.minimum(dies, lost)),
            "event": dies <= lost,
        }
    )


def prepare_sites(table, declining=(), **settings):
    """Return the plan and the sites for a table whose column `site` holds each row's site index."""
    columns = tuple(define(name, dtype) for name, dtype in table.dtypes.items() if name not in ("site", "patient"))
    sites = [SiteData(rows, index, 10, index not in declining) for index, (_, rows) in enumerate(table.groupby("site"))]
    return AnalysisPlan(
        AnalysisSettings(**{"cohort": {}} | settings),
        DataDictionary(columns, patient_id="patient" * ("patient" in table)),
        len(sites),
    ), sites


def describe(table, declining=(), **settings):
    plan, sites = prepare_sites(table, declining, **settings)
    return run_in_process(CohortAnalysis(plan), sites)


def analyze(table, declining=(), **settings):
    plan, sites = prepare_sites(table, declining, **settings)
    parts = {key: run_in_process(analysis, sites) for key, analysis in create_analyses(plan).items()}
    models = {key: parts.pop(key) for key in [*parts] if ":" in key}
    names = tuple(f"site {site.index}" for site in sites)
    return StatisticsResults(plan, names, plan.settings.min_count, True, models=models, **parts)
