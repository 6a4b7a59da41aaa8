"""The pages that new users begin with are followed as they are written, on each change."""

from pathlib import Path

import pytest

from tests.docs_support import ON_EACH_CHANGE, follow


@pytest.mark.parametrize("page", ON_EACH_CHANGE)
def test_it_does_what_it_says(page: str, tmp_path: Path) -> None:
    follow(page, tmp_path / "folder")
