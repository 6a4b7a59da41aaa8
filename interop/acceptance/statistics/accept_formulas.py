"""Formulas, clustered errors and tests at three sites equal R and statsmodels on pooled clinical tables with gaps.

The sites read a CSV file and add their sums with secure aggregation.
"""

import subprocess
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm

from interop.support.namespaces import ROOT
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.statistics.analyses import read_statistics
from swarmp2p.statistics.analyses.analysis import run_in_process
from swarmp2p.statistics.analyses.model_format import StatisticsModelFormat
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from swarmp2p.statistics.analyses.simulation import create_simulated_sites
from tests.statistics.model_sites import assert_agree, errors, estimates
from tests.statistics.projects import create_project, simulate_project

pytestmark = pytest.mark.parametrize("name", ["colon", "pbcseq", "flchain"])

INTERVAL, HORIZON = 30, 3000
BY_SITE = "by_column;column=site"
TERMS = "C(group, ref='b') * flag + rcs(age, [52, 58, 64, 70]) + log(x + 1) + I(x / 10)"
FORMULAS = {"logistic": TERMS, "linear": f"y ~ {TERMS}", "poisson": f"{TERMS} + offset(log(time / 365.25))"}
"""These differ by a few rows from each other and from the cohort table, so each runs alone."""


@pytest.fixture(scope="module")
def from_r(tmp_path_factory):
    directory, script = tmp_path_factory.mktemp("r"), Path(__file__).with_name("formula_reference.R")
    subprocess.run([ROOT / ".tools/bin/Rscript", script, directory, str(INTERVAL), str(HORIZON)], check=True)
    return lambda *parts: pd.read_csv(directory / f"{'.'.join(parts)}.csv")


def simulate(folder, rows, repeats, analysis):
    assert rows.x.isna().any()
    folder.mkdir(exist_ok=True)
    project, _ = create_project(folder, rows, "event", f'repeated_patients = "{repeats}"\n{analysis}')
    simulate_project(project, "--partition", BY_SITE, "--exact")
    results = read_statistics(project / "model.safetensors")
    assert (len(results.site_names), results.masked) == (3, True)
    return results


def simulate_model(*arguments):
    return simulate(*arguments).models["survival:adjusted"]


def fit_without_gate(folder, rows, repeats, analysis):
    project, _ = create_project(folder, rows, "event", f'repeated_patients = "{repeats}"\n{analysis}')
    sites = [learner.site for learner in create_simulated_sites(ProjectDir(project), None, BY_SITE, 0).values()]
    model_format = StatisticsModelFormat(AnalysisFiles.read(project / "program"), len(sites))
    return run_in_process(model_format.analyses["survival:adjusted"], sites)


def select_spline(model):
    return np.eye(len(model.coefficients))[[each.term.column == "age" for each in model.coefficients]]


@pytest.mark.parametrize("repeats", ["first", "cluster"])
def test_regressions_and_standardized_differences_agree(from_r, name, repeats, tmp_path):
    table = from_r(name, repeats, "rows")
    simulate(tmp_path, table, repeats, '[cohort]\nby = "flag"\ncolumns = ["age", "x", "group"]')
    for family, kind in {"logistic": sm.Logit, "linear": sm.OLS, "poisson": sm.Poisson}.items():
        analysis = f'[regression]\nfamily = "{family}"\nformula = "{FORMULAS[family]}"'
        model = simulate(tmp_path / family, table, repeats, analysis).regression
        rows = from_r(name, repeats, "design")
        rows = rows[rows.time > 0] if family == "poisson" else rows
        offset = {"exposure": rows.time.to_numpy() / 365.25} if family == "poisson" else {}
        options = {"cov_type": "cluster", "cov_kwds": {"groups": rows.id.to_numpy()}} if repeats == "cluster" else {}
        options |= {} if family == "linear" else {"disp": 0, "tol": 1e-12, "maxiter": 100}
        pooled = kind(rows[model.outcome].to_numpy(), rows.to_numpy()[:, 4:], **offset).fit(**options)
        assert model.flow.analyzed == (len(rows), rows.id.nunique())
        assert_agree("coefficients", estimates(model.coefficients), pooled.params)
        assert_agree("standard errors", errors(model.coefficients), pooled.bse)
        assert_agree("intervals", [each.estimate[1:] for each in model.coefficients], pooled.conf_int())
        p_values = [each.p_value for each in (*model.coefficients, model.joint_tests["rcs(age)"])]
        expected = [*pooled.pvalues, pooled.wald_test(select_spline(model), scalar=True).pvalue]
        np.testing.assert_allclose(p_values, expected, rtol=1e-6, atol=1e-12)
    cohort, pooled = pd.read_csv(next(tmp_path.rglob("*_cohort_tidy.csv"))), from_r(name, repeats, "smd")
    assert_agree(
        "standardized differences",
        cohort.groupby("variable").smd.first()[pooled.columns].to_numpy(),
        pooled.to_numpy()[0],
    )


@pytest.mark.parametrize("ties", ["efron", "breslow"])
@pytest.mark.parametrize(("repeats", "stratified"), [("first", True), ("first", False), ("cluster", True)])
def test_cox_models_and_tests_of_proportional_hazards_agree(from_r, name, repeats, stratified, ties, tmp_path):
    analysis = (
        "complete_cases = true\n"
        f'[survival]\ntime = "time"\nevent = "event"\ninterval = {INTERVAL}\nhorizon = {HORIZON}\nties = "{ties}"\n'
        f'stratified = {str(stratified).lower()}\nmodels.adjusted = "{TERMS}"'
    )
    fit = simulate_model if stratified else fit_without_gate  # The gate withholds the sums for so fine a grid.
    model = fit(tmp_path, from_r(name, repeats, "rows"), repeats, analysis)
    pooled, spline = from_r(name, repeats, f"cox-{ties}-{stratified:d}").to_numpy(), select_spline(model)
    values, covariance = pooled[:, 0], pooled[:, 1:]
    assert_agree("coefficients", estimates(model.coefficients), values)
    assert_agree("standard errors", errors(model.coefficients), np.sqrt(np.diag(covariance)))
    wald = spline @ values @ np.linalg.solve(spline @ covariance @ spline.T, spline @ values)
    assert_agree("joint test", model.joint_tests["rcs(age)"].statistic, wald)
    if repeats == "first":
        tests = [test[:3] for test in model.proportional_hazards.values()]
        assert_agree("proportional hazards", tests, from_r(name, repeats, f"zph-{ties}-{stratified:d}").to_numpy())
