"""What the training script of a study can read in a real sandbox, and the caches that its runs share."""

import json
import subprocess
import sys

import pytest

from swarmp2p import ConfigError
from swarmp2p.sandbox import launch_plan
from swarmp2p.sandbox.bytecode_cache import bytecode_cache_name, use_bytecode_cache
from swarmp2p.sandbox.study_isolation import StudyIsolation
from tests.sandbox.study_site import make_project, make_run, make_site, program_and_terms, write

SCRIPT = """
import json, pathlib, swarmp2p

def read(path):
    try:
        return pathlib.Path(path).read_text()
    except OSError:
        return ""

found = {path: text for path in json.loads(read("program/paths.json")) if (text := read(path))}
pathlib.Path("results/seen.json").write_text(json.dumps([swarmp2p.run_config(), found]))

class Idle:
    weight = 1
    train = evaluate = get_weights = set_weights = lambda *_: None

swarmp2p.run_learner(Idle())
"""


@pytest.mark.needs("sandbox")
@pytest.mark.parametrize(
    ("is_run", "exposure"), [(True, "none"), (True, "mount"), (False, "link"), (True, "external dataset")]
)
def test_a_script_reads_its_dataset_and_nothing_else_of_the_site(tmp_path, is_run, exposure):
    site = make_site(tmp_path / "srv")
    dataset = site / "datasets/cardio"
    if exposure == "external dataset":
        dataset.symlink_to(dataset.rename(tmp_path / "srv/cardio"))
    (site / "datasets/external").symlink_to(write(tmp_path / "srv/oncology/table.csv").parent)
    names = "me/studies/log data/table.csv datasets/other/table.csv results/out best_model.safetensors"
    names += " studies/other/results/out studies/cad/runs/0/results/out datasets/external/table.csv"
    private = [*(write(site / name) for name in names.split()), tmp_path / "srv/oncology/table.csv"]
    (site / "datasets/other/linked.csv").symlink_to(write(tmp_path / "archive/other.csv"))
    private.append(site / "datasets/other/linked.csv")
    if is_run:
        runner = make_run(site, "1", SCRIPT, lr=0.1, layers=[2, 3])
    else:
        runner = make_project(site / "studies/tuning", dataset, SCRIPT)
        write(runner.folder / "study.toml", "[grid]\nlr = [0.1, 0.2]\nlayers = [[2, 3]]")
    private.append(write(runner.home / "journal"))
    paths = [*map(str, private)]
    for number, path in enumerate(private):
        (dataset / f"file{number}").symlink_to(path)
        (dataset / f"directory{number}").symlink_to(path.parent if path.parent != site else site / "me")
        paths += [f"data/file{number}", f"data/directory{number}/{path.name}"]
    (dataset / "scan").symlink_to(write(tmp_path / "archive/scan", "own scan"))
    (dataset / "alias").symlink_to(dataset / "table.csv")
    expected = {"data/table.csv": "own rows", "data/alias": "own rows", "data/scan": "own scan"}
    if exposure == "link":
        (dataset / "everything").symlink_to(tmp_path / "srv")
    elif exposure != "none":
        write(dataset / "own.toml", f'sandbox_paths = ["{tmp_path}/srv"]')
    if exposure != "none":
        expected[str(write(tmp_path / "srv/atlas", "shared"))] = "shared"
    write(runner.folder / "program/paths.json", json.dumps([*paths, *expected]))

    with runner.trial(*program_and_terms(runner), approved=True) as make_learner:
        make_learner()

    assert json.loads((runner.folder / "results/seen.json").read_text()) == [{"lr": 0.1, "layers": [2, 3]}, expected]
    assert len([*(site / "me/bytecode").iterdir()]) == 1
    assert not (runner.home / "bytecode").exists()


def test_a_script_that_is_started_by_hand_gets_the_parameters_of_the_first_run(tmp_path):
    site = make_site(tmp_path)
    runner = make_project(
        site / "studies/cad", site / "datasets/cardio", "import swarmp2p; print(swarmp2p.run_config())"
    )
    write(runner.folder / "study.toml", "[[runs]]\nlr = 0.5\n[[runs]]\nlr = 1")
    output = subprocess.check_output([sys.executable, "program/train.py"], cwd=runner.folder.path, text=True)
    assert output == "{'lr': 0.5}\n"


@pytest.mark.parametrize("target", ["me", "studies/cad", "datasets", "missing"])
def test_the_data_link_must_lead_to_a_dataset(tmp_path, target):
    site = make_site(tmp_path)
    write(site / "me/key")
    runner = make_run(site, "1", "")
    (runner.folder / "data").unlink()
    (runner.folder / "data").symlink_to(site / target)
    with pytest.raises(ConfigError, match="is missing or is not a permitted dataset directory"):
        launch_plan.plan_sandbox(runner.folder, runner.home)


def test_another_dataset_cannot_be_added_to_the_sandbox(tmp_path):
    site = make_site(tmp_path)
    write(site / "datasets/cardio/own.toml", f'sandbox_paths = ["{write(site / "datasets/other/table.csv")}"]')
    runner = make_run(site, "1", "")
    with pytest.raises(ConfigError, match="another dataset"):
        launch_plan.plan_sandbox(runner.folder, runner.home)


def test_only_runs_of_one_study_share_a_bytecode_cache(tmp_path):
    site = make_site(tmp_path)
    other = make_project(site / "studies/other", site / "datasets/cardio", "")
    write(other.folder / "study.toml", "")
    folders = [make_run(site, "1", "").folder, make_run(site, "2", "").folder, other.folder]
    first, second, third = (bytecode_cache_name(bytes(32), folder, StudyIsolation.find(folder)) for folder in folders)
    assert first == second != third


def test_a_bytecode_cache_is_not_removed_while_it_is_in_use(tmp_path):
    with use_bytecode_cache(tmp_path / "a"), use_bytecode_cache(tmp_path / "a"):
        for name in "bcdefg":
            with use_bytecode_cache(tmp_path / name):
                pass
        assert (tmp_path / "a").exists()
        assert len([*tmp_path.iterdir()]) <= 5
