"""The migration guides, run in an environment that has Flower and NVIDIA FLARE."""

import sys
from dataclasses import replace

import pytest

from interop.acceptance.migration.support import PYTHON, ROOT
from tests.reader.blocks import blocks_of
from tests.reader.following import reader_in


@pytest.mark.parametrize("framework", ["flower", "nvflare"])
def test_migration_guide_runs_as_written(tmp_path, monkeypatch, framework):
    monkeypatch.setattr(sys, "executable", str(PYTHON))
    blocks = blocks_of(ROOT / f"docs/guides/training/migrate-from-{framework}.md")
    with reader_in(tmp_path) as reader:
        reader.follow([replace(block, marks=block.marks - {"untried"}) for block in blocks])
