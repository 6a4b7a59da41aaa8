"""Fleets of real processes move to validators and recover from backups, also while their founder is being killed."""

import json
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import time
import venv
from contextlib import ExitStack, suppress

import pytest
from safetensors.numpy import save_file

from interop.support import counting_learner
from interop.support.backups import restore_from_backup
from interop.support.cli_runner import LIMIT, Site, edit
from swarmp2p import SwarmError, load_weights
from swarmp2p.common.experiment_names import current_experiment
from swarmp2p.common.files import write_atomically
from swarmp2p.common.ports import free_ports
from swarmp2p.control.devchain.embedded.process import is_chain_running
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.peer.files.saved_models import list_saved_models
from tests.peer.hosting.test_recovery import forge_history, has_recorded_latest
from tools.revisions import ROOT, checkout

pytestmark = [pytest.mark.real_start, pytest.mark.needs("validator")]

RELEASE = "116b3d5b"
MOVE = ("--experiment", "production", "--validators", "--start-from", "default")
DRAFT = """\
name = "machines"
purpose = "To grow from a trial to production."
model.file = "genesis.safetensors"
rounds = { sync_interval = 1, max_rounds = "unlimited" }
timing = { interval = 1, every = 1 }
"""


@pytest.fixture(scope="module")
def released_python(tmp_path_factory):
    """An environment in which the wheel of 0.6.0 is installed. It shares only the dependencies with this one."""
    folder = tmp_path_factory.mktemp("release")
    venv.create(folder, symlinks=True)
    python = folder / "bin/python"
    with checkout(RELEASE) as code:
        install = sys.executable, ROOT / "tools/uv", "pip", "install", "--quiet", "--no-deps", "--python", python, code
        subprocess.run(install, check=True)
    (packages,) = folder.glob("lib/*/site-packages")
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    location = subprocess.check_output(
        [python, "-c", "import swarmp2p; print(swarmp2p.__file__)"], cwd=folder, text=True
    )
    assert location.startswith(str(packages))
    return str(python)


class Fleet(ExitStack):
    """A founder, which is machine 0, and devices of unequal weight. They train until the model counts `train_to` rounds."""

    def __init__(self, folder, devices, python=sys.executable):
        super().__init__()
        self.folder = folder
        self.devices = range(1, devices + 1)
        self.sites = [Site(self, folder / str(number), python) for number in range(devices + 1)]
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(devices + 1)]
        self.runs = {}

    def found(self, draft=DRAFT, *options):
        founder = self.sites[0].folder
        (founder / "draft.toml").write_text(draft)
        save_file(counting_learner.genesis(), founder / "genesis.safetensors")
        self.train_to(1, [])
        self.start(0, "--devices", len(self.devices), *options).until("are in tickets/")
        for number in self.devices:
            site = self.sites[number]
            site.variables["SITE"] = str(number)
            shutil.copy(counting_learner.__file__, site.folder)
            shutil.copy(founder / f"tickets/device-{number}.ticket", site.folder / "ticket")

    def start(self, number, *options, through=()):
        command = ("run", "counting_learner:CountingLearner", "--ticket", "ticket") if number else ("fleet",)
        words = *through, *command, "--home", "home", "--listen", self.addresses[number], *options
        self.runs[number] = self.sites[number].start(*words)
        return self.runs[number]

    def start_devices(self, *options):
        for run in [self.start(number, *options) for number in self.devices]:
            run.until("started address")

    def upgrade(self, number, *options):
        self.runs[number].interrupt()
        self.sites[number].python = sys.executable
        self.start(number, *options).until("started address")

    def run(self, number, *words, code=0):
        return self.sites[number](*words, "--home", "home", code=code)

    def home(self, number):
        return self.sites[number].folder / "home"

    def terms(self, number):
        with suppress(SwarmError):
            return load_manifest(self.sites[number].folder / "swarm.toml")

    def latest(self, number):
        return list_saved_models(self.home(number), "latest")[0][0]

    def count(self, number):
        with suppress(SwarmError):
            return round(load_weights(self.home(number), "latest")["rounds"][0])

    def train_to(self, rounds, machines):
        write_atomically(self.folder / "limit", str(rounds).encode())
        self.wait(lambda: all(self.count(number) == rounds for number in machines))

    def wait(self, condition):
        deadline = time.monotonic() + LIMIT / 2
        while not condition():
            assert time.monotonic() < deadline
            time.sleep(0.3)

    def have_started_from(self, model, machines):
        return all((terms := self.terms(number)) and terms.genesis == model for number in machines)

    def back_up(self):
        self.runs[0].interrupt()
        shutil.copytree(self.sites[0].folder, self.folder / "backup")
        self.start(0).until("started address")

    def restore(self):
        """Lose the founder's disk, and put back the files that the manual lists."""
        self.runs[0].kill()
        self.wait(lambda: not is_chain_running(self.home(0) / "chain"))
        founder = self.sites[0].folder
        shutil.rmtree(founder)
        shutil.copytree(self.folder / "backup", founder)
        restore_from_backup(founder, founder, self.home(0))

    def __exit__(self, *error):
        if error[0] is not None:
            for number, run in self.runs.items():
                print(f"--- machine {number}\n{run.said[-3000:]}")
        return super().__exit__(*error)


def test_a_fleet_of_0_6_0_moves_to_validators_and_survives_its_founder(tmp_path, released_python):
    with Fleet(tmp_path, 5, released_python) as fleet:
        fleet.found()
        fleet.start_devices()
        fleet.train_to(2, range(6))
        fleet.upgrade(0)
        fleet.upgrade(1, "--allow-validator")
        for number in (2, 3, 4, 5):
            fleet.upgrade(number, *["--allow-validator"] * (number < 4))
        fleet.train_to(4, range(6))
        model = fleet.latest(1)
        fleet.runs[4].kill()
        fleet.runs[5].kill()
        fleet.run(0, "fleet", "--revoke", "device-5")

        fleet.runs[0].interrupt()
        fleet.start(0, *MOVE).until("starts from the latest model of 'default' after 4 rounds")
        fleet.wait(lambda: fleet.have_started_from(model, range(4)))
        fleet.train_to(5, range(4))
        fleet.start(4).until("started address")
        assert "has revoked the key" in fleet.start(5).ends(1)
        assert current_experiment(fleet.home(5)) == "default"
        fleet.train_to(6, range(5))
        fleet.runs[0].until("It continues without any 1 of them")
        seats = re.findall(r"(?m)^device-(\d) .* yes ", fleet.run(0, "fleet", "--members"))
        assert seats == ["1", "2", "3"]
        for number, options in ((0, ()), (1, ("--offline",))):
            output = fleet.run(number, "audit", "home/experiments/default/swarm.toml", "--json", *options)
            assert len(json.loads(output.splitlines()[-1])["rounds"]) == 4

        fleet.runs[0].kill()
        fleet.train_to(9, range(1, 5))
        assert len({fleet.latest(number) for number in range(1, 5)}) == 1
        audit = json.loads(fleet.run(1, "audit", "--json").splitlines()[-1])
        assert (audit["finding"], len(audit["rounds"])) == (None, 5)


def test_a_fleet_recovers_from_a_backup_of_before_its_first_merge(tmp_path):
    with Fleet(tmp_path, 4) as fleet:
        fleet.found()
        fleet.back_up()
        fleet.start_devices()
        fleet.train_to(4, range(5))
        fleet.runs[4].kill()
        fleet.run(0, "fleet", "--revoke", "device-4")
        fleet.wait(lambda: has_recorded_latest(fleet.home(3), fleet.terms(3)))
        fleet.runs[3].interrupt()
        forge_history(fleet.home(3), fleet.terms(3))
        model = fleet.latest(1)

        fleet.restore()
        fleet.start(3)
        node = fleet.start(0)
        node.until("This founder is out of date")
        node.until("Ignoring a file from device-3")
        assert "swarmp2p fleet --recover" in fleet.run(0, "check", code=1)
        assert "has recovered" in fleet.run(0, "fleet", "--recover")
        fleet.wait(lambda: fleet.have_started_from(model, range(4)))
        fleet.train_to(6, range(4))
        node.until("round number 6 ")
        fleet.run(0, "check")
        assert "has revoked the key" in fleet.start(4).ends(1)


@pytest.mark.parametrize("options", [MOVE, ("--recover",)], ids=["move", "recovery"])
def test_the_same_command_resumes_after_a_kill_at_each_step(tmp_path, options):
    steps = tmp_path / "steps"
    killer = "python", ROOT / "interop/support/killed_at_each_step.py", steps
    with Fleet(tmp_path, 2) as fleet:
        fleet.found(DRAFT + "members.initial = 2\n")
        fleet.back_up()
        fleet.start_devices("--allow-validator")
        fleet.train_to(3, range(3))
        fleet.wait(lambda: has_recorded_latest(fleet.home(1), fleet.terms(1)))
        model = fleet.latest(1)
        fleet.runs[0].kill() if options == MOVE else fleet.restore()

        def has_finished():
            if fleet.have_started_from(model, range(3)):
                fleet.train_to(4, [])
            return all(fleet.count(number) == 4 for number in range(3))

        while not has_finished():
            node = fleet.start(0, *options, through=killer)
            fleet.wait(lambda node=node: node.process.poll() is not None or has_finished())
            assert node.process.poll() in (None, -signal.SIGKILL), node.said
        assert fleet.have_started_from(model, range(3))
        assert len([*fleet.home(0).glob("experiments/*/swarm.toml")]) == 1
        (earlier,) = fleet.home(0).glob("experiments/*/swarm.toml")
        audit = fleet.run(0, "audit", earlier, "--json", *["--offline"] * (options != MOVE))
        assert len(json.loads(audit.splitlines()[-1])["rounds"]) == 3
    kills = steps.read_text().splitlines()
    print(f"The founder was killed {len(kills)} times.")
    assert len(kills) > 20


def test_a_device_takes_its_seat_later_and_the_validators_survive_more_rounds(tmp_path):
    with Fleet(tmp_path, 2) as fleet:
        fleet.found(DRAFT.replace('"unlimited"', "2") + "members.initial = 2\n")
        fleet.start_devices()
        fleet.train_to(1, range(3))
        model = fleet.latest(1)
        fleet.runs[0].interrupt()
        fleet.start(0, *MOVE)
        fleet.wait(lambda: fleet.have_started_from(model, range(3)))
        assert not (fleet.home(1) / "validator").exists()
        fleet.upgrade(1, "--allow-validator")
        fleet.wait((fleet.home(1) / "validator").exists)
        fleet.runs[0].interrupt()
        edit(fleet.sites[0].folder / "draft.toml", "max_rounds = 2", "max_rounds = 4")
        fleet.start(0, *MOVE).until("started address")
        fleet.train_to(5, range(3))
        assert (fleet.home(1) / "experiments/production.1").exists()
