"""Output and error handling of `swarmp2p simulate`."""

import json
import re
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from tests.cli.in_process import swarmp2p
from tests.cli.screen import on_a_terminal

LEARNER = """
import os
import signal

import numpy as np

data = np.arange(40, dtype=np.float32)


class Average:
    rounds = 0

    def __init__(self, numbers):
        self.numbers, self.mean = numbers, np.zeros(1, np.float32)

    def train(self, interval):
        self.mean = self.mean + (np.float32(self.numbers.mean()) - self.mean) / 2

    def evaluate(self):
        return {"error": abs(float(self.mean[0]) - 19.5)}

    def get_weights(self):
        return {"mean": self.mean}

    def set_weights(self, weights):
        self.mean = weights["mean"]


class Interrupted(Average):
    def train(self, interval):
        super().train(interval)
        self.rounds += 1
        if self.rounds == 4:
            os.kill(os.getpid(), signal.SIGINT)
"""


def simulate(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    (folder / "averages.py").write_text(LEARNER)
    command = [sys.executable, "-m", "swarmp2p", "simulate", *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False, timeout=600)


@pytest.mark.integration
def test_simulate_prints_a_table_and_saves_a_plot_and_a_model(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "averages.py").write_text(LEARNER)
    files = ("--plot", "curves.svg", "--export", "model.safetensors")
    options = ("--data", "averages:data", "--members", "4", "--rounds", "3", "--compare")
    code = swarmp2p(tmp_path, "simulate", "averages:Average", *options, *files)
    output = capsys.readouterr()
    assert (code, output.err) == (0, "")
    lines = [line.split() for line in output.out.splitlines()]
    assert lines[0] == ["round", "error", "lowest", "highest", "seconds"]
    assert [line[:1] for line in lines[1:]] == [["1"], ["2"], ["3"], [], ["alone"], ["swarm"], ["central"]]
    assert lines[3][1] == "2.4375"  # the error halves in each round, for any partition
    assert load_file(tmp_path / "model.safetensors")["mean"] == [17.0625]
    assert "central" in (tmp_path / "curves.svg").read_text()


def test_simulate_stops_early_and_exports_the_best_model(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "averages.py").write_text(LEARNER)
    options = ("--data", "averages:data", "--members", "4", "--maximize", "--early-stopping", "2", "--timeout", "9")
    assert swarmp2p(tmp_path, "simulate", "averages:Average", *options, "--export-best", "best.safetensors") == 0
    output = capsys.readouterr()
    assert "stopped early" in output.out
    assert "--early-stopping" in output.err
    assert load_file(tmp_path / "best.safetensors")["mean"] == [9.75]


@pytest.mark.integration
def test_only_the_table_remains_on_the_terminal(tmp_path: Path) -> None:
    (tmp_path / "averages.py").write_text(LEARNER)
    command = [sys.executable, "-m", "swarmp2p", "simulate", "averages:Average", "--data=averages:data", "--rounds=2"]
    shown = on_a_terminal(command, tmp_path).shown
    assert [line.split()[0] for line in shown if line] == ["round", "1", "2"]


def test_the_status_line_counts_the_members_that_have_started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "averages.py").write_text(LEARNER)
    statuses: list[str] = []
    monkeypatch.setattr("swarmp2p.cli.simulation._open_status_line", lambda: nullcontext(statuses.append))
    assert swarmp2p(tmp_path, "simulate", "averages:Average", "--data=averages:data", "--members=2", "--rounds=1") == 0
    assert statuses[:5] == [
        "preparing the simulation",
        "starting the members: 0 of 2 ready",
        "starting the members: 1 of 2 ready",
        "starting the members: 2 of 2 ready",
        "round 1 of 1: training member 0",
    ]


@pytest.mark.integration
def test_a_pipe_gets_the_progress_of_scripts_on_stderr_but_not_with_json(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert swarmp2p(tmp_path, "new", "project", "--for", "numpy") == 0
    command = "simulate", "--members=2", "--rounds=1", "--no-sandbox"
    capsys.readouterr()
    assert swarmp2p(tmp_path / "project", *command) == 0
    output = capsys.readouterr()
    assert re.findall(r"^Starting the members: (\d) of 2 ready", output.err, re.MULTILINE) == ["0", "1", "2"]
    assert output.out.split()[0] == "round"
    assert "no effect" not in output.err
    assert swarmp2p(tmp_path / "project", *command, "--json") == 0
    output = capsys.readouterr()
    assert len(json.loads(output.out)["rounds"]) == 1
    assert "Starting" not in output.err


@pytest.mark.integration
@pytest.mark.real_start
def test_ctrl_c_prints_the_completed_rounds(tmp_path: Path) -> None:
    done = simulate(tmp_path, "averages:Interrupted", "--data", "averages:data", "--json")
    assert done.returncode == 0
    assert [each["number"] for each in json.loads(done.stdout)["rounds"]] == [
        1,
        2,
    ]  # some members have not evaluated the third model
    assert "The simulation was interrupted after round 2 of 50" in done.stderr


def test_invalid_arguments_give_a_one_line_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "averages.py").write_text(LEARNER)
    for arguments, said in (
        (
            ("averages:data",),
            "averages:data is an instance, but a simulation needs a separate learner for each member. Pass its "
            "class, or a function",
        ),
        (("averages:Average",), "Cannot call `make_learner` with no data"),
        (("averages:Average", "--data", "averages:date"), "has no attribute date. Did you mean data?"),
        (
            ("averages:Average", "--data", "averages:data", "--rule", "krum", "--members", "4"),
            "krum/1;f=1 needs at least 5",
        ),
        (
            ("averages:Average", "--data", "averages:data", "--method", "fedprox;mu=1"),
            "does not support the training method fedprox",
        ),
        (("averages:Average", "--data", "averages:data", "--method", "fedproxy"), "Unknown training method 'fedproxy'"),
    ):
        assert swarmp2p(tmp_path, "simulate", *arguments) == 1
        told = capsys.readouterr().err
        assert said in told
        assert told.count("\n") == 1


def test_only_a_given_option_overrides_the_draft(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "averages.py").write_text(LEARNER)
    (tmp_path / "draft.toml").write_text('members = 2\nrounds = 3\nmetric = "error"')
    command = "simulate", "averages:Average", "--data=averages:data", "--draft=draft.toml", "--json"
    for options, count in (((), 3), (("--rounds=4", "--codec=int8"), 4), (("--target=5",), 2)):
        assert swarmp2p(tmp_path, *command, *options) == 0
        rounds = json.loads(capsys.readouterr().out)["rounds"]
        assert [len(each["members"]) for each in rounds] == [2] * count


@pytest.mark.integration
def test_a_script_saves_the_latest_model_as_an_app_does(tmp_path: Path) -> None:
    assert swarmp2p(tmp_path, "new", "project", "--for", "numpy") == 0
    project = tmp_path / "project"
    with (project / "program/train.py").open("a") as script:
        script.write('callback.save("last.safetensors", "latest")\n')
    assert swarmp2p(project, "simulate", "--members=1", "--rounds=2", "--no-sandbox", "--export=final") == 0
    np.testing.assert_equal(load_file(project / "simulated/0/last.safetensors"), load_file(project / "final"))


PERSONAL_SCRIPT = """
import torch
from swarmp2p import SwarmCallback, load_weights

model = torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
heads = []

def evaluate():
    heads.append({name: each.clone() for name, each in model.state_dict().items()})
    return {"loss": len(heads)}

with SwarmCallback(model=model, share=["!1.*"], weight=1, evaluate=evaluate) as callback:
    while not callback.stopped:
        optimizer.zero_grad()
        model(torch.ones(1)).square().backward()
        optimizer.step()
        callback.on_batch_end()
torch.testing.assert_close(torch.load(callback.save("best.pt")), heads[0])
torch.testing.assert_close(torch.load(callback.save("last.pt", "latest")), heads[-1])
torch.testing.assert_close(dict(model.state_dict()), heads[0])
load_weights(callback.save("best.safetensors"), shared_only=True)
"""


@pytest.mark.integration
def test_a_simulated_script_ends_with_the_best_model_and_its_personal_layers(tmp_path):
    assert swarmp2p(tmp_path, "new", "project", "--for", "numpy") == 0
    (tmp_path / "project/program/train.py").write_text(PERSONAL_SCRIPT)
    assert swarmp2p(tmp_path / "project", "simulate", "--members=1", "--rounds=2", "--no-sandbox") == 0
