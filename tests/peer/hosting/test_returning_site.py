"""The return of the largest site is no collapse, although the model then suits the small sites less."""

import numpy as np
import pytest

from tests.peer.hosting.virtual_fleet import FOUNDER, Stepper, open_fleet

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("observe_often")]


class Seeker(Stepper):
    """Moves one number halfway to `goal` in each round."""

    def __init__(self, goal, weight):
        super().__init__()
        self.goal = np.float32(goal)
        self.weight = weight

    def train(self, interval):
        self.value = (self.value + self.goal) / 2

    def evaluate(self):
        return 1 + float(self.value[0] - self.goal) ** 2


async def test_no_member_keeps_a_good_model_after_the_largest_site_has_returned(tmp_path, virtual_time, caplog):
    async with open_fleet(tmp_path, founder_trains=False, members=3, metric="loss") as fleet:
        fleet.learners |= {"big": Seeker(2, 800), "east": Seeker(0, 100), "west": Seeker(0, 100)}
        for name in ("big", "east", "west"):
            await fleet.join(name)
        await fleet.merge(7)
        await fleet.stop("big")
        await fleet.merge(3)
        await fleet.start("big")
        await fleet.merge(4)
        assert fleet.learners["east"].value[0] > 0.5
        assert not any(member.last_good_round for member in fleet.peers[FOUNDER].members())
    assert "far worse" not in caplog.text
