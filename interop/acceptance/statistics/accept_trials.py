"""Strata, subgroup effects, survival at chosen times and median follow-up at four unequal sites equal R's."""

import subprocess
from pathlib import Path

import pandas as pd
import pytest

from interop.support.namespaces import ROOT
from tests.statistics.model_sites import assert_agree
from tests.statistics.projects import create_project, simulate_project

HORIZON = 4000
TIMES = [365.25, 1826]
ANALYSIS = f"""
complete_cases = true
[regression]
family = "logistic"
models.logistic = "arm * flag + x"
models.linear = {{ family = "linear", formula = "x ~ arm * flag" }}
[survival]
time = "time"
event = "event"
groups = "arm"
interval = 1
horizon = {HORIZON}
times = {TIMES}
formula = "arm * flag + x + strata(layer)"
"""


@pytest.fixture(scope="module")
def references(tmp_path_factory):
    command = [ROOT / ".tools/bin/Rscript", Path(__file__).with_name("trial_reference.R"), *map(str, [HORIZON, *TIMES])]
    subprocess.run(command, cwd=(folder := tmp_path_factory.mktemp("r")), check=True)
    return folder


@pytest.mark.parametrize(("name", "repeats"), [("colon", "first"), ("colon", "cluster"), ("rotterdam", "first")])
def test_the_exact_report_agrees_with_r(references, name, repeats, tmp_path):
    def from_r(part):
        return pd.read_csv(references / f"{name}.{repeats}.{part}.csv")

    def ours(table):
        return pd.read_csv(project / f"simulated/report-exact/NOT_FOR_PUBLICATION_{table}_tidy.csv")

    def compare(table, columns, expected):
        rows = ours(table)
        rows = rows[rows.term.str.startswith("arm")] if "subgroup" in rows else rows
        assert_agree(table, rows[columns].to_numpy(), expected.to_numpy())

    project, _ = create_project(tmp_path, from_r("rows"), "event", f'repeated_patients = "{repeats}"{ANALYSIS}')
    simulate_project(project, "--partition", "by_column;column=site", "--exact")
    compare("cox_coefficients", ["estimate", "std.error"], from_r("strata")[["estimate", "error"]])
    compare("cox_counts", "concordance", from_r("strata").concordance[:1])
    compare("cox_subgroup_effects", ["estimate", "std.error"], from_r("cox"))
    if repeats == "first":
        for family in "logistic", "linear":
            compare(f"regression_{family}_subgroup_effects", ["estimate", "std.error"], from_r(family))
        compare("cox_proportional_hazards", ["statistic", "df", "p.value"], from_r("zph"))
        compare("survival_times", ["estimate", "conf.low", "conf.high"], from_r("times"))
        compare("follow_up", ["median"], from_r("follow_up"))
