"""Real peers wait for the promised members, are not frozen by a device that is switched off, and say what they wait for."""

import logging

import pytest
import trio

from swarmp2p.core.types import Phase
from swarmp2p.peer.round.masking import SecureAggregationMasker
from swarmp2p.peer.round.train import LocalUpdateTrainer
from tests.peer.hosting.virtual_fleet import open_fleet
from tests.peer.virtual_swarm import merges_of

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("observe_often")]

NO_DEADLINE = {"every": None, "grace": 86_400, "offline_grace": 8, "collect_timeout": 30}
DEFAULT_MERGE_TIMEOUT = {"merge_timeout": 600, "collect_timeout": 600}


def warnings_about_waiting(caplog):
    warnings = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    return [warning for warning in warnings if "still waiting" in warning]


async def test_the_first_round_waits_for_the_third_site(tmp_path, virtual_time, caplog):
    async with open_fleet(tmp_path, rounds=2, members=3, **NO_DEADLINE) as fleet:
        fleet.founder.ticket("east")
        south = await fleet.join("south")
        await trio.sleep(170)
        assert fleet.merges == 0
        assert fleet.founder.status().wait_reason == "1 of 3 members to join (not joined yet: east)"
        assert south.status().wait_reason == "1 of 3 members to join"
        reminders = [warning for warning in warnings_about_waiting(caplog) if "east" in warning]
        assert len(reminders) == 5, "The intervals double."
        assert sum("revoke(NAME)" in reminder for reminder in reminders) == 1
        await fleet.join("east")
        result = await fleet.founder.run()
    assert [each.merges for each in result.contributions] == [2, 2, 2]


async def test_the_first_round_of_a_paced_swarm_includes_members_that_join_much_later(tmp_path, virtual_time):
    async with open_fleet(tmp_path, members=4, every=5, collect_timeout=10) as fleet:
        await fleet.join("south")
        for name in ("east", "west"):
            await trio.sleep(100)
            assert fleet.merges == 0
            await fleet.join(name)
        await fleet.merge()
        assert merges_of(fleet.swarm)[0].included.bit_count() == 4


@pytest.mark.parametrize("has_joined", [False, True])
async def test_revoking_the_third_site_starts_the_first_round(tmp_path, virtual_time, has_joined):
    async with open_fleet(tmp_path, rounds=2, members=3, **NO_DEADLINE) as fleet:
        fleet.founder.ticket("east")
        if has_joined:
            await fleet.join("east", weight=lambda: 0)
            await fleet.stop("east")
        await fleet.join("south")
        await trio.sleep(100)
        assert fleet.merges == 0
        assert "east" in fleet.founder.status().wait_reason
        fleet.founder.revoke("east")
        await fleet.merge()
        result = await fleet.founder.run()
    assert [each.merges for each in result.contributions if each.name == "east"] == [0]


async def test_a_site_without_data_is_named_and_does_not_hold_the_first_round(tmp_path, virtual_time):
    async with open_fleet(tmp_path, rounds=2, members=3, **NO_DEADLINE) as fleet:
        await fleet.join("east", weight=lambda: 0)
        await fleet.join("south")
        await trio.sleep(10)
        assert "east (has no new data" in fleet.founder.status().wait_reason
        await fleet.merge()


async def submit_and_switch_off(fleet, name):
    await fleet.until(lambda: fleet.view.submitted >> fleet.view.member(fleet.address(name)).index & 1)
    await fleet.stop(name)


async def test_devices_that_come_in_turn_keep_merging(tmp_path, virtual_time):
    async with open_fleet(tmp_path, "morning", "noon", founder_trains=False, **DEFAULT_MERGE_TIMEOUT) as fleet:
        await fleet.stop("noon")
        await submit_and_switch_off(fleet, "morning")
        noon = await fleet.start("noon")
        await trio.sleep(30)
        assert fleet.view.phase is Phase.COLLECTING, "One device could neither merge nor abort a sealed round."
        for peer in (noon, fleet.founder):
            assert "in place of morning (not connected)" in peer.status().wait_reason
        started_at = trio.current_time()
        await fleet.join("evening")
        await fleet.merge()
        assert trio.current_time() - started_at < 40
        assert merges_of(fleet.swarm)[-1].included.bit_count() >= 2


@pytest.mark.parametrize("idle_devices", [1, 6])
async def test_members_without_an_update_end_a_round_whose_author_has_gone(
    tmp_path, virtual_time, monkeypatch, idle_devices
):
    reserves = [f"reserve{number}" for number in range(idle_devices)]
    settings = {"colluders": 1, "fraction": 0.01, "founder_trains": False, **DEFAULT_MERGE_TIMEOUT}
    train = LocalUpdateTrainer.train
    seconds = {}

    async def train_slowly(self, action):
        await trio.sleep(seconds.get(self._ctx.store.me, 0))
        await train(self, action)

    monkeypatch.setattr(LocalUpdateTrainer, "train", train_slowly)
    async with open_fleet(tmp_path, "morning", "noon", *reserves, **settings) as fleet:
        seconds.update({fleet.address("noon"): 3} | {fleet.address(name): 1000 for name in reserves})
        await submit_and_switch_off(fleet, "morning")
        abandoned = fleet.view
        await fleet.until(lambda: fleet.view.round > abandoned.round)
        grace_and_fetch_timeout = 10 + 5
        assert fleet.view.opened_at - abandoned.block_timestamp < grace_and_fetch_timeout + 10
        assert all(fleet.view.member(fleet.address(name)).last_round < abandoned.round for name in reserves)


async def test_a_failed_secure_aggregation_is_logged_with_the_name_of_its_cause(
    tmp_path, virtual_time, monkeypatch, caplog
):
    mask = SecureAggregationMasker.mask
    hanging = set()

    async def mask_unless_hanging(self, action):
        await trio.sleep(1000 if self._ctx.store.me in hanging else 0)
        await mask(self, action)

    monkeypatch.setattr(SecureAggregationMasker, "mask", mask_unless_hanging)
    async with open_fleet(
        tmp_path, "press", "drill", "lathe", rule="weighted_mean;codec=masked", min_updates=3
    ) as fleet:
        hanging.add(fleet.address("lathe"))
        await fleet.merge()
    assert "so the next rounds do not wait for lathe" in caplog.text


async def test_a_healthy_fleet_names_its_pause_and_warns_of_nothing(tmp_path, virtual_time, caplog):
    async with open_fleet(tmp_path, "south", every=60) as fleet:
        await trio.sleep(30)
        assert fleet.founder.status().wait_reason == "the end of the pause between rounds"
        await fleet.merge(2)
    assert warnings_about_waiting(caplog) == []
