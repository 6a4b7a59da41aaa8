"""Runs the manual's introductory pages on every change."""

from pathlib import Path

import pytest

from tests.docs_support import ON_EACH_CHANGE, follow

pytestmark = pytest.mark.manual


@pytest.mark.parametrize("page", ON_EACH_CHANGE)
def test_page_runs_as_written(page: str, tmp_path: Path) -> None:
    follow(page, tmp_path / "folder")
