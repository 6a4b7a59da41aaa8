"""The example's extension works between real peers."""

import pytest

from examples.own_protocol.__main__ import main
from tests.peer.guest_support import real_peers

pytestmark = [pytest.mark.integration, real_peers]


async def test_a_note_and_a_request_arrive_while_the_swarm_trains(tmp_path, capsys):
    await main(tmp_path)
    assert capsys.readouterr().out.splitlines() == [
        "South reads: Our analyzer was recalibrated in March.",
        "North measures in mmol/L.",
        "The swarm has merged 2 rounds.",
    ]
