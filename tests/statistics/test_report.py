"""The report and the terminal text of the built-in analyses."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

from swarmp2p.statistics.report.report import write_report
from swarmp2p.statistics.report.text import format_results
from tests.statistics.model_sites import simulate_patients
from tests.statistics.report_cases import analyze, simulate_rare_categories


def find_row(text, start):
    return next(" ".join(line.split()) for line in text.splitlines() if " ".join(line.split()).startswith(start))


@pytest.mark.integration
def test_text_from_other_sites_is_escaped_and_stale_tables_are_removed(tmp_path):
    name = "=<script>$x^$\x1b[2J"
    table = simulate_patients()[["site", "stage", "ill"]]
    table["stage"] = table["stage"].cat.rename_categories({"II": name})
    results = analyze(table, outcome="ill", regression={"family": "logistic", "predictors": ["stage"]})
    results = replace(results, site_names=(name, "b", "c"), title=name, purpose=name, errors={"survival": name})
    page = write_report(results, tmp_path).read_text()
    assert "<script" not in page
    assert "@media print" in page
    assert "'=<script>" in (tmp_path / "cohort_by_site.csv").read_text()
    assert "\x1b" not in format_results(results)

    (tmp_path / "mine.csv").touch()
    write_report(replace(results, regression=None), tmp_path)
    assert {path.stem for path in tmp_path.iterdir()} == {"report", "cohort", "cohort_by_site", "tripod", "mine"}


@pytest.mark.parametrize(
    ("family", "outcome", "heading"), [("linear", "pressure", "R²"), ("poisson", "visits", "rate ratio")]
)
def test_other_families_are_reported(family, outcome, heading, tmp_path):
    model = {
        "family": family,
        "predictors": ["age", "stage"],
        "subgroups": ["smoker"],
        "leave_one_site_out": True,
    }
    results = analyze(simulate_patients(), outcome=outcome, cohort=None, regression=model)
    assert heading in write_report(results, tmp_path).read_text()
    assert pd.read_csv(tmp_path / "leave_one_site_out.csv")["rows"].tolist() == [200] * 3


def test_coefficients_and_means_that_describe_few_rows_are_suppressed():
    table = simulate_rare_categories(0).assign(dose=np.r_[np.arange(7.0), np.full(393, np.nan)])
    text = format_results(
        analyze(table, outcome="ill", regression={"family": "logistic", "predictors": ["age", "stage", "implant"]})
    )
    assert find_row(text, "stage: IV vs I") == "stage: IV vs I * * * *"
    assert find_row(text, "implant, per unit") == "implant, per unit * * * *"
    assert "*" not in find_row(text, "stage: II vs I")
    assert find_row(text, "dose mean") == "dose mean (SD) * * *"
    assert find_row(text, "age missing") == "age missing * * *"


def test_a_model_of_one_categorical_predictor_does_not_restate_a_suppressed_table():
    model = {"family": "logistic", "predictors": ["stage"]}
    text = format_results(analyze(simulate_rare_categories(0), outcome="ill", regression=model))
    assert find_row(text, "stage: II vs I") == "stage: II vs I * * * *"
    assert "AUC" not in text


def test_a_few_missing_outcomes_join_another_group():
    table = simulate_rare_categories(0)
    table.loc[:2, "ill"] = np.nan
    text, smaller = format_results(analyze(table, outcome="ill")), table["ill"].value_counts().idxmin()
    merged = table[table["ill"].isna() | (table["ill"] == smaller)]
    assert f"ill: {smaller} or missing" in text
    assert find_row(text, "time mean").endswith(f"{merged.time.mean():.1f} ({merged.time.std():.1f})")


def test_an_undefined_mean_does_not_reveal_a_hidden_number_of_missing_values():
    table = simulate_patients()[["site", "age"]]
    table.loc[(table.site == 1) | (table.index == 0), "age"] = np.nan
    text = format_results(analyze(table)).partition("by site")[2]
    assert find_row(text, "age missing") == "age missing * * 0 (0%)"
    assert "–" not in text
