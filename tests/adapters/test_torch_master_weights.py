"""An optimizer that trains copies of the parameters continues from each merged model."""

import pytest
import torch

from swarmp2p import TorchLearner, simulate
from swarmp2p.adapters.torch_master_weights import MasterWeights


def make_learner(member, has_masters):
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 2)
    parameters = [*model.parameters()]
    trained = [each.detach().clone() for each in parameters] if has_masters else parameters
    optimizer = torch.optim.Adam(trained, 0.01)
    x = torch.randn(20, 4) + member

    def step(x):
        gradients = torch.autograd.grad((model(x) - member).square().mean(), parameters)
        for tensor, gradient in zip(trained, gradients, strict=True):
            tensor.grad = gradient
        optimizer.step()
        for parameter, tensor in zip(parameters, trained, strict=True):
            parameter.data.copy_(tensor.data)

    return TorchLearner(model, [x], step, weight=20 + 30 * member)


@pytest.mark.parametrize("method", ["auto", "fedavg"])
def test_master_weights_give_the_model_of_plain_training(method):
    def train(has_masters):
        return simulate(lambda member: make_learner(member, has_masters), members=2, rounds=3, method=method).final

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
