"""`simulate` with nested swarms. tests/peer/nested checks that real peers give identical results."""

from typing import Any

import numpy as np
import pytest

from swarmp2p import ConfigError, simulate
from swarmp2p.simulation import by_column
from tests.peer.nested.swarms import Towards


def expected(members: int, size: int, rounds: int, inner_rounds: int, inner: Any = np.average) -> float:
    """Compute the reference result for `Towards` with one batch per round."""
    numbers, weights, model = np.arange(1.0, members + 1), 10.0 + 3 * np.arange(members), 0.0
    swarms = [slice(first, first + size) for first in range(0, members, size)]
    for _ in range(rounds):
        heads = [model] * len(swarms)
        for _ in range(inner_rounds):
            heads = [inner(h + (numbers[s] - h) / 4, weights=weights[s]) for h, s in zip(heads, swarms, strict=True)]
        model = float(np.average(heads, weights=[weights[each].sum() for each in swarms]))
    return model


@pytest.mark.integration
@pytest.mark.parametrize(
    ("members", "size", "rounds"), [(10, 4, 3), (258, 129, 1), pytest.param(4096, 64, 2, marks=pytest.mark.long)]
)
def test_inner_swarm_weight_is_the_sum_of_its_member_weights(members: int, size: int, rounds: int) -> None:
    history = simulate(
        Towards, members=members, swarm_size=size, rounds=rounds, inner_rounds=2, sync_interval=1, metric="accuracy"
    )
    assert [each.included for each in history.rounds] == [-(-members // size)] * rounds
    assert history.final["batches"] == 2 * rounds
    assert history.final["mean"][0] == pytest.approx(expected(members, size, rounds, 2), rel=1e-5)
    assert len(history.rounds[-1].members) == members
    assert {each["metric"] for each in history.rounds[-1].members.values()} == {history.final["mean"][0]}


@pytest.mark.integration
def test_inner_and_outer_swarms_use_separate_rules() -> None:
    settings: dict[str, Any] = {"members": 9, "swarm_size": 3, "rounds": 2, "inner_rounds": 2, "sync_interval": 1}
    median = simulate(Towards, inner_rule="coordinate_median", metric="accuracy", **settings)
    assert median.metric == pytest.approx(expected(9, 3, 2, 2, lambda values, weights: np.median(values)), rel=1e-5)
    packed = simulate(
        Towards, inner_rule="weighted_mean;wire=masked", rule="weighted_mean;wire=int8", metric="accuracy", **settings
    )
    assert packed.metric == pytest.approx(expected(9, 3, 2, 2), rel=1e-2)
    assert simulate(Towards, rule="fedadam", metric="accuracy", **settings).final.keys() == {"mean", "batches"}


@pytest.mark.integration
def test_results_ignore_the_process_count_and_baselines_train_equally_long() -> None:
    settings: dict[str, Any] = {"members": 4, "swarm_size": 2, "rounds": 2, "inner_rounds": 3, "sync_interval": 1}
    one, two = (
        simulate(Towards, compare=True, metric="accuracy", **settings),
        simulate(Towards, processes=2, metric="accuracy", **settings),
    )
    assert [each.merged for each in one.rounds] == [each.merged for each in two.rounds]
    assert one.at_home["0"]["metric"] == pytest.approx(1 - 0.75**6)


def test_a_swarm_without_an_update_is_left_out() -> None:
    def make(member: int) -> Towards:
        learner = Towards(member)
        learner.number = np.float32("nan") if member >= 4 else learner.number
        return learner

    history = simulate(make, members=6, swarm_size=2, rounds=2, inner_rounds=2, sync_interval=1, metric="accuracy")
    assert [each.included for each in history.rounds] == [2, 2]
    assert history.metric == pytest.approx(expected(4, 2, 2, 2), rel=1e-5)


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"members": 4096}, "4096 members need nested swarms with a `swarm_size` of at least 16"),
        ({"members": 4096, "swarm_size": 8}, "need nested swarms with a `swarm_size` of at least 16"),
        (
            {"data": np.arange(300), "partition": by_column(np.arange(300))},
            "300 members need nested swarms with a `swarm_size` of at least 2",
        ),
        ({"swarm_size": 0}, "Invalid value for `swarm_size`: 0"),
        ({"swarm_size": 300}, "Invalid value for `swarm_size`: 300"),
        ({"swarm_size": 5, "inner_rounds": 0}, "Invalid value for `inner_rounds`: 0"),
        ({"inner_rounds": 2}, "Pass `swarm_size`"),
        ({"inner_rule": "coordinate_median"}, "Pass `swarm_size`"),
        ({"swarm_size": 5, "rule": "weighted_mean;wire=masked"}, "Use secure aggregation in the inner swarms"),
        ({"swarm_size": 5, "inner_rule": "fedavgm"}, "The outer swarm may use this rule"),
        ({"swarm_size": 5, "apply": "nesterov"}, "Remove `apply` from the manifests"),
        ({"swarm_size": 5, "overlap": True}, "do not support the setting `overlap`"),
        ({"swarm_size": 9, "inner_rule": "krum"}, "there are only 1 members in the last inner swarm"),
        ({"swarm_size": 5, "rule": "krum"}, "there are only 2 inner swarms"),
    ],
)
def test_invalid_nested_settings_are_rejected(settings: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        simulate(Towards, rounds=1, metric="accuracy", **settings)
