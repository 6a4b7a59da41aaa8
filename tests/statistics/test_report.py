"""The report and the terminal text of the built-in analyses."""

import re
from dataclasses import replace
from xml.etree import ElementTree

import numpy as np
import pandas as pd
import pytest

from swarmp2p.statistics.analyses.regression_result import Estimate
from swarmp2p.statistics.report.content import format_estimate, format_ratio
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
    assert {path.stem.removesuffix("_tidy") for path in tmp_path.iterdir()} == {
        "report",
        "flow",
        "cohort",
        "cohort_by_site",
        "tripod",
        "mine",
    }


@pytest.mark.integration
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


def test_coefficients_and_means_that_describe_few_rows_are_redacted():
    table = simulate_rare_categories(0).assign(dose=np.r_[np.arange(7.0), np.full(393, np.nan)])
    text = format_results(
        analyze(table, outcome="ill", regression={"family": "logistic", "predictors": ["age", "stage", "implant"]})
    )
    assert find_row(text, "stage: IV vs I") == "stage: IV vs I * * * *"
    assert find_row(text, "implant, per unit") == "implant, per unit * * * *"
    assert "*" not in find_row(text, "stage: II vs I")
    assert find_row(text, "dose mean") == "dose mean (SD) * * * *"
    assert find_row(text, "age missing").startswith("age missing * ")


def test_a_small_cell_of_the_cohort_table_hides_neither_the_size_of_a_model_nor_its_intervals():
    table = simulate_patients(900).assign(ill=np.arange(900) < 300)[["site", "age", "ill"]]
    table.loc[295:354, "age"] = np.nan
    text = format_results(analyze(table, outcome="ill", regression={"family": "logistic", "predictors": ["age"]}))
    assert find_row(text, "age missing") == "age missing 60 (7%) 55 (9%) *"
    assert find_row(text, "840") == "840 60 295"
    assert " to " in find_row(text, "AUC")


def test_the_cohort_table_has_standardized_differences_and_percentages_of_rounded_counts():
    table = simulate_patients(108)[["site", "age"]].assign(arm=np.arange(108) < 42, ill=np.arange(108) % 50 < 12)
    text, groups = format_results(analyze(table, outcome="ill", cohort={"by": "arm"})), table.groupby("arm")
    assert find_row(text, "ill yes") == "ill yes 30 (27%) 20 (31%) 10 (25%)"
    for start, column, ddof in (("age mean", groups.age, 1), ("ill no", groups.ill, 0)):
        assert find_row(text, start).endswith(f" {np.ptp(column.mean()) / np.sqrt(column.var(ddof=ddof).mean()):.2f}")


def test_an_early_dropout_does_not_separate_equal_survival_curves(tmp_path):
    days = np.ceil(-np.log(1 - (np.arange(500) + 0.5) / 500) * 300)
    table = pd.DataFrame({"days": [*days, *days, 10], "died": np.arange(1001) < 1000, "arm": np.arange(1001) < 500})
    curves = {"time": "days", "event": "died", "interval": 10, "horizon": 900, "groups": "arm"}
    write_report(analyze(table.assign(site=table.index % 3), cohort=None, survival=curves), tmp_path)
    arms = [steps for _, steps in pd.read_csv(tmp_path / "survival_tidy.csv").groupby("strata")]
    assert arms[0].time.tolist() == arms[1].time.tolist()
    for steps in arms:
        np.testing.assert_allclose(steps.estimate, [(days > time).mean() for time in steps.time], atol=2e-4)
        assert steps["n.event"].between(10, 20).all()
    paths = re.findall(r'<path d="([^"C]*)"', (tmp_path / "survival.svg").read_text())
    lines = [np.array(re.findall(r"[ML] (\S+) (\S+)", path), float) for path in paths]
    assert sum(len(line) > len(arms[0]) for line in lines) >= 2
    assert not any(np.diff(line, axis=0).all(axis=1).any() for line in lines), "A segment is diagonal."


@pytest.mark.parametrize(
    ("ratios", "text"),
    [
        ((1.1121, 1.1062, 1.1181), "1.112 (1.106 to 1.118)"),
        ((0.9816, 0.7410, 1.300), "0.98 (0.74 to 1.30)"),
        ((0.999992, 0.9999896, 0.9999944), "0.9999920 (0.9999896 to 0.9999944)"),
        ((0.05, 0.0031, 0.8), "0.0500 (0.0031 to 0.8000)"),
        ((1.00042,), "1.00042"),
    ],
)
def test_the_digits_of_a_ratio_follow_its_interval(ratios, text):
    assert format_ratio(Estimate(*np.log(ratios))) == text


def test_extreme_estimates_stay_readable():
    assert format_ratio(Estimate(5000, 4000, 6000)) == "exp(5000 (4000 to 6000))"
    assert format_estimate(Estimate(2e-12, 1e-12, 3e-12)) == "2.0e-12 (1.0e-12 to 3.0e-12)"


@pytest.mark.integration
def test_named_models_have_tidy_files_and_an_exact_report_is_marked_and_replaced_whole(tmp_path):
    models = {"unadjusted": "smoker", "adjusted": "C(stage, ref='III') + smoker * I(age / 10)"}
    results = analyze(
        simulate_patients(601), outcome="pressure", cohort=None, regression={"family": "linear", "models": models}
    )
    assert "<td>601</td>" in write_report(results, tmp_path, exact=True).read_text()
    for path in tmp_path.iterdir():
        assert path.name == "report.html" or path.name.startswith("NOT_FOR_PUBLICATION_")
        assert path.suffix == ".csv" or "NOT FOR PUBLICATION" in path.read_text()
        assert not path.stat().st_mode & 0o077

    write_report(results, tmp_path)
    assert not [*tmp_path.glob("NOT_*")]
    tidy = pd.read_csv(tmp_path / "regression_adjusted_coefficients_tidy.csv", index_col="term")
    assert [*tidy.index] == ["(Intercept)", "stageI", "stageII", "smokeryes", "I(age / 10)", "smokeryes:I(age / 10)"]
    assert [*tidy.select_dtypes(float)] == ["estimate", "std.error", "statistic", "p.value", "conf.low", "conf.high"]
    expected = [each.estimate for each in results.models["regression:adjusted"].coefficients]
    np.testing.assert_allclose(tidy[["estimate", "conf.low", "conf.high"]], expected)
    assert "age, per 10" in "".join(
        ElementTree.parse(tmp_path / "regression_adjusted_coefficients.svg").getroot().itertext()
    )
