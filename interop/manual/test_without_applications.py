"""The library works in a copy of the checkout from which the applications have been deleted."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from contextlib import ExitStack
from pathlib import Path

import pytest

from interop.manual.test_example_node import NODE, device
from interop.support.cli_runner import Command, Site
from interop.support.programs import ROOT
from interop.support.pytest_runs import ScenarioResult, read_scenario_results
from swarmp2p.common.ports import free_ports
from tests.reader.blocks import blocks_of

pytestmark = pytest.mark.real_start

CONTRACTS = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["importlinter"]["contracts"]
APPLICATIONS = next(each["forbidden_modules"] for each in CONTRACTS if each.get("id") == "library")
WITHOUT_EDITABLE_INSTALLATION = """
import sys

sys.meta_path[:] = [finder for finder in sys.meta_path if "__editable__" not in finder.__module__]
"""


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    copy = tmp_path_factory.mktemp("library")
    for name in ("swarmp2p", "interop", "tests", "tools"):
        shutil.copytree(ROOT / name, copy / name, ignore=shutil.ignore_patterns("released", "node_modules"))
    for name in ("conftest.py", "pyproject.toml"):
        shutil.copy(ROOT / name, copy)
    (copy / "sitecustomize.py").write_text(WITHOUT_EDITABLE_INSTALLATION)
    for module in APPLICATIONS:
        path = copy / module.replace(".", "/")
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.with_suffix(".py").unlink()
    return copy


def open_site(stack, folder, checkout):
    site = Site(stack, folder)
    site.variables |= {"PYTHONPATH": str(checkout), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    return site


def test_the_applications_cannot_be_imported(tmp_path, checkout):
    program = f"from importlib.util import find_spec; print([*filter(find_spec, {APPLICATIONS})])"
    with ExitStack() as stack:
        assert open_site(stack, tmp_path, checkout).start("python", "-c", program).ends() == "[]\n"


def test_the_example_of_the_readme_trains(tmp_path, checkout):
    (example,) = (block.body for block in blocks_of(ROOT / "README.md") if block.language == "python")
    with ExitStack() as stack:
        site = open_site(stack, tmp_path, checkout)
        (tmp_path / "digits.py").write_text(example.replace("home=home,", 'home=home, listen="127.0.0.1:0",'))
        founder = site.start("python", "digits.py", 0)
        tickets = founder.until(r"(swarm-\w+)\n(swarm-\w+)\n").groups()
        members = [site.start("python", "digits.py", number, ticket) for number, ticket in enumerate(tickets, 1)]
        outputs = [process.ends() for process in (founder, *members)]
    results = [re.search(r"model (baf\w+), accuracy (\S+)", output).groups() for output in outputs]
    assert len({cid for cid, _ in results}) == 1
    assert min(float(accuracy) for _, accuracy in results) > 0.85


def test_a_fleet_of_example_nodes_trains(tmp_path, checkout):
    folders = {f"device-{number}": device(tmp_path / f"device-{number}", number) for number in (1, 2)}
    with ExitStack() as stack:
        founder = open_site(stack, tmp_path / "founder", checkout)
        draft = (NODE / "draft.toml").read_text().replace("every = 300", "").replace('"unlimited"', "3")
        (founder.folder / "draft.toml").write_text(draft)
        founder.start("python", NODE / "learner.py", "genesis.safetensors", tmp_path / "device-1/readings.csv").ends()
        fleet = founder.start("fleet", "--devices", 2, "--home", "home", "--listen", f"127.0.0.1:{free_ports(1)[0]}")
        fleet.until("Training starts")
        nodes = []
        for name, folder in folders.items():
            shutil.copy(founder.folder / f"tickets/{name}.ticket", folder / "device.ticket")
            with (folder / "node.conf").open("a") as settings:
                settings.write("LISTEN=127.0.0.1:0\nLEARNER=learner:MachineState\n")
            nodes.append(Command([str(folder / "run")], folder, "", founder.variables))
            stack.callback(nodes[-1].kill)
        assert [node.ends().count("included 2") for node in nodes] == [3, 3]
    assert len({(folder / "model.safetensors").read_bytes() for folder in folders.values()}) == 1


@pytest.mark.parametrize(
    ("selection", "count"), [("::test_k_way_merge", 1), pytest.param("", 23, marks=pytest.mark.long)]
)
def test_the_peer_passes_its_interop_suite(tmp_path, checkout, selection, count):
    member = shlex.join([sys.executable, "-m", "interop.member.python_member"])
    options = [f"--peer-command={member}", "--peer-timeout=180", f"--junitxml={tmp_path / 'results.xml'}"]
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", f"interop/external/test_peer.py{selection}", *options],
        cwd=checkout,
        env=inherited | {"PYTHONPATH": str(checkout)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert [*read_scenario_results(tmp_path / "results.xml").values()] == [ScenarioResult("passed")] * count
