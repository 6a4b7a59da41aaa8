"""A swarm moves to another experiment or blockchain, while devices are off or the operator makes a mistake."""

import json
import re
import socket
import subprocess
import sys
from functools import partial

import pytest
import trio

from interop.support.cli_runner import Site, wait_until
from interop.support.counting_learner import CountingLearner
from swarmp2p import SwarmPeer
from swarmp2p.common.experiment_names import current_experiment
from tests.combinations.interruptions import FOUNDER
from tests.peer.guest_support import real_peers
from tests.peer.hosting.homes import Homes, list_false_alarms
from tests.peer.hosting.test_handover import WEB_WORKER
from tests.stories.support import (
    MANY_ROUNDS,
    MOVE,
    SITES,
    ExampleFleet,
    check_results,
    count_merges,
    finish,
    make_tallies,
    raise_limits,
    wait_for_merge,
    watchdog,
)

pytestmark = [pytest.mark.integration, pytest.mark.long]


@real_peers
@watchdog
def test_a_paced_app_moves_to_an_existing_chain_and_always_has_a_model(tmp_path, chain_url, caplog):
    make_learner = partial(CountingLearner, limit=MANY_ROUNDS)
    names = ["east", "south"]
    with Homes(tmp_path) as homes:
        founder = homes.create(make_learner(1), members=3, rounds=None, every=1)
        east, south = (homes.join(name, make_learner(2), founder.ticket(name)) for name in names)
        wait_until(lambda: all((homes.count(name) or 0) >= 3 for name in names))
        command = [sys.executable, "-c", WEB_WORKER, *(tmp_path / name for name in names)]
        worker = homes.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        east.close()
        founder.close()
        founder = homes.create(make_learner(1), rpc=chain_url, **MOVE)
        wait_for_merge(founder, updates=2)
        assert [current_experiment(tmp_path / name) for name in names] == ["default", "production"]

        east = homes.join("east", make_learner(2))
        wait_for_merge(founder, updates=3)
        founder.stop_swarm()
        results = finish(homes, {"east": east, "south": south, "founder": founder})
        assert founder._peer.context.manifest.rpc == (chain_url,)
        reads, _ = worker.communicate("stop")
    assert worker.returncode == 0
    assert int(reads) > 0
    for name, result in results.items():
        assert result.total_rounds >= result.rounds + 3, name
        assert result.best_round == homes.count(name, "best") == 1, name
    assert not list_false_alarms(caplog)


@real_peers
@watchdog
@pytest.mark.real_start
@pytest.mark.needs("validator")
def test_example_nodes_move_to_validators_and_train_without_their_founder(tmp_path):
    names = ["press", "drill", "lathe"]
    with ExampleFleet(tmp_path) as fleet:
        node = fleet.start_founder(*names)
        node.until("are in tickets/")
        for name in names:
            fleet.install(name, allows_validator=True)
        fleet.wait_for_merges(*names)
        merges = fleet.count_models("press")

        node.interrupt()
        node = fleet.start_founder("--experiment", "production", "--validators", "--start-from", "default")
        assert int(node.until(r"starts from the latest model of 'default' after (\d+) rounds")[1]) >= merges
        node.until("continues without any 1")
        fleet.wait_for_merges(*names)
        assert re.findall(r"(?m)^(\w+) .* yes ", fleet.founder("fleet", "--members")) == ["founder", *sorted(names)]

        node.kill()
        for _ in range(2):  # One merge may have been on its way.
            fleet.wait_for_merges(*names)
        audit = Site(fleet, tmp_path / "press")("audit", "--json", "--home", "home")
    assert json.loads(audit.splitlines()[-1])["finding"] is None
    assert {current_experiment(tmp_path / name / "home") for name in names} == {"production"}


def name_seats(peer):
    return [member.name for member in peer.members() if member.seat]


@real_peers
@watchdog
@pytest.mark.needs("validator")
def test_a_device_permits_its_seat_only_after_the_move(tmp_path, caplog):
    learners = {name: CountingLearner(1, limit=2) for name in ("founder", "north", "south")}
    with Homes(tmp_path) as homes:
        founder = homes.create(learners["founder"], members=3, rounds=None)
        north, south = (homes.join(name, learners[name], founder.ticket(name)) for name in ("north", "south"))
        homes.wait_for(2, *learners)
        founder.close()
        founder = homes.create(learners["founder"], validators=True, **MOVE)
        wait_until(lambda: all(current_experiment(tmp_path / name) == "production" for name in learners))
        raise_limits(learners.values(), 3)
        homes.wait_for(3, *learners)
        assert name_seats(founder) == name_seats(south) == ["founder"]
        assert not [name for name in ("north", "south") if (tmp_path / name / "validator").exists()]

        north.close()
        north = homes.join("north", learners["north"], allow_validator=True)
        wait_until(lambda: name_seats(founder) == name_seats(south) == ["founder", "north"])
        wait_until((tmp_path / "north/validator").exists)
        raise_limits(learners.values(), 5)
        homes.wait_for(5, *learners)
        founder.stop_swarm()
        results = finish(homes, {"north": north, "south": south, "founder": founder})
        south.close()  # If it outlasted the seat holders, it would rightly warn that the blockchain is gone.
    assert {(result.rounds, result.total_rounds) for result in results.values()} == {(3, 5)}
    assert not (tmp_path / "south/validator").exists()
    assert not list_false_alarms(caplog)


async def create_until_warned(options, has_warned):
    """Start a founder, and interrupt it as its operator would after reading the warning."""

    async def create():
        async with SwarmPeer.create(metric="accuracy", **options):
            raise AssertionError("The founder has started without a blockchain")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(create)
        while not has_warned():
            await trio.sleep(0.1)
        nursery.cancel_scope.cancel()


@real_peers
@watchdog
def test_the_old_command_continues_after_a_move_with_a_mistyped_url(tmp_path, caplog):
    settings = {"members": 2, "rounds": 5}
    learner = CountingLearner(2, limit=2)
    with Homes(tmp_path) as homes, socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))  # It never listens, and keeps other programs from using the port.
        mistyped = f"127.0.0.1:{closed_port.getsockname()[1]}"
        founder = homes.create(CountingLearner(1, limit=2), **settings)
        south = homes.join("south", learner, founder.ticket("south"))
        homes.wait_for(2, "founder", "south")
        founder.close()

        options = {"learner": CountingLearner(1, limit=5), "home": tmp_path / "founder", "listen": homes.address}
        trio.run(create_until_warned, options | MOVE | {"rpc": f"http://{mistyped}"}, lambda: mistyped in caplog.text)
        assert homes.count("founder") == 2

        founder = homes.create(CountingLearner(1, limit=5), **settings)
        learner.limit = 5
        results = finish(homes, {"south": south, "founder": founder})
    for name, result in results.items():
        assert current_experiment(tmp_path / name) == "default"
        assert (result.reason, result.rounds, result.best_round) == ("max_rounds", 5, 1)
        assert count_merges(result) == {"founder": 5, "south": 5}


async def test_a_device_and_a_ticket_outlast_two_moves(open_swarm, caplog):
    async with open_swarm() as sites:
        await sites.found(2, make_tallies())
        ticket = sites.founder.ticket("east")
        await sites.wait_for_results()
        await sites.stop("south")
        await sites.restart_founder(experiment="second", start_from="default", members=2)
        await sites.wait_for_results()
        await sites.restart_founder(experiment="third", start_from="second", rounds=MANY_ROUNDS)
        await sites.wait_for_merge_of(FOUNDER, "north")

        sites.learners |= make_tallies(["south", "east"])
        await sites.start("south")
        await sites.start("east", ticket=ticket)
        await sites.wait_for_merge_of(*SITES, "east")
        sites.founder.stop_swarm()
        results = await sites.wait_for_results(*SITES, "east")
    assert sites.list_merges()[:5] == [{*SITES}] * 2 + [{FOUNDER, "north"}] * 3
    assert {result.total_rounds - result.rounds for result in results.values()} == {4}
    check_results(sites, results)
    assert not list_false_alarms(caplog)
