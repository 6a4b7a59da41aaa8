"""The statistics project and study of an earlier release give their reports, predictions and dashboard pages."""

import re
import tarfile
from contextlib import ExitStack

import httpx
import pandas as pd
import pytest
from scipy.special import expit

from interop.released.make_statistics_project import ARCHIVES
from interop.released.make_studies import NEUTRAL_HOME, replace_paths
from interop.support.cli_runner import Site, edit, run_in_process, wait_until
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.statistics_program import find_final_model
from swarmp2p.project.diagnostics.program_checks import check_project_training_script
from swarmp2p.sandbox.dry_run import TrainingScriptRunner
from swarmp2p.statistics.analyses.plan_file import FORMAT_VERSION, AnalysisFiles


@pytest.fixture
def folder(tmp_path):
    with tarfile.open(ARCHIVES / "0f84657a.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "tar_filter", None)  # The runs have absolute links to their data.
        archive.extractall(tmp_path)
    replace_paths(tmp_path, {f"{NEUTRAL_HOME}/south": str(tmp_path / "south")})
    return tmp_path / "south/heart"


def test_the_project_and_its_study_give_the_same_estimates(folder):
    then = {path.name: pd.read_csv(path) for path in folder.glob("report/*.csv")}
    run_in_process(folder, "report", "--offline")
    now = {name: pd.read_csv(folder / "report" / name) for name in then}
    assert [name for name in then if not {*then[name]} <= {*now[name]}] == []
    for name in ("regression_coefficients.csv", "cox_coefficients.csv"):
        columns = ["term", "coefficient", "standard error", "p"]
        pd.testing.assert_frame_equal(now[name][columns], then[name][columns])

    run_in_process(folder, "report", "again", "--offline", "--exact")
    flow = pd.read_csv(folder / "studies/again/report-exact/NOT_FOR_PUBLICATION_flow_tidy.csv")
    assert flow[flow.analysis == "Cox model"]["n.rows"].tolist() == [600, 25, 575]

    (folder / "new.csv").write_text("age,smoker\n60,yes\n")
    run_in_process(folder, "predict", "new.csv", "--out", "risks.csv")
    expected = expit(then["regression_coefficients.csv"].coefficient @ [1, 60, 1])
    assert pd.read_csv(folder / "risks.csv").probability_yes[0] == pytest.approx(expected, abs=1e-3)


def test_its_finished_analyses_fail_no_check(folder):
    runner = TrainingScriptRunner(ProjectDir(folder), folder / "me", sandboxed=False)
    findings = [*check_project_training_script(runner, load_manifest(folder / "swarm.toml"))]
    assert [(finding.what, finding.mends) for finding in findings] == [("program", ())]


def test_its_analyses_are_proposed_again_in_the_current_format(folder):
    assert AnalysisFiles.read(folder / "program").settings.version < FORMAT_VERSION
    run_in_process(folder, "study", "new", "third", "--statistics")
    (folder / "studies/third/program/analysis.toml").write_text((folder / "program/analysis.toml").read_text())
    edit(folder / "studies/third/draft.toml", "Say here what the members train together", "Count")
    run_in_process(folder, "study", "propose", "third", "--no-sandbox")
    assert AnalysisFiles.read(folder / "studies/third/program").settings.version == FORMAT_VERSION


def test_the_dashboard_links_to_the_verified_report_of_a_finished_study(folder):
    with ExitStack() as stack:
        url = Site(stack, folder).start("dashboard", "--listen", "127.0.0.1:0").until(r"(http://\S+/)\n")[1]
        client = stack.enter_context(httpx.Client(base_url=url, trust_env=False, timeout=None))
        page = client.get("/").text
        assert not re.search("No run has a result|no site has disclosed|accuracy", page)
        wait_until(lambda: client.get("/summary.json").json().get("best_note") == "")  # Statistics have no best model.
        link = re.search(r'href="(\S+)/report.html">Open the report', page)[1]
        report = client.get(f"{link}/report.html")
        assert "hazard ratio" in report.text
        assert "script" not in report.headers["Content-Security-Policy"]
        assert client.get(f"{link}/survival.svg").headers["Content-Type"].startswith("image/svg+xml")
        assert client.get(f"{link}/best_model.safetensors").status_code == 404

        run = folder / "studies/again/runs/main"
        model = find_final_model(run, run / "me")
        model.unlink()
        model.write_bytes(b"altered")
        assert client.get(f"{link}/report.html").status_code == 404
