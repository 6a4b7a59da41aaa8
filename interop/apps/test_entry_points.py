"""Every kind of home has the same duties, whichever call or command starts it. Each duty is observed from outside."""

import shutil
import subprocess
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest
from safetensors.numpy import save_file

from interop.released import app
from interop.released.make_hosted import APP_MEMBERS, FLEET, start_device
from interop.released.make_studies import extract_archive
from interop.support import entry_points, mean_learner
from interop.support.cli_runner import Site, wait_until
from interop.support.namespaces import ROOT, Namespace, require_tools
from interop.support.study_sites import Consortium
from swarmp2p import ContentUnavailable, load_weights
from swarmp2p.common.home import key_of
from swarmp2p.control.devchain.embedded.process import is_chain_running
from swarmp2p.control.validator.health import read_chain_health
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.migration import OLD_ORDERS_FILE
from swarmp2p.peer.hosting.ticket_messages import MAX_MEMBERSHIP_DAYS
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket, TicketStore

RELEASED = ROOT / "interop/released"
LEARNER = "interop.support.entry_points:Stalled"
LIBRARY = ("open", "asyncio")
FOUNDER = ("create", "fleet", *LIBRARY, "run", "observe")
TICKET_HOLDER = ("join", "run --ticket", *LIBRARY, "run", "observe")
PARTNER = ("script", *LIBRARY, "observe")


@dataclass
class Member:
    site: Site
    home: str
    manifest: str = "swarm.toml"
    process = None

    @property
    def path(self) -> Path:
        return self.site.folder / self.home

    def start(self, entry_point):
        self.site.variables |= {"MODEL_HOME": str(self.path), "PYTHONPATH": str(ROOT)}
        place = (self.manifest, "--home", self.home)
        commands = {
            "run": ("run", self.manifest, LEARNER, "--home", self.home),
            "run --ticket": ("run", self.manifest, LEARNER, "--home", self.home, "--ticket", "deleted.ticket"),
            "observe": ("observe", *place),
            "script": ("run", *place),
            "open --home": ("open", "--home", self.home),
        }
        if entry_point == "fleet":
            terminal = self.site.inside(str(Path(self.manifest).parent))
            self.process = terminal.start("fleet", "--home", self.path)
        else:
            self.process = self.site.start(*commands.get(entry_point, self.program(entry_point)))
        return self.process

    def program(self, action, *arguments):
        return "python", "-P", entry_points.__file__, action, self.home, self.manifest, *arguments

    def wait_until_started(self):
        self.process.until("started|Observing")
        wait_until((self.path / "status.json").exists, lambda: self.process.said)

    def duties(self):
        found = {
            "chain": is_chain_running(self.path / "chain"),
            "validator": read_chain_health(self.path) is not None,
            "tickets": self.site(*self.program("tickets")).split()[-1] == "True",
        }
        return {duty for duty, is_done in found.items() if is_done}

    def stop(self):
        """Kill the member, and wait until its chain or validator has noticed that."""
        self.process.kill()
        while (
            is_chain_running(self.path / "chain")
            or subprocess.run(["pgrep", "-f", f"home={self.path}/"]).returncode == 0
        ):
            time.sleep(0.05)
        (self.path / "status.json").unlink(missing_ok=True)


def app_of_0_3_0(stack, disks):
    extract_archive(RELEASED / "apps/a5528a94.tar.xz", disks)
    sites = Consortium(stack, disks, APP_MEMBERS, namespaces=True).sites
    return [Member(site, app.HOME, f"{app.HOME}/swarm.toml") for site in sites], {"chain", "tickets"}, set()


def fleet_of_0_3_0(stack, disks):
    extract_archive(RELEASED / "fleets_with_orders/a5528a94.tar.xz", disks)
    (disks / "founder/.swarmp2p" / OLD_ORDERS_FILE).unlink()
    founder, *devices = Consortium(stack, disks, FLEET[:3], namespaces=True).sites
    return [Member(founder, ".swarmp2p"), *(Member(site, "home") for site in devices)], {"chain", "tickets"}, set()


def fleet_with_seats(stack, disks):
    founder, *devices = Consortium(stack, disks, FLEET[:3], namespaces=False).sites
    (founder.folder / "draft.toml").write_text(
        'name = "seats"\npurpose = "A test."\nmodel.file = "first.safetensors"\nrounds.sync_interval = 1\n'
        "rounds.max_rounds = 9\nmembers.initial = 2\n"
    )
    save_file(mean_learner.genesis(), founder.folder / "first.safetensors")
    node = founder.start("fleet", "press", "lathe", "--listen", founder.address, "--validators", "--seat", "press")
    node.until("are in tickets/")
    commands = [node]
    for device in devices:
        shutil.copy(mean_learner.__file__, device.folder)
        shutil.copy(founder.folder / "tickets" / f"{device.name}.ticket", device.folder / "device.ticket")
        commands.append(start_device(device, pause_in_interval=2))
    members = [Member(founder, ".swarmp2p"), *(Member(site, "home") for site in devices)]
    for member, member.process in zip(members, commands, strict=True):
        wait_for_model(member.path)
    for member in members:
        member.stop()
    return members, {"validator", "tickets"}, {"validator"}


def wait_for_model(home):
    while True:
        with suppress(ContentUnavailable):
            return load_weights(home)
        time.sleep(0.1)


@pytest.mark.parametrize(
    "prepare",
    [
        app_of_0_3_0,
        pytest.param(fleet_of_0_3_0, marks=pytest.mark.long),
        pytest.param(fleet_with_seats, marks=[pytest.mark.long, pytest.mark.needs("validator")]),
    ],
)
def test_founders_and_ticket_holders_have_the_same_duties_at_every_entry_point(tmp_path, prepare):
    with ExitStack() as stack:
        (founder, holder, trainer), founders_duties, holders_duties = prepare(stack, tmp_path)
        trainer.start("run")
        for entry_points_ in zip(FOUNDER, TICKET_HOLDER, strict=True):
            for member, entry_point in zip((founder, holder), entry_points_, strict=True):
                member.start(entry_point)
            founder.wait_until_started()
            holder.wait_until_started()
            records = FounderRecords(founder.path, key_of(founder.path))
            records.extend(MAX_MEMBERSHIP_DAYS)
            holder.site(*holder.program("renewal", records.roster.current.expiries[key_of(holder.path).address]))
            assert (founder.duties(), holder.duties()) == (founders_duties, holders_duties), entry_points_
            holder.stop()
            founder.stop()


def archived_project(stack, disks):
    require_tools()
    extract_archive(RELEASED / "masked_table_projects/116b3d5b.tar.xz", disks)
    host = stack.enter_context(Namespace())
    members = [Member(Site(stack, disks / name / "heart", within=host.within), "me") for name in ("founder", "partner")]
    return members, {"chain", "tickets"}, {"tickets"}


def project_with_validators(stack, disks):
    consortium = Consortium(stack, disks, APP_MEMBERS[:2], APP_MEMBERS[:2], namespaces=False)
    founder, partner = members = [Member(site, "me") for site in consortium.sites]
    founder.process = consortium.found(rounds=1000, options=["--validators"])
    partner.start("script")
    for member in members:
        wait_for_model(member.path)
    for member in members:
        member.stop()
    return members, {"validator", "tickets"}, {"validator", "tickets"}


@pytest.mark.needs("sandbox")
@pytest.mark.parametrize(
    "prepare",
    [
        archived_project,
        pytest.param(project_with_validators, marks=[pytest.mark.long, pytest.mark.needs("validator")]),
    ],
)
def test_partners_have_the_same_duties_at_every_entry_point(tmp_path, prepare):
    with ExitStack() as stack:
        (founder, partner), *duties = prepare(stack, tmp_path)
        if "validator" in duties[1]:  # A validator that restarts waits for the other sites' nodes.
            partner.start("script")
        subjects = [(founder, ("open --home", *PARTNER)), (partner, PARTNER)]
        for (member, entry_points_), expected in zip(subjects, duties, strict=True):
            TicketStore(member.path).put(IssuedInvitationTicket("west", 1, 1))
            for entry_point in entry_points_:
                process = member.start(entry_point)
                if entry_point in LIBRARY and "validator" in expected:
                    assert "only the command line starts" in process.ends(1)
                    continue
                member.wait_until_started()
                if entry_point in LIBRARY:  # A project's tickets offer its script, which the library does not know.
                    process.until("The tickets of west are answered only while")
                    assert member.duties() == expected - {"tickets"}, entry_point
                else:
                    assert member.duties() == expected, entry_point
                member.stop()
            if member is founder:
                if partner.process is not None:
                    partner.stop()
                founder.start("script")
