"""A swarm stops before its model forgets a site whose training loop has ended."""

from dataclasses import replace

import numpy as np
import pytest
import trio

from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.errors import TransactionFailed
from swarmp2p.peer.round.ended_loops import ForgettingCheck, count_sites_that_end_training
from swarmp2p.testing.fake_control_plane import InMemorySwarmContractClient
from swarmp2p.testing.local_swarm import local_draft
from tests.quick_swarm import open_quick_swarm

ROUNDS = 8


class Loop:
    """Adds 1 in each of its `rounds`. It scores a model by its closeness to `ideal`, if it has one."""

    def __init__(self, rounds=ROUNDS, ideal=None):
        self.value = np.zeros(1, np.float32)
        self._rounds, self._ideal = rounds, ideal

    @property
    def finished(self):
        return self._rounds == 0

    @property
    def has_ended_loop(self):
        """A loop is seen to end only when it is asked for more batches."""
        return self.finished and self._is_merged

    def weight(self):
        return 1 if self.has_ended_loop else 100_000

    def train(self, interval):
        self._rounds -= 1
        self._is_merged = False
        self.value = self.value + 1

    def evaluate(self):
        return None if self._ideal is None else {"accuracy": -abs(float(self.value[0]) - self._ideal)}

    def get_weights(self):
        return {"value": self.value}

    def set_weights(self, weights):
        self._is_merged = True
        self.value = np.array(weights["value"])


async def train(folder, loops, **terms):
    results = {}

    async def run(name):
        async with swarm.peer(name, loops[name], weight=loops[name].weight) as peer:
            results[name] = await peer.run()

    weights = Loop().get_weights()
    async with (
        open_quick_swarm(
            weights, [*loops], rounds=ROUNDS, folder=folder, metric="accuracy", grace=60, **terms
        ) as swarm,
        trio.open_nursery() as nursery,
    ):
        for name in loops:
            nursery.start_soon(run, name)
    return [*results.values()]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("ideal", "others_ideal", "terms", "rounds"),
    [
        pytest.param(None, 100, {}, 2, id="a site that cannot validate"),
        pytest.param(None, 100, {"rule": "weighted_mean;codec=masked"}, 2, id="masks"),
        pytest.param(100, None, {}, 2, id="a swarm that cannot choose a best model"),
        pytest.param(2.4, 100, {}, 5, id="a model that gets worse at the site"),
        pytest.param(100, 100, {}, ROUNDS, id="a model that keeps improving there"),
        pytest.param(None, 100, {"rule": "coordinate_median"}, ROUNDS, id="a robust rule"),
    ],
)
async def test_the_training_goes_on_only_while_it_does_the_finished_site_no_harm(
    tmp_path, ideal, others_ideal, terms, rounds
):
    loops = {"small": Loop(2, ideal)} | {name: Loop(ideal=others_ideal) for name in ("north", "south", "west")}
    for result in await train(tmp_path, loops, **terms):
        assert result.ended_by == (("small",) if rounds < ROUNDS else ())
        (merges,) = {each.merges for each in result.contributions if each.name != "small"}
        assert merges == rounds


@pytest.mark.integration
async def test_if_the_vote_cannot_pass_at_most_one_more_round_is_trained(tmp_path, monkeypatch):
    async def refuse(self, vote, signatures):
        raise TransactionFailed("The chain does not take this vote.")

    monkeypatch.setattr(InMemorySwarmContractClient, "execute", refuse)
    loops = {"small": Loop(2), "north": Loop(), "south": Loop()}
    for result in await train(tmp_path, loops):
        assert (result.reason, result.ended_by) == ("max_rounds", ("small",))
    assert 2 <= loops["north"].value[0] <= 3


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, 1),
        ({"rule": "coordinate_median"}, 2),
        ({"every": 60}, None),
        ({"max_rounds": UNLIMITED_ROUNDS}, None),
        ({"max_rounds": UNLIMITED_ROUNDS, "patience": 3}, 1),
    ],
)
def test_only_a_swarm_with_an_end_stops_and_a_robust_one_needs_more_sites_than_may_collude(changes, expected):
    terms = local_draft((bytes(20),), 4, ROUNDS, ("http://127.0.0.1:8545",))
    assert count_sites_that_end_training(replace(terms, **changes)) == expected


def test_two_losses_in_a_row_above_the_sites_last_two_end_the_training_until_it_trains_again():
    check = ForgettingCheck(maximize=False)
    rounds = [
        (1, 9.0, False, False),
        (2, 3.0, False, False),
        (3, 2.0, True, False),
        (4, 3.1, True, False),
        (4, 3.1, True, False),  # A retry is no further model.
        (5, 3.0, True, False),
        (6, 3.1, True, False),
        (7, 3.1, True, True),
        (8, 1.0, True, True),
        (9, 5.0, False, False),
    ]
    for round_, loss, has_ended_loop, expected in rounds:
        check.record(round_, loss, has_ended_loop=has_ended_loop)
        assert check.must_end_training is expected, round_
