"""Apps, fleets and a consortium with validators that an earlier release stopped resume and finish."""

import json
import re
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from interop.released import app
from interop.released.make_hosted import (
    APP_MEMBERS,
    FLEET,
    OPEN_PORTS,
    ROUNDS,
    SEATS,
    start_apps,
    start_device,
    start_fleet,
    start_relay,
    start_site,
)
from interop.released.make_studies import extract_archive
from interop.support.cli_runner import Site
from interop.support.study_sites import Consortium
from interop.support.validator_sites import ALL_VALIDATE, NAMES
from swarmp2p import load_weights
from swarmp2p.common.home import key_of
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.files.saved_models import ModelKind, read_latest_merge
from swarmp2p.peer.hosting.experiments import read_followed_experiments
from swarmp2p.peer.hosting.home_description import describe_home
from swarmp2p.peer.hosting.outdated_founder import is_recovery_ordered, read_missing_merge, read_swarm_of_missing_merge


def each_archive(kind):
    paths = sorted((Path(__file__).parents[1] / "released" / kind).glob("*.tar.xz"))
    assert paths
    return pytest.mark.parametrize("path", paths, ids=lambda path: path.name.partition(".")[0])


def read_archived_status(disks: Path) -> Any:
    return json.loads((disks / "status.json").read_text())


def audit_finished_swarm(site, disks):
    """Check that the archived swarm itself has reached its last round, and return its audited rounds."""
    then = read_archived_status(disks)
    audit = json.loads(site("audit", "--json"))
    assert audit["finding"] is None
    rounds = [round_ for round_ in audit["rounds"] if round_["merged"]]
    assert len(rounds) == ROUNDS
    assert rounds[then["merged_rounds"] - 1]["merged"] == then["head"]
    return rounds


@pytest.mark.long
@each_archive("apps")
def test_apps_resume_and_keep_their_best_model_until_a_better_one_comes(tmp_path: Path, path: Path) -> None:
    extract_archive(path, tmp_path)
    finish_apps(tmp_path)


@each_archive("apps_with_experiments")
def test_apps_finish_their_second_experiment_and_keep_the_first(tmp_path: Path, path: Path) -> None:
    extract_archive(path, tmp_path)
    homes = [tmp_path / name / app.HOME for name in APP_MEMBERS]
    for home in homes:
        assert load_weights(home, "latest", experiment="default")["rounds"] == pytest.approx(app.ROUNDS)
    finish_apps(tmp_path, "--experiment", "second")
    for home in homes:
        assert load_weights(home, "best", experiment="default")["rounds"] == pytest.approx(7)


def audit_app(site: Site) -> Any:
    output = site("audit", f"{app.HOME}/swarm.toml", "--home", app.HOME, "--json")
    return json.loads(output.splitlines()[-1])  # A note on the local record may precede it.


def finish_apps(tmp_path: Path, *options: str) -> None:
    def saved_rounds(which: ModelKind) -> list[int]:
        return [round(load_weights(tmp_path / name / app.HOME, which)["rounds"].item()) for name in APP_MEMBERS]

    assert saved_rounds("latest") == [app.ARCHIVED_ROUNDS] * 3
    assert saved_rounds("best") == [2] * 3
    with ExitStack() as stack:
        sites = Consortium(stack, tmp_path, APP_MEMBERS, namespaces=True).sites
        apps = start_apps(sites, *options)
        for each in apps:
            each.until("best 2")
        (tmp_path / "continue").touch()
        outputs = [each.ends() for each in apps]
        audit = audit_app(sites[0])
    for output in outputs:
        assert re.findall(r"(?m)^best (\d+)", output) == ["2", "7"]
    assert saved_rounds("latest") == [app.ROUNDS] * 3
    assert saved_rounds("best") == [7] * 3
    assert audit["finding"] is None
    assert audit["rounds"][app.ARCHIVED_ROUNDS - 1]["merged"] == read_archived_status(tmp_path)["head"]


@each_archive("fleets_with_orders")
def test_a_fleet_executes_its_pending_revocation_extension_and_stop(tmp_path, path):
    extract_archive(path, tmp_path)
    then = read_archived_status(tmp_path)
    addresses = {name: f"0x{key_of(tmp_path / name / 'home').address.hex()}" for name in FLEET[1:]}
    expiry_then = {member["address"]: member["expires"] for member in then["members"]}
    with ExitStack() as stack:
        founder, press, lathe, spare = Consortium(stack, tmp_path, FLEET, namespaces=True).sites
        node = start_fleet(founder)
        for run in [start_device(press), start_device(lathe)]:
            run.ends()
        node.until("Saved the (best|latest) model")
        now = json.loads(founder("status", "--json"))
        assert json.loads(founder("audit", "--json"))["finding"] is None
    members = {member["address"]: member for member in now["members"]}
    assert (now["phase"], now["stop_reason"]) == ("stopped", "vote")
    assert now["merged_rounds"] >= then["merged_rounds"]
    assert members[addresses["spare"]]["status"] == "barred"
    for name in ("press", "lathe"):
        assert members[addresses[name]]["expires"] >= expiry_then[addresses[name]] + 86_400
    models = [founder.folder / "best_model.safetensors", *(each.folder / "best.safetensors" for each in (press, lathe))]
    assert len({model.read_bytes() for model in models}) == 1
    assert load_weights(spare.folder / "home", "latest")["mean"].any()


@pytest.mark.long
@pytest.mark.needs("validator")
@each_archive("paced_fleets")
def test_a_paced_fleet_opens_with_its_models_seats_and_orders(tmp_path, path):
    extract_archive(path, tmp_path)
    assert load_weights(tmp_path / "lathe" / "home", "latest")["mean"].any()
    home = tmp_path / "founder" / ".swarmp2p"

    def read_expiry():
        return RosterFile(home, key_of(home).address).current.expiries[key_of(tmp_path / "lathe/home").address]

    orders = home / "orders.json"  # Only releases before rosters have this file.
    until = json.loads(orders.read_text())["members_until"] if orders.exists() else read_expiry()
    finish_fleet(tmp_path, *SEATS)
    assert read_expiry() >= until


@pytest.mark.long
@each_archive("fleets")
def test_a_fleet_resumes_and_admits_the_holder_of_its_unused_ticket(tmp_path, path):
    extract_archive(path, tmp_path)
    finish_fleet(tmp_path)


@each_archive("relayed_fleets")
def test_a_fleet_without_an_open_port_resumes_through_its_stored_relay(tmp_path, path):
    extract_archive(path, tmp_path)
    finish_fleet(tmp_path, relayed=True)


@pytest.mark.long
@pytest.mark.needs("validator")
@each_archive("moved_fleets")
def test_a_moved_fleet_resumes_on_its_validators(tmp_path, path):
    extract_archive(path, tmp_path)
    finish_fleet(tmp_path, relayed=True)


@each_archive("moved_fleets")
def test_a_moved_fleet_opens_with_both_chains_and_its_roster(tmp_path, path):
    extract_archive(path, tmp_path)
    home = tmp_path / "founder/.swarmp2p"
    manifests = home / "experiments/default/swarm.toml", tmp_path / "founder/swarm.toml"
    assert [describe_home(home, manifest).hosts_chain for manifest in manifests] == [True, False]
    old, new = (load_manifest(manifest).contract for manifest in manifests)
    press = tmp_path / "press/home"
    roster = RosterFile(press, key_of(home).address).current
    assert (roster.successors(old), roster.round_limits[old].rounds) == ({new}, 2)
    assert roster.origin_of(new).start_from == "default:latest"
    assert roster.seated == {key_of(press).address}
    assert read_followed_experiments(press) == ["default"]
    assert read_latest_merge(press / "experiments/default", old).merges == 2


@pytest.mark.parametrize(("archive", "merged_in"), [("1", None), ("1-merged-in", b"\4" * 20)])
def test_a_restored_founder_keeps_its_order_to_recover(archive, merged_in):
    home = Path(__file__).parents[1] / "released/outdated_founders" / archive
    assert read_swarm_of_missing_merge(home) == merged_in
    assert read_missing_merge(home, b"\3" * 20) == (7, 0, b"\5" * 32)
    assert is_recovery_ordered(home)


def finish_fleet(tmp_path, *options, relayed=False):
    with ExitStack() as stack:
        consortium = Consortium(stack, tmp_path, FLEET, namespaces=True)
        founder, *devices = consortium.sites
        if relayed:
            start_relay(consortium)
        node = start_fleet(founder, *options)
        runs = [start_device(devices[0], pause_in_interval=1)]  # A restored validator waits for the other seats.
        node.until("2 of 3 devices have joined")
        runs += [start_device(device, pause_in_interval=1) for device in devices[1:]]
        for run in runs:
            run.until("started address")
        (tmp_path / "continue").touch()
        for run in runs:
            run.ends()
        node.until("Saved the (best|latest) model")
        models = [founder.folder / "best_model.safetensors", *(each.folder / "best.safetensors" for each in devices)]
        assert len({model.read_bytes() for model in models}) == 1
        assert len(audit_finished_swarm(founder, tmp_path)[-1]["inputs"]) == 3


@pytest.mark.long
@pytest.mark.needs("validator", "sandbox")
@each_archive("consortia")
def test_a_consortium_resumes_with_all_its_validators(tmp_path, path):
    extract_archive(path, tmp_path)
    with ExitStack() as stack:
        consortium = Consortium(stack, tmp_path, NAMES, OPEN_PORTS, namespaces=True)
        for site in consortium.sites:
            site.cd("heart")
            site.service = start_site(site)
        models = [site.folder / "best_model.safetensors" for site in consortium.sites]
        consortium.wait(lambda: all(model.exists() for model in models))
        assert len({model.read_bytes() for model in models}) == 1
        for site in consortium.sites:  # Each site reads its own copy of the chain.
            audit_finished_swarm(site, tmp_path)
        consortium.sites[0].service.until(ALL_VALIDATE)
