"""Tests of `status` and `check` in a project folder whose swarm has not been created yet."""

import pytest

from swarmp2p.control.terms.summary import DEMO_SWARM_PURPOSE_TEXT
from tests.cli.in_process import swarmp2p


@pytest.fixture
def project(tmp_path):
    assert swarmp2p(tmp_path, "new", "project", "--for", "numpy") == 0
    return tmp_path / "project"


def test_status_allows_for_a_setup_that_is_still_running(project, capsys):
    assert swarmp2p(project, "status") == 1
    error = " ".join(capsys.readouterr().err.split())
    assert "Run `swarmp2p open` to continue the setup. If it is already running" in error


@pytest.mark.integration
@pytest.mark.parametrize(("purpose", "warns"), [(DEMO_SWARM_PURPOSE_TEXT, True), ("Predict readmissions.", False)])
def test_check_points_out_that_a_trial_project_may_ignore_local_data(project, capsys, purpose, warns):
    draft = project / "draft.toml"
    draft.write_text(draft.read_text().replace(DEMO_SWARM_PURPOSE_TEXT, purpose))
    (project / "data" / "patients.csv").write_text("age,sick\n50,1\n")
    assert swarmp2p(project, "check", "--no-sandbox") == 0
    output = " ".join(capsys.readouterr().out.split())
    assert "data/ contains patients.csv" in output
    assert ("Check whether train.py reads your data" in output) == warns
