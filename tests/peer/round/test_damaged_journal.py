"""A member whose journal was damaged cannot know what it has signed in the round that is being merged."""

import pytest
import trio

from swarmp2p.core.types import Phase
from swarmp2p.testing.memory_swarm import run_all
from tests.peer.damage import Climber, zero_all
from tests.quick_swarm import open_quick_swarm


@pytest.mark.integration
@pytest.mark.parametrize("is_damaged", [False, True])
async def test_it_signs_again_only_in_the_next_round(tmp_path, is_damaged):
    learners = {"north": Climber(0.25), "south": Climber(0.75)}
    first = learners["north"].get_weights()
    async with open_quick_swarm(first, [*learners], folder=tmp_path, rounds=2, metric="loss") as swarm:
        swarm.cut_off("south")
        swarm.stores["south"].put(swarm.stores["north"].read(swarm.manifest.genesis))
        async with swarm.peer("north", learners["north"]), swarm.peer("south", learners["south"]) as south:
            while south.context.view.phase is not Phase.MERGING:
                await trio.sleep(0.1)
            sealed = south.context.view.round
        if is_damaged:
            zero_all(tmp_path / "south/journal.sqlite")
        swarm.network.heal()
        signed = set()

        def record(step, round_, rank):
            if step in ("claim", "attest"):
                signed.add(round_)

        swarm.options["south"] = {"on_step": record}
        await run_all(swarm, learners)
    assert min(signed) == sealed + is_damaged
    assert {*learners["south"].get_weights()["w"].tolist()} == {2.0}
