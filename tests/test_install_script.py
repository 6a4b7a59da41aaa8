"""The errors of tools/install. `make accept-deploy` runs the installation itself."""

import os
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[1] / "tools" / "install"


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["demo", "torch"], "Separate the extras with commas"),
        (["--help"], "tools/install demo,torch"),
        (["demo,pytorch"], "There is no extra 'pytorch'"),
        (["dependencies"], "There is no extra 'dependencies'"),
        (["demo,torch,all"], "is not a virtual environment"),
    ],
)
def test_a_mistake_is_named_and_an_existing_folder_is_left_alone(arguments, error, tmp_path):
    notes = tmp_path / "swarm" / "notes.txt"
    notes.parent.mkdir()
    notes.touch()
    environment = os.environ | {"HOME": str(tmp_path)}
    result = subprocess.run([SCRIPT, *arguments], env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert error in result.stderr
    assert list(notes.parent.iterdir()) == [notes]
