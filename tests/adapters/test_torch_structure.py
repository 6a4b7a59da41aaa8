"""A module that is pruned or extended during training."""

import pytest
import torch
from torch.nn.utils import prune

from swarmp2p import LearnerFailed, TorchLearner, simulate

BATCHES = list(torch.randn(5, 8, 4, generator=torch.Generator().manual_seed(0)))


def make_learner(model, after_step=lambda: None, weight=40, **options):
    optimizer = torch.optim.SGD(model.parameters(), 0.05)

    def step(x):
        optimizer.zero_grad()
        (model(x) - x[:, :1]).square().mean().backward()
        optimizer.step()
        after_step()

    return TorchLearner(model, BATCHES, step, weight=weight, **options), optimizer


def test_pruning_an_unprepared_layer_names_the_preparation():
    model = torch.nn.Linear(4, 1)
    learner, _ = make_learner(model)
    prune.l1_unstructured(model, "weight", 0.5)
    with pytest.raises(LearnerFailed, match=r"no longer has the tensor weight.*prune\.identity"):
        learner.get_weights()


def train_with_added_layer(*, is_optimized=True, **options):
    model = torch.nn.Sequential(torch.nn.Linear(4, 1))
    learner, optimizer = make_learner(model, **options)
    model.append(torch.nn.Linear(1, 1))
    if is_optimized:
        optimizer.add_param_group({"params": model[1].parameters()})
    learner.train(2)
    return learner.get_weights()


@pytest.mark.parametrize("share", [None, "trainable", "*.bias"])
def test_added_layer_is_not_trained_alone(share):
    with pytest.raises(LearnerFailed, match=r"1\.bias was added"):
        train_with_added_layer(share=share)


@pytest.mark.parametrize("options", [{"share": "!1.*"}, {"is_optimized": False}])
def test_added_layer_may_be_personal_or_untrained(options):
    assert train_with_added_layer(method="fedavg", **options).keys() == {"0.weight", "0.bias"}


def test_members_continue_with_the_majority_of_their_masks():
    masks = [[1, 1, 0, 0], [1, 0, 1, 0], [1, 0, 1, 1]]

    def make_member(member):
        model = prune.identity(torch.nn.Linear(4, 1), "weight")
        pending = [torch.tensor([masks[member]])]

        def prune_once():
            if pending:
                prune.custom_from_mask(model, "weight", pending.pop())

        return make_learner(model, prune_once, weight=[40, 35, 25][member])[0]

    weights = simulate(make_member, members=3, rounds=2).weights
    assert weights["weight_mask"].tolist() == [[pytest.approx(1), 0, pytest.approx(1), 0]]


def test_mask_that_the_user_made_fractional_is_kept():
    model = prune.custom_from_mask(torch.nn.Linear(4, 1), "weight", torch.full((1, 4), 0.25))
    make_learner(model)[0].train(1)
    assert model.weight_mask.tolist() == [[0.25] * 4]
