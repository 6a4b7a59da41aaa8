"""A member that starts from a model to which the swarm has returned reports no round for it."""

import pytest
import trio

from tests.peer.hosting.virtual_fleet import open_fleet

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("observe_often")]


@pytest.mark.parametrize("starts", ["new", "press"])
@pytest.mark.parametrize("order", ["continue", "rollback"])
async def test_the_first_round_after_a_return_to_the_best_model_is_the_next_merge(
    tmp_path, virtual_time, order, starts
):
    async with open_fleet(tmp_path, "press", "drill", every=120) as fleet:
        await fleet.merge()
        for learner in fleet.learners.values():
            learner.step = -1
        await fleet.merge(2)
        await trio.sleep(5)
        for learner in fleet.learners.values():
            learner.weight = 0  # No merge can follow until there is data again.
        for name in ("founder", "press", "drill"):
            await fleet.restart(name, weight=lambda name=name: fleet.learners[name].weight)
        if order == "continue":
            fleet.founder.stop_swarm()
            await fleet.founder.run()
            fleet.founder.continue_swarm(3)
        else:
            fleet.founder.roll_back()
        await fleet.until(lambda: fleet.view.head_round == 2)
        peer = await (fleet.join(starts) if starts == "new" else fleet.restart(starts))
        await peer.wait_for_round(1)
        assert (fleet.view.head_round, fleet.merges) == (2, 4)

        for learner in fleet.learners.values():
            learner.weight = 1
        first = await anext(peer.rounds())
        assert (first.total_rounds, first.merged_rounds) == (5, 5)
        assert first.merged.raw_digest == fleet.view.head
