"""Messages and fallbacks for platforms and installations that lack something."""

import resource
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from swarmp2p import ConfigError, __version__
from swarmp2p.cli import cli
from swarmp2p.common import extras, platform_support
from swarmp2p.common.open_file_limit import raise_open_file_limit
from swarmp2p.sandbox import bubblewrap

PYPROJECT = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())
AS_ON_WINDOWS = """import asyncio, ctypes, sys, click
sys.modules["fcntl"] = sys.modules["resource"] = None
sys.platform = "win32"
load = ctypes.CDLL.__init__
ctypes.CDLL.__init__ = lambda self, name, *args, **kwargs: load(self, name + "", *args, **kwargs)  # None is refused.
"""
WITHOUT_NAME_SERVER = """
import dns.resolver, io, trio
read = dns.resolver.BaseResolver.read_resolv_conf
dns.resolver.BaseResolver.read_resolv_conf = lambda self, _: read(self, io.StringIO())
from swarmp2p.dataplane.network.host import open_host
async def main():
    async with open_host(b"k" * 32):
        pass
trio.run(main)
"""


@pytest.mark.integration
@pytest.mark.parametrize(
    "code",
    ["from swarmp2p.cli import main; main()", "from swarmp2p import SwarmPeer", "from swarmp2p.peer import SwarmPeer"],
)
def test_windows_users_are_sent_to_wsl(code):
    done = subprocess.run(
        [sys.executable, "-c", "import trio, numpy; " + AS_ON_WINDOWS + code, "--help"], capture_output=True, text=True
    )
    assert done.returncode == 1
    assert done.stderr.splitlines()[-1].endswith(f"Error: {platform_support.WINDOWS_ERROR}")


@pytest.mark.integration
def test_a_host_starts_without_a_name_server():
    subprocess.run([sys.executable, "-c", WITHOUT_NAME_SERVER], check=True)
    for path in (Path(__file__).parents[2] / "swarmp2p/dataplane").rglob("*.py"):
        before, found, _ = path.read_text().partition("\nfrom libp2p")
        assert not found or "import swarmp2p.common.name_servers" in before, path


def test_macos_users_are_not_told_to_install_bubblewrap(monkeypatch):
    monkeypatch.setattr(bubblewrap.platform, "system", lambda: "Darwin")
    with pytest.raises(ConfigError, match=r"macOS has no sandbox .* --no-sandbox"):
        bubblewrap.require_sandbox(bubblewrap.sandbox_unavailable_reason.__wrapped__())


def test_the_open_file_limit_rises_where_the_maximum_is_refused(monkeypatch):
    granted = []

    def set_limit(_, limits):
        if limits[0] == resource.RLIM_INFINITY:
            raise ValueError("current limit exceeds maximum limit")
        granted.append(limits[0])

    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    raise_open_file_limit()
    assert granted == [10_240]


def test_the_version_option_says_if_c_extensions_are_missing(monkeypatch):
    built = [module["name"] for module in PYPROJECT["tool"]["setuptools"]["ext-modules"]]
    assert built == [f"swarmp2p.{name.replace('/', '.')}" for name in platform_support.C_EXTENSIONS]
    assert CliRunner().invoke(cli, ["--version"]).stderr == ""
    monkeypatch.setattr(platform_support, "EXTENSION_SUFFIXES", [".absent"])
    result = CliRunner().invoke(cli, ["--version"], prog_name="swarmp2p")
    assert result.stdout == f"swarmp2p, version {__version__}\n"
    assert result.stderr.startswith("The optional C extensions of swarmp2p are not installed.")


def test_install_command_for_extras_keeps_the_overrides_that_avoid_a_compiler(monkeypatch):
    monkeypatch.setattr(extras.metadata, "version", lambda name: "4.0.0")
    program, *words = shlex.split(extras.install_command("torch"))
    assert Path(program).name == "uv"
    assert words[-3:] == ["--overrides", str(extras.OVERRIDES_FILE), "swarmp2p[torch]"]
    assert extras.OVERRIDES_FILE.read_text().splitlines()[1:] == PYPROJECT["tool"]["uv"]["override-dependencies"]
