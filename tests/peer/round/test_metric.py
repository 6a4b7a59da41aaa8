"""What evaluate() may return."""

import logging
import math
from pathlib import Path

import numpy as np
import pytest

from swarmp2p import Cases, LearnerFailed, simulate
from swarmp2p.peer.learner import parse_metrics
from swarmp2p.testing.memory_swarm import open_memory_swarm, run_all
from tests.peer.swarm_support import Average


class Tensor:
    """Of one element, as torch has them."""

    def __float__(self) -> float:
        return 0.5


@pytest.mark.parametrize("returned", [0.5, np.float32(0.5), np.array([0.5])[0], np.array(0.5), Tensor()])
def test_any_number(returned: object) -> None:
    assert parse_metrics(returned, "accuracy") == {"accuracy": 0.5}


def test_no_report() -> None:
    assert parse_metrics(None, "accuracy") == {}
    assert parse_metrics({"accuracy": None, "loss": 2}, "accuracy") == {"loss": 2.0}


@pytest.mark.parametrize("returned", [math.nan, math.inf, -math.inf, np.float32("nan")])
def test_a_number_that_compares_with_nothing_is_told_and_not_reported(
    returned: float, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING):
        assert parse_metrics(returned, "accuracy") == {}
        assert parse_metrics({"loss": 2, "accuracy": returned}, "accuracy") == {"loss": 2.0}
    assert f"returned {float(returned)}" in caplog.text


@pytest.mark.parametrize("returned", [(0.5, 0.9), np.zeros(2), "high"])
def test_what_is_no_number_is_refused_by_name(returned: object) -> None:
    with pytest.raises(LearnerFailed, match=type(returned).__name__) as caught:
        parse_metrics(returned, "accuracy")
    assert "Return a number" in caught.value.mend
    with pytest.raises(LearnerFailed, match=f"{type(returned).__name__} for loss"):
        parse_metrics({"accuracy": 0.5, "loss": returned}, "accuracy")


def test_several_numbers_by_name() -> None:
    assert parse_metrics({"accuracy": np.float32(0.5), "loss": 2}, "accuracy") == {"accuracy": 0.5, "loss": 2.0}


def test_without_the_swarms_metric_both_are_named() -> None:
    with pytest.raises(LearnerFailed, match="lacks the swarm's metric `accuracy`\\. It contains: auc, loss"):
        parse_metrics({"auc": 0.9, "loss": 2}, "accuracy")


@pytest.mark.parametrize(("probability", "cause"), [(0.9, "have the same class"), (math.nan, "probably diverged")])
def test_the_warning_names_the_cause(probability: float, cause: str, caplog: pytest.LogCaptureFixture) -> None:
    assert "AUC" not in parse_metrics(Cases([1, 1], [probability] * 2), "AUC")
    assert cause in caplog.text


class Undefined(Average):
    def __init__(self) -> None:
        super().__init__(3.0)
        self.weight = 1

    def evaluate(self) -> float:
        return math.nan


async def test_a_peer_warns_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with open_memory_swarm({"mean": np.zeros(3, np.float32)}, ["alice"], rounds=3, folder=tmp_path) as swarm:
        await run_all(swarm, {"alice": Undefined()})
    assert caplog.text.count("returned nan for accuracy. Most likely") == 1


def test_a_simulation_warns_once(caplog: pytest.LogCaptureFixture) -> None:
    simulate(Undefined, members=3, rounds=3, compare=True)
    assert caplog.text.count("returned nan") == 1
