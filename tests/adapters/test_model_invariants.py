"""Frozen tensors, a loss's buffers and derived state of PyTorch models during training."""

import pytest
import torch
from torch import nn

from swarmp2p import LearnerFailed, save_initial_model, simulate
from swarmp2p.adapters.torch_learner import TorchLearner
from swarmp2p.adapters.torch_weights import TorchModel
from swarmp2p.ml.merge.buffers import non_trainable_tensor_names
from swarmp2p.ml.merge.tensors import read_schema, read_weights, write_weights
from swarmp2p.ml.tied_tensors import copy_without_aliases, write_initial_model
from swarmp2p.testing.memory_swarm import run_all
from tests.quick_swarm import open_quick_swarm

TOKENS = torch.tensor([1, 2, 3])


def with_frozen_base(**embedding):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(20_000, 4, **embedding), nn.BatchNorm1d(4), nn.Linear(4, 2))
    model[:2].requires_grad_(False)
    return model


def started(model, share="trainable", **options):
    adapter = TorchModel(model, share, **options)
    adapter.set_weights(adapter.get_weights())
    return adapter


def train(model):
    model(TOKENS).exp().sum().backward()
    torch.optim.SGD(model.parameters(), 0.1).step()


def average(model):
    for _ in range(1000):
        model[0].weight.copy_(0.999 * model[0].weight + (1 - 0.999) * model[0].weight)


async def test_a_member_that_unfreezes_a_layer_stops_before_it_submits(tmp_path):
    model = with_frozen_base()
    learner = TorchLearner(model, [0], lambda _: train(model.requires_grad_()), weight=1, share="trainable")
    async with open_quick_swarm(learner.get_weights(), ["alice"], rounds=1, folder=tmp_path, sync_interval=1) as swarm:
        with pytest.RaisesGroup(pytest.RaisesExc(LearnerFailed, match=r"0\.weight"), flatten_subgroups=True):
            await run_all(swarm, {"alice": learner})
        assert not swarm.chain.model.merged_rounds


@pytest.mark.parametrize("rows", [slice(None), 1])
def test_a_frozen_tensor_that_is_overwritten_is_named(rows):
    adapter = started(model := with_frozen_base())
    model[0].weight.data[rows] += 0.01
    with pytest.raises(LearnerFailed, match=r"0\.weight"):
        adapter.get_weights()


@pytest.mark.parametrize("action", [train, average, nn.Module.bfloat16, nn.Module.double, nn.Module.requires_grad_])
def test_ordinary_training_does_not_count_as_a_change(action, caplog):
    adapter = started(model := with_frozen_base())
    action(model)
    adapter.get_weights()
    assert not caplog.records


def test_fedbn_layers_and_self_normalizing_embeddings_may_change(caplog):
    adapter = started(model := with_frozen_base(max_norm=0.1), method="fedbn")
    model[1].requires_grad_()
    train(model)
    assert adapter.get_weights().keys() == {"2.weight", "2.bias"}
    assert not caplog.records


@pytest.mark.parametrize("was_frozen", [True, False])
def test_a_layer_that_is_excluded_by_name_may_train(was_frozen, caplog):
    model = with_frozen_base()
    model[0].requires_grad_(not was_frozen)
    adapter = started(model, "!0.*")
    train(model.requires_grad_())
    adapter.get_weights()
    adapter.get_weights()
    assert caplog.text.count("0.weight") == was_frozen


def test_weights_loaded_under_autocast_take_effect():
    model = nn.Linear(1, 1, bias=False)
    with torch.autocast("cpu"):
        model(torch.ones(1))
        TorchModel(model).set_weights({"weight": torch.full((1, 1), 7.0)})
        assert model(torch.ones(1)) == 7


def with_loss(*class_weights):
    model = nn.ModuleDict({"net": nn.Linear(3, 2), "loss": nn.CrossEntropyLoss(torch.tensor(class_weights))})
    return TorchLearner(model, [0], lambda _: None, weight=1)


@pytest.mark.parametrize("is_new", [True, False])
async def test_class_weights_stay_local_in_a_new_swarm_and_an_existing_one_warns(is_new, tmp_path, caplog):
    founder = with_loss(1.0, 19.0)
    partner = with_loss(2.0, 1.0)
    initial = founder.get_weights() if is_new else founder.model.state_dict()
    async with open_quick_swarm(initial, ["alice", "bob"], rounds=2, folder=tmp_path) as swarm:
        await run_all(swarm, {"alice": founder, "bob": partner})
    assert partner.model["loss"].weight.tolist() == ([2, 1] if is_new else [1, 19])
    assert sum("loss.weight" in message for message in caplog.messages) == (not is_new)


def test_class_weights_stay_local_in_a_simulation():
    history = simulate(lambda x: with_loss(1.0, 19.0), (torch.zeros(4, 3),), members=2, rounds=1, sync_interval=1)
    assert history.final.keys() == {"net.weight", "net.bias"}


def test_the_initial_model_has_class_weights_only_if_share_names_them(tmp_path):
    learner = with_loss(1.0, 19.0)
    path = tmp_path / "initial"
    for share in (None, "!net.bias", ["*", "loss.weight"]):
        save_initial_model(learner.model, path, share)
        assert ("loss.weight" in read_weights(path)) == isinstance(share, list)
    write_weights(learner.get_weights(), from_script := tmp_path / "script", untrained=learner.untrained())
    write_initial_model(from_script, path)
    assert not non_trainable_tensor_names(read_schema(path))
    copy_without_aliases(from_script, path, read_schema(path))
    assert "loss.weight" not in read_weights(path)
