"""The example node in real swarms. tests/examples/test_node.py has the tests of its reader and its training."""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import numpy as np

from examples.node import learner, simulate_readings
from interop.support.cli_runner import Command
from swarmp2p import load_weights
from swarmp2p.testing.local_swarm import local_swarm

NODE = Path(learner.__file__).parent


def device(folder: Path, number: int) -> Path:
    """A device's folder with its readings in it."""
    shutil.copytree(NODE, folder, ignore=shutil.ignore_patterns("__pycache__"))
    lines = [simulate_readings.CSV_HEADER, *simulate_readings.readings(number, physical=True)]
    (folder / "readings.csv").write_text("\n".join(lines) + "\n")
    return folder


def test_devices_started_with_the_run_script_wait_for_readings_and_end_with_the_same_model(
    tmp_path: Path, chain_url: str
) -> None:
    names = ["device0", "device1"]
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    folders = {name: device(tmp_path / "devices" / name, number) for number, name in enumerate(names)}
    early, late = folders.values()
    genesis = learner.MachineState(early / "readings.csv").get_weights()
    (late / "readings.csv").rename(late / "later.csv")
    with (
        local_swarm(genesis, names, rounds=4, sync_interval=10, folder=tmp_path / "swarm", rpc=chain_url) as swarm,
        ExitStack() as stack,
    ):
        nodes = []
        for name, folder in folders.items():
            configure(folder, swarm.manifest, swarm.invitation(name), swarm.home(name))
            nodes.append(Command([str(folder / "run")], folder, "", environment))
            stack.callback(nodes[-1].kill)
        nodes[1].until("started")
        (late / "later.csv").rename(late / "readings.csv")
        outputs = [node.ends() for node in nodes]
    assert [output.count("Waiting for readings in readings.csv") for output in outputs] == [0, 1]
    assert outputs[1].count("included 2") == 4
    assert (early / "model.safetensors").read_bytes() == (late / "model.safetensors").read_bytes()
    model = load_weights(late / "home")
    np.testing.assert_allclose(model["scale"], genesis["scale"], rtol=1e-6)

    def predict(*values: object) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "predict.py", "home", *map(str, values)]
        return subprocess.run(command, cwd=late, capture_output=True, text=True, check=False)

    table = np.loadtxt(simulate_readings.readings(4, physical=True), delimiter=",")
    worn = table[table[:, -1] == 1, :-1].mean(axis=0)
    (expected,) = learner.predict_probabilities(model, worn[np.newaxis])
    assert expected[1] > 0.5
    assert f"worn {expected[1]:.2f}" in predict(*worn).stdout
    refused = predict(65535, *worn[1:])
    assert (refused.returncode, refused.stdout) == (1, "")
    assert "temperature is outside" in refused.stderr


def configure(folder: Path, manifest: Path, invitation: Path, home: Path) -> None:
    """Perform the README's manual setup steps."""
    shutil.copy(manifest, folder / "swarm.toml")
    shutil.copy(invitation, folder / "invitation.json")
    shutil.copytree(home, folder / "home")
    conf = folder / "node.conf"
    conf.write_text(conf.read_text().replace("0.0.0.0:4801", "127.0.0.1:0").replace("NewReadings", "MachineState"))
