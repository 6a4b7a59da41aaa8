"""Scoring never changes a model, even if `evaluate` runs in training mode, as a detector's loss requires."""

from contextlib import nullcontext

import numpy as np
import pytest
import torch

from swarmp2p import TorchLearner, load_weights, simulate
from swarmp2p.adapters.loop_learner import TrainingThreadProxyLearner
from swarmp2p.peer.metric_choice import preview_evaluation
from swarmp2p.testing.memory_swarm import run_memory_swarm


def make_torch_learner(brightness, validation_shift, method=None):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    batches = list(torch.randn(4, 16, 4) + brightness)

    def step(x):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()

    def evaluate():
        model.train()
        model(batches[0] + validation_shift)
        return {"loss": 1.0}

    return TorchLearner(model, batches, step, evaluate=evaluate, weight=64, optimizer=optimizer, method=method)


class AdaptingLearner:
    """A custom learner whose evaluation moves a running mean, and which says nothing about its tensors."""

    weight = 64

    def __init__(self, brightness, validation_shift):
        self._brightness = brightness
        self._validation_shift = validation_shift
        self._mean = np.zeros(2)

    def train(self, interval):
        self._mean += 0.1 * (self._brightness - self._mean)

    def evaluate(self):
        self._mean += self._validation_shift
        return {"loss": 1.0}

    def get_weights(self):
        return {"mean": self._mean}

    def set_weights(self, weights):
        self._mean = np.array(weights["mean"])


LEARNERS = pytest.mark.parametrize("make", [make_torch_learner, AdaptingLearner])


@LEARNERS
def test_peers_end_with_one_model_that_does_not_depend_on_the_validation_data(tmp_path, make):
    def train(shift):
        learners = {"night": make(1, shift), "day": make(2, shift)}
        run_memory_swarm(learners, folder=tmp_path / str(shift), rounds=3, sync_interval=2)
        default = dict(load_weights(tmp_path / str(shift) / "day"))
        latest = dict(load_weights(tmp_path / str(shift) / "day", "latest"))
        for learner in learners.values():
            own = learner.get_weights()
            torch.testing.assert_close({name: own[name] for name in default}, default, rtol=0, atol=0)
        return latest

    torch.testing.assert_close(train(5), train(0), rtol=0, atol=0)


@LEARNERS
def test_a_simulation_does_not_depend_on_the_validation_data_or_the_test_data(make):
    def train(shift):
        history = simulate(
            lambda part: make(part[0], shift),
            [1, 2] * 64,
            members=2,
            rounds=3,
            sync_interval=2,
            evaluate=lambda learner: learner.evaluate(),
        )
        return dict(history.final)

    torch.testing.assert_close(train(5), train(0), rtol=0, atol=0)


@LEARNERS
def test_a_founders_first_evaluation_stays_out_of_the_initial_model(make):
    learner = make(1, 5)
    assert preview_evaluation(learner) == {"loss": 1.0}
    torch.testing.assert_close(dict(learner.get_weights()), dict(make(1, 5).get_weights()), rtol=0, atol=0)


def test_a_training_loops_first_evaluation_stays_out_of_the_initial_model():
    learner = AdaptingLearner(1, 5)
    learner.evaluating = nullcontext
    proxy = TrainingThreadProxyLearner(learner, learner.evaluate, {})
    with proxy.serving_starting_weights(evaluates=True):
        assert proxy.evaluate() == {"loss": 1.0}
        assert not proxy.get_weights()["mean"].any()


@pytest.mark.parametrize("method", ["fedbn", "ditto"])
def test_personal_running_statistics_do_not_follow_the_validation_data(method):
    def train(shift):
        learner = make_torch_learner(1, shift, method)
        learner.set_weights(learner.get_weights())
        for _ in range(2):
            learner.evaluate()
            learner.train(1)
        return learner.gather_personal_weights()

    assert any(name.endswith("running_mean") for name in train(0))
    torch.testing.assert_close(train(5), train(0), rtol=0, atol=0)
