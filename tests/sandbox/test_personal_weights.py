"""A training script's personal weights reach its node, and come back when the script or the node restarts."""

from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.sandbox import bubblewrap
from swarmp2p.sandbox.ipc import EXPORTED_PERSONAL_WEIGHTS_FILE
from swarmp2p.sandbox.proxy_learner import TrainingScriptProxyLearner
from tests.sandbox.study_site import make_project, program_and_terms

SCRIPT = """
import os
from pathlib import Path
import numpy as np
from safetensors.numpy import load_file, save_file
from swarmp2p import SchemaMismatch, run_learner

class Learner:
    weight, weights, own = 1, {"w": np.zeros(1, np.float32)}, np.zeros(1, np.float32)
    def train(self, interval):
        self.own = self.own + 1
        if Path("data/crash").exists() and not Path("results/crashed").exists():
            Path("results/crashed").touch()
            os.kill(os.getpid(), 9)
    def evaluate(self): return {"loss": float(self.own[0])}
    def get_weights(self): return self.weights
    def set_weights(self, weights): self.weights = weights
    def save_personal_weights(self, path):
        save_file({"own": self.own}, path)
        return True
    def load_personal_weights(self, path):
        if "own" not in load_file(path):
            raise SchemaMismatch("The file lacks the tensor own.")
        self.own = load_file(path)["own"]

run_learner(Learner())
"""


@pytest.fixture
def learner(tmp_path):
    (tmp_path / "data").mkdir()
    save_file({"w": np.ones(1, np.float32)}, tmp_path / "model")
    runner = make_project(tmp_path / "project", tmp_path / "data", SCRIPT)
    runner = replace(runner, sandboxed=bubblewrap.sandbox_unavailable_reason() is None)
    runner.home.mkdir()
    program, terms = program_and_terms(runner)
    start = runner.starter(program, runner.folder / "program", terms, report=lambda message: None)
    with closing(TrainingScriptProxyLearner(start, runner.home / "scratch", terms)) as proxy:
        yield proxy


def test_a_restarted_script_continues_from_the_last_finished_interval(learner, tmp_path):
    save_file({"own": np.full(1, 10, np.float32)}, tmp_path / "saved")
    learner.load_personal_weights(tmp_path / "saved")
    for expected in (11, 12):
        learner.set_weights(tmp_path / "model")
        learner.train(1)
        assert learner.save_personal_weights(tmp_path / "next")
        assert load_file(tmp_path / "next")["own"] == expected
        (tmp_path / "data/crash").touch()
    assert list(tmp_path.rglob("crashed"))
    assert load_file(tmp_path / "saved")["own"] == 10


def test_personal_weights_that_do_not_fit_the_script_are_an_error(learner, tmp_path):
    save_file({"other": np.zeros(1, np.float32)}, tmp_path / "saved")
    with pytest.raises(SchemaMismatch, match="lacks the tensor own"):
        learner.load_personal_weights(tmp_path / "saved")


def test_an_exported_model_comes_with_its_own_personal_weights_only(learner, tmp_path):
    (tmp_path / "scored").write_bytes(b"best layers")
    learner.export = lambda which, path: None
    learner.use_personal_weights_finder({"best": tmp_path / "scored"}.get)
    learner._export_with_personal_weights("best", tmp_path / "exported")
    assert (tmp_path / EXPORTED_PERSONAL_WEIGHTS_FILE).read_bytes() == b"best layers"
    learner._export_with_personal_weights("head", tmp_path / "exported")
    assert not (tmp_path / EXPORTED_PERSONAL_WEIGHTS_FILE).exists()
