"""Wrapped models and optimizers behave like the ones inside them."""

from functools import cache, partial

import pytest
import torch
from accelerate import Accelerator
from lightning.fabric import Fabric
from opacus import GradSampleModule
from opacus.optimizers import DPOptimizer
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.nn.utils.parametrizations import spectral_norm

from swarmp2p import ConfigError, TorchLearner, load_weights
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


class ThirdPartyWrapper(torch.nn.Module):
    """A wrapper that hides itself from the state dict, but knows neither `keep_vars` nor how to load."""

    def __init__(self, model):
        super().__init__()
        self.inside = model

    def forward(self, x):
        return self.inside(x)

    def state_dict(self):
        return self.inside.state_dict()


class ThirdPartyOptimizer:
    def __init__(self, optimizer):
        self.inside = optimizer

    def __getattr__(self, name):
        return getattr(self.inside, name)


def wrap_with_fabric(model, optimizer):
    return Fabric(accelerator="cpu", devices=1).setup(model, optimizer)


def wrap_first_block(wrap):
    def apply(model, optimizer):
        model[0] = wrap(model[0])
        return model, optimizer

    return apply


RENAMING_WRAPPERS = {
    "fabric": wrap_with_fabric,
    "fabric around a block": wrap_first_block(lambda block: Fabric(accelerator="cpu", devices=1).setup_module(block)),
    # A real recomputation would update the running statistics twice, with or without a swarm.
    "checkpointed block": wrap_first_block(partial(checkpoint_wrapper, checkpoint_fn=lambda block, x: block(x))),
    "data parallel": WRAPPERS["data parallel"],
    "compiled": lambda model, optimizer: (torch.compile(model, backend="eager"), optimizer),
    "third party": lambda model, optimizer: (ThirdPartyWrapper(model), ThirdPartyOptimizer(optimizer)),
}


@cache
def train_model_with_state(wrapper, method, share):
    """Return all that a member sends and keeps after two rounds, with frozen, tied and normalized layers."""
    torch.manual_seed(0)
    block = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4), spectral_norm(torch.nn.Linear(4, 4)))
    model = torch.nn.Sequential(block, torch.nn.Linear(4, 4), torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))
    model[2].weight = model[1].weight
    block[0].requires_grad_(False)
    optimizer = torch.optim.Adam([each for each in model.parameters() if each.requires_grad], 0.01)
    learner = make_learner(*(WRAPPERS | RENAMING_WRAPPERS)[wrapper](model, optimizer), method=method, share=share)
    weights = learner.get_weights()
    for _ in range(2):
        learner.set_weights({name: 0.5 * each if each.is_floating_point() else each for name, each in weights.items()})
        with torch.compiler.set_stance("force_eager"):
            learner.train(2)
        weights = learner.get_weights()
    return dict(weights), learner.gather_personal_weights(), weights.metadata, learner.untrained()


@pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::DeprecationWarning")
@pytest.mark.parametrize("wrapper", RENAMING_WRAPPERS)
@pytest.mark.parametrize("method", ["auto", "fedavg", "fedbn", "fedprox", "scaffold", "ditto"])
def test_a_wrapped_model_shares_and_keeps_the_same_as_the_plain_one(wrapper, method):
    for share in (None, "trainable", "!3.*"):
        *tensors, metadata, untrained = train_model_with_state(wrapper, method, share)
        *expected, expected_metadata, expected_untrained = train_model_with_state("none", method, share)
        torch.testing.assert_close(tensors, expected, rtol=0, atol=0)
        assert (metadata, untrained) == (expected_metadata, expected_untrained)
        assert ("0.1.running_mean" in untrained) == (method != "fedbn")


def test_a_trainable_parameter_outside_the_state_dict_is_refused():
    model = ThirdPartyWrapper(make_model())
    model.temperature = torch.nn.Parameter(torch.ones(1))
    with pytest.raises(ConfigError, match=r"temperature is trainable.*state_dict"):
        TorchModel(model)
    model.temperature.requires_grad_(False)
    assert TorchModel(model).get_weights().keys() == make_model().state_dict().keys()


def test_a_parameter_that_the_state_dict_splits_can_be_averaged_but_not_corrected():
    def split(module, state, prefix, metadata):
        state["upper"], state["lower"] = state.pop("weight").chunk(2)

    model = torch.nn.Linear(4, 2)
    model.register_state_dict_post_hook(split)
    assert TorchModel(model).get_weights().keys() == {"bias", "upper", "lower"}
    with pytest.raises(ConfigError, match="weight is trainable"):
        TorchModel(model, method="fedprox")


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
