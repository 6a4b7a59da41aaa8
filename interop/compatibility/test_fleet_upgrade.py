"""A running fleet of release 0.6.0 upgrades one device at a time. That release's code comes from the Git history."""

import json
import os
import re
import subprocess
import sys
import sysconfig
import venv
from contextlib import ExitStack

import pytest

from interop.support import embedded_app
from interop.support.cli_runner import Site, wait_until
from swarmp2p import load_weights
from swarmp2p.common.ports import free_ports
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.version import PROTOCOL
from swarmp2p.peer.status.status_file import wait_for_fresh_status
from tests.long_runs import long_cases
from tools.revisions import ROOT, checkout

pytestmark = pytest.mark.real_start

RELEASE = "116b3d5b"
ROUNDS = 4


@pytest.fixture(scope="module")
def released_code():
    with checkout(RELEASE) as code:
        yield code


def install_released_validator(code, environment):
    """Return the Python of a new environment that has our packages, but the validator that is built from `code`."""
    venv.create(environment, symlinks=True)
    packages = next(environment.glob("lib/python*/site-packages"))
    (packages / "ours.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n")
    build = ["go", "build", "-trimpath", "-buildvcs=false", "-o", environment / "bin"]
    subprocess.run(build, cwd=code / "validator", env=os.environ | {"CGO_ENABLED": "0"}, check=True)
    return environment / "bin/python"


class Fleet:
    """Apps whose model counts the merges. The first one is the founder, and they train only round 1 while held."""

    def __init__(self, stack, folder, names, python=sys.executable, **terms):
        self.sites = {name: Site(stack, folder / name, python) for name in names}
        self.founder = names[0]
        self.runs = {}
        self._ports = dict(zip(names, free_ports(len(names)), strict=True))
        self._terms = {"members": len(names), "rounds": ROUNDS} | terms
        self._tickets = {}
        self.hold()

    def found(self, code):
        holders = [name for name in self.sites if name != self.founder]
        founder = self.start(self.founder, code, tickets=dict.fromkeys(holders))
        self._tickets = {name: founder.until(rf"ticket {name} (\S+)\n")[1] for name in holders}

    def start(self, name, code, **options):
        options["listen"] = f"127.0.0.1:{self._ports[name]}"
        if name == self.founder:
            arguments = [json.dumps(self._terms | options)]
        else:
            arguments = [json.dumps(options), self._tickets[name]]
        self.sites[name].variables["PYTHONPATH"] = str(code)
        self.runs[name] = self.sites[name].start("python", embedded_app.__file__, *arguments)
        return self.runs[name]

    def upgrade(self, name):
        self.runs[name].kill()
        self.sites[name].python = sys.executable
        self.start(name, ROOT)

    def hold(self):
        for site in self.sites.values():
            (site.folder / "hold").touch()

    def release(self):
        for site in self.sites.values():
            (site.folder / "hold").unlink()

    def wait_for_status(self, name, condition):
        home = self.sites[name].folder / "state"
        contract = load_manifest(home / "swarm.toml").contract

        def read():
            status = wait_for_fresh_status(home, contract)
            return status if status and status["running"] and condition(status) else None

        return wait_until(read, lambda: "\n".join(f"--- {key}\n{run.said}" for key, run in self.runs.items()))

    def wait_for_pause(self, name, waited_for):
        """Wait until a member's status names exactly the addresses `waited_for` as those that must upgrade."""
        expected = ("member_upgrade", sorted(waited_for))
        return self.wait_for_status(
            name,
            lambda status: status["wait"] and (status["wait"]["reason"], sorted(status["wait"]["members"])) == expected,
        )

    def check_result(self):
        """Check that all members end with the same model, which has every merge, and that none was expelled."""
        results = {re.search(rf"result {ROUNDS} (\S+)", run.ends())[1] for run in self.runs.values()}
        assert len(results) == 1
        for name, site in self.sites.items():
            assert load_weights(site.folder / "state", "latest")["rounds"][0] == ROUNDS
            assert "Traceback" not in self.runs[name].said
        audit = self.sites[self.founder]("audit", "--home", "state", "--offline", "--json")
        rounds = json.loads(audit.splitlines()[-1])["rounds"]
        assert len(rounds) == ROUNDS
        if "grace" not in self._terms:  # A deadline may leave out a slow member.
            assert sum(update["included"] for update in rounds[-1]["inputs"]) == len(self.sites)


def on_validators(order):
    return pytest.param(order, {"validators": True}, marks=[pytest.mark.long, pytest.mark.needs("validator")])


@pytest.mark.parametrize(
    ("order", "terms"),
    [
        ("founder south east", {}),
        *long_cases([("south east founder", {}), ("founder south east", {"grace": 5})]),
        on_validators("founder south east west"),
        on_validators("south east west founder"),
    ],
    ids=str,
)
def test_a_fleet_upgrades_one_device_at_a_time(tmp_path, released_code, order, terms):
    first, *middle, last = order = order.split()
    python = (
        install_released_validator(released_code, tmp_path / "released") if "validators" in terms else sys.executable
    )
    with ExitStack() as stack:
        fleet = Fleet(stack, tmp_path, ["founder", *(name for name in order if name != "founder")], python, **terms)
        fleet.found(released_code)
        for name in fleet.sites.keys() - {"founder"}:
            fleet.start(name, released_code)
        for run in fleet.runs.values():
            run.until("model 1")
        if "validators" in terms:
            fleet.runs["founder"].until("continues without any 1")
        released = {name: fleet.wait_for_status(name, bool)["address"] for name in order}

        for name in (first, *middle):
            fleet.upgrade(name)
            del released[name]
            if "validators" in terms and len(released) > 1:  # The upgraded seats are too few for a block.
                fleet.runs[name].until(f"{last} runs swarmp2p-validator 0.6.0.* Upgrade the older one")
                continue
            fleet.runs[name].until(f"{last} must upgrade swarmp2p")
            status = fleet.wait_for_pause(first, released.values())
            assert status["merged_rounds"] == 1
            assert last in status["wait_reason"]
            if name == first:
                fleet.release()
                # The released members show what their code can.
                fleet.wait_for_status(last, lambda status: f"+protocol.{PROTOCOL}" in str(status["versions"]))
                if "grace" in terms:
                    fleet.runs[last].until("this member must upgrade swarmp2p")
                else:
                    fleet.wait_for_status(last, lambda status: status["wait"] and status["wait"]["reason"] == "work")

        fleet.hold()  # Otherwise, the others could finish while the last member restarts.
        fleet.upgrade(last)
        fleet.wait_for_status(last, lambda status: len(status["connected"]) == len(order) - 1)
        fleet.release()
        fleet.check_result()


@pytest.mark.long
@pytest.mark.parametrize("is_founder_upgraded", [True, False])
def test_a_ticket_names_the_side_that_must_upgrade_and_stays_valid(tmp_path, released_code, is_founder_upgraded):
    with ExitStack() as stack:
        fleet = Fleet(stack, tmp_path, ["founder", "south"])
        fleet.release()
        fleet.found(ROOT if is_founder_upgraded else released_code)
        holder = fleet.start("south", released_code if is_founder_upgraded else ROOT)
        if is_founder_upgraded:
            assert "You must upgrade swarmp2p" in holder.ends(1)
            fleet.runs["founder"].until("south must upgrade swarmp2p to join")
            fleet.upgrade("south")
        else:
            holder.until("The inviter must upgrade swarmp2p")
            fleet.upgrade("founder")
        fleet.check_result()
