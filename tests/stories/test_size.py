"""A fleet grows and shrinks across the size of a sparse swarm, and loses its hub."""

import re
import threading
from dataclasses import replace
from functools import partial

import pytest

from interop.support.cli_runner import wait_until
from interop.support.counting_learner import CountingLearner
from swarmp2p import NotAMember
from swarmp2p.common.home import key_of
from swarmp2p.dataplane.dialing.dialer import Dialer
from swarmp2p.peer.hosting import joining
from swarmp2p.peer.hosting.offered_terms import OfferedTermsParser
from swarmp2p.peer.notices.capacity_exchange import CapacityMeter
from tests.combinations.interruptions import FOUNDER
from tests.harness.clocks import WATCHDOG_SECONDS
from tests.peer.guest_support import real_peers
from tests.peer.hosting.homes import Homes
from tests.peer.hosting.virtual_fleet import open_fleet
from tests.stories.support import (
    MANY_ROUNDS,
    count_merges,
    finish,
    name_merged_devices,
    save_genesis,
    stop_fleet,
    wait_for_merge,
    wait_for_reason,
    watchdog,
)

pytestmark = [pytest.mark.integration, pytest.mark.long]


def name_devices(count):
    return [f"device-{number}" for number in range(1, count + 1)]


async def test_a_fleet_grows_from_six_to_nine_members_while_it_trains(tmp_path, observe_often):
    devices = name_devices(8)
    async with open_fleet(tmp_path, *devices[:5], founder_trains=False) as fleet:
        assert not fleet.founder.context.is_sparse_swarm
        for count in (6, 7, 8):
            assert await fleet.join(devices[count - 1]), fleet.errors
            await fleet.merge(2)
            assert name_merged_devices(fleet) == {*devices[:count]}
        assert fleet.founder.context.is_sparse_swarm
        assert [member.state for member in fleet.founder.members()] == ["observer", *["active"] * 8]
        counts = await stop_fleet(fleet, *devices)
        assert [counts[name] for name in devices[:5]] == [fleet.merges] * 5
    assert counts.keys() == {*devices}
    assert not fleet.errors


async def test_nine_members_shrink_to_five_and_then_to_too_few_trainers(tmp_path, observe_often, caplog):
    devices = name_devices(8)
    defaults_for_eight = {"colluders": 2, "min_updates": 3}
    async with open_fleet(tmp_path, *devices, founder_trains=False, **defaults_for_eight) as fleet:
        for name in devices[6:]:
            fleet.founder.revoke(name)
        await fleet.until(lambda: [order.state for order in fleet.founder.orders()] == ["done", "done"])
        await fleet.merge()
        for name in devices[4:6]:
            await fleet.peers[name].leave()
        await fleet.merge(2)
        assert name_merged_devices(fleet) == {*devices[:4]}

        merges = fleet.merges
        for name in devices[2:4]:
            await fleet.peers[name].leave()
        await wait_for_reason(fleet, "1 more update, because too few members are active", FOUNDER, *devices[:2])
        await fleet.until(lambda: "still waiting for 1 more update" in caplog.text)
        assert re.search(r"still waiting for 1 more update.*add a member.*ticket\(NAME\)", caplog.text)
        assert fleet.merges == merges

        assert await fleet.join("new"), fleet.errors
        await fleet.merge()
        assert name_merged_devices(fleet) == {*devices[:2], "new"}
        await stop_fleet(fleet, *devices[:2], "new")
    assert {name: type(error) for name, error in fleet.errors.items()} == dict.fromkeys(devices[2:], NotAMember)


def wait_until_founder_is_hub(devices):
    def read_hubs():
        advices = (device._peer.context.store.advice for device in devices.values())
        return [None if advice is None else advice.hub for advice in advices]

    founders_index = 0
    wait_until(lambda: {*read_hubs()} == {founders_index}, lambda: f"The devices' hubs are {read_hubs()}.")


def join_devices(homes, founder, count, **options):
    devices = {}
    for site in range(1, count + 1):
        name = f"device-{site}"
        devices[name] = homes.join(name, CountingLearner(site, limit=MANY_ROUNDS), founder.ticket(name), **options)
    return devices


@real_peers
@watchdog
def test_nine_members_on_an_outside_chain_train_while_their_hub_is_away(tmp_path, chain_url, monkeypatch):
    def measure(exchange):
        """Loopback is not measured, so the founder claims the fast uplink that makes it the hub."""
        return replace(exchange._latest.next, rate_class=20 if exchange._ctx.site.trains else 30)

    monkeypatch.setattr(CapacityMeter, "_measure", measure)
    # A device uses a node on its own machine only if its operator has named it, and would otherwise ask the founder.
    monkeypatch.setattr(joining, "OfferedTermsParser", partial(OfferedTermsParser, rpc=(chain_url,)))
    settings = {"members": 8, "rounds": MANY_ROUNDS, "rpc": chain_url}
    with Homes(tmp_path) as homes:
        founder = homes.create(None, initial_model=save_genesis(tmp_path), **settings)
        devices = join_devices(homes, founder, 8)
        witness = devices["device-1"]
        wait_for_merge(witness, updates=8)
        wait_until_founder_is_hub(devices)

        founder.close()
        wait_for_merge(witness, updates=8, after=witness.status().merged_rounds + 1)
        founder = homes.create(None, **settings)
        wait_for_merge(founder, updates=8, after=witness.status().merged_rounds)
        founder.stop_swarm()
        results = finish(homes, devices | {"founder": founder})
    counts = count_merges(results["founder"])
    assert counts.keys() == devices.keys()
    assert all(count_merges(result) == counts for result in results.values())


@real_peers
@watchdog
def test_the_hub_of_devices_without_a_direct_route_restarts_in_a_merge(tmp_path, monkeypatch):
    pauses_merge = threading.Event()
    is_merge_paused = threading.Event()
    has_founder_closed = threading.Event()
    addresses_of = Dialer._addresses_of

    def list_only_founders_addresses(dialer, key, hints=()):
        return addresses_of(dialer, key, hints) if key == founders_key else []

    def pause_before_claiming(step, round_, rank):
        if step == "claim" and pauses_merge.is_set():
            is_merge_paused.set()
            has_founder_closed.wait(WATCHDOG_SECONDS)

    with Homes(tmp_path) as homes:
        founder = homes.create(None, members=4, rounds=MANY_ROUNDS, initial_model=save_genesis(tmp_path))
        founders_key = key_of(tmp_path / "founder").address
        monkeypatch.setattr(Dialer, "_addresses_of", list_only_founders_addresses)
        devices = join_devices(homes, founder, 4, on_step=pause_before_claiming)
        homes.callback(has_founder_closed.set)
        wait_for_merge(founder, updates=4)
        wait_until_founder_is_hub(devices)
        assert all(device.status().relayed_members for device in devices.values())

        pauses_merge.set()
        wait_until(is_merge_paused.is_set)
        wait_until(lambda: founder.status().phase == "merging")
        merges = founder.status().merged_rounds
        founder.close()
        has_founder_closed.set()
        founder = homes.create(None)
        wait_for_merge(founder, updates=4, after=merges + 1)
        founder.stop_swarm()
        results = finish(homes, devices | {"founder": founder})
    counts = count_merges(results["founder"])
    assert counts.keys() == devices.keys()
    assert all(count_merges(result) == counts for result in results.values())
