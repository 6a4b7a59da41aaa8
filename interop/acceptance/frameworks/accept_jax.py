"""The JAX adapter's tests and guide, run in an environment that has JAX."""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from interop.acceptance.frameworks.support import OTHERS, ROOT
from tests.reader.blocks import blocks_of
from tests.reader.following import reader_in


def test_jax_adapter_tests_pass() -> None:
    files = [
        "tests/adapters/test_jax.py",
        "tests/adapters/test_conformance.py",
        "tests/adapters/test_users_mistakes.py",
    ]
    # These files import Keras, and that environment has no PyTorch.
    environment = os.environ | {"KERAS_BACKEND": "jax"}
    subprocess.run([OTHERS, "-m", "pytest", "-q", *files, "-k", "jax"], cwd=ROOT, env=environment, check=True)


def test_jax_guide_runs_as_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", str(OTHERS))
    with reader_in(tmp_path) as reader:
        reader.follow(
            [
                replace(block, marks=block.marks - {"untried"})
                for block in blocks_of(ROOT / "docs/guides/training/jax.md")
            ]
        )
