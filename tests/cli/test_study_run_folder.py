"""The commands that are started in the folder of a study's run."""

import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack

import numpy as np
import pytest

from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.control.terms.rpc_override import RPC_ENV_VAR
from swarmp2p.ml.merge.tensors import read_weights
from swarmp2p.programs.study_run import StudyRunSettings
from swarmp2p.testing.local_swarm import local_swarm
from tests.cli.in_process import swarmp2p
from tests.sandbox.study_site import make_run, make_site

pytestmark = pytest.mark.integration

SCRIPT = """
import numpy as np, swarmp2p

class Constant:
    weight = 10
    train = set_weights = lambda *_: None
    evaluate = lambda self: 1.0
    get_weights = lambda self: {"mean": np.full(3, swarmp2p.run_config()["value"], np.float32)}

print("script started")
swarmp2p.run_learner(Constant())
"""


@pytest.fixture
def folders(tmp_path, chain_url):
    """The folders of one run at two sites."""
    folders = {
        name: make_run(make_site(tmp_path / name), "1", SCRIPT, value=value).folder.path
        for name, value in (("north", 1), ("south", 3))
    }
    program, first = TrainingScriptBundle.read(folders["north"] / "program"), {"mean": np.zeros(3, np.float32)}
    with local_swarm(
        first, [*folders], rounds=2, folder=tmp_path / "swarm", rpc=chain_url, program=program.cid
    ) as swarm:
        for name, folder in folders.items():
            shutil.copytree(swarm.home(name), folder / "me", dirs_exist_ok=True)
            shutil.copy(swarm.manifest, folder / "swarm.toml")
            shutil.copy(swarm.invitation(name), folder / "invitation.json")
        yield [*folders.values()]


def start_run(stack, folder):
    options = "--watch-stdin", "--no-sandbox", "--invitation", "invitation.json", "--listen", "127.0.0.1:0"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    process = stack.enter_context(
        subprocess.Popen([sys.executable, "-m", "swarmp2p", "run", *options], cwd=folder, text=True, **pipes)
    )
    stack.callback(process.kill)
    return process


def test_the_sites_and_the_script_of_a_run_cannot_be_changed(folders, capsys):
    for command in ("accept", "invite swarm.toml --ticket east", "vote program"):
        assert swarmp2p(folders[0], *command.split()) == 1, command
        assert f"run `swarmp2p study` in {StudyRunSettings.load(folders[0]).site}" in capsys.readouterr().err


@pytest.mark.long
def test_a_run_trains_with_its_parameters(folders):
    with ExitStack() as stack:
        for process in [start_run(stack, folder) for folder in folders]:
            output = process.stdout.read()
            assert process.wait() == 0, output
            assert "review" not in output.lower()
    assert read_weights(folders[0] / "best_model.safetensors")["mean"].tolist() == [2, 2, 2]


@pytest.mark.long
@pytest.mark.parametrize("moment", ["script started", "waiting"])
def test_a_run_ends_cleanly_when_its_standard_input_closes(folders, moment):
    with ExitStack() as stack:
        process = start_run(stack, folders[0])
        assert any(moment in line.lower() for line in process.stdout)
        output, _ = process.communicate()
    assert process.returncode == 0, output
    assert "Traceback" not in output
    assert not [*(folders[0] / "me/scratch").iterdir()]


@pytest.mark.long
def test_a_run_that_waits_for_its_chain_ends_when_its_standard_input_closes(folders, monkeypatch):
    with ExitStack() as stack:
        silent_chain = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        silent_chain.settimeout(60)
        monkeypatch.setenv(RPC_ENV_VAR, f"http://127.0.0.1:{silent_chain.getsockname()[1]}")
        process = start_run(stack, folders[0])
        stack.enter_context(silent_chain.accept()[0])
        output, _ = process.communicate()
    assert process.returncode == 0, output
