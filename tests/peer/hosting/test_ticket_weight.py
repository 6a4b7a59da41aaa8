"""A ticket limits its holder's weight only if the founder says so, and never changes that weight."""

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
