"""The navigation and the generated references of the documentation site are complete. `make docs` checks the links."""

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
    overview = (REFERENCE / "python.md").read_text(encoding="utf-8")
    listed = [
        f"{module}.{name}" for name, module in re.findall(r"^\| `(\w+)` \| `([\w.]+)` \|", overview, re.MULTILINE)
    ]
    pages = "\n".join(page.read_text(encoding="utf-8") for page in (REFERENCE / "python").glob("*.md"))
    assert len(listed) > 100
    assert sorted(re.findall(r"^::: (\S+)$", pages, re.MULTILINE)) == sorted(listed)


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
