"""A module that is pruned or extended during training."""

from functools import partial

import pytest
import torch
from safetensors.torch import load_file
from torch.nn.utils import prune

from swarmp2p import LearnerFailed, TorchLearner, load_weights, simulate
from swarmp2p.adapters.torch_weights import TorchModel
from swarmp2p.ml.merge.registry import DEFAULT_RULE_ID, rule_from_id
from swarmp2p.ml.tied_tensors import write_initial_model
from swarmp2p.peer.files.saved_models import write_exported_model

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


def test_the_round_of_pruning_has_the_majority_of_the_masks(tmp_path):
    masks = [[1, 1, 0, 0], [1, 0, 1, 0], [1, 0, 1, 1]]
    evaluated = []

    def make_member(member):
        model = prune.identity(torch.nn.Linear(4, 1), "weight")

        def evaluate():
            evaluated.append(model.weight_mask.tolist())
            return {"loss": 1 / len(evaluated)}

        prune_own = partial(prune.custom_from_mask, model, "weight", torch.tensor([masks[member]]))
        return make_learner(model, prune_own, weight=[40, 35, 25][member], evaluate=evaluate)[0]

    history = simulate(make_member, members=3, rounds=1, sync_interval=2)
    history.save(tmp_path / "model.safetensors")
    assert evaluated[-3:] == [[[1, 0, 1, 0]]] * 3
    for weights in (history.weights, load_file(tmp_path / "model.safetensors")):
        assert weights["weight_mask"].tolist() == [[1, 0, 1, 0]]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_stored_mean_of_masks_is_rounded_for_every_reader(tmp_path, dtype):
    model = prune.identity(torch.nn.Linear(4, 1).to(dtype), "weight")
    adapter, stored, exported = TorchModel(model), tmp_path / "stored.safetensors", tmp_path / "exported"
    model.weight_mask.copy_(torch.tensor([1, 0.4, 0.5, 0.25]))
    write_initial_model(adapter.get_weights(), stored)
    write_exported_model(stored, exported, rule_from_id(DEFAULT_RULE_ID), pytest.fail)
    readers = [load_file(exported), load_weights(stored), adapter.whole(load_file(stored))]
    for weights in readers:
        assert weights["weight_mask"].dtype == dtype
        assert weights["weight_mask"].tolist() == [[1, 0, 1, 0]]


def test_mask_that_the_user_made_fractional_is_kept():
    model = prune.custom_from_mask(torch.nn.Linear(4, 1), "weight", torch.full((1, 4), 0.25))
    learner, _ = make_learner(model)
    learner.set_weights(learner.get_weights())
    learner.train(1)
    assert model.weight_mask.tolist() == [[0.25] * 4]
