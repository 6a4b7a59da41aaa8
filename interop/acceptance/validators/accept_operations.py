"""Seats follow membership, a halted chain is reported, and a model can be had without a quorum."""

import json
import shutil
from contextlib import ExitStack

import pytest
from safetensors.numpy import load_file

from interop.support import embedded_app
from interop.support.cli_runner import Site, edit
from interop.support.operated_swarm import TIMEOUT, OperatedSwarm, check_validator, gets_block, health_of
from interop.support.validator_sites import NAMES, count_rounds, wait_for_rounds

pytestmark = pytest.mark.needs("validator", "sandbox")


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


def test_move_during_an_outage_fails_check_and_a_new_chain_ends_the_swarm(stack, tmp_path):
    swarm = OperatedSwarm(stack, tmp_path, NAMES)
    north, south, east, west = swarm.sites
    swarm.speed_up()
    for site in (north, south):
        wait_for_rounds(swarm, site.folder, 2)
    swarm.stop(west)
    swarm.move_folder(east)
    east.service.until("Serving")
    assert not gets_block(north)
    passes, text = check_validator(north)
    assert not passes
    assert "cannot reach those of west; no votes come from the running nodes of east" in text
    north("health", code=1)
    north("health", "--ignore-chain")

    swarm.stop(east)
    north("study", "validators", "propose", "--replace")
    south.service.until("north has begun a blockchain")
    south("study", "validators", "approve", given="y\n")
    for site in (north, south):
        site.service.until("(?s)no longer runs its blockchain.*Only north validates")
        site.service.until("Saved the unfinished model")
        assert load_file(site.folder / "best_model.safetensors")["weight"].any()
    assert gets_block(south)


def test_late_site_gets_the_model_from_one_site_that_has_restarted(stack, tmp_path):
    swarm = OperatedSwarm(stack, tmp_path, NAMES, rounds=6)
    north, *others, west = swarm.sites
    swarm.speed_up()
    swarm.wait(lambda: count_rounds(north.folder), TIMEOUT)  # Round 1 waits for all founders.
    swarm.stop(west)
    assert not (west.folder / "best_model.safetensors").exists()
    north.service.until("Saved the best model")
    swarm.stop(north, *others)
    swarm.run(north)
    (signing_state,) = west.folder.glob("me/validator/*/data/priv_validator_state.json")
    last_signature = signing_state.read_bytes()
    swarm.change_address(west)
    swarm.wait(lambda: "Saved the best model" in west.service.said, TIMEOUT)
    assert len({(site.folder / "best_model.safetensors").read_bytes() for site in (north, west)}) == 1
    assert signing_state.read_bytes() == last_signature
    swarm.run(others[0])
    swarm.settle()
    assert gets_block(west)


def test_failed_script_keeps_its_seat_and_leaving_or_expulsion_gives_it_up(stack, tmp_path):
    swarm = OperatedSwarm(stack, tmp_path, NAMES)
    north, south, east, west = swarm.sites
    assert "swarmp2p leave" in west("study", "validators", "leave", code=1)
    (west.folder / "data/fail").touch()
    west.service.until("Its validator keeps running")
    west.service.interrupt()
    swarm.run(west)
    west.service.until("Its validator keeps running")
    west.service.until("continues without any 1")
    swarm.leave(west)
    swarm.settle()

    (single,) = (site for site in (north, south, east) if [site.store.site.id] == health_of(north).validators)
    swarm.sites.remove(single)
    for voter in swarm.sites:
        voter("vote", "expel", single.store.site.id, given="y\n")
    single.service.ends(1)
    swarm.settle()
    assert gets_block(swarm.sites[0])


def test_single_validator_is_restored_and_leaves_the_chain_and_joins_it_again(stack, tmp_path):
    swarm = OperatedSwarm(stack, tmp_path, NAMES[:2], rounds=1)
    north, south = swarm.sites
    swarm.speed_up()
    north.service.until("Saved the best model")
    swarm.restore(north)
    swarm.settle()
    assert gets_block(south)
    north.service.interrupt()
    north.serve().until("Only north validates")
    swarm.propose(north, "cut", rounds=1000)
    swarm.approve("cut", [south])
    assert north.study("cut").plan.chain == "validators"
    wait_for_rounds(swarm, folder := north.study("cut").runs[0].directory, 2)
    assert "study decline cut" in north("study", "validators", "leave", code=1)
    north("study", "decline", "cut", given="y\n")
    north.service.until("Saved the unfinished model")
    assert load_file(folder / "unfinished_model.safetensors")["weight"].any()

    north("study", "validators", "leave")
    swarm.wait(lambda: health_of(north) is None, TIMEOUT)
    assert gets_block(south)
    assert "this site has left it" in north("study")
    north("study", "validators", "approve", given="y\n")
    north.service.until("(?s)its validator stops.*Only south validates")
    assert gets_block(north)


@pytest.mark.parametrize("way", ["command", "method"])
def test_founder_of_an_app_hands_over_the_chain_when_it_leaves(stack, tmp_path, way):
    north, south, device = sites = [Site(stack, tmp_path / name) for name in ("north", "south", "device")]
    for site in sites[1:]:
        (site.folder / "hold").touch()
    settings = {"members": 3, "rounds": 3, "validators": True, "grace": 5, "tickets": {"south": True, "device": False}}
    founder = north.start("python", embedded_app.__file__, json.dumps(settings | {"leaves": way == "method"}))
    tickets = [founder.until(rf"ticket {name} (\S+)\n")[1] for name in settings["tickets"]]
    members = [
        site.start("python", embedded_app.__file__, "{}", text) for site, text in zip(sites[1:], tickets, strict=True)
    ]
    for member in members:
        member.until("model 1")
    member_options = ("state/swarm.toml", "--home", "state")
    if way == "command":
        assert "has given up its seat" in north("leave", *member_options)
    founder.ends(int(way == "command"))
    assert "ok   validator Only" in south("check", *member_options)
    assert "rounds merged" in device("status", *member_options)
    for site in (south, device):
        (site.folder / "hold").unlink()
    assert all("result 3" in member.ends() for member in members)


def test_device_with_a_seat_keeps_its_node_after_its_learner_fails(stack, tmp_path):
    north, south = (Site(stack, tmp_path / name) for name in ("north", "south"))
    settings = {"members": 2, "validators": True, "tickets": {"south": True}}
    founder = north.start("python", embedded_app.__file__, json.dumps(settings))
    (south.folder / "ticket").write_text(founder.until(r"ticket south (\S+)\n")[1])
    shutil.copy(embedded_app.__file__, south.folder)
    edit(south.folder / "embedded_app.py", '["rounds"] + 1', '["missing"]')
    device = south.start("run", "embedded_app:Counter", "--ticket", "ticket", "--listen", "127.0.0.1:0")
    device.until("(?s)Its validator keeps running.*validates the blockchain")
    assert "ok   validator" in south.start("check").until(".* validator .*")[0]
    device.interrupt()
