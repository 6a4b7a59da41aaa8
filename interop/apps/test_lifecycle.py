"""An app, a fleet and a project go through the same life as real processes, and lose no round and no decision.

Each model counts the rounds that led to it, and the sites train only until it counts the limit that the test has set.
"""

import json
import re
import shutil
from abc import ABC, abstractmethod
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from safetensors.numpy import save_file

from interop.support import counting_learner
from interop.support.backups import restore_from_backup
from interop.support.cli_runner import (
    Site,
    complete_draft,
    edit,
    maximize_accuracy,
    run_in_process,
    tickets_of,
    wait_until,
)
from swarmp2p import SwarmError, load_weights
from swarmp2p.common.files import write_atomically
from swarmp2p.common.home import key_of
from swarmp2p.common.ports import free_ports
from swarmp2p.control.devchain.embedded.process import is_chain_running
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.files.saved_models import list_saved_models
from swarmp2p.peer.hosting.node_settings import NodeSettings
from tests.peer.hosting.test_recovery import has_recorded_latest

pytestmark = pytest.mark.needs("validator")

FIRST_ROUNDS, FURTHER_ROUNDS = 3, 4

FLEET_DRAFT = f"""\
name = "machines"
purpose = "A test."
model.file = "genesis.safetensors"
members.initial = 2
rounds = {{ sync_interval = 1, max_rounds = {FIRST_ROUNDS} }}
timing.interval = 1
"""

SCRIPT = """\
import time
from pathlib import Path

import numpy as np

from swarmp2p.adapters.numpy import SwarmCallback

weights = {"rounds": np.zeros(1), "noise": np.zeros(2)}


def evaluate():
    return {"accuracy": weights["rounds"][0] / 100}


with SwarmCallback(weights=weights, weight=10, evaluate=evaluate) as callback:
    while not callback.stopped:
        while Path("data/limit").exists() and weights["rounds"][0] > int(Path("data/limit").read_text()) - 0.5:
            time.sleep(0.1)
        weights["rounds"] += 1
        weights["noise"] += np.random.default_rng().random(2)
        callback.on_batch_end()
"""


class Swarm(ExitStack, ABC):
    """The `MEMBERS`, and east, which comes and goes. A subclass gives the commands or calls that its users would."""

    HOME = "home"
    MEMBERS = "founder", "south"

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.sites = {name: Site(self, folder / name) for name in (*self.MEMBERS, "east")}
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.runs = {}
        for number, site in enumerate(self.sites.values(), 1):
            site.variables["SITE"] = str(number)

    @abstractmethod
    def found(self):
        """Start the founder and south."""

    @abstractmethod
    def start_founder(self, change=None):
        """Start the founder again, to "recover", to "move", or as it was."""

    @abstractmethod
    def admit_east(self): ...

    @abstractmethod
    def revoke_east(self): ...

    @abstractmethod
    def add_rounds(self): ...

    def approve_next_contract(self):
        """Do what south's people have to do."""

    def set_limit(self, rounds):
        write_atomically(self.folder / "limit", str(rounds).encode())

    def install_learner(self):
        for site in self.sites.values():
            shutil.copy(counting_learner.__file__, site.folder)

    def home(self, name):
        return self.sites[name].folder / self.HOME

    def command(self, name, *words):
        return run_in_process(self.sites[name].folder, *words, "--home", self.HOME)

    def terms(self, name):
        with suppress(SwarmError):
            return load_manifest(self.sites[name].folder / "swarm.toml")

    def count(self, name):
        with suppress(SwarmError, OSError):
            return round(load_weights(self.home(name), "latest")["rounds"][0])

    def latest(self, name):
        return list_saved_models(self.home(name), "latest")[0][0]

    def wait(self, condition):
        return wait_until(condition, self._describe, interval=0.2)

    def train_to(self, rounds, *names):
        """Let the sites train, and return the one model that they then have."""
        self.set_limit(rounds)
        self.wait(lambda: all(self.count(name) == rounds for name in names))
        (model,) = {self.latest(name) for name in names}
        return model

    def members(self):
        """Return the sites that the contract lists."""
        listed = json.loads(self.command("south", "status", "--json"))["members"]
        enrolled = {member["owner"] for member in listed if member["status"] in ("active", "idle", "observer")}
        homes = {name: self.home(name) for name in self.sites if (self.home(name) / "key").exists()}
        return {name for name, home in homes.items() if f"0x{key_of(home).address.hex()}" in enrolled}

    def continue_from(self, model, rounds, change):
        """Start the founder with a `change`, and check that the same members go on from `model` in another contract."""
        self.set_limit(rounds)
        self.start_founder(change)
        self.approve_next_contract()
        self.wait(lambda: all((terms := self.terms(name)) and terms.genesis == model for name in self.MEMBERS))
        model = self.train_to(rounds, *self.MEMBERS)
        assert self.members() == {*self.MEMBERS}
        return model

    def stop_founder(self):
        self.runs["founder"].interrupt()

    def lose_founder(self):
        self.runs["founder"].kill()
        self.wait(lambda: not is_chain_running(self.home("founder") / "chain"))

    def _describe(self):
        return "\n".join(f"--- {name}\n{run.said[-2500:]}" for name, run in self.runs.items())


class App(Swarm):
    """South is a co-founder, so every decision has two signatures."""

    def found(self):
        self.start_founder(cofounders=["south"], members=2, rounds=FIRST_ROUNDS, sync_interval=1, metric="accuracy")
        self._join("south")

    def _start(self, name, options, *ticket):
        self.install_learner()
        shutil.copy(Path(counting_learner.__file__).with_name("lifecycle_app.py"), self.sites[name].folder)
        self.runs[name] = self.sites[name].start("python", "lifecycle_app.py", json.dumps(options), *ticket)

    def _join(self, name):
        self._start(name, {"listen": "127.0.0.1:0"}, self.runs["founder"].until(rf"ticket {name} (\S+)\n")[1])

    def _call(self, name, *words):
        write_atomically(self.sites[name].folder / "call", json.dumps(words).encode())

    def start_founder(self, change=None, **options):
        move = {"experiment": "production", "validators": True, "start_from": "default"}
        self._start(
            "founder", {"listen": self.address} | options | {"move": move, "recover": {"recover": True}}.get(change, {})
        )

    def stop_founder(self):
        self.lose_founder()

    def admit_east(self):
        self._call("founder", "ticket", "east")
        self._join("east")

    def revoke_east(self):
        self._call("south", "revoke", "east")

    def add_rounds(self):
        self.runs["founder"].until("phase stopped")
        self._call("founder", "continue_swarm", FURTHER_ROUNDS)


class Fleet(Swarm):
    """The founder does not train, so a further device does."""

    MEMBERS = "founder", "south", "west"

    def found(self):
        self.install_learner()
        (self.sites["founder"].folder / "draft.toml").write_text(FLEET_DRAFT)
        save_file(counting_learner.genesis(), self.sites["founder"].folder / "genesis.safetensors")
        self.start_founder(None, "south", "west")
        self.runs["founder"].until("are in tickets/")
        for name in self.MEMBERS[1:]:
            self._start_device(name)

    def _start_device(self, name):
        ticket = self.sites["founder"].folder / f"tickets/{name}.ticket"
        options = "--ticket", ticket, "--home", self.HOME, "--listen", "127.0.0.1:0", "--allow-validator"
        self.runs[name] = self.sites[name].start("run", "counting_learner:CountingLearner", *options)

    def start_founder(self, change=None, *devices):
        move = "--experiment", "production", "--validators", "--start-from", "default"
        options = {"move": move, "recover": ["--recover"]}.get(change, ())
        self.runs["founder"] = self.sites["founder"].start(
            "fleet", *devices, "--home", self.HOME, "--listen", self.address, *options
        )

    def admit_east(self):
        self.sites["founder"]("fleet", "east", "--home", self.HOME)
        self._start_device("east")

    def revoke_east(self):
        self.sites["founder"]("fleet", "--revoke", "east", "--home", self.HOME)

    def add_rounds(self):
        for name in self.MEMBERS[1:]:
            self.runs[name].ends()
        order = self.sites["founder"].start("fleet", "--continue", FURTHER_ROUNDS, "--home", self.HOME)
        order.until("Waiting for the devices")
        for name in self.MEMBERS[1:]:
            self._start_device(name)
        order.ends()


class Project(Swarm):
    """The sites vote, and south reviews each further contract."""

    HOME = "me"
    codes = frozenset()
    """The reviews that south has approved."""

    def set_limit(self, rounds):
        self.limit = rounds
        for site in self.sites.values():
            if (site.folder / "data").exists():
                write_atomically(site.folder / "data/limit", str(rounds).encode())

    def found(self):
        founder = self.sites["founder"]
        run_in_process(founder.folder, "new", "heart", "--for", "numpy")
        complete_draft(founder.cd("heart"), FIRST_ROUNDS)
        maximize_accuracy(founder.folder)
        edit(founder.folder / "draft.toml", "sync_interval = 20", "sync_interval = 1")
        (founder.folder / "program/train.py").write_text(SCRIPT)
        self.runs["founder"] = founder.start("open", "south", "--listen", self.address)
        (ticket,) = tickets_of(self.runs["founder"], "south")
        self._accept("south", ticket).ends()
        self._run("south")

    def _accept(self, name, ticket):
        self.runs[name] = self.sites[name].start("accept", ticket, "--yes", "--listen", "127.0.0.1:0")
        self.sites[name].cd("heart")
        return self.runs[name]

    def _run(self, name):
        self.set_limit(self.limit)
        self.runs[name] = self.sites[name].start("run")

    def _sign_at_south(self, kind):
        self.command("south", "vote", "sign", "swarm.toml", self.runs["south"].until(rf"vote sign ({kind}-\w+)`")[1])

    def start_founder(self, change=None):
        options = {"move": ["--validators"], "recover": ["--recover"]}.get(change, ())
        self.runs["founder"] = self.sites["founder"].start("open", *options)

    def admit_east(self):
        ticket = re.search(r"accept (\S+)\n", self.sites["founder"]("invite", "--ticket", "east"))[1]
        accepting = self._accept("east", ticket)
        self._sign_at_south("invite")
        accepting.ends()
        self._run("east")

    def revoke_east(self):
        self.sites["founder"]("vote", "expel", f"0x{key_of(self.home('east')).address.hex()}")
        self._sign_at_south("vote")

    def add_rounds(self):
        self.runs["south"].ends()
        self.sites["south"]("accept", "--yes")  # Without a running node, the command starts a peer of its own.
        self.sites["founder"]("vote", "reopen", f"+{FURTHER_ROUNDS}", "--out", self.folder / "founder.json")
        self.sites["south"]("vote", "sign", self.folder / "founder.json")
        self.sites["south"]("vote", "send", self.folder / "founder.json")
        self._run("south")

    def approve_next_contract(self):
        contract = self.terms("south").contract
        codes = self.wait(lambda: {*re.findall(r"review (\S+) needs", self.runs["south"].said)} - self.codes)
        self.codes |= codes
        assert self.terms("south").contract == contract
        assert "to approve the terms" in self.runs["founder"].said
        assert "Approved review" in self.sites["south"]("accept", "--yes", *codes)
        assert "is the latest one" in (self.sites["south"].folder / "REVIEW-continuation.md").read_text()


@pytest.mark.parametrize("kind", [App, Fleet, pytest.param(Project, marks=pytest.mark.needs("sandbox"))])
def test_a_swarm_admits_revokes_continues_recovers_and_moves(tmp_path, kind):
    with kind(tmp_path) as swarm:
        founder = swarm.sites["founder"]
        swarm.set_limit(1)
        swarm.found()
        swarm.train_to(1, *swarm.MEMBERS)
        assert swarm.members() == {*swarm.MEMBERS}
        swarm.stop_founder()
        shutil.copytree(founder.folder, tmp_path / "backup", symlinks=True)
        swarm.start_founder()

        swarm.runs["founder"].until("started")
        swarm.admit_east()
        swarm.wait(lambda: swarm.members() == {*swarm.MEMBERS, "east"})
        swarm.train_to(2, *swarm.MEMBERS, "east")

        swarm.revoke_east()
        swarm.wait(lambda: swarm.members() == {*swarm.MEMBERS})
        swarm.train_to(FIRST_ROUNDS, *swarm.MEMBERS)
        assert swarm.count("east") == 2

        swarm.add_rounds()
        model = swarm.train_to(4, *swarm.MEMBERS)
        assert swarm.members() == {*swarm.MEMBERS}

        swarm.wait(lambda: has_recorded_latest(swarm.home("south"), swarm.terms("south")))
        swarm.lose_founder()
        shutil.rmtree(founder.folder)
        shutil.copytree(tmp_path / "backup", founder.folder, symlinks=True)
        restore_from_backup(founder.folder, founder.folder, swarm.home("founder"))
        model = swarm.continue_from(model, 5, "recover")

        swarm.stop_founder()
        swarm.continue_from(model, 6, "move")
        for name in swarm.MEMBERS:
            settings = NodeSettings.load(swarm.home(name))
            assert settings.genesis == NodeSettings.load(swarm.home("founder")).genesis != ""
            assert (swarm.home(name) / "validator").exists()
            roster = RosterFile(swarm.home(name), swarm.terms(name).founders[0]).current
            assert key_of(swarm.home("east")).address in roster.revoked
        assert swarm.count("east") == 2
        assert not any("does not list" in run.said for run in swarm.runs.values())


@pytest.mark.long
@pytest.mark.needs("sandbox")
def test_a_partner_joins_a_project_after_its_move(tmp_path):
    with Project(tmp_path) as swarm:
        swarm.set_limit(1)
        swarm.found()
        model = swarm.train_to(1, *swarm.MEMBERS)
        swarm.stop_founder()
        swarm.continue_from(model, 2, "move")
        swarm.admit_east()
        swarm.train_to(3, *swarm.MEMBERS, "east")
