"""Wrapped models and optimizers behave like the ones inside them."""

import pytest
import torch
from accelerate import Accelerator
from opacus import GradSampleModule
from opacus.optimizers import DPOptimizer

from swarmp2p import TorchLearner, load_weights
from swarmp2p.adapters.torch_weights import TorchModel
from swarmp2p.adapters.torch_wrappers import unwrap_module, unwrap_optimizer
from swarmp2p.testing.memory_swarm import run_memory_swarm
from tests.cli.released_homes import ARCHIVES

pytestmark = pytest.mark.filterwarnings("ignore:Full backward hook is firing")

X = torch.rand(8, 4, generator=torch.Generator().manual_seed(0))


def make_model():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(4, 2), torch.nn.Linear(2, 1))


def make_learner(model, optimizer, **options):
    def step(x):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()

    return TorchLearner(model, [X], step, weight=8, optimizer=optimizer, send_small_groups=True, **options)


def wrap_with_opacus(model, optimizer):
    return GradSampleModule(model), DPOptimizer(optimizer, noise_multiplier=0, max_grad_norm=1e6, expected_batch_size=8)


WRAPPERS = {
    "none": lambda *both: both,
    "accelerate": lambda *both: Accelerator(cpu=True).prepare(*both),
    "opacus": wrap_with_opacus,
    "both": lambda *both: Accelerator(cpu=True).prepare(*wrap_with_opacus(*both)),
    "data parallel": lambda model, optimizer: (torch.nn.DataParallel(model), optimizer),
}


def make_wrapped(wrapper, **options):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    wrapped = WRAPPERS[wrapper](model, optimizer)
    assert unwrap_module(wrapped[0]) is model
    assert unwrap_optimizer(wrapped[1]) is optimizer
    return make_learner(*wrapped, **options)


@pytest.mark.parametrize("wrapper", [*WRAPPERS][1:])
def test_fedprox_corrects_the_gradients_of_a_wrapped_optimizer(wrapper):
    def train(name, method="fedprox;mu=2"):
        learner = make_wrapped(name, method=method)
        learner.set_weights(learner.get_weights())
        learner.train(3)
        return dict(learner.get_weights())

    torch.testing.assert_close(train(wrapper), train("none"))
    assert not torch.allclose(train(wrapper)["1.bias"], train("none", "fedavg")["1.bias"])


@pytest.mark.parametrize("pattern", ["!1.*", "!_module.1.*"])
def test_a_layer_stays_personal_with_or_without_opacuss_prefix(pattern):
    assert TorchModel(GradSampleModule(make_model()), [pattern]).get_weights().keys() == {"0.weight", "0.bias"}


@pytest.mark.parametrize(("version", "prefix"), [("none", "_module."), ("1", "")])
def test_a_swarm_keeps_the_tensor_names_of_its_initial_model(tmp_path, version, prefix):
    initial = ARCHIVES / f"descriptions/opacus-{version}.safetensors"
    learner = make_wrapped("opacus")
    run_memory_swarm({"north": learner}, folder=tmp_path, rounds=2, initial_model=initial)
    merged = load_weights(tmp_path / "north", "latest", framework="torch")
    trained = unwrap_module(learner.model).state_dict()
    torch.testing.assert_close(dict(merged), {prefix + name: tensor for name, tensor in trained.items()})
    assert not torch.equal(trained["1.bias"], make_model()[1].bias)
