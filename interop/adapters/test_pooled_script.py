"""The pooled baseline of a folder's training script that splits its own rows."""

import subprocess
import sys
from pathlib import Path

from interop.support.cli_runner import maximize_accuracy

SCRIPT = """
import numpy as np
from swarmp2p import partition_indices, run_learner
from swarmp2p.adapters.numpy import NumpyLearner

tests, rows = np.array_split(partition_indices(np.zeros(100)), [10])
weights = {"seen": np.zeros(100, np.float32)}


def memorize(weights):
    weights["seen"][rows] = 1


def share_of_unseen_tests(weights):
    return float((weights["seen"][tests] == 0).mean())


run_learner(NumpyLearner(weights, memorize, evaluate=share_of_unseen_tests), weight=len(rows))
"""


def test_the_pooled_model_has_seen_none_of_its_test_rows(tmp_path: Path) -> None:
    swarmp2p, folder = [sys.executable, "-m", "swarmp2p"], tmp_path / "study"
    subprocess.run([*swarmp2p, "new", folder, "--for", "numpy"], check=True, capture_output=True)
    (folder / "program/train.py").write_text(SCRIPT)
    maximize_accuracy(folder)
    command = [*swarmp2p, "simulate", "--members", "2", "--rounds", "1", "--sync-interval", "1", "--compare"]
    shown = subprocess.run(command, cwd=folder, check=False, capture_output=True, text=True)
    assert ["central", "1.0000"] in [line.split() for line in shown.stdout.splitlines()], shown.stdout + shown.stderr
