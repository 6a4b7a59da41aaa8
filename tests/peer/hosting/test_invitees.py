"""A fleet that trains without an invited site names that site, or at least shows the gap."""

import logging

import pytest

from swarmp2p.peer.hosting.invitees import read_invitees
from swarmp2p.peer.hosting.stored_role import ROLE_FILE
from tests.peer.hosting.virtual_fleet import FOUNDER, open_fleet

pytestmark = pytest.mark.integration


def describe_absent_sites(result):
    return [str(each) for each in result.contributions if each.role == "absent"]


def list_absence_warnings(caplog):
    warnings = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    return [warning for warning in warnings if "never joined" in warning]


async def test_the_founder_names_the_absent_site_and_a_member_sees_the_gap(tmp_path, virtual_time, caplog):
    async with open_fleet(tmp_path, rounds=3, members=3, every=None, grace=10) as fleet:
        fleet.founder.ticket("east")
        fleet.founder.revoke("east")
        south = await fleet.join("south")
        assert describe_absent_sites(await fleet.founder.run()) == ["east: in 0 of 3 merges, never joined"]
        assert describe_absent_sites(await south.run()) == ["unknown site 1: in 0 of 3 merges, never joined"]
    warnings = list_absence_warnings(caplog)
    assert sorted("east" in warning for warning in warnings) == [False, True], "Each site warns once."


async def test_a_spare_ticket_causes_no_warning(tmp_path, virtual_time, caplog):
    async with open_fleet(tmp_path, rounds=2, members=2, every=None, grace=10) as fleet:
        fleet.founder.ticket("spare")
        south = await fleet.join("south")
        assert describe_absent_sites(await fleet.founder.run()) == ["spare: in 0 of 2 merges, never joined"]
        assert describe_absent_sites(await south.run()) == []
    assert list_absence_warnings(caplog) == []


@pytest.mark.parametrize("fault", ["damaged ticket", "tickets of another swarm"])
async def test_unusable_tickets_leave_the_sites_of_the_roster(tmp_path, virtual_time, fault):
    async with open_fleet(tmp_path, "south") as fleet:
        fleet.founder.ticket("east")
        await fleet.stop()
        home = fleet.home(FOUNDER)
        assert {each.name for each in read_invitees(home, fleet.swarm.manifest)} == {"east", "south"}
        if fault == "damaged ticket":
            (home / "tickets/east.json").write_text('{"unknown": 1}')
        else:
            (home / ROLE_FILE).unlink()
        assert {each.name for each in read_invitees(home, fleet.swarm.manifest)} == {"south"}
