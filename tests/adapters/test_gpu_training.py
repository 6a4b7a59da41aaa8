"""DeepSpeed engines and datasets of GPU tensors, with stand-ins that need neither DeepSpeed nor a GPU."""

import sys
from types import SimpleNamespace

import pytest
import torch

from swarmp2p import ConfigError
from swarmp2p.adapters.torch_dp import fingerprint_dataset
from swarmp2p.adapters.torch_weights import TorchModel
from swarmp2p.ml.rng import IsolatedRng, seed_all


class DeepSpeedEngine(torch.nn.Sequential):
    pass


def test_a_model_that_deepspeed_trains_is_refused_however_it_is_passed(monkeypatch):
    monkeypatch.setitem(sys.modules, "deepspeed", SimpleNamespace(DeepSpeedEngine=DeepSpeedEngine))
    earlier = TorchModel(inner := torch.nn.Linear(2, 1))
    engine, weights = DeepSpeedEngine(inner), earlier.get_weights()
    for use in (lambda: TorchModel(engine), lambda: TorchModel(inner), lambda: earlier.set_weights(weights)):
        with pytest.raises(ConfigError, match="DeepSpeed are not supported"):
            use()
    TorchModel(torch.nn.Linear(2, 1)).set_weights(weights)


def test_dataset_fingerprints_depend_only_on_the_values():
    rows = torch.arange(6.0).reshape(3, 2)
    expected = fingerprint_dataset([(row.numpy(), 1) for row in rows])
    assert len(expected) == 3
    assert fingerprint_dataset([(row.bfloat16().requires_grad_(), 1) for row in rows]) == expected
    assert fingerprint_dataset([{"y": 1, "x": row} for row in rows]) == expected


def test_a_members_seed_reaches_gpus_that_have_not_been_used_yet(monkeypatch):
    seeds = []
    monkeypatch.setattr(torch.cuda, "manual_seed_all", lambda seed: seeds.append(("cuda", seed)))
    monkeypatch.setattr(torch.mps, "manual_seed", lambda seed: seeds.append(("mps", seed)))
    seed_all(7)
    assert set(seeds) == {("cuda", 7), ("mps", 7)}


def test_a_member_has_its_own_random_state_on_apples_gpu(monkeypatch):
    states = ["program"]
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: True)
    monkeypatch.setattr(torch.mps, "get_rng_state", lambda: states[-1])
    monkeypatch.setattr(torch.mps, "set_rng_state", states.append)
    monkeypatch.setattr(torch.mps, "manual_seed", states.append)
    rng = IsolatedRng(7)
    with rng.activate():
        states.append("member")
    with rng.activate():
        pass
    assert states == ["program", 7, "member", "program", "member", "program"]


def test_fingerprinting_a_dataset_keeps_the_seeds_of_the_gpus(monkeypatch):
    seeds = []
    monkeypatch.setattr(torch.cuda, "manual_seed_all", seeds.append)
    fingerprint_dataset(torch.ones(2, 1))
    assert not seeds
