"""Members are stuck, asleep, without data or online at different times of day."""

import logging
import shutil
import signal
import threading
import time
from functools import partial

import pytest
import trio
from safetensors.numpy import save_file

from interop.support import counting_learner, embedded_app
from interop.support.cli_runner import Site, wait_until
from interop.support.counting_learner import CountingLearner
from swarmp2p import PeerSettings, load_weights
from swarmp2p.core.types import Phase
from tests.combinations.interruptions import FOUNDER
from tests.combinations.test_handovers import restart_all
from tests.harness.clocks import WATCHDOG_SECONDS
from tests.peer.guest_support import real_peers
from tests.peer.hosting.homes import Homes, list_false_alarms
from tests.peer.hosting.test_waiting import DEFAULT_MERGE_TIMEOUT
from tests.peer.hosting.virtual_fleet import open_fleet
from tests.stories.support import (
    DEVICES,
    MANY_ROUNDS,
    MOVE,
    ROWS,
    SITES,
    Tally,
    check_results,
    count_merges,
    finish,
    make_tallies,
    name_merged_devices,
    stop_fleet,
    wait_for_final_model,
    wait_for_merge,
    wait_for_reason,
    watchdog,
)

pytestmark = [pytest.mark.integration, pytest.mark.long]


async def found_with_stuck_member(sites):
    """Return once south hangs in the training for round 3, and the others say so."""
    stuck = Tally("south", hangs_in="train", hangs_after=2)
    await sites.found(5, make_tallies() | {"south": stuck})
    await sites.until(lambda: stuck.is_stuck)
    await wait_for_reason(sites, "south (training)", FOUNDER, "north")


async def test_a_stuck_member_is_named_and_revoked(open_swarm, caplog):
    caplog.set_level(logging.INFO, "swarmp2p")
    async with open_swarm() as sites:
        await found_with_stuck_member(sites)
        await sites.until(lambda: "Round 3 is still waiting for south (training)" in caplog.text)
        sites.founder.revoke("south")
        results = await sites.wait_for_results(FOUNDER, "north")
        assert [(order.description, order.state) for order in sites.founder.orders()] == [("revoke south", "done")]
    assert sites.list_merges() == [{*SITES}] * 2 + [{FOUNDER, "north"}] * 3
    assert {result.reason for result in results.values()} == {"max_rounds"}
    check_results(sites, results)


async def test_an_order_to_stop_ends_the_wait_for_a_stuck_member(open_swarm):
    async with open_swarm() as sites:
        await found_with_stuck_member(sites)
        sites.founder.stop_swarm()
        results = await sites.wait_for_results(FOUNDER, "north")
    assert {(result.reason, result.rounds) for result in results.values()} == {("vote", 2)}
    check_results(sites, results)


@real_peers
@watchdog
@pytest.mark.real_start
def test_a_laptop_sleeps_in_its_training_and_ends_with_the_same_model(tmp_path):
    with Homes(tmp_path) as homes:
        founder = homes.create(embedded_app.Counter(), members=3, rounds=MANY_ROUNDS, sync_interval=1)
        south = homes.join("south", embedded_app.Counter(), founder.ticket("south"))
        site = Site(homes, tmp_path / "laptop")
        (site.folder / "hold").touch()
        laptop = site.start("python", embedded_app.__file__, "{}", founder.ticket("laptop"))
        laptop.until("model 1\n")
        wait_until(lambda: "laptop (training)" in (founder.status().wait_reason or ""))
        laptop.process.send_signal(signal.SIGSTOP)
        wait_for_merge(founder, updates=2, after=1)

        (site.folder / "hold").unlink()
        merges_in_sleep = founder.status().merged_rounds
        laptop.process.send_signal(signal.SIGCONT)
        wait_for_merge(founder, updates=3, after=merges_in_sleep)
        founder.stop_swarm()
        result = finish(homes, {"south": south, "founder": founder})["founder"]
        output = laptop.ends()
    assert f"result {result.rounds} {result.head}\n" in output
    assert "Traceback" not in output
    assert homes.count("laptop/state") == result.rounds
    assert 2 <= count_merges(result)["laptop"] <= result.rounds - 2


async def test_a_device_without_data_is_named_and_joins_in_later(open_swarm, tmp_path):
    learners = make_tallies(DEVICES)
    learners["east"].weight = 0
    save_file(Tally(FOUNDER).get_weights(), tmp_path / "initial.safetensors")
    async with open_swarm() as sites:
        await sites.found(8, learners, initial_model=tmp_path / "initial.safetensors")
        await wait_for_reason(sites, "east (has no new data", FOUNDER, "north", "south")
        await sites.until(lambda: len(sites.list_merges()) >= 2)
        learners["east"].weight = ROWS["east"]
        results = await sites.wait_for_results()
    merges = sites.list_merges()
    assert merges[:2] == [{"north", "south"}] * 2
    assert merges[3:] == [{*DEVICES}] * 5
    check_results(sites, results)
    for result in results.values():
        (east,) = (each for each in result.contributions if each.name == "east")
        assert (east.role, east.possible_merges, east.is_mostly_missing) == ("trains", 8, False)
        assert east.data_share == pytest.approx(200 / 1200)


FOUNDER_SCRIPT = """
import sys
from contextlib import nullcontext

from counting_learner import CountingLearner
from swarmp2p.adapters.training_loop import TrainingLoop

model = CountingLearner(1)
model.evaluating = nullcontext
create = {"invite": ["south"], "rounds": 4, "on_ticket": print}
options = {"home": "state", "listen": sys.argv[1], "weight": 10, "sync_interval": 1, "evaluate": model.evaluate}
with TrainingLoop(None, model, create=create, **options) as loop:
    while not loop.stopped:
        model.train(1)
        loop.on_batch_end()
print("result", model.loaded, loop.result.head)
"""


class SlowLearner(CountingLearner):
    """A learner whose second round lasts until `may_finish` is set."""

    def __init__(self, site):
        super().__init__(site, limit=MANY_ROUNDS)
        self.is_slow = threading.Event()
        self.may_finish = threading.Event()

    def train(self, interval):
        if self.loaded:
            self.is_slow.set()
            self.may_finish.wait(WATCHDOG_SECONDS)
        super().train(interval)


@real_peers
@watchdog
@pytest.mark.real_start
def test_ctrl_c_ends_a_waiting_founders_script_and_a_rerun_finishes(tmp_path):
    slow = SlowLearner(2)
    with Homes(tmp_path) as homes:
        site = Site(homes, tmp_path / "founder")
        shutil.copy(counting_learner.__file__, site.folder)
        start_script = partial(site.start, "python", "-u", "-c", FOUNDER_SCRIPT, homes.address)
        script = start_script()
        south = homes.join("south", slow, script.until(r"(?m)^south (\S+)\n")[1])
        homes.callback(slow.may_finish.set)
        wait_until(lambda: slow.is_slow.is_set() and south.status().waits_for == (south.address,), lambda: script.said)

        interrupted_at = time.monotonic()
        script.process.send_signal(signal.SIGINT)
        assert "KeyboardInterrupt" in script.ends(-signal.SIGINT)
        assert time.monotonic() - interrupted_at < PeerSettings().linger / 2, "The script has waited for a timeout."

        script = start_script()
        script.until(r"(?m)^south \S+\n")
        slow.may_finish.set()
        result = south.run()
        south.close()
        output = script.ends()
    assert f"result 4 {result.head}\n" in output
    assert count_merges(result) == {"founder": 4, "south": 4}
    assert homes.count("south") == homes.count("founder/state") == 4


@pytest.mark.parametrize("best", [1, 5], ids=["another contract", "the same contract"])
async def test_a_member_that_crashed_in_its_last_validation_takes_part_in_more_rounds(open_swarm, caplog, best):
    slow = Tally("south", best=best, hangs_in="evaluate", hangs_after=3)
    async with open_swarm() as sites:
        await sites.found(3, make_tallies(best=best) | {"south": slow})
        await sites.until(lambda: slow.is_stuck)
        await wait_for_reason(sites, "south", FOUNDER, "north")
        await sites.stop("south")
        first = await sites.wait_for_results()
        check_results(sites, first)
        assert first[FOUNDER].without_final_model == ("south",)

        sites.learners |= make_tallies(best=best)
        await restart_all(sites, rounds=5)
        await sites.start("south")
        results = await sites.wait_for_results(*SITES)
    assert sites.list_merges() == [{*SITES}] * 5
    assert {(result.rounds, result.best_round) for result in results.values()} == {(5, best)}
    check_results(sites, results)
    assert not list_false_alarms(caplog)


async def test_a_stuck_member_is_restarted_after_a_move(open_swarm, caplog):
    async with open_swarm() as sites:
        await found_with_stuck_member(sites)
        sites.learners[FOUNDER] = Tally(FOUNDER)
        await sites.restart_founder(**MOVE, rounds=3)
        await sites.until(lambda: sites.has_followed("north"))
        await wait_for_reason(sites, "south", FOUNDER)
        await sites.stop("south")
        sites.learners["south"] = Tally("south")
        await sites.start("south")
        results = await sites.wait_for_results(*SITES)
    assert sites.list_merges() == [{*SITES}] * 5
    assert {result.rounds for result in results.values()} == {3}
    check_results(sites, results)
    assert not list_false_alarms(caplog)


async def switch_off(fleet, *names):
    """Stop devices once the founder can pass the latest model on."""
    await fleet.until(lambda: fleet.founder.context.content.has(fleet.view.head))
    for name in names:
        await fleet.stop(name)


async def test_two_shifts_train_and_follow_orders_without_ever_meeting(tmp_path, observe_often):
    day = ["day-1", "day-2"]
    night = ["night-1", "night-2"]
    async with open_fleet(tmp_path, *day, founder_trains=False) as fleet:
        await fleet.merge(3)
        await switch_off(fleet, *day)
        for name in night:
            assert await fleet.join(name), fleet.errors
        await fleet.merge(4)
        assert name_merged_devices(fleet) == {*night}

        await switch_off(fleet, *night)
        fleet.founder.revoke("night-2")
        for name in day:
            assert await fleet.start(name), fleet.errors
        await fleet.merge()
        assert name_merged_devices(fleet) == {*day}
        await fleet.until(lambda: fleet.founder.orders()[0].state == "done")
        counts = await stop_fleet(fleet, *day)
        assert counts == dict.fromkeys(day, fleet.merges - 4) | dict.fromkeys(night, 4)

        await switch_off(fleet, *day)
        assert await fleet.start("night-1"), fleet.errors
        await wait_for_final_model(fleet, "night-1")
        await fleet.start("night-2")
        await fleet.until(lambda: "night-2" in fleet.errors)
        assert load_weights(fleet.home("night-2"), "latest")["value"][0] < fleet.merges - 0.5
        assert {member.name: member.state for member in fleet.founder.members()}["night-2"] == "revoked"


async def test_devices_that_are_alone_say_why_they_wait_and_merge_once_two_overlap(tmp_path, observe_often):
    devices = ["morning", "noon", "evening"]
    async with open_fleet(tmp_path, *devices, founder_trains=False, **DEFAULT_MERGE_TIMEOUT) as fleet:
        await switch_off(fleet, *devices)
        morning = await fleet.start("morning")
        await fleet.until(lambda: fleet.view.submitted)
        await wait_for_reason(fleet, "noon (not connected)", "morning", FOUNDER)
        assert "evening (not connected)" in morning.status().wait_reason
        await fleet.stop("morning")

        for name in ("noon", "evening"):
            await fleet.start(name)
            await fleet.until(lambda name=name: fleet.peers[name].context.store.submission is not None)
            await wait_for_reason(fleet, "in place of morning (not connected)", name, FOUNDER)
            await trio.sleep(30)  # A submission would have sealed the round by now.
            assert fleet.view.phase is Phase.COLLECTING, "One device could neither merge nor abort a sealed round."
            await fleet.stop(name)

        assert fleet.merges == 1
        started_at = trio.current_time()
        for name in ("noon", "evening"):
            await fleet.start(name)
        await fleet.merge()
        assert trio.current_time() - started_at < 40
        assert name_merged_devices(fleet) >= {"noon", "evening"}
        await stop_fleet(fleet, "noon", "evening")
