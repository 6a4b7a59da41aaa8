"""A fresh installation of the wheel, and the message that marks the end of training."""

import sys
from pathlib import Path

import pytest

from interop.manual.packages_support import CHECKOUT, CONSTRAINTS, UV, done

BEST = r"Saved the best model to best_model\.safetensors"


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The interpreter of a new virtual environment that has the wheel and its `demo` extra."""
    folder = tmp_path_factory.mktemp("wheel")
    python = folder / "environment" / "bin" / "python"
    done(*UV, "build", "--quiet", "--out-dir", folder, CHECKOUT, folder=folder)
    done(*UV, "venv", "--quiet", "--python", sys.executable, python.parents[1], folder=folder)
    (built,) = folder.glob("*.whl")
    install = "pip", "install", "--quiet", "--compile-bytecode", "--constraints", CONSTRAINTS, "--python", python
    done(*UV, *install, f"{built}[demo]", folder=CHECKOUT)  # Its pyproject.toml tells uv how to build coincurve.
    return python
