"""A project folder and a minimal training script, into which the sandbox tests insert their own code."""

import textwrap
from pathlib import Path

import pytest

from interop.support.cli_runner import maximize_accuracy
from swarmp2p.cli.local import new_command
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.sandbox.dry_run import TrainingScriptRunner, dry_run_script_on_one_batch, load_project_swarm_settings

PROGRAM = """
import os, socket, subprocess, sys, time
from pathlib import Path
import numpy as np
from swarmp2p import run_learner
from swarmp2p.sandbox import script_api

class Counting:
    weight, count = 10, np.zeros(1)
    def train(self, interval):
{}
        self.count = self.count + interval
    def evaluate(self): return float(self.count[0])
    def get_weights(self): return {{"count": self.count}}
    def set_weights(self, weights): self.count = weights["count"]

run_learner(Counting())
"""


@pytest.fixture
def folder(tmp_path: Path) -> ProjectDir:
    new_command.main([str(tmp_path / "heart"), "--for", "numpy"], standalone_mode=False)
    maximize_accuracy(tmp_path / "heart")
    return ProjectDir.require(tmp_path / "heart")


def training_by(folder: ProjectDir, lines: str) -> TrainingScriptBundle:
    (folder / "program/train.py").write_text(PROGRAM.format(textwrap.indent(textwrap.dedent(lines), " " * 8)))
    return TrainingScriptBundle.read(folder / "program")


def tried(folder: ProjectDir, lines: str, *, confined: bool = True, patience: float = 600.0) -> str:
    running = TrainingScriptRunner(folder, folder / "me", confined, patience)
    return dry_run_script_on_one_batch(running, training_by(folder, lines), load_project_swarm_settings(folder), None)
