"""The record of when light devices were heard and clipped, and what operators see of it."""

import json
from contextlib import ExitStack, closing
from itertools import permutations

import pytest

from interop.support.cli_runner import wait_until
from swarmp2p import BlockingSwarmPeer, check_in
from swarmp2p.common.ticket_format import TicketFields
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.peer.devices.activity import ACTIVITY_FILE, Contact, open_activity, read_contacts
from swarmp2p.peer.devices.overview import describe_devices, list_devices, summarize_devices
from swarmp2p.peer.devices.passes import DeviceTicket, DeviceTickets
from swarmp2p.peer.record.device_reports import parse_report
from tests.device.support import ObservedGateway, Shift, cut_off

DAY = 86_400


def wait_for_status(peer, condition):
    return wait_until(lambda: condition(status := peer.status()) and status, lambda: str(peer.status()), limit=120)


@pytest.mark.integration
def test_the_founder_sees_what_another_gateway_has_heard_and_clipped(tmp_path, monkeypatch):
    with ExitStack() as stack:
        first, second = ObservedGateway(), ObservedGateway()
        options = {"listen": "127.0.0.1:0"}
        founder = stack.enter_context(
            BlockingSwarmPeer.create(home=tmp_path / "f", learner=first, members=2, **options)
        )
        ticket = founder.ticket("west")
        west = stack.enter_context(BlockingSwarmPeer.join(ticket, home=tmp_path / "w", learner=second, **options))
        first.next_model(), second.next_model()
        status = wait_for_status(founder, lambda status: status.wait_reason == "light devices to upload")
        assert status.max_rounds == UNLIMITED_ROUNDS
        tickets = {name: founder.device_ticket(name) for name in ("a", "b", "broken", "unused")}
        for name in ("a", "b", "broken"):
            check_in(tickets[name], home=tmp_path / name, learner=Shift(0, rows=0))
        cut_off(monkeypatch, TicketFields.read(tickets["a"]).inviter)
        for name, change in {"a": 1, "b": 1, "broken": -100}.items():
            assert check_in(home=tmp_path / name, learner=Shift(change)).has_uploaded
        devices = wait_for_status(founder, lambda status: status.devices and status.devices["clipped"]).devices
        assert (devices["clipped_names"], devices["unheard_names"]) == (["broken"], ["unused"])
        assert (devices["heard_last_hour"], devices["gateways"]) == (3, {"west": 3})
        assert wait_for_status(west, lambda status: status.devices and status.devices["clipped"]).devices["count"] == 3


def test_reports_give_the_same_record_in_any_order(tmp_path):
    reports = [
        Contact("t", "a", True, b"north", 10, 11, True),
        Contact("t", "a", True, b"south", 30, 0, False),
        Contact("t", "a", True, b"west", 20, 21, False),
    ]
    for number, order in enumerate(permutations(reports)):
        (home := tmp_path / str(number)).mkdir()
        with closing(open_activity(home)) as activity:
            activity.add([*order, order[0]])
        assert read_contacts(home) == [Contact("t", "a", True, b"south", 30, 21, False)]


def test_a_change_during_a_report_is_reported_again_and_a_damaged_record_is_replaced(tmp_path):
    (tmp_path / ACTIVITY_FILE).write_bytes(b"damaged" * 1000)
    with closing(open_activity(tmp_path)) as activity:
        activity.add(Contact(name, name, True, b"north", 10) for name in "ab")
        sent = activity.list_unreported(10)
        activity.add_step(["b"], ["b"], 12)
        activity.mark_reported(sent)
        assert activity.list_unreported(10) == [Contact("b", "b", True, b"north", 10, 12, True)]


def test_a_report_cannot_add_devices_or_future_times(tmp_path):
    with closing(DeviceTickets(tmp_path)) as tickets:
        used, unused = (tickets.put(DeviceTicket.generate(name, 10, None, 5)) for name in "ab")
        tickets.trade(used.secret, b"key", 0)
        rows = [[name, 1, 0, False] for name in ("0" * 64, unused.digest, "\ud800", 7)]
        rows += [[used.digest, "1", 0, False], [used.digest, 1], None, [used.digest, 10**30, 3, True]]
        assert [*parse_report(json.dumps(rows).encode(), b"west", tickets, 50)] == [
            Contact(used.digest, "a", True, b"west", 50, 3, True)
        ]
        assert [*parse_report(b"[", b"west", tickets, 50)] == []


def test_a_large_fleet_takes_a_few_lines(tmp_path):
    issued = [DeviceTicket.generate(f"k{number}", 10, None, 500) for number in range(1000)]
    now = 100 * DAY
    ages = [5, 3599, 3600, DAY - 1, DAY, 9 * DAY, 1]
    with closing(DeviceTickets(tmp_path)) as tickets, closing(open_activity(tmp_path)) as activity:
        tickets.add_missing([*issued, DeviceTicket.generate("shop", 0, None, 500)])
        activity.add(
            Contact(each.digest, each.name, True, b"w", now - age) for each, age in zip(issued, ages, strict=False)
        )
        activity.add_step([each.digest for each in issued[:7]], {issued[1].digest, issued[6].digest}, now)
    summary = summarize_devices(list_devices(tmp_path, {issued[6].digest}, {b"w": "west"}, now), now)
    assert [*describe_devices(summary, now)] == [
        "light devices: 6 of 999 heard, 4 in the last day, 2 in the last hour, the latest 5 s ago",
        "  last difference clipped: k1",
        "  silent for over a day: k5, k4",
        "  not heard yet: k7, k8, k9, k10, k11, k12, k13, k14, k15, k16 and 983 more",
        "readers: 1",
    ]
