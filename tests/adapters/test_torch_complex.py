"""A PyTorch model with complex parameters and buffers trains in a swarm, and its saved file loads into a new model."""

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from swarmp2p import AutoLearner, TorchLearner, load_weights, simulate
from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.ml.merge.method_tensors import CONTROL_VARIATE_SUFFIX
from swarmp2p.testing.memory_swarm import run_memory_swarm
from tests.cli.released_homes import ARCHIVES, run  # noqa: F401

TRUE_FILTER = torch.tensor([[1 + 2j, -1j], [0.5, 1 - 1j]])


class Filter(torch.nn.Module):
    def __init__(self, dtype=torch.complex64):
        super().__init__()
        self.taps = torch.nn.Parameter(torch.zeros(2, 2, dtype=dtype))
        self.gain = torch.nn.Parameter(torch.zeros(2, dtype=dtype))
        self.register_buffer("rotation", torch.tensor(1j, dtype=dtype))

    def forward(self, x):
        return x @ self.taps * self.rotation + self.gain


def make_learner(seed, dtype=torch.complex64, **options):
    model = Filter(dtype)
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    batches = list(torch.randn(4, 16, 2, dtype=dtype, generator=torch.Generator().manual_seed(seed)) + seed / 4)

    def step(x):
        optimizer.zero_grad()
        (model(x) - x @ TRUE_FILTER.to(dtype)).abs().square().mean().backward()
        optimizer.step()

    return TorchLearner(model, batches, step, weight=64, optimizer=optimizer, **options)


def require_true_filter(weights, dtype=torch.complex64):
    model = Filter(dtype)
    model.load_state_dict({name: each for name, each in weights.items() if not name.endswith(CONTROL_VARIATE_SUFFIX)})
    torch.testing.assert_close(model.taps * model.rotation, TRUE_FILTER.to(dtype), atol=0.1, rtol=0)


def test_the_export_of_a_swarm_loads_into_a_new_model_and_starts_another_swarm(tmp_path, run):  # noqa: F811
    run_memory_swarm({"north": make_learner(0), "south": make_learner(1)}, folder=tmp_path, rounds=6, sync_interval=30)
    require_true_filter(load_weights(tmp_path / "north"))
    file = tmp_path / "model.safetensors"
    run("export", "--home", tmp_path / "north", "--latest", "--out", file)
    require_true_filter(load_file(file))
    require_true_filter(load_weights(file))
    run_memory_swarm({"east": make_learner(2)}, folder=tmp_path / "next", rounds=1, sync_interval=1, initial_model=file)
    require_true_filter(load_weights(tmp_path / "next/east"))


@pytest.mark.parametrize(
    ("dtype", "options"),
    [
        (torch.complex64, {}),
        (torch.complex64, {"method": "scaffold"}),
        (torch.complex64, {"method": "ditto"}),
        (torch.complex128, {"method": "fedprox"}),
    ],
)
def test_a_simulations_saved_model_loads_into_a_new_model(tmp_path, dtype, options):
    history = simulate(
        lambda part: make_learner(part[0], dtype, **options), [0, 1] * 64, members=2, rounds=6, sync_interval=30
    )
    history.save(file := tmp_path / "model.safetensors")
    require_true_filter(load_weights(file, shared_only=True), dtype)
    if dtype is torch.complex64:
        require_true_filter(load_file(file))
    again = simulate(
        lambda: make_learner(0, dtype, **options), members=1, rounds=1, sync_interval=1, initial_model=file
    )
    require_true_filter(again.final, dtype)


def test_a_custom_learner_with_complex_arrays_trains_with_auto():
    class Approach:
        weight = 64
        values = np.zeros(2, np.complex64)

        def train(self, interval):
            self.values = self.values + np.float32(0.5) * (TRUE_FILTER[0].numpy() - self.values)

        def evaluate(self):
            return None

        def get_weights(self):
            return {"values": self.values}

        def set_weights(self, weights):
            self.values = weights["values"].copy()

    history = simulate(lambda: AutoLearner(Approach()), members=2, rounds=20, sync_interval=1)
    np.testing.assert_allclose(history.final["values"], TRUE_FILTER[0].numpy(), atol=0.1)


def test_a_stored_model_keeps_its_complex_tensors():
    weights = load_weights(ARCHIVES / "descriptions/complex-1.safetensors")
    torch.testing.assert_close(weights["taps"], TRUE_FILTER)


def test_a_dtype_without_a_mean_is_refused_with_the_share_that_leaves_it_out():
    model = torch.nn.Linear(1, 1)
    model.register_buffer("scale", torch.zeros(2, dtype=torch.float8_e4m3fn))
    with pytest.raises(SchemaMismatch, match="float8") as caught:
        TorchLearner(model, [], print, weight=10)
    assert 'share=["!scale"]' in caught.value.hint
    assert "scale" not in TorchLearner(model, [], print, weight=10, share=["!scale"]).get_weights()
