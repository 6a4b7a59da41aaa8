"""Spectral normalization, whose vectors are derived from the merged weights."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.nn.utils import parametrizations

from swarmp2p import TorchLearner, simulate
from swarmp2p.adapters.torch import refresh_spectral_norm
from swarmp2p.adapters.torch_weights import TorchModel

Normalize = Callable[[nn.Module], nn.Module]
each_api = pytest.mark.parametrize("normalize", [parametrizations.spectral_norm, nn.utils.spectral_norm])


@pytest.fixture(autouse=True)
def fixed_seed() -> None:
    torch.manual_seed(0)


def norm_of(model: nn.Module) -> float:
    """Return the spectral norm of the matrix that a model with four inputs and no bias applies in evaluation mode."""
    with torch.no_grad():
        return float(torch.linalg.matrix_norm(model.eval()(torch.eye(4)), 2))


def network(normalize: Normalize) -> nn.Module:
    return nn.Sequential(normalize(nn.Linear(4, 6, bias=False)))


@each_api
@pytest.mark.parametrize("share", [None, "trainable"])
def test_merged_models_are_normalized_and_a_saved_one_can_be_refreshed(
    normalize: Normalize, share: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    def make(member: int) -> TorchLearner:
        model = network(normalize)
        optimizer = torch.optim.Adam(model.parameters(), 0.1)

        def step(target: torch.Tensor) -> None:
            optimizer.zero_grad()
            nn.functional.mse_loss(model(torch.eye(4)), target).backward()
            optimizer.step()

        return TorchLearner(model, [torch.randn(4, 6)], step, weight=1, share=share, evaluate=norm_of)

    history = simulate(make, members=3, rounds=3, sync_interval=10, metric="accuracy")
    assert [each.metric for each in history.rounds] == pytest.approx([1, 1, 1], abs=0.01)
    warnings = [record.getMessage() for record in caplog.records if "adapters" in record.name]
    assert ["refresh_spectral_norm" in warning for warning in warnings] == [True] * 3
    (loaded := network(normalize)).load_state_dict(history.final, strict=False)
    refresh_spectral_norm(loaded)
    assert norm_of(loaded) == pytest.approx(1, abs=0.01)


@each_api
def test_members_submit_the_same_vectors_so_that_their_average_is_a_unit_vector(normalize: Normalize) -> None:
    merged, updates = TorchModel(network(normalize)).get_weights(), []
    for _ in range(2):
        adapter = TorchModel(model := network(normalize))
        adapter.set_weights(merged)
        nn.init.normal_(next(model.parameters()))
        model(torch.eye(4))
        updates.append(adapter.get_weights())
    for name, _ in model.named_buffers():
        assert float(((updates[0][name] + updates[1][name]) / 2).norm()) == pytest.approx(1)


@each_api
@pytest.mark.parametrize("wrap", [lambda layer: layer, checkpoint_wrapper])
def test_vectors_that_cancel_out_are_replaced_in_the_model_and_in_its_state_dict(
    normalize: Normalize, wrap: Any
) -> None:
    adapter = TorchModel(model := nn.Sequential(wrap(network(normalize)[0])))  # type: ignore[index]
    merged = {name: value * (value.ndim > 1) for name, value in TorchModel(network(normalize)).get_weights().items()}
    (saved := network(normalize)).load_state_dict(adapter.whole(merged))
    random_state = torch.get_rng_state()
    with torch.autocast("cpu"):
        adapter.set_weights(merged)
    assert torch.equal(torch.get_rng_state(), random_state)
    assert [norm_of(model), norm_of(saved)] == pytest.approx([1, 1], abs=1e-4)


@each_api
def test_a_frozen_layer_keeps_its_pretrained_estimate(normalize: Normalize, caplog: pytest.LogCaptureFixture) -> None:
    model = nn.Sequential(network(normalize).requires_grad_(False), nn.Linear(6, 1)).eval()
    adapter, before = TorchModel(model), model(torch.eye(4))
    adapter.set_weights(adapter.get_weights())
    assert torch.equal(model(torch.eye(4)), before)
    assert not caplog.records


def test_chained_transposed_and_one_dimensional_parametrizations(caplog: pytest.LogCaptureFixture) -> None:
    chained = parametrizations.spectral_norm(parametrizations.weight_norm(nn.Linear(4, 6)))
    transposed = parametrizations.spectral_norm(nn.ConvTranspose1d(3, 5, 2))
    adapter = TorchModel(model := nn.ModuleList([chained, transposed, parametrizations.spectral_norm(nn.LayerNorm(3))]))
    adapter.set_weights({name: torch.randn_like(value) for name, value in adapter.get_weights().items()})
    assert all(layer.training for layer in model.modules())
    model.eval()
    for matrix in (chained.weight, transposed.weight.transpose(0, 1).flatten(1)):
        assert torch.linalg.matrix_norm(matrix, 2).item() == pytest.approx(1, abs=1e-3)
