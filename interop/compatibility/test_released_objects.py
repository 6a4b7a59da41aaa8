"""The pickles of a release load, and the projects that its `swarmp2p new` wrote still train."""

import json
import pickle

import pytest

from interop.released.make_objects import OPTIONS_BY_TEMPLATE, RELEASED
from interop.released.make_studies import extract_archive
from interop.released.pickled_objects import describe
from interop.support.cli_runner import run_in_process
from swarmp2p.project.default_script import is_default_script
from tests.long_runs import long_cases

ARCHIVE = "116b3d5b.tar.xz"


def test_pickled_objects_keep_their_contents_and_predictions(tmp_path):
    extract_archive(RELEASED / "pickles" / ARCHIVE, tmp_path)
    expected = json.loads((tmp_path / "pickles/expected.json").read_text())
    assert len(expected) == 8
    for name, then in expected.items():
        now = json.loads(json.dumps(describe(name, pickle.loads((tmp_path / f"pickles/{name}.pickle").read_bytes()))))
        if isinstance(then, dict):
            assert {key: now[key] for key in then} == then, name
        else:
            assert now == pytest.approx(then), name


def test_the_default_table_script_is_recognized(tmp_path):
    extract_archive(RELEASED / "new_projects" / ARCHIVE, tmp_path)
    assert is_default_script((tmp_path / "table_default/program/train.py").read_bytes())


@pytest.mark.parametrize("template", ["numpy", *long_cases(sorted(OPTIONS_BY_TEMPLATE.keys() - {"numpy"}))])
def test_a_new_project_trains_unchanged(template, tmp_path):
    extract_archive(RELEASED / "new_projects" / ARCHIVE, tmp_path)
    rounds = () if template in ("table_default", "table_sklearn", "table_statistics") else ("--rounds", 2)
    export = ("--export", "m.safetensors", *["--exact"] * (template == "table_statistics"))  # The changelog's step
    run_in_process(tmp_path / template, "simulate", "--members", 2, *rounds, *export, "--no-sandbox")
    assert (tmp_path / template / "m.safetensors").exists()
