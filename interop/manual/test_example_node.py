"""The example node's learner, and two devices that train with its `run` script."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from examples.node import learner, simulate_readings
from swarmp2p import BlockingSwarmPeer
from swarmp2p.testing.local_swarm import local_swarm
from tests.reader.blocks import ROOT, blocks_of

NODE = Path(learner.__file__).parent


def device(folder: Path, number: int) -> Path:
    """A device's folder with its readings in it."""
    shutil.copytree(NODE, folder, ignore=shutil.ignore_patterns("__pycache__"))
    lines = [simulate_readings.CSV_HEADER, *simulate_readings.readings(number)]
    (folder / "readings.csv").write_text("\n".join(lines))
    return folder


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> learner.MachineState:
    monkeypatch.setenv("READINGS", str(device(tmp_path / "device", 0) / "readings.csv"))
    return learner.MachineState()


def test_training_improves_the_metric_and_is_deterministic(machine: learner.MachineState) -> None:
    twin = learner.MachineState()
    before = machine.evaluate()
    machine.train(60)
    twin.train(40)
    twin.train(20)
    assert machine.evaluate() > before
    for name, value in machine.get_weights().items():
        assert value.dtype == np.float32
        np.testing.assert_array_equal(value, twin.get_weights()[name])


def test_only_new_complete_lines_end_the_sitting_out(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def append(text: str) -> int:
        with path.open("a") as file:
            file.write(text)
        return node.weight

    (path := tmp_path / "readings.csv").touch()
    node = learner.NewReadings(path)
    assert (node.weight, node.evaluate()) == (0, None)
    first = append("\r\n".join([simulate_readings.CSV_HEADER, *simulate_readings.readings(1), "0.512,-1.0"]))
    assert 200 < first < 300
    node.train(1)
    assert (append("4"), caplog.text) == (0, "")
    assert append("\n".join(["\0\0", "1,2,3,4,5,nan,1", "1,2,3,4,5,6,7", "1,2,3,#DIV/0!,5,6,1", ""])) == first
    assert "not valid readings" in caplog.text
    assert first < append("\n".join(20 * simulate_readings.readings(2))) < 2500


def test_the_guides_script_adds_a_class_to_the_old_weights(tmp_path: Path, chain_url: str, machine) -> None:
    settings = {"members": 1, "rounds": 1, "rpc": chain_url, "listen": "127.0.0.1:0"}
    with BlockingSwarmPeer.create(home=tmp_path / "founder", learner=machine, **settings) as peer:
        peer.run()
    (script,) = (block for block in blocks_of(ROOT / "docs/guides/training/continual-learning.md") if block.file)
    subprocess.run([sys.executable, "-c", script.body], cwd=tmp_path, check=True)
    settings["initial_model"] = tmp_path / "four-classes.safetensors"
    with BlockingSwarmPeer.create(home=tmp_path / "new", learner=None, **settings) as peer:
        weight = load_file(peer.export(tmp_path / "start.safetensors"))["weight"]
    np.testing.assert_array_equal(weight[:, :-1], machine.get_weights()["weight"])


def test_set_weights_copies_its_input(machine: learner.MachineState) -> None:
    given = {name: np.ones_like(value) for name, value in machine.get_weights().items()}
    machine.set_weights(given)
    machine.train(1)
    assert all((value == 1).all() for value in given.values())


def test_readings_differ_by_device_and_are_the_same_each_time() -> None:
    assert simulate_readings.readings(1) == simulate_readings.readings(1)
    assert simulate_readings.readings(1) != simulate_readings.readings(2)


def test_devices_started_with_the_run_script_end_with_the_same_model(tmp_path: Path, chain_url: str) -> None:
    names = ["device0", "device1"]
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    folders = {name: device(tmp_path / "devices" / name, number) for number, name in enumerate(names)}
    folder = tmp_path / "swarm"
    with local_swarm(learner.initial_model(), names, rounds=4, sync_interval=10, folder=folder, rpc=chain_url) as swarm:
        running = {}
        try:
            for name, folder in folders.items():
                configure(folder, swarm.manifest, swarm.invitation(name), swarm.home(name))
                running[name] = subprocess.Popen([folder / "run"], env=environment, stdout=subprocess.PIPE, text=True)
            told = {name: process.communicate(timeout=600)[0] for name, process in running.items()}
        finally:
            for process in running.values():
                process.kill()
                process.communicate()
    assert [process.returncode for process in running.values()] == [0, 0], told
    best = [load_file(folder / "best.safetensors") for folder in folders.values()]
    for other in best[1:]:
        np.testing.assert_array_equal(best[0]["weight"], other["weight"])
    assert np.abs(best[0]["weight"]).max() > 0


def configure(folder: Path, manifest: Path, invitation: Path, home: Path) -> None:
    """Perform the README's manual setup steps."""
    shutil.copy(manifest, folder / "swarm.toml")
    shutil.copy(invitation, folder / "invitation.json")
    shutil.copytree(home, folder / "home")
    conf = folder / "node.conf"
    conf.write_text(conf.read_text().replace("0.0.0.0:4801", "127.0.0.1:0").replace("NewReadings", "MachineState"))
