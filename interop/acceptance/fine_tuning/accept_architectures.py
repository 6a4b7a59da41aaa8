"""Exports reproduce the trained logits without swarmp2p, under the oldest and the newest allowed Transformers."""

import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tools.revisions import ROOT

OLDEST = ROOT / ".tools/oldest-transformers"
RELEASES = ("oldest", "newest")
TOLERANCE = 1e-4


def run(command, folder, release):
    """Return the result of `architectures.py` for each case."""
    environment = os.environ | ({"PYTHONPATH": str(OLDEST)} if release == "oldest" else {})
    script = Path(__file__).with_name("architectures.py")
    subprocess.run([sys.executable, script, command, folder], env=environment, check=True)
    results = json.loads((folder / f"{command}.json").read_text())
    extra = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]["transformers"]
    is_oldest = f"transformers>={results.pop('release').removesuffix('.0.0')},<6" in extra
    assert is_oldest == (release == "oldest")
    assert len(results) == 14 * 4
    return results


@pytest.fixture(scope="module", params=RELEASES)
def exported(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp(request.param)
    changes = run("export", folder, request.param)
    assert not {case: change for case, change in changes.items() if isinstance(change, str) or change < 10 * TOLERANCE}
    return request.param, folder


@pytest.mark.parametrize("loader", RELEASES)
def test_exports_reproduce_the_logits(exported, loader):
    """An adapter names its layers as they were in memory, as PEFT's own do. It needs the release that trained it."""
    trainer, folder = exported
    errors = {
        case: error for case, error in run("load", folder, loader).items() if loader == trainer or "whole" in case
    }
    assert not {case: error for case, error in errors.items() if isinstance(error, str) or error > TOLERANCE}
