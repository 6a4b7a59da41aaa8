"""Files that repeat the package's version, its oldest Python or its settings for uv."""

import tomllib
from pathlib import Path

from swarmp2p import __version__
from swarmp2p.common.extras import OVERRIDES_FILE
from tests.reader.blocks import blocks_of

ROOT = Path(__file__).parents[1]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())


def test_the_citation_names_the_current_version():
    assert f"\nversion: {__version__}\n" in (ROOT / "CITATION.cff").read_text()


def test_installation_asks_for_the_oldest_supported_python() -> None:
    oldest = PYPROJECT["project"]["requires-python"].removeprefix(">=")
    assert f"You need Python {oldest} or later" in (ROOT / "docs/install.md").read_text()
    assert f"does not have Python {oldest} or later" in (ROOT / "tools/install").read_text()


def test_the_guide_gives_apps_the_settings_for_uv() -> None:
    (settings,) = (block.body for block in blocks_of(ROOT / "docs/install.md") if block.language == "toml")
    assert tomllib.loads(settings) == {"tool": {"uv": PYPROJECT["tool"]["uv"]}}


def test_the_overrides_file_has_the_overrides_for_uv() -> None:
    requirements = [line for line in OVERRIDES_FILE.read_text().splitlines() if not line.startswith("#")]
    assert requirements == PYPROJECT["tool"]["uv"]["override-dependencies"]
