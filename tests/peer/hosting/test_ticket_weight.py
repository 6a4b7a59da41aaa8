"""A ticket limits its holder's weight only if the founder says so, and only an order changes that weight."""

import pytest

from swarmp2p.core.contract_events import Updated
from tests.peer.hosting.virtual_fleet import open_fleet

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("observe_often")]

ROWS = 5_000_000


async def test_a_site_with_millions_of_rows_counts_in_full(tmp_path, virtual_time):
    async with open_fleet(tmp_path) as fleet:
        await fleet.join("south", weight=lambda: ROWS)
        await fleet.merge()
        assert {each.weight for each in fleet.swarm.chain.evidence().records if isinstance(each, Updated)} == {1, ROWS}


async def test_a_weight_above_the_tickets_limit_is_refused(tmp_path, virtual_time):
    async with open_fleet(tmp_path) as fleet:
        await fleet.start("south", fleet.founder.ticket("south", max_weight=1000), weight=lambda: ROWS)
        await fleet.until(lambda: "south" in fleet.errors)
        assert f"weight {ROWS} exceeds the maximum of 1000" in str(fleet.errors["south"])
        assert fleet.merges == 0


async def test_an_ordered_limit_applies_to_an_unused_ticket_and_to_a_replacement(tmp_path, virtual_time):
    def last_weight(name):
        member = fleet.view.member(fleet.address(name))
        return member.weight if member is not None and member.last_round else None

    async with open_fleet(tmp_path) as fleet:
        ticket = fleet.founder.ticket("south")
        fleet.founder.limit_weight("south", 1000)
        await fleet.start("south", ticket, weight=lambda: ROWS)
        await fleet.until(lambda: fleet.errors or last_weight("south"))
        assert (fleet.errors, last_weight("south")) == ({}, 1000)

        fleet.founder.limit_weight("south", 500)
        await fleet.stop("south")
        await fleet.start("spare", fleet.founder.replace("south"), weight=lambda: ROWS)
        await fleet.until(lambda: fleet.errors or last_weight("spare"))
        assert (fleet.errors, last_weight("spare")) == ({}, 500)
