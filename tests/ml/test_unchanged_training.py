"""Training that changes nothing is told apart from sparse training and from convergence."""

import numpy as np
import pytest

from swarmp2p.ml.merge.tensors import InMemoryWeightsReader, read_schema, write_weights
from swarmp2p.ml.unchanged_training import UnchangedTrainingDetector

START = {
    "embedding": np.zeros(300_000, np.float32),
    "bias": np.zeros(2, np.float32),
    "norm.running_mean": np.zeros(2, np.float32),
    "norm.num_batches_tracked": np.zeros(1, np.int64),
}


@pytest.fixture
def train(tmp_path):
    """Return a function that runs rounds, each of which changes the last element of the named tensors."""
    write_weights(START, path := tmp_path / "model.safetensors")
    schema = read_schema(path)

    def run(*rounds, expected=(), may_have_converged=False):
        detector = UnchangedTrainingDetector()
        detector.resume(None, may_have_converged=may_have_converged)
        for number, names in enumerate(rounds, 1):
            detector.on_loaded(path, schema)
            weights = {name: array.copy() for name, array in START.items()}
            for name in names:
                weights[name][-1] += 1
            detector.review(InMemoryWeightsReader(weights, schema, 10), number, expected)
        return detector

    return run


def test_normalization_statistics_are_no_training(train, caplog):
    statistics = ["norm.running_mean", "norm.num_batches_tracked"]
    assert train(statistics, statistics, statistics).unchanged_since == 1
    assert len(caplog.messages) == 1
    assert train(statistics, statistics, ["bias"]).unchanged_since is None


def test_a_warm_up_and_a_single_changed_element_cause_no_warning(train, caplog):
    train([], ["embedding"], ["embedding"])
    assert not caplog.messages


def test_only_a_model_that_stops_changing_with_a_restart_is_suspect(train):
    converged = train(["bias"], [], [], [])
    assert converged.unchanged_since is None
    assert train([], [], may_have_converged=converged.may_have_converged).unchanged_since is None
    assert train([], [], may_have_converged=train(["bias"], ["bias"]).may_have_converged).unchanged_since == 1


def test_an_array_that_should_change_is_named_once(train, caplog):
    train(["embedding"], ["embedding"], expected=["embedding", "bias"])
    (message,) = caplog.messages
    assert "the array bias" in message
