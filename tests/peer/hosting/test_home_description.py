"""What the homes of release 0.3.0 say about their members, and how a home finds its manifest."""

import shutil
import tarfile
from dataclasses import replace
from pathlib import Path

import pytest

from swarmp2p.common.experiment_names import current_experiment
from swarmp2p.common.home import key_of
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import SwarmError
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.hosting.experiments import select_experiment
from swarmp2p.peer.hosting.home_description import describe_home, find_manifest, remember_manifest, remember_role
from swarmp2p.peer.hosting.stored_role import Role, require_no_lost_file
from swarmp2p.peer.hosting.swarm_draft import SwarmDraft

RELEASED = Path(__file__).parents[3] / "interop/released"
ARCHIVES = {"app": "apps", "fleet": "fleets_with_orders", "project": "unfinished_table_projects"}


def unpack(name, folder):
    with tarfile.open(RELEASED / f"{name}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "tar_filter", None)
        archive.extractall(folder, [item for item in archive if "/content/" not in item.name])


@pytest.fixture
def disks(tmp_path, monkeypatch):
    for name, kind in ARCHIVES.items():
        unpack(f"{kind}/a5528a94", tmp_path / name)
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.integration
def test_each_home_names_its_swarm_and_its_duties(disks):
    for home, manifest, role, hosts_chain in [
        ("app/north/state", "app/north/state", Role.FOUNDER, True),
        ("app/south/state", "app/south/state", Role.TICKET_HOLDER, False),
        ("fleet/founder/.swarmp2p", "fleet/founder", Role.FOUNDER, True),
        ("fleet/press/home", "fleet/press", Role.TICKET_HOLDER, False),
        ("project/founder/heart/me", "project/founder/heart", Role.PARTNER, True),
        ("project/partner/heart/me", "project/partner/heart", Role.PARTNER, False),
    ]:
        assert find_manifest(home) == disks / manifest / "swarm.toml"
        description = describe_home(home, find_manifest(home))
        assert (description.role, description.hosts_chain) == (role, hosts_chain)
        assert description.follows_orders == (role is not Role.PARTNER)
        assert description.invitation is not None


def read_duties(home, manifest):
    require_no_lost_file(home)
    select_experiment(home, manifest, None)
    roster = RosterFile(home, load_manifest(manifest).founders[0]).current
    description = describe_home(home, manifest)
    return description.role, description.settings, roster.entries, current_experiment(home)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("archive", "homes"),
    [
        ("apps_with_experiments/028d8fb2", ["north/state", "south/state"]),
        ("relayed_fleets/028d8fb2", ["founder/.swarmp2p", "press/home"]),
        ("paced_fleets/a9b4cbca", ["founder/.swarmp2p", "press/home", "lathe/home"]),
        ("unfinished_table_projects/028d8fb2", ["founder/heart/me", "partner/heart/me"]),
        ("consortia/f080f565", ["north/heart/me", "south/heart/me"]),
    ],
)
def test_without_any_one_file_a_home_has_the_same_duties_or_names_the_file(tmp_path, archive, homes):
    unpack(archive, tmp_path)
    for home in map(tmp_path.joinpath, homes):
        manifest = find_manifest(home)
        duties = read_duties(home, manifest)
        assert duties[0] is not Role.MANUAL
        remember_role(home, load_manifest(manifest), duties[0])
        for file in sorted(filter(Path.is_file, {*home.rglob("*"), *manifest.parent.iterdir()})):
            removed = file.rename(tmp_path / "removed")
            try:
                outcome = read_duties(home, manifest)
            except SwarmError as error:
                outcome = str(error)
            assert outcome == duties or str(file) in outcome, file
            removed.rename(file)


@pytest.mark.integration
def test_an_old_home_without_its_marker_is_recognized_and_a_manual_one_takes_no_orders(disks):
    north, south = disks / "app/north/state", disks / "app/south/state"
    (north / "node.json").unlink()
    with pytest.raises(SwarmError, match=r"node\.json"):
        describe_home(north, north / "swarm.toml")
    (south / "device.json").unlink()
    assert describe_home(south, south / "swarm.toml").role is Role.TICKET_HOLDER
    (south / "swarm.names.toml").unlink()
    assert describe_home(south, south / "swarm.toml").role is Role.MANUAL
    shutil.copy(RELEASED / "roles/1.json", south / "role.json")
    assert describe_home(south, south / "swarm.toml").role is Role.TICKET_HOLDER


@pytest.mark.integration
def test_a_key_that_is_used_in_another_swarm_has_no_duties_there(disks):
    for home in ("app/north/state", "app/south/state", "missing"):
        description = describe_home(home, "fleet/founder/swarm.toml")
        assert (description.role, description.hosts_chain, description.invitation) == (Role.MANUAL, False, None)


@pytest.mark.integration
def test_a_later_ticket_does_not_end_the_duties_in_an_earlier_swarm(disks):
    later = Invitation.load(disks / "fleet/press/home/invitation.json")
    for name, role in [("north", Role.FOUNDER), ("south", Role.TICKET_HOLDER)]:
        home = disks / "app" / name / "state"
        replace(later, body=replace(later.invite, invitee=key_of(home).address)).save(home / "invitation.json")
        shutil.copy(disks / "fleet/press/home/device.json", home)
        earlier = describe_home(home, home / "swarm.toml")
        assert (earlier.role, earlier.hosts_chain, earlier.invitation) == (role, role is Role.FOUNDER, None)
        current = describe_home(home, "fleet/press/swarm.toml")
        assert (current.role, current.hosts_chain, current.settings.listen) == (Role.TICKET_HOLDER, False, [])


@pytest.mark.integration
def test_a_damaged_invitation_does_not_silently_end_the_duties(disks):
    home = disks / "app/south/state"
    (home / "invitation.json").write_text("{")
    with pytest.raises(SwarmError, match=r"invitation\.json"):
        describe_home(home, home / "swarm.toml")
    (home / "device.json").unlink()
    assert describe_home(home, home / "swarm.toml").role is Role.MANUAL


def test_a_remembered_manifest_is_found_after_a_move(disks):
    (disks / "site/config").mkdir(parents=True)
    home = (disks / "fleet/press/home").rename(disks / "site/home")
    manifest = (disks / "fleet/press/swarm.toml").rename(disks / "site/config/press.toml")
    shutil.copy(disks / "app/south/state/swarm.toml", disks)  # Another swarm's, in the current directory.
    assert find_manifest(home) is None
    remember_manifest(home, manifest)
    assert find_manifest(shutil.copytree(disks / "site", disks / "copy") / "home") == disks / "copy/config/press.toml"
    assert find_manifest(home.rename(disks / "app/moved")) == manifest


@pytest.mark.integration
def test_the_archived_location_of_a_manifest_opens(disks):
    home = (disks / "fleet/press/home").rename(disks / "home")
    shutil.copy(RELEASED / "manifest_locations/1.json", home / "manifest.json")
    (disks / "fleet/press").rename(disks / "press")
    assert find_manifest(home) == disks / "press/swarm.toml"


def test_settings_are_compared_in_a_home_without_the_initial_model(tmp_path):
    unpack("fleets/f080f565", tmp_path)
    stored = load_manifest(tmp_path / "founder/swarm.toml")
    model = tmp_path / "founder/.swarmp2p/first_model.safetensors"
    assert not model.exists()
    assert not [*SwarmDraft({"rounds": 6}).differences_from(stored, model)]
    (difference,) = SwarmDraft({"sync_interval": 2}).differences_from(stored, model)
    assert "sync_interval" in difference
