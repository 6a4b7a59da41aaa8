"""`swarmp2p run` as a newly invited member."""

import json
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from swarmp2p.testing.local_swarm import local_swarm
from tests.cli.in_process import swarmp2p
from tests.cli.screen import on_a_terminal

pytestmark = pytest.mark.integration

BROKEN = """
import numpy as np

class Broken:
    weight = 10
    def train(self, interval):
        pass
    def evaluate(self):
        return None
    def get_weights(self):
        return {"mean": np.zeros(3, np.float32) [7]}
    def set_weights(self, weights):
        pass
"""


# py-libp2p leaves sockets and streams of a closed host to the garbage collector.
@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_new_member_gets_gas_and_sees_its_learners_traceback(
    tmp_path: Path, chain_url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "bad_index.py").write_text(BROKEN)
    with local_swarm(
        {"mean": np.zeros(3, np.float32)}, ["alice"], folder=tmp_path, rpc=chain_url, metric="accuracy"
    ) as swarm:
        assert swarmp2p(tmp_path, "key", "new", "--home", "carol") == 0
        capsys.readouterr()
        assert swarmp2p(tmp_path, "key", "show", "--address", "--home", "carol") == 0
        address = capsys.readouterr().out.strip()
        invite = ("invite", swarm.manifest, address, "--max-weight", 100, "--home", "alice", "--out", "carol.json")
        assert swarmp2p(tmp_path, *invite) == 0
        # The founder's peer is not running, but its home has the first model.
        (tmp_path / "carol" / "content").symlink_to(tmp_path / "alice" / "content")
        listen = ("--listen", "/ip4/127.0.0.1/tcp/0")
        run = ("run", swarm.manifest, "bad_index:Broken", "--home", "carol", "--invitation", "carol.json", *listen)
        assert swarmp2p(tmp_path, *run) == 1
    error = capsys.readouterr().err
    assert 'return {"mean": np.zeros(3, np.float32) [7]}' in error
    assert "Error: The learner raised" in error


LEARNER = """
import numpy as np

class Average:
    weight = 10
    def __init__(self):
        self.mean = np.zeros(3, np.float32)
    def train(self, interval):
        print("trained", interval)
        self.mean = self.mean + np.float32(0.5)
    def evaluate(self):
        return float(self.mean[0])
    def get_weights(self):
        return {"mean": self.mean}
    def set_weights(self, weights):
        self.mean = weights["mean"]
"""


def test_run_reports_rounds_on_a_terminal_and_as_json_lines(tmp_path: Path, chain_url: str) -> None:
    (tmp_path / "learner.py").write_text(LEARNER)
    first = {"mean": np.zeros(3, np.float32)}
    with local_swarm(first, ["alice", "bob"], rounds=2, folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm:

        def run(name: str) -> list[object]:
            home = ("--home", swarm.home(name), "--invitation", swarm.invitation(name), "--listen", "127.0.0.1:0")
            return [sys.executable, "-m", "swarmp2p", "run", swarm.manifest, "learner:Average", *home]

        bob = subprocess.Popen(
            [*map(str, run("bob")), "--log", "json", "--keep-best", "kept.safetensors", "--sync-interval", "adaptive"],
            cwd=tmp_path,
            stdout=subprocess.PIPE,
            text=True,
        )
        screen = on_a_terminal([*run("alice"), "--export", "best.safetensors"], tmp_path)
        told = [json.loads(line) for line in bob.communicate(timeout=600)[0].splitlines() if line[0] == "{"]
    kinds = [line["kind"] for line in told]
    assert [kind for kind in kinds if kind in ("started", "round", "stopped")] == [
        "started",
        "round",
        "round",
        "stopped",
    ]
    assert {"train", "phase", "applied"} <= {*kinds}
    assert all(line["time"] > 0 for line in told)
    assert [line["round"] for line in told if line["kind"] == "best"][-1] == 2
    assert (tmp_path / "kept.safetensors").read_bytes() == (tmp_path / "best.safetensors").read_bytes()
    shown = [re.sub(r"^[\d:]{8}  ", "", line) for line in screen.shown]
    best = told[-1]["best"]
    assert shown[0].startswith("a swarm on one machine: running as 0x")
    assert [line for line in shown[1:] if line != "trained 1"] == [
        "round 1 merged 2 updates: accuracy 0.5",
        "round 2 merged 2 updates: accuracy 1, the best so far",
        "the swarm has completed all its rounds",
        f"best model {best}",
        "wrote the best model to best.safetensors",
    ]
