"""A fleet and a consortium with validators that an earlier release stopped resume through the command line."""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from interop.released.make_hosted import FLEET, OPEN_PORTS, ROUNDS, SEATS, start_device, start_fleet, start_site
from interop.released.make_studies import extract_archive
from interop.support.study_sites import Consortium
from interop.support.validator_sites import ALL_VALIDATE, NAMES
from swarmp2p import load_weights
from swarmp2p.peer.hosting.orders import Orders


def each_archive(kind):
    paths = sorted((Path(__file__).parents[1] / "released" / kind).glob("*.tar.xz"))
    assert paths
    return pytest.mark.parametrize("path", paths, ids=lambda path: path.name.partition(".")[0])


def audit_finished_swarm(site, disks):
    """Check that the archived swarm itself has reached its last round, and return its audited rounds."""
    then = json.loads((disks / "status.json").read_text())
    audit = json.loads(site("audit", "--json"))
    assert audit["finding"] is None
    rounds = [round_ for round_ in audit["rounds"] if round_["merged"]]
    assert len(rounds) == ROUNDS
    assert rounds[then["merged_rounds"] - 1]["merged"] == then["head"]
    return rounds


@pytest.mark.long
@pytest.mark.needs("validator")
@each_archive("paced_fleets")
def test_a_paced_fleet_opens_with_its_models_seats_and_orders(tmp_path, path):
    extract_archive(path, tmp_path)
    assert load_weights(tmp_path / "lathe" / "home")["mean"].any()
    assert Orders.load(tmp_path / "founder" / ".swarmp2p") != Orders()
    finish_fleet(tmp_path, *SEATS)


@pytest.mark.long
@each_archive("fleets")
def test_a_fleet_resumes_and_admits_the_holder_of_its_unused_ticket(tmp_path, path):
    extract_archive(path, tmp_path)
    finish_fleet(tmp_path)


def finish_fleet(tmp_path, *options):
    with ExitStack() as stack:
        founder, *devices = Consortium(stack, tmp_path, FLEET, namespaces=True).sites
        node = start_fleet(founder, *options)
        runs = [start_device(devices[0], pause_in_interval=1)]  # A restored validator waits for the other seats.
        node.until("2 of 3 devices have joined")
        runs += [start_device(device, pause_in_interval=1) for device in devices[1:]]
        for run in runs:
            run.until("started address")
        (tmp_path / "continue").touch()
        for run in runs:
            run.ends()
        node.until("Saved the best model")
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
