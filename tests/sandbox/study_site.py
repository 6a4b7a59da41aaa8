"""A site folder with two datasets and a study, for tests that start the study's training script."""

from pathlib import Path

from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.study_run import StudyRunSettings
from swarmp2p.sandbox.dry_run import TrainingScriptRunner, load_project_swarm_settings

DRAFT = 'name = "cad"\npurpose = "Testing"\nrounds = { sync_interval = 10, max_rounds = 10 }\ntiming.interval = 1\n'


def write(path: Path, text: str = "private") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def make_site(root: Path) -> Path:
    site = root / "site"
    write(site / "swarm.toml", "")
    write(site / "datasets/cardio/table.csv", "own rows")
    return site


def make_project(folder: Path, dataset: Path, script: str) -> TrainingScriptRunner:
    write(folder / "program/train.py", script)
    write(folder / "draft.toml", DRAFT)
    (folder / "data").symlink_to(dataset)
    return TrainingScriptRunner(ProjectDir(folder), folder / "me")


def make_run(site: Path, label: str, script: str, *, ledger="", remaining_runs=1, **params) -> TrainingScriptRunner:
    folder = site / "studies/cad/runs" / label
    StudyRunSettings(str(site), params, ledger, remaining_runs).save(folder)
    return make_project(folder, site / "datasets/cardio", script)


def program_and_terms(runner: TrainingScriptRunner):
    return TrainingScriptBundle.read(runner.folder / "program"), load_project_swarm_settings(runner.folder)
