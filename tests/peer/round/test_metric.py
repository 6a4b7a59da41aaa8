"""What evaluate() may return."""

import logging
import math
from pathlib import Path

import numpy as np
import pytest

from swarmp2p import ClassificationResults, LearnerFailed, simulate
from swarmp2p.peer.learner import parse_metrics
from swarmp2p.testing.memory_swarm import run_all
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm


class Tensor:
    """Imitates a one-element PyTorch tensor."""

    def __float__(self) -> float:
        return 0.5


@pytest.mark.parametrize("returned", [0.5, np.float32(0.5), np.array([0.5])[0], np.array(0.5), Tensor()])
def test_any_scalar_type_is_accepted_as_a_metric(returned: object) -> None:
    assert parse_metrics(returned, "accuracy") == {"accuracy": 0.5}


def test_none_metrics_are_omitted() -> None:
    assert parse_metrics(None, "accuracy") == {}
    assert parse_metrics({"accuracy": None, "loss": 2}, "accuracy") == {"loss": 2.0}


@pytest.mark.parametrize("returned", [math.nan, math.inf, -math.inf, np.float32("nan")])
def test_non_finite_metric_is_dropped_with_a_warning(returned: float, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        assert parse_metrics(returned, "accuracy") == {}
        assert parse_metrics({"loss": 2, "accuracy": returned}, "accuracy") == {"loss": 2.0}
    assert f"returned {float(returned)}" in caplog.text


@pytest.mark.parametrize("returned", [(0.5, 0.9), np.zeros(2), "high"])
def test_non_numeric_metric_error_names_the_type(returned: object) -> None:
    with pytest.raises(LearnerFailed, match=type(returned).__name__) as caught:
        parse_metrics(returned, "accuracy")
    assert "Return a number" in caught.value.hint
    with pytest.raises(LearnerFailed, match=f"{type(returned).__name__} for loss"):
        parse_metrics({"accuracy": 0.5, "loss": returned}, "accuracy")


def test_dict_of_metrics_is_accepted() -> None:
    assert parse_metrics({"accuracy": np.float32(0.5), "loss": 2}, "accuracy") == {"accuracy": 0.5, "loss": 2.0}


def test_missing_swarm_metric_error_lists_the_returned_metrics() -> None:
    with pytest.raises(LearnerFailed, match="lacks the swarm's metric `accuracy`\\. It contains: auc, loss"):
        parse_metrics({"auc": 0.9, "loss": 2}, "accuracy")


@pytest.mark.parametrize(("probability", "cause"), [(0.9, "have the same class"), (math.nan, "probably diverged")])
def test_undefined_auc_warning_names_the_cause(
    probability: float, cause: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert "AUC" not in parse_metrics(ClassificationResults([1, 1], [probability] * 2), "AUC")
    assert cause in caplog.text


def test_nan_without_predictions_is_not_blamed_on_a_cause(caplog: pytest.LogCaptureFixture) -> None:
    """The mean loss of an empty validation set is NaN too."""
    assert parse_metrics({"loss": math.nan}, "loss") == {}
    assert "Check that this site has test rows" in caplog.text
    assert "diverged" not in caplog.text


class Undefined(Average):
    def __init__(self) -> None:
        super().__init__(3.0)
        self.weight = 1

    def evaluate(self) -> float:
        return math.nan


@pytest.mark.integration
async def test_peer_warns_once_about_a_nan_metric(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with open_quick_swarm({"mean": np.zeros(3, np.float32)}, ["alice"], rounds=3, folder=tmp_path) as swarm:
        await run_all(swarm, {"alice": Undefined()})
    assert caplog.text.count("returned nan for accuracy. Check that this site has test rows") == 1


def test_simulation_warns_once_about_a_nan_metric(caplog: pytest.LogCaptureFixture) -> None:
    simulate(Undefined, members=3, rounds=3, compare=True, metric="accuracy")
    assert caplog.text.count("returned nan") == 1
