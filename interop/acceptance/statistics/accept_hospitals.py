"""Four hospitals' services compute built-in statistics of the heart data, with a crash and with a standing policy."""

import re
from contextlib import ExitStack

import pandas as pd
import pytest
import statsmodels.formula.api as smf

from interop.support.cli_runner import edit
from interop.support.namespaces import ROOT
from interop.support.study_sites import Consortium
from swarmp2p.statistics.analyses import read_statistics
from swarmp2p.studies.documents import Approval

HOSPITALS = {"cleveland": "Cleveland", "hungary": "Hungary", "zurich": "Switzerland", "long-beach": "VA Long Beach"}
COLUMNS = ["age", "sex", "cp", "trestbps", "thalch", "oldpeak", "disease"]
FORMULA = "disease ~ age + sex + cp + thalch + oldpeak"
DICTIONARY = """\
label = "disease"
fields = [
  { name = "age", type = "integer", unit = "years" },
  { name = "sex", type = "string", categories = ["Female", "Male"] },
  { name = "cp", type = "string", categories = ["asymptomatic", "atypical angina", "non-anginal", "typical angina"] },
  { name = "trestbps", unit = "mmHg" },
  { name = "thalch", unit = "1/min" },
  { name = "oldpeak", unit = "mm" },
  { name = "disease", type = "boolean" },
]
"""
COHORT = "min_count = 5\n[cohort]\n"
REGRESSION = """\
[regression]
family = "logistic"
predictors = ["age", "sex", "cp", "thalch", "oldpeak"]
leave_one_site_out = true
"""
PATIENTS = pd.read_csv(ROOT / "examples" / "heart" / "heart.csv").assign(disease=lambda rows: (rows.num > 0) * 1)
PATIENTS.loc[PATIENTS.hospital == "Switzerland", "trestbps"] /= 7.5  # Zurich records the blood pressure in kPa.


def write_table(site, path):
    PATIENTS.loc[PATIENTS.hospital == HOSPITALS[site.name], COLUMNS].to_csv(path, index=False)
    return path


@pytest.fixture(scope="module")
def consortium(tmp_path_factory):
    """Four services whose first swarm has computed a cohort table. Each pre-approves one cohort table per month."""
    with ExitStack() as stack:
        consortium = Consortium(stack, tmp_path_factory.mktemp("sites"), [*HOSPITALS], namespaces=False)
        founder = consortium.sites[0]

        def prepare(site):
            if site is founder:
                (site.folder / "program" / "data.toml").write_text(DICTIONARY)
                (site.folder / "program" / "analysis.toml").write_text(COHORT)
            else:
                write_table(site, site.folder / "data" / "patients.csv")

        table = write_table(founder, founder.folder / "patients.csv")
        consortium.found(
            "--for", "statistics", "--data", table, "--label", "disease", rounds=20, prepare=prepare
        ).interrupt()
        (consortium.sites[2].folder / "data/own.toml").write_text("min_count = 5\n")  # Zurich has 8 healthy patients.
        for site in consortium.sites:
            policy = site("study", "policy").replace("monthly_limit = 4", "monthly_limit = 1")
            listen = [site.address] if site.address else []
            (site.folder / "site.toml").write_text(f"listen = {listen}\nfirst_swarm_linger = 3\n{policy}")
            site.serve()
        consortium.wait(lambda: all("heart, has stopped" in site.service.said for site in consortium.sites))
        yield consortium


def propose(site, name, *options, analysis=None, dictionary=None):
    site("study", "new", name, *options)
    edit(site.study_dir(name) / "draft.toml", "Say here what the members train together", "Study heart disease")
    for file, text in {"analysis.toml": analysis, "data.toml": dictionary}.items():
        if text is not None:
            (site.study_dir(name) / "program" / file).write_text(text)
    site("study", "propose", name)


def assert_cohort_equals_pooled(model):
    results = read_statistics(model)
    assert (results.masked, {*results.site_names}) == (True, {*HOSPITALS})
    for group, rows in zip(results.cohort.by_outcome, (rows for _, rows in PATIENTS.groupby("disease")), strict=False):
        assert group.rows == len(rows)
        assert group.columns["cp"].counts == tuple(rows.cp.value_counts().sort_index())
        for name in ("age", "trestbps", "thalch", "oldpeak"):
            column, values = group.columns[name], rows[name]
            assert (column.missing, column.mean, column.sd) == pytest.approx(
                (values.isna().sum(), values.mean(), values.std()), rel=1e-9
            )
    assert results.cohort.overall.rows == sum(group.rows for group in results.cohort.by_outcome) == 920


def test_first_swarm_and_preapproved_study_run_without_manual_approval(consortium):
    cleveland, hungary, zurich, _ = sites = consortium.sites
    assert_cohort_equals_pooled(hungary.folder / "me/totals.safetensors")
    assert "up to 1 cohort table in any 30 days" in " ".join((zurich.folder / "SERVICE.md").read_text().split())

    propose(hungary, "table1", "--cohort", analysis=COHORT)
    study = consortium.wait_for_results("table1", sites)
    assert len(study.store.find(Approval, study.id)) == 4
    assert "Approved the study table1 under the [statistics] policy" in zurich.service.said
    assert_cohort_equals_pooled(zurich.study_dir("table1") / "runs" / "main" / "me/totals.safetensors")

    # Only the site with the other unit is warned.
    consortium.wait(lambda: "Check the column 'trestbps'" in zurich.service.said)
    assert "Check the column 'trestbps'" in zurich("report", "table1")
    assert "Check the column" not in cleveland.service.said + cleveland("report", "table1")

    propose(hungary, "dictionary", "--cohort", dictionary=DICTIONARY.replace("years", "a"))
    propose(hungary, "three", "--cohort", "--sites", "cleveland,zurich")
    propose(hungary, "again", "--cohort")
    consortium.wait(
        lambda: zurich.service.said.count("It is not pre-approved") >= 3 and "again needs" in zurich.service.said
    )
    inbox = zurich("study")
    for name, reason in {"dictionary": "data dictionary", "three": "set of sites", "again": "limit of 1"}.items():
        assert re.search(rf"(?m)^{name} .*needs your review \(not pre-approved, because .*{reason}", inbox), inbox
        assert zurich.study(name).needs_review


def test_a_regression_equals_statsmodels_although_a_service_is_killed(consortium):
    cleveland, hungary, zurich, long_beach = consortium.sites
    propose(cleveland, "risk", "--statistics", analysis=REGRESSION)
    for site in hungary, zurich, long_beach:
        consortium.wait(lambda site=site: "risk needs your review" in site.service.said)
        (asking := site.start("study", "approve", "risk", given="n\n")).until("Approve the review")
        asking.process.wait()
        consents = re.findall(r"send_small_groups = .*", asking.said)
        assert bool(consents) == (site is not hungary)
        with (site.folder / "data/own.toml").open("a") as settings:
            settings.writelines(consents)
    consortium.approve("risk", [hungary, zurich, long_beach])
    run = zurich.study_dir("risk") / "runs" / "main"
    log = run / "me" / "node.log"

    # Zurich first crashes between joining a round and masking its update, so the round is repeated.
    long_beach.service.until("risk/main: Training")
    long_beach.kill_service()
    consortium.wait(lambda: log.exists() and "Round 1 is still waiting" in log.read_text())
    zurich.kill_service()
    zurich.serve()
    long_beach.serve()
    consortium.wait(lambda: re.search(r"round number \d+ merged", log.read_text()))
    assert "suspended after a failed secure aggregation" not in log.read_text()

    zurich.kill_service()
    assert not (run / "me/totals.safetensors").exists(), "The service was killed too late."
    zurich.serve()
    consortium.wait_for_results("risk", consortium.sites)
    zurich("rounds", run / "swarm.toml", "--home", run / "me", "--offline", "--csv", zurich.folder / "rounds.csv")
    assert pd.read_csv(zurich.folder / "rounds.csv").dropna(subset="model")["round"].min() > 2

    results = read_statistics(run / "me/totals.safetensors")
    complete = PATIENTS.dropna(subset=["thalch", "oldpeak"])
    pooled = smf.logit(FORMULA, complete).fit(disp=0, tol=1e-12)
    assert len(results.regression.coefficients) == len(pooled.params)
    for item in results.regression.coefficients:
        column, category = item.term.column, item.term.category
        name = f"{column}[T.{category}]" if category else column or "Intercept"
        assert (item.estimate.value, item.standard_error) == pytest.approx(
            (pooled.params[name], pooled.bse[name]), rel=1e-6
        )
    assert results.regression.held_out == ()  # It would reveal Zurich's own sums of its small groups.
    assert any("Remove `leave_one_site_out`" in warning.text for warning in results.regression.warnings)

    # All sites print the same results, and refuse a model that is not the recorded one.
    printed = long_beach("report", "risk", "--out", "risk-report")
    print(printed)
    in_run_folder = hungary.inside("studies/risk/runs/main")("report", "--out", "risk-report")
    assert in_run_folder[in_run_folder.index("Flow of rows") :] == printed[printed.index("Flow of rows") :]
    (run / "me/totals.safetensors").write_bytes((zurich.folder / "me/totals.safetensors").read_bytes())
    assert "is not the model that the swarm has recorded" in zurich("report", "risk", code=3)
