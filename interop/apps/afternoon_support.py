"""Helpers that `test_afternoon.py` shares with other tests."""

from pathlib import Path

import pytest

from interop.manual.packages_support import CHECKOUT, CONSTRAINTS, UV, done

BEST = r"Saved the best model to best_model\.safetensors"


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The Python of a new environment that has it, with the extra that the README names."""
    folder = tmp_path_factory.mktemp("wheel")
    python = folder / "environment" / "bin" / "python"
    done(*UV, "build", "--quiet", "--out-dir", folder, CHECKOUT, folder=folder)
    done(*UV, "venv", "--quiet", python.parents[1], folder=folder)
    (built,) = folder.glob("*.whl")
    install = "pip", "install", "--quiet", "--compile-bytecode", "--constraints", CONSTRAINTS, "--python", python
    done(*UV, *install, f"{built}[demo]", folder=folder)
    return python
