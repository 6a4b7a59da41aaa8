"""Examples with peers of a real swarm: they train for minutes."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

import examples

pytestmark = pytest.mark.long


def run(name: str, folder: Path, *, draws: bool = True) -> str:
    """Run an example and return its stdout. With `draws`, check that it saved a figure."""
    environment = {"PYTHONPATH": str(Path(examples.__file__).parents[1]), "PATH": str(Path(sys.executable).parent)}
    command = [sys.executable, "-m", f"examples.{name}"]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert not draws or (folder / f"{name}.png").stat().st_size > 0
    return done.stdout


def test_reopening_a_swarm_with_new_data_improves_auc(tmp_path: Path) -> None:
    before, after = (float(value) for value in re.findall(r"^AUC with .*: (0\.\d+)$", run("new_data", tmp_path), re.M))
    assert after > before + 0.03


def test_lora_swarm_beats_local_training_and_approaches_central_training(tmp_path: Path) -> None:
    found = dict(re.findall(r"^ *(alone|swarm|central) +(0\.\d+)", run("lora", tmp_path), re.MULTILINE))
    assert float(found["swarm"]) > float(found["alone"]) + 0.3
    assert float(found["swarm"]) > float(found["central"]) - 0.1


def test_regions_finish_after_a_speaker_is_replaced(tmp_path: Path) -> None:
    said = run("regions", tmp_path, draws=False)
    ends = re.findall(r"finished with model (\w+): accuracy (0\.\d+)", said)
    assert (len(ends), len({*ends})) == (8, 1)
    assert float(ends[0][1]) > float(re.findall(r"alone: accuracy (0\.\d+)", said)[0]) + 0.3
    assert len({*re.findall(r"(\S+) represents the north region", said)}) > 1
