"""Whole swarms name the sites that add nothing to the model, and say if they cannot choose a best model."""

import json
import logging

import numpy as np
import pytest
import trio

from swarmp2p.peer.events import Result
from swarmp2p.sandbox.message_codec import decode_message, encode_message
from swarmp2p.simulation import simulate
from swarmp2p.testing.memory_swarm import run_memory_swarm
from tests.quick_swarm import open_quick_swarm


class Site:
    """A learner that moves its weights in the first `moves` rounds, and finishes after `rounds`."""

    def __init__(self, weight=100, *, moves=99, rounds=99, validates=True):
        self.weight = weight
        self.moves = moves
        self.rounds = rounds
        self.validates = validates
        self.w = np.zeros((2, 2), np.float32)

    @property
    def finished(self):
        return self.rounds <= 0

    def train(self, interval):
        self.w = self.w + np.float32(0.01 * (self.moves > 0))
        self.moves -= 1
        self.rounds -= 1

    def evaluate(self):
        return float(self.w.mean()) if self.validates else None

    def get_weights(self):
        return {"w": self.w}

    def set_weights(self, weights):
        self.w = np.array(weights["w"])


def count_warnings(caplog, text):
    return sum(text in each.getMessage() for each in caplog.records if each.levelno == logging.WARNING)


@pytest.mark.integration
@pytest.mark.parametrize("options", [{}, {"codec": "int8", "apply": "nesterov"}], ids=["plain", "mixed and encoded"])
def test_unchanged_and_finished_sites_are_named_but_not_a_converged_one(options, caplog):
    sites = {"a": Site(500), "broken": Site(300, moves=0), "converged": Site(moves=1), "small": Site(rounds=2)}
    result = run_memory_swarm(sites, rounds=4, sync_interval=1, metric="accuracy", **options)
    assert [
        (each.name, each.merges, each.data_share, each.role, each.since_round) for each in result.contributions
    ] == [
        ("a", 4, 0.5, "trains", None),
        ("broken", 4, 0.3, "unchanged", 1),
        ("converged", 4, 0.1, "trains", None),
        ("small", 4, 0.1, "finished", 3),
    ]
    assert result.is_best_judged
    assert count_warnings(caplog, "this member has changed no weight") == 1
    assert count_warnings(caplog, "training at broken") == 3
    assert count_warnings(caplog, "") == 4
    in_script = decode_message(Result, json.loads(json.dumps(encode_message(result))))
    assert in_script.contributions == result.contributions


@pytest.mark.integration
def test_all_sites_are_warned_if_none_changes_the_model(caplog):
    result = run_memory_swarm(
        {"a": Site(moves=0), "b": Site(moves=0)}, rounds=3, sync_interval=1, codec="int8", metric="accuracy"
    )
    assert [each.role for each in result.contributions] == ["unchanged"] * 2
    assert count_warnings(caplog, "this member has changed no weight") == 2


@pytest.mark.integration
def test_secure_aggregation_keeps_an_unchanged_update_private(caplog):
    sites = {"a": Site(9700), "b": Site(), "broken": Site(moves=0), "small": Site(rounds=1)}
    result = run_memory_swarm(
        sites,
        rounds=3,
        sync_interval=1,
        rule="weighted_mean;wire=masked",
        min_updates=3,
        grace=1,
        metric="accuracy",
    )
    assert [(each.merges, each.role) for each in result.contributions] == [(3, "trains")] * 3 + [(1, "finished")]
    assert count_warnings(caplog, "this member has changed no weight") == 1
    assert result.contributions[0].data_share == 0.97
    assert result.contributions[0].merge_share > 0.97
    assert count_warnings(caplog, "broken") == count_warnings(caplog, "mostly missing") == 0
    assert count_warnings(caplog, "Too few members") == 0


@pytest.mark.integration
async def test_every_member_is_warned_of_a_missing_site_and_counts_alike(caplog):
    results = []

    async def run(name, weight):
        async with swarm.peer(name, Site(), weight=weight) as peer:
            results.append(await peer.run())

    async with (
        open_quick_swarm(Site().get_weights(), ["a", "b", "large"], rounds=5, grace=1) as swarm,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(run, "a", 10)
        nursery.start_soon(run, "b", 10)
        async with swarm.peer("large", Site(), weight=80) as peer:
            await peer.wait_for_round(0)
    first, second = results
    assert first.contributions == second.contributions
    assert [each.is_mostly_missing for each in first.contributions] == [False, False, True]
    assert first.contributions[2].data_share == 0.8
    assert count_warnings(caplog, "large is mostly missing") == 2


@pytest.mark.integration
@pytest.mark.parametrize(("validating", "options", "warnings"), [(1, {}, 3), (0, {"patience": 2}, 3), (0, {}, 0)])
def test_members_learn_in_round_two_that_too_few_validate(validating, options, warnings, caplog):
    sites = {name: Site(validates=index < validating) for index, name in enumerate("abc")}
    assert not run_memory_swarm(sites, rounds=2, sync_interval=1, metric="accuracy", **options).is_best_judged
    assert count_warnings(caplog, "Too few members validated the model of round 1") == warnings
    assert count_warnings(caplog, "") == warnings


@pytest.mark.parametrize("validating", [1, 2])
def test_a_simulation_also_says_whether_its_best_model_was_judged(validating):
    history = simulate(lambda member: Site(validates=member < validating), members=3, rounds=2, metric="accuracy")
    assert history.is_best_judged == (validating == 2)
