"""Which tensors of a module are shared, and whether training matches a NumPy reference."""

import copy
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from swarmp2p import BlockingSwarmPeer, ConfigError, SchemaMismatch, SwarmCallback
from swarmp2p.adapters.numpy import NumpyLearner
from swarmp2p.adapters.torch import save_initial_model
from swarmp2p.adapters.torch_learner import TorchLearner
from swarmp2p.adapters.torch_weights import TorchModel
from swarmp2p.ml.merge.tensors import read_schema, read_weights, require_weights_match_schema, write_weights
from swarmp2p.simulation import simulate
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm

RATE, BATCHES, NAMES = 0.1, 20, ("alice", "bob", "carol")
STATISTICS = {"1.running_mean", "1.running_var", "1.num_batches_tracked"}


def network() -> torch.nn.Sequential:
    net = torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 1))
    net[0].requires_grad_(False)
    return net


def test_different_frozen_base_model_is_refused(tmp_path: Path) -> None:
    """A base passes if only the precision differs, or if the values cannot be compared."""
    net, kept = network(), torch.nn.Parameter(torch.linspace(-2, 1, 6).reshape(3, 2) / 3, requires_grad=False)
    net[0].weight = kept
    save_initial_model(net, tmp_path / "first.safetensors", share="trainable", method="fedavg")
    schema = read_schema(tmp_path / "first.safetensors")
    for weight in (kept.half(), kept.bfloat16(), kept.to(torch.float8_e5m2), kept.char(), kept.to("meta")):
        net[0].weight = torch.nn.Parameter(weight, requires_grad=False)
        require_weights_match_schema(schema, TorchModel(net, "trainable").get_weights())
    net[0].weight = torch.nn.Parameter(-kept, requires_grad=False)
    with pytest.raises(SchemaMismatch, match="load the same checkpoint"):
        require_weights_match_schema(schema, TorchModel(net, "trainable").get_weights())
    require_weights_match_schema(schema, TorchModel(net, "!0.*").get_weights())  # The hint for a personal layer.


@pytest.mark.parametrize(
    ("share", "travel"),
    [
        ("trainable", {"1.weight", "1.bias", "2.weight", "2.bias", *STATISTICS}),
        ("2.*", {"2.weight", "2.bias"}),
        (["!1.*", "1.bias"], {"0.weight", "0.bias", "1.bias", "2.weight", "2.bias"}),
        (lambda name: name.endswith("weight"), {"0.weight", "1.weight", "2.weight"}),
    ],
)
def test_only_tensors_selected_by_share_are_read_and_written(share: Any, travel: set[str], tmp_path: Path) -> None:
    net = network()
    before = copy.deepcopy(net.state_dict())
    save_initial_model(net, tmp_path / "first", share, method="fedavg")
    model = TorchModel(net, share)
    assert set(read_weights(tmp_path / "first")) == set(model.get_weights()) == travel
    model.set_weights({name: value + 1 for name, value in model.get_weights().items()})
    changed = {name for name, value in net.state_dict().items() if not torch.equal(value, before[name])}
    assert changed == travel
    with pytest.raises(
        SchemaMismatch,
        match=r"shares the tensor \S+, but the swarm's model does not contain it\. Use the same model, `share`",
    ):
        model.set_weights({"other": torch.zeros(1)})


@pytest.mark.parametrize(
    "wrap", [torch.nn.DataParallel, torch.compile, lambda net: torch.compile(torch.nn.DataParallel(net))]
)
def test_wrapped_model_has_the_tensor_names_of_the_unwrapped_model(
    wrap: Callable[[torch.nn.Module], torch.nn.Module],
) -> None:
    net = network()
    model = TorchModel(wrap(net))
    assert set(model.get_weights()) == set(net.state_dict())
    model.set_weights({name: torch.ones_like(value) for name, value in model.get_weights().items()})
    assert all((value == 1).all() for value in net.state_dict().values())
    partly = torch.nn.Sequential(torch.compile(network()), torch.nn.Linear(1, 1))
    assert "0.1.running_mean" in TorchModel(partly).get_weights()


def test_share_pattern_that_matches_no_tensor_is_rejected() -> None:
    with pytest.raises(
        ConfigError,
        match=r"share='head\.\*' selects none of the model's tensors .* tensor name\. The model's tensors "
        r"include 0\.weight, 0\.bias, 1\.weight",
    ):
        TorchModel(network(), "head.*")


def samples(member: int) -> tuple[Any, Any]:
    x = np.random.default_rng(member).standard_normal((BATCHES, 8, 3))
    return x, x @ np.array([1.0, -2.0, 0.5]) + member


def with_torch(swarm: LocalSwarm, name: str, member: int) -> Any:
    x, y = map(torch.from_numpy, samples(member))
    model = torch.nn.Linear(3, 1, dtype=torch.float64)
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    with SwarmCallback(swarm.manifest, model, weight=10 * (member + 1), **swarm.options(name)) as callback:
        for inputs, targets in zip(x, y, strict=True):
            optimizer.zero_grad()
            torch.nn.functional.mse_loss(model(inputs)[:, 0], targets).backward()
            optimizer.step()
            callback.on_batch_end()
        assert callback.stopped
    return {name: value.numpy() for name, value in model.state_dict().items()}


def with_numpy(swarm: LocalSwarm, name: str, member: int) -> Any:
    batches = zip(*samples(member), strict=True)

    def step(weights: Any) -> None:
        x, y = next(batches)
        off = 2 * (x @ weights["weight"][0] + weights["bias"] - y) / len(y)
        weights["weight"] -= RATE * (off @ x)
        weights["bias"] -= RATE * off.sum()

    learner = NumpyLearner({"weight": np.zeros((1, 3)), "bias": np.zeros(1)}, step)
    with BlockingSwarmPeer.open(
        swarm.manifest, learner=learner, weight=10 * (member + 1), **swarm.options(name)
    ) as peer:
        peer.run()
    return learner.get_weights()


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # py-libp2p leaves sockets to the garbage collector
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_torch_swarm_matches_the_numpy_reference(tmp_path: Path, chain_url: str) -> None:
    ends: list[dict[str, Any]] = []
    for train in (with_torch, with_numpy):
        first, end = {"weight": np.zeros((1, 3)), "bias": np.zeros(1)}, {}
        folder = tmp_path / train.__name__
        with local_swarm(
            first, NAMES, rounds=4, sync_interval=5, folder=folder, rpc=chain_url, min_updates=len(NAMES)
        ) as swarm:

            def run(name: str, train: Any = train, end: Any = end, swarm: LocalSwarm = swarm) -> None:
                end[name] = train(swarm, name, NAMES.index(name))

            threads = [threading.Thread(target=run, args=(name,)) for name in NAMES]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
        for name in NAMES[1:]:
            assert all((end[name][tensor] == value).all() for tensor, value in end["alice"].items())
        ends.append(end["alice"])
    ours, theirs = ends
    assert np.abs(ours["weight"]).min() > 0.1
    for tensor, value in ours.items():
        np.testing.assert_allclose(value, theirs[tensor], rtol=1e-12)


def fine_tuner(x: torch.Tensor) -> TorchLearner:
    """Return a learner that trains only the last layer, in the usual training mode."""
    torch.manual_seed(0)
    net = network()
    net[1].requires_grad_(False)
    optimizer = torch.optim.SGD(net[2].parameters(), RATE)

    def step(batch: torch.Tensor) -> None:
        optimizer.zero_grad()
        (net(batch) - 1).square().mean().backward()
        optimizer.step()

    return TorchLearner(
        net, [x], step, weight=len(x), evaluate=lambda: net(SHIFTED).mean(), share="trainable", send_small_groups=True
    )


SHIFTED = torch.linspace(5, 9, 40).reshape(20, 2)


def test_saved_trainable_weights_reproduce_the_reported_metric() -> None:
    history = simulate(fine_tuner, SHIFTED, members=2, rounds=2, sync_interval=5, metric="accuracy")
    fresh = fine_tuner(SHIFTED)
    fresh.model.load_state_dict(history.final, strict=False)
    assert float(fresh.evaluate()) == pytest.approx(history.metric)


@pytest.mark.parametrize("rule", ["weighted_mean", "weighted_mean;wire=int8", "weighted_mean;wire=masked"])
def test_a_swarm_founded_without_statistics_keeps_its_schema(rule: str, caplog: pytest.LogCaptureFixture) -> None:
    first = {name: value for name, value in fine_tuner(SHIFTED).get_weights().items() if name not in STATISTICS}
    history = simulate(
        fine_tuner, SHIFTED, members=3, rounds=2, sync_interval=2, initial_model=first, rule=rule, metric="accuracy"
    )
    assert history.final.keys() == {"2.weight", "2.bias"}
    assert not torch.equal(history.final["2.bias"], first["2.bias"])
    assert sum("does not include the running statistics" in message for message in caplog.messages) == 3


def test_statistics_stay_optional_in_the_file_of_a_training_script(tmp_path: Path) -> None:
    weights = fine_tuner(SHIFTED).get_weights()
    swarm = write_weights({name: weights[name] for name in ("2.weight", "2.bias")}, tmp_path / "first")
    write_weights(weights, tmp_path / "given")
    require_weights_match_schema(swarm, tmp_path / "given")
    write_weights(tmp_path / "given", tmp_path / "update", swarm)
    assert (tmp_path / "update").read_bytes() == (tmp_path / "first").read_bytes()
    with pytest.raises(SchemaMismatch, match="The local model does not match the swarm's model"):
        require_weights_match_schema(
            write_weights({"2.bias": weights["2.bias"]}, tmp_path / "other"), tmp_path / "given"
        )
