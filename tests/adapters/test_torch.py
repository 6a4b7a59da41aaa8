"""PyTorch's `SwarmCallback` and `save_initial_model`."""

import threading
from pathlib import Path

import pytest
import torch

from swarmp2p import ConfigError, SwarmCallback
from swarmp2p.adapters.torch import save_initial_model
from swarmp2p.ml.merge.buffers import non_trainable_tensor_names
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm

pytestmark = [  # py-libp2p leaves sockets and streams of a closed host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


def model() -> torch.nn.Module:
    """Return a model whose first layer is in evaluation mode while the rest trains."""
    whole = torch.nn.Sequential(torch.nn.BatchNorm1d(2), torch.nn.Dropout(0.5), torch.nn.Linear(2, 1))
    whole[0].eval()
    return whole


def run_learner(swarm: LocalSwarm, name: str, modes: list[list[bool]]) -> None:
    mine = model()
    evaluated = 0

    def evaluate() -> float:
        nonlocal evaluated
        mine.eval()
        evaluated += 1
        return float("nan") if evaluated == 1 else 0.5

    with SwarmCallback(swarm.manifest, mine, evaluate=evaluate, weight=1, **swarm.options(name)) as callback:
        while not callback.stopped:
            callback.on_batch_end()
            modes.append([module.training for module in mine.modules()])
    assert evaluated


def test_training_mode_of_each_module_is_restored_after_evaluation(tmp_path: Path, chain_url: str) -> None:
    """This includes an evaluation that returns NaN, as with data of only one class."""
    modes: list[list[bool]] = []
    with local_swarm(
        model().state_dict(), ["alice", "bob"], rounds=3, folder=tmp_path, rpc=chain_url, metric="accuracy"
    ) as swarm:
        bob = threading.Thread(target=run_learner, args=(swarm, "bob", modes))
        bob.start()
        run_learner(swarm, "alice", modes)
        bob.join()
    assert modes
    assert all(each == [True, False, True, True] for each in modes)


def test_on_batch_end_returns_true_after_a_merge(
    tmp_path: Path, chain_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "swarmp2p.peer.round.interval.LONG_TRAINING_INTERVAL_SECONDS", 0.0
    )  # the first interval is trained in two parts
    said: list[bool] = []
    weights = model().state_dict()
    with (
        local_swarm(weights, ["alice"], rounds=2, sync_interval=3, folder=tmp_path, rpc=chain_url) as swarm,
        SwarmCallback(swarm.manifest, model(), weight=1, **swarm.options("alice")) as callback,
    ):
        while not callback.stopped:
            said.append(callback.on_batch_end())
    assert said == [False, False, True] * 2


def test_save_to_a_missing_directory_names_the_directory(tmp_path: Path, chain_url: str) -> None:
    with (
        local_swarm(model().state_dict(), ["alice"], folder=tmp_path, rpc=chain_url) as swarm,
        SwarmCallback(swarm.manifest, model(), weight=1, **swarm.options("alice")) as callback,
    ):
        for name in ("m.pt", "m.safetensors"):
            with pytest.raises(
                ConfigError,
                match=rf"Cannot write to .*{name}: the directory .*models does not exist\. Create the directory",
            ):
                callback.save(tmp_path / "models" / name, "head")
            assert callback.save(tmp_path / name, "head").is_file()


def test_initial_model_marks_persistent_buffers_as_non_trainable(tmp_path: Path) -> None:
    net = model()
    net.register_buffer("mask", torch.zeros(2), persistent=False)
    save_initial_model(net, str(tmp_path / "first"), method="fedavg")
    schema = read_schema(tmp_path / "first")
    assert non_trainable_tensor_names(schema) == {"0.running_mean", "0.running_var", "0.num_batches_tracked"}
    assert set(schema.by_name()) == set(net.state_dict())
