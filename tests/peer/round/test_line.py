"""The end of a line of models, which takes with it whatever the members have derived from those models."""

from pathlib import Path

import numpy as np
import pytest
import trio

from swarmp2p import PeerSettings
from swarmp2p.peer.round.line import LinePosition
from swarmp2p.testing.memory_swarm import run_all
from tests.peer.hosting.virtual_fleet import Stepper, open_fleet
from tests.peer.round.test_speculation import roll_back
from tests.quick_swarm import open_quick_swarm

SIZE = 8192


class Heavy(Stepper):
    """Moves its weights with momentum, and has data for `max_rounds` rounds."""

    def __init__(self, size=1, step=0.001, max_rounds=10**6):
        super().__init__(step)
        self.value = np.zeros(size, np.float32)
        self.max_rounds = max_rounds
        self.velocity = 0.0
        self.resets = 0

    @property
    def weight(self):
        return int(self.rounds < self.max_rounds)

    def train(self, interval):
        self.rounds += 1
        self.velocity = 0.9 * self.velocity + self.step
        self.value = self.value + np.float32(self.velocity)

    def reset_training_state(self):
        self.velocity = 0.0
        self.resets += 1


def test_the_archived_position_opens():
    position = LinePosition.load(Path(__file__).parents[3] / "interop/released/lifetimes/1")
    assert (position.head_round, position.merged_rounds) == (4, 4)


async def until(condition):
    with trio.fail_after(200):
        while not condition():
            await trio.sleep(1)


@pytest.mark.integration
@pytest.mark.parametrize("absence", [None, "after the merge", "before loading it"])
@pytest.mark.parametrize("terms", [{"codec": "topk"}, {"apply": "elastic"}], ids=["residual", "elastic"])
async def test_nothing_of_a_bad_update_returns_after_a_rollback(tmp_path, virtual_time, terms, absence):
    healthy = Heavy(SIZE, max_rounds=0)
    faulty = Heavy(SIZE, step=1000, max_rounds=0)
    position = tmp_path / "faulty/line.json"

    async def train(rounds):
        goal = contract.merged_rounds + rounds
        healthy.max_rounds = healthy.rounds + rounds
        faulty.max_rounds = faulty.rounds + rounds
        await until(lambda: contract.merged_rounds >= goal)
        await trio.sleep(5)

    async def recover():
        await until(lambda: healthy.resets and faulty.resets)
        await train(2)
        assert 0 < np.abs(healthy.value).max() < 1
        assert (healthy.resets, faulty.resets) == (1, 1)

    terms = terms | {"settings": PeerSettings(keep_rounds=5, limit_updates=False)}
    opening = open_quick_swarm(
        healthy.get_weights(), ["healthy", "faulty"], rounds=9, every=1, folder=tmp_path, **terms
    )
    async with opening as swarm, swarm.peer("healthy", healthy, weight=None):
        contract = swarm.chain.model
        async with swarm.peer("faulty", faulty, weight=None):
            await until(position.exists)
            at_start = position.read_bytes()
            await train(1)
            assert np.abs(healthy.value).max() > 10
            faulty.step = healthy.step
            if absence is None:
                swarm.chain.transact(roll_back)
                return await recover()
        if absence == "before loading it":
            position.write_bytes(at_start)
        swarm.chain.transact(roll_back)
        async with swarm.peer("faulty", faulty, weight=None):
            return await recover()


@pytest.mark.integration
@pytest.mark.parametrize("rolls_back", [True, False])
async def test_a_member_that_was_off_tells_a_rollback_from_other_votes(tmp_path, virtual_time, rolls_back):
    async with open_fleet(tmp_path, "press", "drill", "lathe", "mill") as fleet:
        learner = Heavy()
        await fleet.restart("press", learner=learner)
        await fleet.merge(2)
        await fleet.stop("press")
        await fleet.merge(2)
        if rolls_back:
            for other in fleet.learners.values():
                other.step = -1
            await fleet.merge(2)
            fleet.founder.roll_back()
        else:
            fleet.founder.revoke("mill")
        await fleet.until(lambda: fleet.view.ballot)
        await fleet.merge(2)
        await fleet.start("press", learner=learner)
        await fleet.merge(2)
        assert learner.resets == rolls_back


@pytest.mark.integration
@pytest.mark.parametrize(
    ("folder", "continues", "resets"), [("same", True, 0), ("same", False, 1), ("other", False, 1)]
)
async def test_only_an_experiment_from_the_latest_model_keeps_the_state(
    tmp_path, virtual_time, folder, continues, resets
):
    learner = Heavy()
    async with open_quick_swarm(learner.get_weights(), ["ann"], rounds=2, folder=tmp_path / "same") as swarm:
        await run_all(swarm, {"ann": learner})
    start = (learner if continues else Heavy()).get_weights()
    async with open_quick_swarm(start, ["ann"], rounds=2, folder=tmp_path / folder, name="next") as swarm:
        await run_all(swarm, {"ann": learner})
    assert learner.resets == resets
