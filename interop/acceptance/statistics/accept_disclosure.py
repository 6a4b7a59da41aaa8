"""No small count follows from the reports on many data sets and models."""

import pandas as pd
import pytest

from swarmp2p.statistics.report.coefficient_tables import describe_coefficients
from swarmp2p.statistics.report.content import format_estimate
from swarmp2p.statistics.report.published_counts import PublishedCounts
from swarmp2p.statistics.report.regression_tables import THRESHOLD_METRICS
from swarmp2p.statistics.report.report import render_report
from tests.statistics.disclosure_support import SMALL_STUDIES, recover
from tests.statistics.reconstruction import Reconstruction
from tests.statistics.report_cases import (
    HEART_MODEL,
    analyze,
    analyze_rare_categories,
    read_heart,
    simulate_rare_categories,
    simulate_small_study,
)


@pytest.mark.parametrize(
    ("predictors", "declining", "min_count"),
    [
        (("age", "sex", "cp"), (), 10),
        (("age", "restecg"), (), 10),
        (("age", "thalch", "restecg", "fbs"), (1, 2, 3), 10),
        (("age", "trestbps"), (0,), 20),
    ],
)
def test_no_small_count_of_the_heart_data_can_be_recovered(predictors, declining, min_count):
    table, model = read_heart(), HEART_MODEL | {"predictors": predictors}
    assert recover(table, analyze(table, declining, outcome="ill", regression=model, min_count=min_count)) == []


@pytest.mark.parametrize("seed", range(1, 19))
def test_no_small_count_of_rare_categories_can_be_recovered(seed):
    table = simulate_rare_categories(seed, rows=(300, 400, 900)[seed % 3], missing=(0, 2, 14, 45)[seed % 4])
    predictors = ("age", "stage", "smoker") if seed % 5 else ("stage", "smoker")
    # The ridge penalty lets the smallest tables have a model although their rare stage may predict the outcome perfectly.
    results = analyze_rare_categories(table, predictors, "stage" if seed > 12 else "smoker", ridge=float(seed % 3 == 0))
    assert recover(table, results, redraw=seed % 4 == 1) == []


@pytest.mark.parametrize(
    ("family", "outcome"), [("logistic", "ill"), ("poisson", "ill"), ("linear", "ill"), ("linear", "pressure")]
)
@pytest.mark.parametrize(
    "options", [{"rows": 150, "rare_site": True}, {"rows": 180, "rare_stage": 7}, {"rows": 66, "missing": 2}]
)
def test_no_small_count_follows_from_the_intervals_of_any_family(family, outcome, options):
    table, results = simulate_small_study(family, outcome=outcome, **options)
    assert recover(table, results, min_targets=1) == []


def test_counts_are_recovered_if_the_models_ignore_the_cohort_table(monkeypatch):
    monkeypatch.setattr(PublishedCounts, "admit", lambda *_: True)
    table = read_heart()
    assert recover(table, analyze(table, outcome="ill", regression=HEART_MODEL | {"predictors": ("age", "sex", "cp")}))


@pytest.mark.parametrize("name", SMALL_STUDIES)
def test_a_small_count_is_recovered_from_unprotected_intervals(name):
    family, options, expected = SMALL_STUDIES[name]
    table, results = simulate_small_study(family, **options)
    assert expected in Reconstruction(table, results, publish_all_intervals(results)).find_recovered()


def publish_all_intervals(results):
    """Return the CSV files with every interval, standard error and R² of the large groups, as if they revealed no counts."""
    model, files = results.regression, render_report(results)
    tables = {"subgroups_1": ("stage", model.subgroups["stage"])}
    tables["leave_one_site_out"] = "site", dict(zip(results.site_names, model.held_out, strict=True))
    names = [name for name in model.performance.metrics if name not in THRESHOLD_METRICS]

    def format_metrics(part):
        return [format_estimate(part.metrics[name], ".3f" if name in ("Brier", "RMSE") else ".2f") for name in names]

    for name, (column, parts) in tables.items():
        large = {key: part for key, part in parts.items() if part and min(x for x in part.size if x is not None) >= 10}
        rows = [
            [key, "*" if model.family == "logistic" or model.excluded_rows else part.size.rows, *format_metrics(part)]
            for key, part in large.items()
        ]
        files[f"{name}.csv"] = pd.DataFrame(rows, columns=[column, "rows", *names]).to_csv(index=False)
    files["performance.csv"] = pd.Series(format_metrics(model.performance), names).to_csv()
    if model.family == "linear":
        table = next(describe_coefficients(results, "regression", model.coefficients, None, ()))
        files["regression_coefficients.csv"] = pd.DataFrame(table.rows, columns=table.head).to_csv(index=False)
    return files
