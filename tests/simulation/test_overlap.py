"""Simulated training that overlaps with the merge."""

import pytest

from swarmp2p import ConfigError, simulate
from tests.peer.round.training_on_support import INTERVAL, ROUNDS, Steady


@pytest.mark.parametrize("rule", ["weighted_mean", "weighted_mean;wire=int8;down=plain"])
def test_simulated_overlap_counts_every_batch_once(rule: str) -> None:
    learners = [Steady(3 * number) for number in range(1, 4)]
    for learner in learners:
        learner.weight = 1  # type: ignore[attr-defined]
    told: list[int] = []
    history = simulate(
        lambda member: learners[member], members=3, rounds=ROUNDS, sync_interval=INTERVAL, rule=rule, overlap=True,
        on_turn=lambda *_: told.append(learners[0].trained), metric="accuracy",
    )  # fmt: skip
    assert {learner.trained for learner in learners} == {ROUNDS * INTERVAL}
    assert told[3 * 1] == INTERVAL + INTERVAL // 2, "the second round begins with half an interval"
    assert float(history.final["matrix"][0, 0]) == pytest.approx(ROUNDS * INTERVAL * 6)


def test_elastic_averaging_cannot_be_combined_with_overlap() -> None:
    with pytest.raises(ConfigError, match="The setting `overlap` cannot be enabled"):
        simulate(lambda: Steady(1), members=2, apply="elastic", overlap=True, metric="accuracy")
