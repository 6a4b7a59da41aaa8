"""The modes in which `TorchLearner` trains submodules, and which an evaluation leaves behind."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

from swarmp2p import TorchLearner, simulate
from swarmp2p.adapters.torch_weights import TorchModel

INPUTS = torch.linspace(3, 9, 16).view(8, 2)


class Pretrained(nn.Sequential):
    @classmethod
    def from_pretrained(cls) -> "Pretrained":
        return cls(nn.Linear(2, 2), nn.Dropout()).eval()


class KeepsItsNorm(nn.Sequential):
    is_norm_frozen = True

    def train(self, mode: bool = True) -> "KeepsItsNorm":
        super().train(mode)
        self[1].train(mode and not self.is_norm_frozen)
        return self


def classifier() -> nn.Sequential:
    return nn.Sequential(nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2), nn.Dropout()), nn.Linear(2, 1))


def evaluated_layers(model: nn.Module) -> set[str]:
    return {name for name, layer in model.named_modules() if not layer.training}


def watched_learner(model: nn.Module, **options: Any) -> Callable[[], set[str]]:
    """Return a function that evaluates, trains one batch, and returns the layers that the batch saw in evaluation mode."""
    seen = []
    learner = TorchLearner(model, [0], lambda _: seen.append(evaluated_layers(model)), weight=1, **options)

    def train() -> set[str]:
        learner.evaluate()
        learner.train(1)
        return seen[-1]

    return train


@pytest.mark.parametrize("method", ["fedavg", "fedprox;mu=0.1", "scaffold", "ditto;lambda=0.1"])
def test_a_frozen_backbone_keeps_its_statistics_in_a_swarm(method: str, caplog: pytest.LogCaptureFixture) -> None:
    def make(member: int) -> TorchLearner:
        torch.manual_seed(0)
        model = classifier()
        model[0].requires_grad_(False).eval()
        optimizer = torch.optim.SGD(model[1].parameters(), 0.01)

        def step(x: torch.Tensor) -> None:
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()

        options: dict[str, Any] = {"share": "trainable", "optimizer": optimizer, "method": method}
        options["send_small_groups"] = True
        return TorchLearner(model, [INPUTS + member], step, weight=8, evaluate=lambda: model(INPUTS).mean(), **options)

    final = simulate(make, members=2, rounds=2, sync_interval=2, metric="accuracy").final
    assert final["0.1.running_mean"].tolist() == [0, 0]
    assert final["0.1.running_var"].tolist() == [1, 1]
    assert not [record for record in caplog.records if "adapters" in record.name]


@pytest.mark.parametrize("name", ["0.1", "0.2", "1"])
def test_a_trainable_or_stateless_layer_stays_in_evaluation_mode(name: str) -> None:
    model = classifier()
    model.get_submodule(name).eval()
    train = watched_learner(model, evaluate=lambda: model.train() and 0.0)
    assert train() == train() == {name}


@pytest.mark.parametrize("wrap", [lambda model: model, nn.DataParallel, nn.Sequential])
def test_a_model_that_is_in_evaluation_mode_as_a_whole_trains(wrap: Callable[[nn.Module], nn.Module]) -> None:
    assert watched_learner(wrap(classifier().eval()))() == set()


def test_frozen_statistics_stay_fixed_in_a_model_that_is_in_evaluation_mode_as_a_whole() -> None:
    model = classifier().eval()
    model[0].requires_grad_(False)
    train = watched_learner(model)
    assert train() == train() == {"0.1"}


@pytest.mark.parametrize(("is_frozen", "expected"), [(False, set()), (True, {"0", "0.0", "0.1"})])
def test_a_pretrained_part_is_fine_tuned_in_training_mode(is_frozen: bool, expected: set[str]) -> None:
    model = nn.Sequential(Pretrained.from_pretrained().requires_grad_(not is_frozen), nn.Linear(2, 1))
    assert watched_learner(model)() == expected


def test_a_prediction_between_intervals_does_not_change_the_choice_but_the_user_can() -> None:
    model = classifier()
    train = watched_learner(model)
    model[0][2].eval()
    assert train() == {"0.2"}
    model.eval()
    assert train() == {"0.2"}
    model.train()
    assert train() == set()


def test_a_model_may_choose_its_modes_by_overriding_train() -> None:
    train = watched_learner(model := KeepsItsNorm(nn.Linear(2, 2), nn.BatchNorm1d(2)))
    assert train() == train() == {"1"}
    model.is_norm_frozen = False
    assert train() == set()


def test_an_evaluation_is_undone_through_each_layers_own_train_method() -> None:
    class Merging(nn.Linear):
        is_merged = False

        def train(self, mode: bool = True) -> "Merging":
            self.is_merged = not mode
            return super().train(mode)

    shared = nn.Dropout().eval()
    model = nn.Sequential(nn.Sequential(shared), nn.Sequential(shared, layer := Merging(2, 2)))
    wrapped = nn.DataParallel(model)
    with TorchModel(wrapped).evaluating():
        wrapped.eval()
    assert evaluated_layers(wrapped) == {"module.0.0"}
    assert not layer.is_merged


def test_the_model_of_a_callback_is_evaluated_in_evaluation_mode() -> None:
    model = classifier()
    model[1].eval()
    with TorchModel(model).evaluating():
        model(INPUTS)
        assert not any(layer.training for layer in model.modules())
    assert model[0][1].num_batches_tracked == 0
    assert evaluated_layers(model) == {"1"}
