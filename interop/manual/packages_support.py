"""Helpers for building and installing the package, and for following the README in a clean environment."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.reader import following
from tests.reader.blocks import blocks_of

CHECKOUT = Path(__file__).parents[2]
CONSTRAINTS = CHECKOUT / "constraints.txt"
UV = (sys.executable, CHECKOUT / "tools" / "uv")
OURS = ("PYTHONPATH", "VIRTUAL_ENV", "PYTHONDONTWRITEBYTECODE")
"""Variables that the test process may have, but a user's fresh environment does not."""
ENVIRONMENT = {name: value for name, value in os.environ.items() if name not in OURS} | {
    "PIP_CONSTRAINT": str(CONSTRAINTS)
}


def run(*command: str | Path, folder: Path) -> subprocess.CompletedProcess[str]:
    """Run a command in `folder` with the clean environment."""
    return subprocess.run(command, cwd=folder, env=ENVIRONMENT, capture_output=True, text=True, check=False)


def done(*command: str | Path, folder: Path) -> str:
    """Run a command, assert that it succeeds, and return its stdout."""
    finished = run(*command, folder=folder)
    assert finished.returncode == 0, f"{command}\n{finished.stdout}\n{finished.stderr}"
    return finished.stdout


def follow_readme(programs: Path, folder: Path) -> None:
    """Run the README's commands in `folder`, with the environment whose programs are in `programs`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "executable", str(programs / "python"))
        patch.setattr(following, "ROOT", folder)  # This keeps the checkout off the commands' PYTHONPATH.
        with following.reader_in(folder) as reader:
            reader.follow(list(blocks_of(CHECKOUT / "README.md")))
