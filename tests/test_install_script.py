"""The errors of tools/install. `make accept-deploy` runs the installation itself."""

import os
import subprocess
import sys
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


@pytest.mark.integration
def test_it_uses_the_index_of_pip_and_can_be_repeated(tmp_path):
    programs = Path(sys.executable).parent
    (tmp_path / "pipx").write_text(f'#!/bin/sh\nshift 2\nexec "{programs}/uv" "$@"\n')
    (tmp_path / "pipx").chmod(0o755)
    (tmp_path / "index/uv").mkdir(parents=True)
    (tmp_path / "index/uv/index.html").write_text('<!DOCTYPE html><a href="uv-99-py3-none-any.whl">uv</a>')
    environment = {
        "HOME": str(tmp_path),
        "PATH": os.pathsep.join([str(tmp_path), str(programs), os.defpath]),
        "PIP_CONFIG_FILE": os.devnull,
        "PIP_INDEX_URL": (tmp_path / "index").as_uri(),
        "UV_OFFLINE": "true",
    }
    for _ in range(2):
        result = subprocess.run([SCRIPT], env=environment, capture_output=True, text=True, check=False)
        assert "uv-99-py3-none-any.whl" in result.stderr  # This index lists a file that it does not have.
