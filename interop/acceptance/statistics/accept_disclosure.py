"""No small count follows from the reports on many data sets and models."""

import pytest

from swarmp2p.apps.statistics.published_counts import PublishedCounts
from tests.statistics.report_cases import (
    HEART_MODEL,
    analyze,
    analyze_rare_categories,
    read_heart,
    simulate_rare_categories,
)
from tests.statistics.test_disclosure import recover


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
    assert recover(table, results) == []


def test_counts_are_recovered_if_the_models_ignore_the_cohort_table(monkeypatch):
    monkeypatch.setattr(PublishedCounts, "admit", lambda *_: True)
    table = read_heart()
    assert recover(table, analyze(table, outcome="ill", regression=HEART_MODEL | {"predictors": ("age", "sex", "cp")}))
