"""`tools/system-packages` on machines that have neither a compiler nor apt."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[1] / "tools/system-packages"


def run_script(folder, system, *arguments):
    for program in ("bash", "id"):
        (folder / program).symlink_to(shutil.which(program))
    (folder / "uname").write_text(f"#!/bin/sh\necho {system}\n")
    (folder / "uname").chmod(0o755)
    return subprocess.run([SCRIPT, *arguments], env={"PATH": str(folder)}, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("system", ["Darwin", "Linux"])
def test_the_demo_needs_no_compiler(tmp_path, system):
    result = run_script(tmp_path, system, "python", sys.executable)
    assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.parametrize(
    ("system", "subject", "hint"),
    [
        ("Darwin", "compiler", "xcode-select --install"),
        ("Darwin", "gmp", "brew install gmp"),
        ("Darwin", "node", "nodejs"),
        ("Linux", "compiler", "gcc"),
    ],
)
def test_the_advice_suits_the_system(tmp_path, system, subject, hint):
    result = run_script(tmp_path, system, subject, sys.executable)
    assert result.returncode == 1
    assert hint in result.stderr
    assert "apt-get" not in result.stderr
