"""Members whose earlier sums included a site join no masked round without it, because the difference would reveal it."""

import numpy as np
import pytest
import trio

from swarmp2p.control.terms.roster import Roster
from swarmp2p.peer.files.masking_partners import keep_masking_partners
from tests.quick_swarm import open_quick_swarm

NAMES = ("alice", "bob", "carol", "dave")


class Counter:
    def __init__(self):
        self.weights = {"count": np.zeros(2, np.float32)}

    def train(self, interval):
        self.weights = {"count": self.weights["count"] + 1}

    def evaluate(self):
        return 0.0

    def get_weights(self):
        return self.weights

    def set_weights(self, weights):
        self.weights = dict(weights)


@pytest.mark.integration
async def test_no_member_joins_a_masked_round_until_its_partner_is_back(virtual_time, tmp_path):
    terms = {"rounds": 1, "min_updates": 3, "rule": "weighted_mean;wire=masked"}
    async with open_quick_swarm(Counter().weights, NAMES, folder=tmp_path, **terms) as swarm:
        for name in NAMES:
            partners = {swarm.keys[other].address for other in NAMES if other != name}
            keep_masking_partners(swarm.folder / name, swarm.manifest.contract, Roster(), partners)
        async with swarm.peer("dave", None):
            pass  # Dave enrolls, and then goes offline.

        async def train(name):
            async with swarm.peer(name, Counter()) as peer:
                async for _ in peer.rounds():
                    pass

        async with trio.open_nursery() as nursery:
            for name in NAMES[:3]:
                nursery.start_soon(train, name)
            await trio.sleep(10)
            view = swarm.chain.model.state()
            assert (view.round, view.wait_for, view.submitted) == (1, 0b1111, 0)
            nursery.start_soon(train, "dave")
        assert swarm.chain.model.state().included == 0b1111
