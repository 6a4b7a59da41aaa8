"""Project folders, services and studies at sites that are all behind NATs."""

import re
from contextlib import ExitStack

import pytest

from interop.support.cli_runner import complete_draft, edit, run_in_process, tickets_of
from interop.support.nat import ConsortiumBehindNats
from interop.support.validator_sites import ALL_VALIDATE, NAMES, assert_same_audited_model, count_rounds, destroy
from swarmp2p.common.home import key_of

pytestmark = pytest.mark.needs("sandbox")

TRAINING_LOOP = "    while not callback.stopped:\n"
WAIT_WHILE_HELD = """\
    import os, time
    while os.path.exists("data/hold"):
        time.sleep(0.1)
"""


def add_hold(founder):
    """Make the training script wait at each site that has the file `data/hold`."""
    edit(founder.folder / "program/train.py", TRAINING_LOOP, WAIT_WHILE_HELD + TRAINING_LOOP)


def run_study(consortium, proposer, partners, *options):
    sites = [proposer, *partners]
    consortium.propose(proposer, "second", *options)
    consortium.approve("second", partners)
    assert [run.status for run in consortium.wait_for_results("second", sites).runs] == ["finished"]
    assert len({(site.study_dir("second") / "runs/main/best_model.safetensors").read_bytes() for site in sites}) == 1
    assert not any("Traceback" in site.service.said for site in sites), consortium.logs()


def wait_for_best_models(consortium, sites):
    consortium.wait(lambda: all((site.folder / "best_model.safetensors").exists() for site in sites))


def test_the_five_commands_and_then_a_study_finish(tmp_path):
    with ExitStack() as stack:
        consortium = ConsortiumBehindNats(stack, tmp_path, NAMES[:3])
        north, south, east = consortium.sites
        north.service = consortium.found(rounds=2, options=["--relay", consortium.relay])
        for site in (south, east):
            site.service = site.start("run")
        wait_for_best_models(consortium, consortium.sites)
        for site in (south, east):
            site.service.ends()
        assert_same_audited_model(consortium.sites, 2)
        north.service.interrupt()
        for site in consortium.sites:
            site.serve()
        run_study(consortium, south, [north, east])


def test_the_first_swarm_trains_behind_and_beside_the_services(tmp_path):
    """South's service runs its node. North's does not, and east is a member of the swarm that has no service."""
    with ExitStack() as stack:
        consortium = ConsortiumBehindNats(stack, tmp_path, NAMES[:2])
        north, south = consortium.sites
        consortium.found(rounds=2, prepare=add_hold, options=["--relay", consortium.relay]).interrupt()
        (south.folder / "data/hold").touch()
        (north.folder / "site.toml").write_text("first_swarm = false\n")
        for site in consortium.sites:
            site.serve()
        north.start("run", "--listen", "0.0.0.0:4002").until("started")

        east = consortium.add_site("east")
        ticket = re.search(r"swarmp2p accept (\S+)", north("invite", "--ticket", "east"))[1]
        accepting = east.start("accept", ticket, given="y\n")
        log = south.folder / "me" / "node.log"
        request = consortium.wait(lambda: re.search(r"vote sign (invite-\w+)", log.read_text()))[1]
        south("vote", "sign", request, given="y\n")
        accepting.ends()
        east.cd("heart")
        east.service = east.start("run")
        address = key_of(east.folder / "me").address.hex()
        consortium.wait(lambda: any(address in file.read_text() for file in tmp_path.glob("relay/*/swarms/*.json")))
        (south.folder / "data/hold").unlink()
        wait_for_best_models(consortium, consortium.sites)
        assert len({(site.folder / "best_model.safetensors").read_bytes() for site in consortium.sites}) == 1


def test_a_site_without_a_port_invites_a_later_site(tmp_path):
    with ExitStack() as stack:
        consortium = ConsortiumBehindNats(stack, tmp_path, NAMES[:2])
        north, south = consortium.sites
        run_in_process(north.folder, "new", "heart", "--for", "numpy")
        complete_draft(north.cd("heart"), 2)
        north.service = north.start("open", "south", "--consortium", "--name", "north", "--relay", consortium.relay)
        south("accept", *tickets_of(north.service, "south"))
        south.cd("heart")
        south.serve()
        north("study", "approve", "roster-1", given="y\n")
        consortium.wait(lambda: len(south.store.roster.sites) == 2)

        east = consortium.add_site("east")
        east("accept", re.search(r"swarmp2p accept (\S+)", south("invite", "--ticket", "east", "--consortium"))[1])
        east.cd("heart")
        east.serve()
        for site in (north, south):
            site.service.until("proposes to add east")
            site("study", "approve", "roster-2", given="y\n")
        east.service.until("Roster 2 has taken effect")
        run_study(consortium, north, [east], "--sites", "east")


@pytest.mark.needs("validator")
def test_four_sites_with_validators_finish_without_their_founder(tmp_path):
    with ExitStack() as stack:
        consortium = ConsortiumBehindNats(stack, tmp_path, NAMES)
        north, *partners = consortium.sites
        options = ["--validators", "--relay", consortium.relay]
        north.service = consortium.found(rounds=2, prepare=add_hold, options=options)
        for site in partners:
            (site.folder / "data/hold").touch()
            site.service = site.start("run")
        consortium.wait(lambda: all(ALL_VALIDATE in site.service.said for site in consortium.sites))
        for site in partners:
            site.service.until("started")
        assert count_rounds(north.folder) == 0
        destroy(north, north.service)
        for site in partners:
            (site.folder / "data/hold").unlink()
        wait_for_best_models(consortium, partners)
        assert len({(site.folder / "best_model.safetensors").read_bytes() for site in partners}) == 1
