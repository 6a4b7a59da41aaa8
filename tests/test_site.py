"""The navigation and the generated references of the documentation site are complete.

`make docs` checks the links, and that the generated pages are up to date.
"""

import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest

from swarmp2p.core.config import PeerSettings
from tests.docs_support import supported

ROOT = Path(__file__).parents[1]
DOCS = ROOT / "docs"
REFERENCE = DOCS / "reference"


def pages_in(navigation: list[dict[str, Any]]) -> Iterator[str]:
    for entry in navigation:
        (target,) = entry.values()
        yield from [target] if isinstance(target, str) else pages_in(target)


def test_the_navigation_lists_every_page_once() -> None:
    navigation = tomllib.loads((ROOT / "zensical.toml").read_text(encoding="utf-8"))["project"]["nav"]
    assert sorted(pages_in(navigation)) == sorted(str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md"))


def test_the_api_pages_show_exactly_the_public_names() -> None:
    listed = [f"{module}.{name}" for module, name in supported()]
    pages = "\n".join(page.read_text(encoding="utf-8") for page in (REFERENCE / "python").glob("*.md"))
    assert len(listed) > 100
    assert sorted(re.findall(r"^Import path: `(\S+)`$", pages, re.MULTILINE)) == sorted(listed)


def test_every_public_name_has_a_description() -> None:
    overview = (REFERENCE / "python.md").read_text(encoding="utf-8")
    assert re.findall(r"^\| `(\w+)` \| `[\w.]+` \|[ |]*$", overview, re.MULTILINE) == []


@pytest.mark.integration
def test_the_configuration_reference_is_up_to_date() -> None:
    command = [sys.executable, ROOT / "tools" / "docs" / "configuration.py", "--check"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


def test_the_configuration_reference_has_every_local_setting() -> None:
    page = (REFERENCE / "configuration.md").read_text(encoding="utf-8")
    assert set(re.findall(r"^### `local\.(\w+)`$", page, re.MULTILINE)) == {
        field.name for field in fields(PeerSettings)
    }
