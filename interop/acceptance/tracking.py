"""Runs the MLflow and W&B recipes of docs/guides/results/experiment-tracking.md: `make accept-tracking`.

Their packages are not in the development environment. They run without a network, so they cannot send telemetry.
"""

import shlex
import sqlite3
import sys
from pathlib import Path

import pytest

from interop.support.namespaces import ROOT, Namespace, require_tools
from tests.reader.blocks import blocks_of

PACKAGES = ROOT / ".tools" / "tracking"
RUN = "import runpy, sys; sys.path = ['.', *sys.path, sys.argv[1]]; runpy.run_path(sys.argv[2], None, '__main__')"


@pytest.fixture
def recipes(tmp_path: Path) -> dict[str, Path]:
    """The recipes' scripts, by the package that each imports first."""
    found = {}
    for block in blocks_of(ROOT / "docs/guides/results/experiment-tracking.md"):
        path = tmp_path / (block.file or f"line_{block.line}.py")
        path.write_text(block.body, encoding="utf-8")
        found[block.body.split()[1]] = path
    return found


@pytest.mark.parametrize("package", ["mlflow", "wandb"])
def test_a_recipe_logs_every_round(package: str, recipes: dict[str, Path], tmp_path: Path) -> None:
    require_tools()
    with Namespace() as host:
        command = shlex.join([sys.executable, "-c", RUN, str(PACKAGES), str(recipes[package])])
        assert host.start(command, tmp_path, "log").wait(300) == 0, (tmp_path / "log").read_text()
    if package == "mlflow":
        with sqlite3.connect(tmp_path / "mlflow.db") as database:
            steps = database.execute("SELECT step FROM metrics WHERE key = 'loss' ORDER BY step").fetchall()
        assert steps == [(number,) for number in range(1, 6)]
    else:
        (run,) = tmp_path.glob("wandb/offline-run-*/run-*.wandb")
        assert run.read_bytes().count(b"loss") >= 5
