"""tools/run_mypy.py shares mypy's results between clones without hiding an error."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tools.revisions import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.real_start]

CORRECT, WRONG = "value: int = 123\n", "value: str = 123\n"


def check_clone(clone: Path, cache: Path, source: str, mtime: int) -> subprocess.CompletedProcess[str]:
    clone.mkdir()
    (clone / "pyproject.toml").write_text('[tool.mypy]\nfiles = ["module.py"]\nverbosity = 1\n')
    (clone / "module.py").write_text(source)
    os.utime(clone / "module.py", (mtime, mtime))
    environment = os.environ | {"XDG_CACHE_HOME": str(cache), "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-m", "tools.run_mypy"]
    return subprocess.run(command, cwd=clone, env=environment, capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def first_cache(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("first")
    run = check_clone(folder / "clone", folder / "cache", CORRECT, mtime=1000)
    assert run.returncode == 0, run.stdout
    assert "Metadata not found for module" in run.stderr
    return folder / "cache"


@pytest.fixture
def cache(first_cache: Path, tmp_path: Path) -> Path:
    return shutil.copytree(first_cache, tmp_path / "cache")


def test_a_second_clone_reuses_the_results(tmp_path: Path, cache: Path) -> None:
    run = check_clone(tmp_path / "clone", cache, CORRECT, mtime=2000)
    assert run.returncode == 0, run.stdout
    assert "with 0 modules" in run.stderr  # mypy logs how many it has analyzed.
    assert (tmp_path / "clone/.mypy_cache").is_dir()


@pytest.mark.parametrize("mtime", [2000, 1000], ids=["later", "with the same time and size"])
def test_an_error_in_a_second_clone_is_reported(tmp_path: Path, cache: Path, mtime: int) -> None:
    run = check_clone(tmp_path / "clone", cache, WRONG, mtime)
    assert run.returncode == 1
    assert "module.py:1: error" in run.stdout
