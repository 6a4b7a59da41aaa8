"""The ready-made learners pass `check_learner`."""

import numpy as np
import pytest
import torch
import xgboost
from sklearn.linear_model import SGDClassifier
from sklearn.naive_bayes import GaussianNB

from swarmp2p import PrivacyBudget, TorchLearner
from swarmp2p.adapters.boosting import BoostingLearner
from swarmp2p.adapters.numpy import NumpyLearner
from swarmp2p.adapters.sklearn import SklearnLearner
from swarmp2p.adapters.sklearn_bayes import GaussianNBLearner
from swarmp2p.adapters.xgboost import TreeLearner
from swarmp2p.statistics.survival import KaplanMeierLearner
from swarmp2p.testing.learner_checks import check_learner


def rows(number):
    x = np.random.default_rng(number).normal(size=(200, 3)).astype(np.float32)
    return x, (x[:, 0] > 0).astype(int)


def numpy_learner(number):
    def step(weights):
        weights["w"] += number + 1

    return NumpyLearner({"w": np.zeros(3)}, step)


def torch_learner(number):
    model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 3))
    model[2].weight = model[0].weight
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def step(x, y):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()

    return TorchLearner(model, [tuple(map(torch.from_numpy, rows(number)))], step, weight=200)


def sklearn_learner(number):
    return SklearnLearner(SGDClassifier(random_state=0), *rows(number), classes=[0, 1])


def bayes_learner(number):
    return GaussianNBLearner(GaussianNB(), *rows(number), classes=[0, 1])


def boosting_learner(number):
    return BoostingLearner(*rows(number), classes=[0, 1], max_trees=4)


def tree_learner(number):
    return TreeLearner({"max_depth": 2}, xgboost.DMatrix(*rows(number)), place=number, members=3, trees=6)


def survival_learner(number):
    x, event = rows(number)
    return KaplanMeierLearner(1 + 2 * np.abs(x[:, 1]), event, sites=3, times=[2, 10])


@pytest.mark.parametrize(
    "make",
    [survival_learner, numpy_learner, torch_learner, sklearn_learner, bayes_learner, boosting_learner, tree_learner],
)
def test_a_ready_made_learner_passes(make):
    check_learner(make, sync_interval=1)


def linear_learner(number, **options):
    model = torch.nn.Linear(3, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def step(x, y):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()

    dataset = torch.utils.data.TensorDataset(*map(torch.from_numpy, rows(number)))
    return TorchLearner(model, torch.utils.data.DataLoader(dataset, 20), step, optimizer=optimizer, **options)


def test_auto_passes_with_an_optimizer_without_momentum():
    check_learner(lambda number: linear_learner(number, method="auto"), sync_interval=2)


def test_the_check_spends_no_real_privacy_budget(tmp_path):
    def make(number):
        return linear_learner(number, privacy=PrivacyBudget(f"ward-{number}", epsilon=8, folder=tmp_path))

    check_learner(make, sync_interval=2)
    assert not [*tmp_path.iterdir()]
