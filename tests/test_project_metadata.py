"""Files that repeat the package's version or its supported Python versions."""

import tomllib
from pathlib import Path

import pytest

from swarmp2p import __version__

ROOT = Path(__file__).parents[1]


def test_the_citation_names_the_current_version():
    assert f"\nversion: {__version__}\n" in (ROOT / "CITATION.cff").read_text()


@pytest.mark.parametrize("path", ["tools/install", "docs/install.md", "tools/environment"])
def test_installation_asks_for_the_supported_python_versions(path):
    supported = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["requires-python"]
    assert f"'{supported}'" in (ROOT / path).read_text()
