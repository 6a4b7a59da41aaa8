"""The peak memory of `swarmp2p run`, including its learner, fits a small device."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from swarmp2p.apps.demo.data import write_datasets
from swarmp2p.apps.demo.learner import first_weights
from swarmp2p.testing.local_swarm import local_swarm

pytestmark = pytest.mark.real_start

MAX_RSS_KB = 150_000
NAMES = ("peer0", "peer1", "peer2")
ROOT = Path(__file__).parents[2]


def test_a_member_without_torch_needs_little_memory(tmp_path: Path) -> None:
    """torch and web3 must not be imported even if they are installed."""
    with local_swarm(
        first_weights(64, 0), NAMES, rounds=10, sync_interval=20, folder=tmp_path, metric="accuracy"
    ) as swarm:
        write_datasets(tmp_path, len(NAMES), 0)
        running = []
        for number, name in enumerate(NAMES):
            command = [
                sys.executable, "-m", "swarmp2p", "run", swarm.manifest, "interop.support.small_device:member",
                "--log", "plain", "--home", swarm.home(name), "--invitation", swarm.invitation(name),
                "--listen", "127.0.0.1:0",
            ]  # fmt: skip
            environment = os.environ | {"FOLDER": str(tmp_path), "PEER": str(number)}
            running.append(subprocess.Popen(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True))
        try:
            said = [process.communicate()[0] for process in running]
        finally:
            for process in running:
                with process:
                    process.kill()
    assert [process.returncode for process in running] == [0, 0, 0], said
    told = [json.loads((tmp_path / f"{name}.json").read_text()) for name in NAMES]
    peaks = [each["peak"] for each in told]
    print("resident at most:", ", ".join(f"{peak / 1000:.0f} MB" for peak in peaks))
    assert max(peaks) < MAX_RSS_KB
    for each in told:
        assert "swarmp2p.peer" in each["modules"]
        assert not {"torch", "web3"} & set(each["modules"])
