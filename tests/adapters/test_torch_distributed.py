"""Unsupported setups in distributed training. interop/acceptance/deploy/accept_ranks.py trains with real ranks."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from torch import distributed
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.testing._internal.distributed import fake_pg  # noqa: F401 - registers the backend

from swarmp2p import ConfigError, PrivacyBudget
from swarmp2p.adapters import torch_distributed
from swarmp2p.adapters.torch import SwarmCallback, save_initial_model
from swarmp2p.adapters.torch_learner import TorchLearner
from swarmp2p.adapters.torch_weights import TorchModel
from swarmp2p.ml.merge.tensors import read_schema


@pytest.fixture
def first_of_two_ranks(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make this process rank 0 of two, with PyTorch's own backend for tests that need no communication."""
    monkeypatch.setattr(torch_distributed, "RANK_ARRIVAL_TIMEOUT", 0.01)
    distributed.init_process_group("fake", store=distributed.HashStore(), rank=0, world_size=2)
    yield
    distributed.destroy_process_group()


pytestmark = pytest.mark.usefixtures("first_of_two_ranks")


def test_a_callback_on_rank_zero_only_is_refused_with_or_without_the_wrapper() -> None:
    wrapped = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2), init_sync=False)
    for model in (wrapped, wrapped.module):
        with pytest.raises(ConfigError, match=r"must create the SwarmCallback, but rank 1 did not.*if rank == 0"):
            SwarmCallback("swarm.toml", model, weight=1)
        with pytest.raises(ConfigError, match="2 processes"):
            TorchLearner(model, [], print, weight=1)


def test_differential_privacy_is_refused() -> None:
    with pytest.raises(ConfigError, match="Differential privacy is not supported in distributed training with 2"):
        SwarmCallback("swarm.toml", torch.nn.Linear(2, 2), weight=1, privacy=PrivacyBudget("patients", epsilon=1))


def test_one_rank_can_save_the_first_model_until_it_is_sharded(tmp_path: Path) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    save_initial_model(
        torch.nn.parallel.DistributedDataParallel(model, init_sync=False), tmp_path / "first", method="fedavg"
    )
    assert len(read_schema(tmp_path / "first").tensors) == 4
    fully_shard(model[1], mesh=init_device_mesh("cpu", (2,)))
    with pytest.raises(ConfigError, match=r"must call save_initial_model\(\) for a sharded model, but rank 1 did not"):
        save_initial_model(model, tmp_path / "sharded")


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({}, "sharded with FSDP is not supported here"),
        ({"allow_sharded": True, "method": "scaffold"}, "scaffold is not supported for a model that is sharded"),
        ({"allow_sharded": True, "keeps_buffers": True}, "privacy is not supported for a model that is sharded"),
    ],
)
def test_code_that_needs_whole_tensors_refuses_a_sharded_model(options, problem) -> None:
    model = fully_shard(torch.nn.Linear(2, 2), mesh=init_device_mesh("cpu", (2,)))
    with pytest.raises(ConfigError, match=problem):
        TorchModel(model, **options)


def test_trainable_parameters_under_activation_checkpointing_are_shared() -> None:
    model = torch.nn.Sequential(checkpoint_wrapper(torch.nn.Linear(2, 2)), torch.nn.Linear(2, 2))
    assert [*TorchModel(model, "trainable").get_weights()] == ["0.weight", "0.bias", "1.weight", "1.bias"]
