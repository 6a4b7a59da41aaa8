"""A table project of an earlier release keeps its reading of the table, and its predictions, and can be finished."""

import shutil
import tarfile
from contextlib import ExitStack
from pathlib import Path

import pandas as pd
import pytest
from safetensors.numpy import load_file

from interop.released import make_boosted_project
from interop.released.make_table_project import (
    ARCHIVES,
    MASKED_ARCHIVES,
    UNFINISHED_ARCHIVES,
)
from interop.support.cli_runner import Site, run_in_process
from interop.support.namespaces import Namespace, require_tools
from swarmp2p import load_model, read_table
from swarmp2p.adapters.boosted_model import BoostedModel
from swarmp2p.adapters.boosting import BoostingLearner
from swarmp2p.ml.boosting.model import VERSION, read_version
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project.fits.progress import require_trainable_fit
from swarmp2p.sandbox.dry_run import load_project_swarm_settings
from swarmp2p.sandbox.table_codes import find_undecided_codes
from swarmp2p.sandbox.table_migration import migrate_tables


def unpack(file, folder):
    with tarfile.open(file) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
    return folder


@pytest.fixture
def disks(tmp_path):
    return unpack(ARCHIVES / "f080f565.tar.xz", tmp_path)


@pytest.mark.parametrize("file", sorted(make_boosted_project.ARCHIVES.iterdir()), ids=lambda file: file.name)
def test_boosted_trees_predict_as_before(file, tmp_path):
    site = unpack(file, tmp_path) / "founder"
    require_trainable_fit(site / "heart", site / "heart/me", load_project_swarm_settings(ProjectDir(site / "heart")))
    now = load_model(site / "heart").predict(site / "patients.csv")
    assert [*now.probability_yes] == pytest.approx([*pd.read_csv(site / "predictions.csv").probability_yes])
    rows = read_table(site / "patients.csv", site / "heart/program/data.toml")
    (site / "patients.csv").rename(site / "new.csv")  # The model needs no training rows.
    assert [*load_model(site / "heart").predict(site / "new.csv").probability_yes] == [*now.probability_yes]
    model = BoostedModel.load(site / "heart/best_model.safetensors")
    assert [*model.predict_proba(rows[rows.columns[::-1]])[:, 1]] == [*now.probability_yes]
    learner = BoostingLearner(rows.iloc[:, :-1], rows.iloc[:, -1])
    learner.set_weights(load_file(site / "heart/best_model.safetensors"))
    assert [*learner.predict_proba(rows)[:, 1]] == [*now.probability_yes]


def test_a_script_of_0_3_0_starts_a_new_fit_on_all_rows(tmp_path):
    folder = unpack(UNFINISHED_ARCHIVES / "a5528a94.tar.xz", tmp_path) / "founder/heart"
    run_in_process(folder, "simulate", "--members", 1, "--rounds", 3, "--export", "new.safetensors", "--no-sandbox")
    assert read_version(load_file(folder / "new.safetensors")) == VERSION


@pytest.mark.parametrize(("name", "guesses"), [("founder", 0), ("partner", 2)])
def test_a_site_reads_and_predicts_as_before(disks, caplog, name, guesses):
    site = disks / name
    run_in_process(site / "heart", "predict", "../new.csv", "--out", "../now.csv")
    now, then = (pd.read_csv(site / file).drop(columns="warning") for file in ("now.csv", "predictions.csv"))
    pd.testing.assert_frame_equal(now, then)
    rows = read_table(site / "heart/data/patients.csv", site / "heart/program/data.toml")
    assert rows.to_csv(index=False) == (site / "read.csv").read_text()
    assert caplog.text.count("Release 0.2.0 guessed") == guesses


@pytest.mark.parametrize("name", ["founder", "partner"])
def test_a_finished_project_of_0_6_0_predicts_as_before(tmp_path, name):
    site = unpack(ARCHIVES / "116b3d5b.tar.xz", tmp_path) / name
    run_in_process(site / "heart", "predict", "../new.csv", "--out", "../now.csv")
    now, then = (pd.read_csv(site / file).drop(columns="warning") for file in ("now.csv", "predictions.csv"))
    pd.testing.assert_frame_equal(now, then)


def test_a_migrated_code_is_also_missing_in_a_prediction(disks):
    (new := disks / "new.csv").write_text("age,grade,kg,chol\n60,9,80,6\n60,,80,6\n60,8,80,6\n60,x,80,6\n")
    coded, empty, extreme, invalid = load_model(disks / "partner/heart").predict(new).probability_yes
    assert coded == empty < extreme
    assert pd.isna(invalid)


def test_a_recorded_migration_is_not_repeated(disks):
    folder = ProjectDir(disks / "partner/heart")
    shutil.copy(ARCHIVES / "table_codes.json", folder / "me")
    migrate_tables(folder, folder / "me")
    assert [suspicion.column for _, suspicion in find_undecided_codes(folder)] == ["grade", "weight"]


@pytest.mark.needs("sandbox")
def test_a_masked_project_resumes_with_its_small_site_and_grows_trees(tmp_path: Path) -> None:
    require_tools()
    unpack(MASKED_ARCHIVES / "116b3d5b.tar.xz", tmp_path)
    with Namespace() as host, ExitStack() as stack:
        founder, *partners = (
            Site(stack, tmp_path / name / "heart", within=host.within) for name in ("founder", "partner", "small")
        )
        node = founder.start("run")
        for run in [site.start("run") for site in partners]:
            run.ends()
        node.until("Saved the best model to")
        assert founder("sites").count(", alone") == 3
    model = BoostedModel.load(partners[1].folder / "me")
    assert model.n_trees_
    assert model.failures_ == []
