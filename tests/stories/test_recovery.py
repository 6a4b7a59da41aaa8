"""A founder is restored from a backup, and recovers the later training from its members."""

import re
import shutil

import pytest

from interop.acceptance.embedding.example_nodes import start_device
from interop.support.backups import restore_from_backup
from interop.support.cli_runner import wait_until
from interop.support.counting_learner import CountingLearner
from swarmp2p.control.devchain.embedded.process import is_chain_running
from swarmp2p.peer.hosting import recovery
from tests.peer.guest_support import real_peers
from tests.peer.hosting.homes import Homes, list_false_alarms
from tests.peer.hosting.test_recovery import has_recorded_latest, restore
from tests.stories.support import MANY_ROUNDS, ExampleFleet, count_merges, finish, raise_limits, save_genesis, watchdog

pytestmark = [pytest.mark.integration, pytest.mark.long]


@real_peers
@watchdog
@pytest.mark.real_start
def test_example_nodes_recover_the_rounds_devices_and_revocations_since_a_backup(tmp_path):
    names = ["press", "drill", "stolen"]
    remaining = ["press", "drill", "added"]
    with ExampleFleet(tmp_path) as fleet:
        founder = fleet.founder
        home = founder.folder / ".swarmp2p"
        node = fleet.start_founder(*names)
        node.until("are in tickets/")
        for name in names:
            fleet.install(name)
        fleet.wait_for_merges(*names)
        node.interrupt()
        shutil.copytree(founder.folder, tmp_path / "backup")

        node = fleet.start_founder()
        node.until("started address")
        fleet.wait_for_merges(*names)
        founder("fleet", "added")
        fleet.install("added")
        fleet.wait_for_merges(*names, "added")
        assert "Revoked stolen" in founder("fleet", "--revoke", "stolen")
        fleet.devices["stolen"].ends(1)
        merges = fleet.count_models("press")
        fleet.wait_for_merges(*remaining)

        node.kill()
        wait_until(lambda: not is_chain_running(home / "chain"))
        shutil.rmtree(founder.folder)
        shutil.copytree(tmp_path / "backup", founder.folder)
        restore_from_backup(founder.folder, founder.folder, home)
        node = fleet.start_founder("--recover")
        assert int(node.until(r"recovers from the model of round (\d+)")[1]) >= merges + 2
        fleet.wait_for_merges(*remaining)
        states = dict(re.findall(r"(?m)^(\w+) +(active|revoked) ", founder("fleet", "--members")))
        assert states == dict.fromkeys(remaining, "active") | {"stolen": "revoked"}
        assert "has revoked the key" in start_device(fleet, tmp_path / "stolen").ends(1)
        assert "--recover" not in node.said


@real_peers
@watchdog
def test_the_same_backup_is_restored_twice_with_recover_always_on(tmp_path, caplog):
    settings = {"members": 2, "rounds": 6, "recover": True}
    learner = CountingLearner(2, limit=1)
    with Homes(tmp_path) as homes:
        founder = homes.create(CountingLearner(1, limit=1), **settings)
        south = homes.join("south", learner, founder.ticket("south"))
        homes.wait_for(1, "founder", "south")
        founder.close()
        shutil.copytree(tmp_path / "founder", tmp_path / "backup")

        own = CountingLearner(1, limit=1)
        founder = homes.create(own, **settings)
        for rounds in (3, 4):
            raise_limits([own, learner], rounds)
            homes.wait_for(rounds, "founder", "south")
            wait_until(lambda: has_recorded_latest(tmp_path / "south"))
            founder.close()
            restore(tmp_path)
            assert homes.count("founder") == 1
            own = CountingLearner(1, limit=rounds)
            founder = homes.create(own, **settings)
            homes.wait_for(rounds, "founder")
        raise_limits([own, learner], MANY_ROUNDS)
        results = finish(homes, {"south": south, "founder": founder})
    for name, result in results.items():
        assert (result.reason, result.rounds, result.total_rounds) == ("max_rounds", 6, 6), name
        assert result.best_round == homes.count(name, "best") == 1, name
        assert count_merges(result) == {"founder": 6, "south": 6}, name
    assert not [text for text in list_false_alarms(caplog) if "out of date" in text]


@real_peers
@watchdog
def test_a_device_that_missed_the_recovery_gets_the_best_model(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(recovery, "REPORT_TIMEOUT", 10.0)
    learners = {name: CountingLearner(1, limit=1, best=2) for name in ("north", "south", "east")}
    with Homes(tmp_path) as homes:
        founder = homes.create(None, members=3, rounds=6, initial_model=save_genesis(tmp_path))
        devices = {name: homes.join(name, learner, founder.ticket(name)) for name, learner in learners.items()}
        homes.wait_for(1, "founder", *devices)
        devices.pop("east").close()
        founder.close()
        shutil.copytree(tmp_path / "founder", tmp_path / "backup")

        founder = homes.create(None)
        raise_limits(learners.values(), 4)
        homes.wait_for(4, *devices)
        wait_until(lambda: all(has_recorded_latest(tmp_path / name) for name in devices))
        founder.close()
        restore(tmp_path)
        founder = homes.create(None, recover=True)
        homes.wait_for(4, "founder")
        assert re.search("have not reported.*east", caplog.text)
        raise_limits(learners.values(), 5)
        homes.wait_for(5, *devices)

        devices["east"] = homes.join("east", learners["east"])
        homes.wait_for(5, "east")
        wait_until(lambda: homes.count("east", "best") == 2)
        raise_limits(learners.values(), 6)
        results = finish(homes, devices | {"founder": founder})
    for name, result in results.items():
        assert (result.rounds, result.best_round, homes.count(name, "best")) == (6, 2, 2), name
