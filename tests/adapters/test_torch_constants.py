"""Constant buffers and quantized layers, which members must have in common without exchanging them."""

from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from swarmp2p import TorchLearner, save_initial_model, simulate
from swarmp2p.adapters.torch_weights import TorchModel
from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.ml.merge.tensors import read_schema, require_weights_match_schema, write_weights

RELEASED = Path(__file__).parents[2] / "interop/released/constants"
VALUES = torch.arange(1, 1201).view(40, 30) / 997
quantization = pytest.mark.filterwarnings("ignore:.*(quantiz|TypedStorage|reduce_range).*")  # PyTorch deprecates it.


def with_buffer(values: torch.Tensor, name: str = "projection") -> nn.Module:
    model = nn.ModuleDict({"base": nn.Linear(2, 2).requires_grad_(False), "head": nn.Linear(2, 1)})
    nn.init.ones_(model["base"].weight)
    nn.init.ones_(model["base"].bias)
    model.register_buffer(name, values)
    return model


@pytest.fixture
def compare(tmp_path: Path) -> Callable[..., str]:
    """Return a function that returns the refusal of a member in a swarm that another model has founded."""

    def refusal_of(founder: nn.Module, member: nn.Module, share: Any = "trainable") -> str:
        save_initial_model(founder, tmp_path / "initial", share, method="fedavg")
        write_weights(TorchModel(member, share).get_weights(), tmp_path / "from_script")
        try:
            require_weights_match_schema(read_schema(tmp_path / "initial"), tmp_path / "from_script")
        except SchemaMismatch as error:
            return str(error)
        return ""

    return refusal_of


def test_members_with_their_own_random_buffer_are_refused() -> None:
    def make(seed: int) -> TorchLearner:
        torch.manual_seed(seed)
        return TorchLearner(with_buffer(torch.randn(4, 4)), [0], lambda _: None, weight=1, share="trainable")

    simulate(lambda member: make(0), members=3, rounds=1, sync_interval=1)
    with pytest.raises(SchemaMismatch, match="constant tensor projection"):
        simulate(lambda member: make(member), members=3, rounds=1, sync_interval=1)


@pytest.mark.parametrize("share", ["trainable", "head.*", lambda name: "head" in name])
@pytest.mark.parametrize("values", [VALUES, VALUES.bfloat16(), VALUES.half(), torch.arange(9), torch.arange(9) > 2])
def test_other_values_are_detected_even_with_the_same_signs(compare: Any, values: torch.Tensor, share: Any) -> None:
    assert "projection" in compare(with_buffer(values), with_buffer(values.flip(0)), share)
    assert not compare(with_buffer(values), with_buffer(values.clone()), share)


@pytest.mark.parametrize(
    "same",
    [VALUES.double(), VALUES.half(), VALUES.bfloat16(), VALUES.bfloat16().float(), VALUES.half().float(),
     VALUES.to(torch.float8_e5m2), VALUES.to("meta"), VALUES.T.contiguous().T, VALUES.to_sparse()],
)  # fmt: skip
def test_another_precision_or_layout_is_no_difference(compare: Any, same: torch.Tensor) -> None:
    assert not compare(with_buffer(VALUES), with_buffer(same))
    assert not compare(with_buffer(same), with_buffer(VALUES))
    assert not compare(with_buffer(same), with_buffer(VALUES.bfloat16()))
    assert not compare(with_buffer(same), with_buffer(VALUES.bfloat16().float()))


def test_a_non_persistent_buffer_is_compared_unless_it_is_personal(compare: Any) -> None:
    def make(values: torch.Tensor) -> nn.Module:
        model = nn.ModuleDict({"head": nn.Linear(2, 1), "loss": nn.MSELoss()})
        model["loss"].register_buffer("margins", torch.rand(3), persistent=False)
        model.register_buffer("projection", values, persistent=False)
        return model

    assert "constant tensor projection, which" in compare(make(VALUES), make(-VALUES), None)
    assert not compare(make(VALUES), make(VALUES.clone()), None)
    assert not compare(make(VALUES), make(-VALUES), "!projection")


class Projected(nn.Module):
    def __init__(self, projection):
        super().__init__()
        self.head, self.projection = nn.utils.spectral_norm(nn.Linear(30, 2)), projection
        self.example_input_array, self.hidden, self.prevalence = torch.randn(8), torch.randn(8), torch.rand(2)

    @torch.no_grad()
    def _project(self, x):
        return sum(x @ torch.as_tensor(self.projection[index]) for index in range(2))

    def forward(self, x):
        self.hidden = self.hidden.tanh()
        return self.head(self._project(x)) + (self.prevalence.log() if self.training else 0)


@pytest.mark.parametrize("convert", [torch.clone, list, lambda values: np.flip(values.numpy())])
def test_a_plain_attribute_is_compared_if_the_forward_pass_only_reads_it(compare, convert):
    def make(values):
        return nn.Sequential(nn.Identity(), Projected(convert(values.view(2, 20, 30))))

    assert "constant tensor 1.projection" in compare(make(VALUES), make(-VALUES), None)
    assert not compare(make(VALUES), make(VALUES), None)
    assert not compare(make(VALUES), make(-VALUES), "!1.projection*")


def test_buffers_that_may_differ_are_not_compared(compare: Any) -> None:
    assert not compare(with_buffer(VALUES), with_buffer(-VALUES), "!projection")
    assert not compare(with_buffer(VALUES, "class_weights"), with_buffer(-VALUES, "class_weights"))
    assert not compare(with_buffer(torch.tensor(0), "steps"), with_buffer(torch.tensor(70), "steps"))
    personal = [with_buffer(values).requires_grad_() for values in (VALUES, -VALUES)]
    assert not compare(*personal, "head.*")
    founder, member = with_buffer(VALUES), with_buffer(VALUES)
    for model in (founder, member):
        model.add_module("norm", nn.BatchNorm1d(2).requires_grad_(False))
    member.get_submodule("norm")(torch.arange(8.0).view(4, 2))
    member.register_buffer("position_ids", torch.arange(9))  # Another release of a library may store this one.
    assert not compare(founder, member, "head.*")


@pytest.mark.parametrize(("name", "is_compared"), [("none", False), ("1", True)])
def test_released_initial_models_are_compared_only_if_they_have_digests(
    name: str, is_compared: bool, caplog: pytest.LogCaptureFixture
) -> None:
    schema = read_schema(RELEASED / f"{name}.safetensors")
    for same in (VALUES, VALUES.half(), VALUES.bfloat16()):
        require_weights_match_schema(schema, TorchModel(with_buffer(same), "trainable").get_weights())
    assert not caplog.records
    with pytest.raises(SchemaMismatch, match="projection") if is_compared else nullcontext():
        require_weights_match_schema(schema, TorchModel(with_buffer(2 * VALUES), "trainable").get_weights())


def on_quantized_backbone(kind: str, seed: int = 0) -> nn.Sequential:
    """Return a trainable head on an int8 backbone, for inputs of the shape (N, 4, 4)."""
    torch.manual_seed(seed)
    ao: Any = torch.ao.quantization
    if kind == "dynamic":
        backbone = ao.quantize_dynamic(nn.Sequential(nn.Linear(4, 4)), {nn.Linear})
    else:
        backbone = nn.Sequential(ao.QuantStub(), nn.Conv1d(4, 4, 1), nn.Linear(4, 4), ao.DeQuantStub()).eval()
        backbone.qconfig = ao.get_default_qconfig(torch.backends.quantized.engine)
        ao.prepare(backbone, inplace=True)(torch.randn(8, 4, 4))
        ao.convert(backbone, inplace=True)
    return nn.Sequential(backbone, nn.Linear(4, 2))


@quantization
@pytest.mark.parametrize("kind", ["dynamic", "static"])
@pytest.mark.parametrize("share", [None, "trainable"])
def test_a_head_on_a_quantized_backbone_loads_and_saves_merged_weights(kind: str, share: Any, compare: Any) -> None:
    model, x = on_quantized_backbone(kind), torch.randn(3, 4, 4)
    adapter, features = TorchModel(model, share), model[0](x)
    merged = adapter.get_weights() | {"1.weight": torch.ones(2, 4), "1.bias": torch.zeros(2)}
    adapter.set_weights(merged)
    (saved := on_quantized_backbone(kind, seed=1)).load_state_dict(adapter.whole(merged))
    for loaded in (model, saved):
        torch.testing.assert_close(loaded(x)[..., 0], features.sum(-1))
    assert not compare(model, on_quantized_backbone(kind), share)
    assert "constant tensor 0." in compare(model, on_quantized_backbone(kind, seed=1), share)


def test_a_queue_of_examples_and_its_pointer_stay_at_their_site() -> None:
    models = [nn.Linear(2, 2) for _ in range(2)]

    def make(member: int) -> TorchLearner:
        model = models[member]
        model.register_buffer("queue", torch.randn(8))
        model.register_buffer("queue_ptr", torch.zeros(1, dtype=torch.long))
        model.register_buffer("memory_bank", torch.randn(8))
        model.register_buffer("filter_bank", torch.ones(8))
        model.register_buffer("queued_jobs_mean", torch.zeros(1))
        return TorchLearner(model, [0], lambda _: model.queue_ptr.add_(2 + 2 * member), weight=20)

    history = simulate(make, members=2, rounds=2, sync_interval=1)
    assert history.final.keys() == {"weight", "bias", "filter_bank", "queued_jobs_mean"}
    assert [model.queue_ptr.item() for model in models] == [4, 8]


class PickledScale(nn.Linear):
    def get_extra_state(self):
        return torch.tensor([self.scale]).view(torch.uint8)

    def set_extra_state(self, state):
        self.scale = state.view(torch.float32).item()


def test_the_bytes_of_a_layers_extra_state_are_not_averaged():
    models = [PickledScale(2, 2) for _ in range(2)]
    models[0].scale, models[1].scale = 1.5, 3.0
    history = simulate(lambda member: TorchLearner(models[member], [0], lambda _: None, weight=20), members=2, rounds=2)
    assert history.final.keys() == {"weight", "bias"}
    assert [model.scale for model in models] == [1.5, 3.0]
