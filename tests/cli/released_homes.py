"""Homes that earlier releases wrote, and a runner of commands that returns their output."""

import json
import re
import tarfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from swarmp2p.common.ports import free_ports
from tests.cli.in_process import swarmp2p

ARCHIVES = Path(__file__).parents[2] / "interop/released"


def extract(name: str, folder: Path) -> Path:
    """Extract the newest archive of a kind, with all its nodes at one unused port of this machine."""
    with tarfile.open(max((ARCHIVES / name).glob("*.tar.xz"))) as archive:
        archive.extraction_filter = getattr(tarfile, "tar_filter", None)
        archive.extractall(folder)
    (port,) = free_ports(1)
    for manifest in folder.rglob("swarm.toml"):
        text = re.sub(r"/ip4/[\d.]+/tcp/\d+", f"/ip4/127.0.0.1/tcp/{port}", manifest.read_text())
        manifest.write_text(re.sub(r"http://127.0.0.1:\d+", f"http://127.0.0.1:{port}", text))
    for settings in folder.rglob("node.json"):
        settings.write_text(re.sub(r'(_port": )[1-9]\d*', rf"\g<1>{port}", settings.read_text()))
    return folder


@dataclass
class Output:
    code: int
    out: str
    err: str

    @property
    def json(self):
        assert self.code == 0, self.err
        return json.loads(self.out)


@pytest.fixture
def run(tmp_path, capsys):
    """A function that runs a command, by default in an empty directory."""
    (elsewhere := tmp_path / "elsewhere").mkdir()

    def run(*arguments, cwd=elsewhere):
        capsys.readouterr()
        return Output(swarmp2p(cwd, *arguments), *capsys.readouterr())

    return run
