"""`swarmp2p export`, on the homes of an app whose latest model is from round 4 and whose best one is from round 2."""

# ruff: noqa: F811 (the fixture `run`)

import json
import re
import shutil
from unittest.mock import ANY

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from swarmp2p.common.state_files import save_command_state
from swarmp2p.dataplane.content.unixfs import cid_text, hash_file
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.tied_tensors import TIED_TENSORS_METADATA_KEY
from swarmp2p.peer.files.model_comparison import ModelComparison, save_comparison
from swarmp2p.reporting import model_export
from tests.cli.released_homes import extract, run  # noqa: F401


@pytest.fixture
def home(tmp_path):
    return extract("apps", tmp_path / "app") / "south/state"


@pytest.fixture
def out(tmp_path):
    return tmp_path / "elsewhere/model.safetensors"


def cid_of(path):
    hashed = hash_file(path)
    return cid_text(hashed.digest, hashed.size)


def copies(home, kind):
    """Return the files that hold the current model of a kind."""
    saved = max((home / "models").glob(f"{kind}-*"))
    return [saved, home / "content/objects" / saved.name.rpartition("-")[2]]


def edit_status(home, **changes):
    path = home / "status.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"running": False} | changes))


@pytest.mark.integration
@pytest.mark.parametrize(("flags", "kind", "round_"), [((), "best", 2), (("--latest",), "latest", 4)])
@pytest.mark.parametrize("has_saved_models", [True, False])
def test_the_model_has_its_round_and_cid_and_is_not_final_before_the_end(
    home, out, run, flags, kind, round_, has_saved_models
):
    expected = cid_of(copies(home, kind)[0])
    if not has_saved_models:
        shutil.rmtree(home / "models")
    done = run("export", "--home", home, "--json", *flags)
    assert done.json == {
        "file": out.name,
        "which": kind,
        "round": round_,
        "training_round": round_,
        "cid": expected,
        "final": False,
        "missing": None,
        "is_best_judged": True,
        "missing_layers": [],
        "contributions": ANY,
        "warnings": [],
    }
    assert max(each["possible_merges"] for each in done.json["contributions"]) == round_
    assert cid_of(out) == expected
    assert "has not seen the end of training" in done.err
    assert [path.name for path in out.parent.iterdir()] == [out.name]


def test_a_home_that_lacks_the_recorded_model_says_so(home, run):
    missing = cid_of(copies(home, "latest")[0])
    for path in copies(home, "latest"):
        path.unlink()
    edit_status(home, phase="stopped")
    done = run("export", "--home", home, "--latest", "--json")
    assert (done.json["round"], done.json["final"], done.json["missing"]) == (1, False, {"round": 4, "cid": missing})
    assert f"lacks the swarm's latest model (round 4, CID {missing})" in done.err


def test_a_home_that_lacks_the_model_in_its_status_says_so(home, run):
    missing = cid_text(bytes(32), 1)
    edit_status(home, round=9, phase="stopped", best=missing)
    done = run("export", "--home", home, "--json")
    assert (done.json["round"], done.json["final"], done.json["missing"]) == (2, False, {"round": None, "cid": missing})


@pytest.mark.parametrize("has_ended", [True, False])
def test_a_saved_model_may_be_newer_than_the_record(home, out, run, monkeypatch, has_ended):
    monkeypatch.setattr(model_export, "RECORD_WAIT_TIMEOUT", 0.0)
    (record,) = (home / "record").iterdir()
    record.write_text("".join(record.read_text().splitlines(keepends=True)[:2]))
    expected = cid_of(copies(home, "latest")[0])
    if not has_ended:  # A running peer writes its status at the start.
        edit_status(home, running=True, round=1, head=cid_of(home.parents[1] / "north/state/first_model.safetensors"))
    done = run("export", "--home", home, "--latest", "--json")
    assert (done.json["round"], done.json["cid"], done.json["missing"], cid_of(out)) == (None, expected, None, expected)


def test_a_damaged_model_is_never_written(home, out, run):
    for path in [*(home / "models").glob("best-*"), *copies(home, "best")]:
        path.chmod(0o600)
        path.write_bytes(b"damaged")
    done = run("export", "--home", home)
    assert done.code == 1
    assert "is damaged" in done.err
    assert not [*out.parent.iterdir()]


def test_a_home_from_before_records_and_saved_models_is_named(home, run):
    for name in ("models", "record"):
        shutil.rmtree(home / name)
    (home / "status.json").unlink()
    done = run("export", "--home", home)
    assert done.code == 1
    assert f"{home} does not name a merged model" in done.err


def test_the_saved_models_of_another_swarm_are_ignored(home, tmp_path, run):
    other = extract("fleets_with_orders", tmp_path / "fleet") / "press/swarm.toml"
    assert "There is no merged model" in run("export", other, "--home", home).err


def test_saved_models_need_no_manifest_and_get_the_names_of_tied_tensors(tmp_path, out, run):
    models = tmp_path / "home/models"
    save_command_state(
        models / "swarm.json", {"contract": "0x" + "11" * 20, "rule": rule_from_draft("weighted_mean").id}
    )
    save_file({"a": np.ones(2, np.float32)}, tmp_path / "tied", {TIED_TENSORS_METADATA_KEY: '{"b": "a"}'})
    shutil.copy(tmp_path / "tied", models / f"best-{0:012}-{hash_file(tmp_path / 'tied').digest.hex()}")
    assert run("export", "--home", models.parent, "--json").json["cid"] == cid_of(tmp_path / "tied")
    assert {name: array.tolist() for name, array in load_file(out).items()} == {"a": [1, 1], "b": [1, 1]}


def test_the_default_file_is_replaced_only_if_an_export_wrote_it(home, out, run):
    out.parent.mkdir(exist_ok=True)
    out.write_bytes(b"a checkpoint")
    assert "--out model.safetensors" in run("export", "--home", home).err
    assert [*out.parent.iterdir()] == [out]
    assert out.read_bytes() == b"a checkpoint"
    for options in (["--out", "model.safetensors"], ["--latest"], [], []):
        assert run("export", "--home", home, "--json", *options).json["cid"] == cid_of(out)
    (home / "written.json").unlink()  # An earlier release has written the file, or the home is read-only.
    assert run("export", "--home", home).code == 0


def test_a_report_does_not_replace_another_page(tmp_path, run):
    project = extract("masked_table_projects", tmp_path / "sites") / "founder/heart"
    (project / "report").mkdir()
    (project / "report/report.html").write_text("My own report")
    assert "does not contain an earlier report" in run("report", "--offline", cwd=project).err
    assert (project / "report/report.html").read_text() == "My own report"


def test_unsafe_output_paths_are_refused(tmp_path, run):
    project = extract("unfinished_table_projects", tmp_path / "project") / "founder/heart"
    before = {path: path.read_bytes() for path in project.rglob("*") if path.is_file() and path.name != "status.asked"}
    names = ("swarm.toml", "me/key", "me/node.json", "me/models/x.safetensors", "program/train.py", "data/patients.csv")
    for name in (*names, "first_model.safetensors", "me", "missing/model.safetensors"):
        assert run("export", "--home", project, "--out", project / name).code != 0, name
    assert before == {path: path.read_bytes() for path in before}
    assert run("export", "--out", "best_model.safetensors", cwd=project).code == 0


def test_an_unfinished_fit_is_not_called_the_best_model(tmp_path, run):
    project = extract("masked_table_projects", tmp_path / "sites") / "founder/heart"
    assert "Wrote the model of an unfinished fit" in run("export", cwd=project).out


@pytest.mark.parametrize("command", ["export", "status"])
def test_statistics_have_neither_shares_nor_a_best_model(tmp_path, run, command):
    project = extract("statistics_projects", tmp_path / "sites") / "south/heart"
    done = run(command, *(["--exact"] if command == "export" else []), cwd=project)
    assert " merges" in done.out
    assert "of the data" not in done.out
    assert "Too few members" not in done.out


def test_statistics_need_a_flag_even_outside_their_project(tmp_path, run):
    project = extract("statistics_projects", tmp_path / "sites") / "south/heart"
    shutil.rmtree(project / "program")
    assert "pass --exact" in run("export", cwd=project).err
    assert not (project / "model.safetensors").exists()
    assert run("export", "--exact", cwd=project).code == 0
    assert "plan" in load_file(project / "model.safetensors")


@pytest.mark.integration
def test_the_footer_of_the_report_has_the_same_round_as_the_export(tmp_path, run):
    project = extract("masked_table_projects", tmp_path / "sites") / "founder/heart"
    end = re.search(r"ends in round \d+ \(the contract", run("report", "--offline", cwd=project).err)[0]
    assert end in (project / "report/report.html").read_text().partition("<footer")[2]


@pytest.mark.parametrize("worse", ["latest", "best"])
@pytest.mark.parametrize("kind", ["latest", "best"])
def test_a_model_that_is_clearly_worse_at_this_site_has_a_warning(home, run, kind, worse):
    latest, best = (copies(home, each)[1].name for each in ("latest", "best"))
    scores = (0.4, 0.9) if worse == "latest" else (0.9, 0.4)
    save_comparison(home, ModelComparison("accuracy", worse, latest, best, *scores))
    done = run("export", "--home", home, f"--{kind}", "--json")
    assert len(done.json["warnings"]) == (kind == worse)
    assert all(f"the {worse} model is clearly worse" in each for each in done.json["warnings"])
    assert ("its accuracy is 0.4, against 0.9" in done.err) == (kind == worse)
