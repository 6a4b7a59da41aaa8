"""An optimizer that trains copies of the parameters continues from each merged model."""

import pytest
import torch
from torch.nn.utils import parameters_to_vector

from swarmp2p import TorchLearner, simulate
from swarmp2p.adapters.torch_master_weights import MasterWeights
from swarmp2p.core.errors import LearnerFailed


def make_learner(member, has_masters, optimizer_count=1):
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 2)
    parameters = [*model.parameters()]
    trained = [each.detach().clone() for each in parameters] if has_masters else parameters
    optimizers = [torch.optim.Adam(trained[start::optimizer_count], 0.01) for start in range(optimizer_count)]
    x = torch.randn(20, 4) + member

    def step(x):
        gradients = torch.autograd.grad((model(x) - member).square().mean(), parameters)
        for tensor, gradient in zip(trained, gradients, strict=True):
            tensor.grad = gradient
        for optimizer in optimizers:
            optimizer.step()
        for parameter, tensor in zip(parameters, trained, strict=True):
            parameter.data.copy_(tensor.data)

    return TorchLearner(model, [x], step, weight=20 + 30 * member)


@pytest.mark.parametrize(("method", "optimizer_count"), [("auto", 1), ("fedavg", 1), ("auto", 2)])
def test_master_weights_give_the_model_of_plain_training(method, optimizer_count):
    def train(has_masters):
        return simulate(
            lambda member: make_learner(member, has_masters, optimizer_count), members=2, rounds=3, method=method
        ).final

    torch.testing.assert_close(train(has_masters=True), train(has_masters=False))


def test_a_master_keeps_the_changes_below_its_parameters_precision():
    parameter, master = torch.ones(1, dtype=torch.bfloat16), torch.tensor([1 + 2**-12])
    masters = MasterWeights()
    masters.find(torch.optim.SGD([master]), [parameter])
    parameter.fill_(2)
    masters.follow_parameters()
    assert master.item() == 2 + 2**-12


def test_the_optimizer_of_another_model_is_left_alone():
    parameters, others = [torch.zeros(2), torch.ones(3)], [torch.zeros(2), torch.zeros(3)]
    masters = MasterWeights()
    masters.find(torch.optim.SGD(others), parameters)
    parameters[0].fill_(5)
    masters.follow_parameters()
    assert not others[0].any()


def make_flat_learner(member, form):
    """Return a learner whose optimizer trains one flat tensor, and whose every step reaches the site's own optimum."""
    model = torch.nn.Linear(2, 1)
    flat = parameters_to_vector(model.parameters()).detach()
    optimizer = torch.optim.SGD([flat], lr=1)
    if form == "shared memory":
        model.weight.data, model.bias.data = flat[:2].view(1, 2), flat[2:]

    @torch.no_grad()
    def step(target):
        if form == "refreshed":
            flat.copy_(parameters_to_vector(model.parameters()))
        flat.grad = flat - target
        optimizer.step()
        model.weight.copy_(flat[:2].clone())
        model.bias.copy_(flat[2:].clone())

    return TorchLearner(model, [torch.full((3,), float(member))], step, weight=20 + 30 * member)


def test_a_flat_master_that_overwrites_the_merged_model_is_refused():
    with pytest.raises(LearnerFailed, match="overwrites the merged model"):
        simulate(lambda member: make_flat_learner(member, "master"), members=2, rounds=2)


@pytest.mark.parametrize("form", ["shared memory", "refreshed"])
def test_a_flat_tensor_that_receives_the_merged_model_may_return_to_its_optimum(form):
    history = simulate(lambda member: make_flat_learner(member, form), members=2, rounds=3, method="fedavg")
    assert history.final["bias"].item() == pytest.approx(5 / 7)


def test_an_optimizer_of_other_tensors_may_stand_beside_hand_written_updates():
    def make(member):
        model, code = torch.nn.Linear(2, 1), torch.zeros(8)
        optimizer = torch.optim.SGD([code], lr=0.1)

        def step(target):
            code.grad = code - target
            optimizer.step()
            model.bias.data.lerp_(target, 0.1)

        return TorchLearner(model, [torch.tensor(float(member))], step, weight=20)

    assert len(simulate(make, members=2, rounds=3).rounds) == 3
