"""The demo on anvil, its model's CID in IPFS, and its recovery from killed peers with and without masking."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from multiformats import CID
from safetensors.numpy import load_file

from interop.support.demo_run import MISSED, DemoRun, run_demo
from interop.support.kubo_node import needs_kubo
from interop.support.programs import find_kubo
from swarmp2p.apps.demo.options import AGGREGATOR_CRASH_POINTS
from swarmp2p.ml.merge.method_tensors import AUTO_TENSORS

pytestmark = pytest.mark.needs("anvil")

ROUNDS = 3
IPFS_ADD = ("add", "--cid-version=1", "--raw-leaves", "--chunker=size-262144", "--quieter")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("demo")


@pytest.fixture(scope="module")
def demo(folder: Path) -> DemoRun:
    return run_demo("--chain", "anvil", "--rounds", str(ROUNDS), "--folder", str(folder))


@pytest.fixture
def model(demo: DemoRun, folder: Path) -> Path:
    """The last merged model in a peer's content store."""
    assert demo.code == 0, demo.complaint()
    digest = CID.decode(demo.result["contract_head"]).raw_digest.hex()
    return folder / "peer0" / "content" / "objects" / digest


def test_peers_and_contract_end_with_the_same_model(demo: DemoRun) -> None:
    assert demo.code == 0, demo.complaint()
    assert len(demo.heads) == 1
    assert demo.result["rounds"] == ROUNDS
    assert len(demo.result["gas_per_submit"]) >= 2 * ROUNDS  # a slow machine may seal without a straggler


def test_merged_model_opens_with_plain_safetensors(model: Path) -> None:
    shapes = {name: weights.shape for name, weights in load_file(model).items()}
    assert shapes.keys() & AUTO_TENSORS
    shapes = {name: shape for name, shape in shapes.items() if name not in AUTO_TENSORS}
    assert shapes == {"0.weight": (64, 64), "0.bias": (64,), "2.weight": (10, 64), "2.bias": (10,)}


@needs_kubo
def test_ipfs_gives_the_merged_model_the_same_cid(demo: DemoRun, model: Path, tmp_path: Path) -> None:
    environment = os.environ | {"IPFS_PATH": str(tmp_path / "ipfs")}
    subprocess.run([find_kubo(), "init"], env=environment, check=True, capture_output=True)
    added = subprocess.run(
        [find_kubo(), *IPFS_ADD, str(model)], env=environment, check=True, capture_output=True, text=True
    )
    assert added.stdout.strip() == demo.result["contract_head"]


@pytest.mark.long
def test_demo_restarts_an_externally_killed_peer() -> None:
    command = [sys.executable, "-m", "swarmp2p", "demo", "--rounds", "8", "--swarm-only"]
    said = []
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        for line in process.stdout:
            said.append(line)
            if line.startswith("round   1"):
                (victim,) = [
                    re.findall(r"peer 2 started as process (\d+)", each)[0] for each in said if "peer 2 started" in each
                ]
                os.kill(int(victim), signal.SIGKILL)
    assert process.returncode == 0, said  # all peers and the contract hold one model
    assert sum("peer 2 started as process" in line for line in said) == 2


@pytest.fixture(scope="module")
def plain() -> float:
    """Accuracy of the demo without masks."""
    run = run_demo("--swarm-only")
    assert run.code == 0, run.complaint()
    return float(run.result["accuracy"]["swarm"])


@pytest.mark.long
def test_masked_demo_matches_unmasked_accuracy(plain: float) -> None:
    run = run_demo("--secure-aggregation", "--swarm-only")
    assert run.code == 0, run.complaint()
    assert run.result["accuracy"]["swarm"] == pytest.approx(plain, abs=0.005)


@pytest.mark.long
@pytest.mark.parametrize(("who", "step"), [("peer", "train"), *(("leader", step) for step in AGGREGATOR_CRASH_POINTS)])
def test_masked_swarm_recovers_from_a_killed_peer(plain: float, who: str, step: str) -> None:
    """Accuracy is compared only if the killed peer rejoins early, because it restarts slowly on a busy machine."""
    for _ in range(3):
        run = run_demo("--secure-aggregation", "--swarm-only", "--kill", who, "--at", step)
        if run.code != MISSED:  # The kill misses if another member completes the step first.
            break
    assert run.code == 0, run.complaint()
    assert len(run.heads) == 1
    assert run.result["killed"]["step"] == step
    assert run.result["killed"]["rejoined_round"]
    if run.result["killed"]["rejoined_round"] < run.result["rounds"] / 2:
        assert run.result["accuracy"]["swarm"] == pytest.approx(plain, abs=0.01)
