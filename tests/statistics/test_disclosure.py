"""No small count follows from a report and its exports."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

from swarmp2p.statistics.analyses import cohort
from swarmp2p.statistics.report import suppression
from swarmp2p.statistics.report.report import render_report
from swarmp2p.statistics.report.text import format_results
from tests.statistics.disclosure_support import SMALL_STUDIES, recover
from tests.statistics.model_sites import simulate_patients
from tests.statistics.reconstruction import Reconstruction, solve_for_group_counts, solve_for_shared_rows
from tests.statistics.report_cases import (
    HEART_MODEL,
    analyze,
    analyze_rare_categories,
    describe,
    read_heart,
    simulate_rare_categories,
    simulate_small_study,
)
from tests.statistics.report_outputs import (
    assert_page_and_text_add_nothing,
    list_numbers_in_prose,
    read_tables,
)

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def rare():
    table = simulate_rare_categories(0)
    return table, analyze_rare_categories(table)


def test_no_small_count_of_the_heart_data_can_be_recovered():
    table = read_heart()
    assert recover(table, analyze(table, outcome="ill", regression=HEART_MODEL)) == []


def test_no_small_count_of_rare_categories_can_be_recovered(rare):
    assert recover(*rare, redraw=True) == []


@pytest.mark.parametrize("name", SMALL_STUDIES)
def test_no_small_count_follows_from_the_intervals_of_a_small_study(name):
    family, options, _ = SMALL_STUDIES[name]
    assert recover(*simulate_small_study(family, **options), min_targets=1, redraw=family == "linear") == []


def test_counts_are_recovered_without_complementary_suppression(rare, monkeypatch):
    def hide_small_cells_only(cells, row_totals, column_totals, min_count):
        return np.isnan(cells) | ((cells > 0) & (cells < min_count))

    monkeypatch.setattr(suppression, "choose_hidden_cells", hide_small_cells_only)
    monkeypatch.setattr(
        cohort, "_encode_large_counts", lambda counts, limit: (counts + 1) * ((counts == 0) | (counts >= limit))
    )
    table, results = rare
    results = replace(results, cohort=describe(table, outcome="ill"))
    recovered = Reconstruction(table, results, render_report(results)).find_recovered()
    assert any("site" in where and "used" not in where for where, _ in recovered)


def test_every_hidden_cell_of_a_random_table_could_be_large():
    rng, checked = np.random.default_rng(0), 0
    for _ in range(500):
        cells = rng.choice([0, 1, 4, 9, 10, 15, 60], rng.integers(2, 6, 2)).astype(float)
        if suppression.has_small([*cells.sum(0), *cells.sum(1)], 10):
            continue
        hidden = suppression.choose_hidden_cells(cells, cells.sum(1), cells.sum(0), 10)
        assert not suppression.has_small(cells[~hidden], 10)
        rows, columns = (cells * hidden).sum(1, keepdims=True), (cells * hidden).sum(0, keepdims=True)
        upper, lower = np.minimum(rows, columns), np.maximum(rows + columns - rows.sum(), 0)
        assert ((upper >= 10) & (lower < upper))[hidden].all()
        checked += hidden.any()
    assert checked > 100


def expand(counts, columns):
    """Return a table of three sites that has each combination of values as often as `counts` says."""
    table = pd.DataFrame([values for values, count in counts.items() for _ in range(count)], columns=columns)
    return table.assign(site=np.arange(len(table)) % 3)


def fit_alone(table, family, outcome, predictors, **options):
    model = {"family": family, "predictors": predictors, **options}
    return analyze(table, outcome=outcome, cohort=None, regression=model)


def forget(results, **bounds):
    return replace(results, regression=replace(results.regression, **bounds))


@pytest.mark.parametrize("family", ["logistic", "poisson"])
@pytest.mark.parametrize("low", [0.0, 1.0])
def test_the_coefficients_of_a_numeric_indicator_do_not_give_its_small_count(family, low):
    table = expand({(low, 1.0): 40, (low, 0.0): 70, (low + 1, 1.0): 4, (low + 1, 0.0): 25}, ["implant", "ill"])
    results = fit_alone(table, family, "ill", ["implant"])
    assert results.regression.two_valued == {"implant": 4, "ill": 44}
    assert solve_for_group_counts(render_report(results), family) is None
    if not low:
        assert solve_for_group_counts(render_report(forget(results, two_valued={})), family)[1][0] == 4


def test_a_table_of_large_counts_keeps_its_odds_ratio():
    table = expand({(0.0, 1.0): 30, (0.0, 0.0): 40, (1.0, 1.0): 10, (1.0, 0.0): 12}, ["implant", "ill"])
    files = render_report(fit_alone(table, "logistic", "ill", ["implant"]))
    assert solve_for_group_counts(files, "logistic") == [[30, 40], [10, 12]]


@pytest.mark.parametrize("ridge", [0.0, 5.0])
@pytest.mark.parametrize(("family", "outcome"), [("logistic", "ill"), ("linear", "pressure"), ("poisson", "visits")])
def test_only_the_rare_numeric_indicator_is_suppressed_without_a_cohort_table(family, outcome, ridge):
    table = simulate_patients().astype({"smoker": float}).assign(implant=(np.arange(600) % 70 == 1) * 1.0)
    shared = {"predictors": ["age", "smoker", "implant"], "ridge": ridge}
    survival = {"time": "time", "event": "event", "interval": 1, "horizon": 12, **shared}
    results = analyze(table, outcome=outcome, cohort=None, regression={"family": family, **shared}, survival=survival)
    events = (table.event & (table.time <= 12)).groupby(table.smoker).sum()
    assert 10 <= results.survival.cox.two_valued["smoker"] <= events.min()
    assert results.regression.two_valued["smoker"] <= (
        pd.crosstab(table.smoker, table.ill if family == "logistic" else 0).min(axis=None)
    )
    lines = [line.split() for line in format_results(results).splitlines() if ", per unit" in line]
    assert [line[0] for line in lines if "*" in line] == ["implant,"] * 2


def test_the_standard_errors_of_two_predictors_do_not_give_a_small_cell_of_their_table():
    table = expand({(False, False): 40, (True, False): 30, (False, True): 25, (True, True): 3}, ["a", "b"])
    table["pressure"] = np.random.default_rng(0).normal(120, 10, len(table))
    results = fit_alone(table, "linear", "pressure", ["a", "b"])
    unprotected = solve_for_shared_rows(render_report(forget(results, smallest_cells={})), 98, 33, 28)
    assert 3 in unprotected
    assert max(unprotected) < 10
    assert len(solve_for_shared_rows(render_report(results), 98, 33, 28)) == 27


@pytest.mark.parametrize(("family", "outcome"), [("logistic", "ill"), ("linear", "pressure"), ("poisson", "visits")])
def test_the_smallest_cell_of_two_predictors_follows_from_the_totals(family, outcome):
    table = simulate_patients()
    results = fit_alone(table, family, outcome, ["stage", "smoker"], subgroups=["stage"])
    assert results.regression.smallest_cells == {
        ("stage", "smoker"): pd.crosstab(table.stage, table.smoker).min(axis=None)
    }
    tables = read_tables(render_report(results))
    assert not any("*" in row for row in tables["regression_coefficients"])
    # A subgroup's AUC and Brier score would give its events by smoking.
    assert ("subgroups_1" in tables) == (family != "logistic")


@pytest.mark.parametrize(("family", "outcome"), [("linear", "pressure"), ("poisson", "visits")])
def test_the_rows_of_a_rare_subgroup_do_not_follow_from_other_families(family, outcome):
    table = simulate_patients()
    table["stage"] = table["stage"].cat.add_categories("IV").mask(table.index < 4, "IV")
    results = fit_alone(table, family, outcome, ["age", "stage"], subgroups=["stage"])
    files = render_report(results)
    assert_page_and_text_add_nothing(files, format_results(results))
    assert [row[1] for row in read_tables(files)["subgroups_1"][1:]] == ["*"] * 4
    assert list_numbers_in_prose(files, format_results(results)) <= {
        "1",
        "3",
        "9",
        "10",
        "95",
        f"{results.regression.dispersion:.1f}",
    }


def test_a_linear_model_does_not_give_the_count_of_a_rare_binary_outcome():
    table = simulate_patients().assign(ill=(np.arange(600) < 5) * 1.0)
    assert "regression_coefficients.csv" not in render_report(fit_alone(table, "linear", "ill", ["age"]))
