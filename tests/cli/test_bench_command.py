"""`swarmp2p bench` outside a source checkout."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from swarmp2p.cli import cli, local


def test_bench_requires_a_source_checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(local, "__file__", str(tmp_path / "lib" / "swarmp2p" / "cli" / "local.py"))
    result = CliRunner().invoke(cli, ["bench", "round"])
    assert "Run `swarmp2p bench round` in a source checkout of swarmp2p." in str(result.exception)
