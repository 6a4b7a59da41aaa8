"""`TorchLearner`, which combines a module, its batches and a step function."""

from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

from swarmp2p import BlockingSwarmPeer, PrivacyBudget, simulate
from swarmp2p.adapters.torch_learner import TorchLearner
from swarmp2p.core.errors import ConfigError
from swarmp2p.simulation import by_label
from swarmp2p.testing.local_swarm import local_swarm


def make_learner(x: torch.Tensor, y: torch.Tensor) -> TorchLearner:
    """Return a learner for three classes, with batch normalization and dropout."""
    model = torch.nn.Sequential(
        torch.nn.Linear(6, 16), torch.nn.BatchNorm1d(16), torch.nn.ReLU(), torch.nn.Dropout(0.1), torch.nn.Linear(16, 3)
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def step(x: torch.Tensor, y: torch.Tensor) -> None:
        assert model.training
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()

    def accuracy() -> float:
        assert not model.training
        return float((model(x).argmax(1) == y).float().mean())

    loader = DataLoader(TensorDataset(x, y), batch_size=8, shuffle=True, drop_last=True)
    return TorchLearner(model, loader, step, evaluate=accuracy)


def test_simulation_learns_and_is_identical_with_one_or_two_processes() -> None:
    chance = torch.Generator().manual_seed(0)
    y = torch.randint(3, (300,), generator=chance)
    x = torch.eye(3, 6)[y] + 0.3 * torch.randn(300, 6, generator=chance)
    settings: dict[str, Any] = {"members": 4, "rounds": 5, "partition": by_label(0.5), "rule": "fedavgm;momentum=0.5"}
    history, again = (
        simulate(make_learner, (x, y), metric="accuracy", **settings, processes=processes) for processes in (1, 2)
    )
    assert history.metric is not None
    assert history.metric > 0.9
    assert float(history.final["1.running_var"].min()) > 0  # The initial model marks buffers as non-trainable.
    assert int(history.final["1.num_batches_tracked"]) == 5 * 20
    assert torch.get_num_threads() == 1
    assert [each.merged for each in history.rounds] == [each.merged for each in again.rounds]


def simulate_after_threads() -> list[list[str]]:
    """Like `processes=2` on a machine with a GPU, in a notebook that has trained before."""

    def nested(depth: int, x: torch.Tensor) -> torch.Tensor:
        return checkpoint(nested, depth - 1, x, use_reentrant=True) if depth else x * 2

    nested(70, torch.ones(1, requires_grad=True)).backward()  # This depth makes autograd start another thread.
    data = torch.randn(60, 6, generator=torch.Generator().manual_seed(0)), torch.arange(60) % 3
    histories = (
        simulate(make_learner, data, members=2, rounds=2, processes=processes, metric="accuracy")
        for processes in (1, 2)
    )
    return [[str(each.merged) for each in history.rounds] for history in histories]


def test_multiprocess_simulation_works_after_autograd_has_started_threads() -> None:
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        history, again = pool.submit(simulate_after_threads).result()
    assert len(history) == 2
    assert history == again


def test_custom_evaluation_does_not_affect_training() -> None:
    """It must change neither the running statistics nor the random numbers of dropout."""
    x, y = torch.randn(60, 6, generator=torch.Generator().manual_seed(0)), torch.arange(60) % 3

    def judge(learner: TorchLearner) -> float:
        assert not learner.model.training
        return float(learner.model(x + torch.randn(60, 6)).mean())

    judged, plain = (
        simulate(make_learner, (x, y), members=2, rounds=3, evaluate=each, metric="accuracy") for each in (judge, None)
    )
    assert [each.merged for each in judged.rounds] == [each.merged for each in plain.rounds]


def test_batches_are_passed_unchanged_and_evaluation_disables_gradients() -> None:
    model, seen = torch.nn.Linear(1, 1), []
    learner = TorchLearner(
        model, [torch.zeros(1), {"x": 1}], seen.append, evaluate=torch.is_grad_enabled, weight=3, share="weight"
    )
    learner.train(3)
    assert seen == [torch.zeros(1), {"x": 1}, torch.zeros(1)]
    assert learner.evaluate() is False
    assert model.training
    assert list(learner.get_weights()) == ["weight"]
    assert learner.weight == 3


def test_unknown_length_exhausted_data_and_non_callable_evaluate_are_rejected() -> None:
    model = torch.nn.Linear(1, 1)
    with pytest.raises(ConfigError, match="Cannot determine the number of training samples"):
        TorchLearner(model, [1], print)
    with pytest.raises(ConfigError, match="The training data yielded no batches"):
        TorchLearner(model, iter([1]), print, weight=1).train(2)
    with pytest.raises(
        ConfigError, match=r"`evaluate` must be callable, but got 0\.8\. Pass the function itself, without parentheses"
    ):
        TorchLearner(model, [1], print, weight=1, evaluate=0.8)  # type: ignore[arg-type]


def private_learner(folder: Path) -> TorchLearner:
    model, x = torch.nn.Linear(2, 1), torch.randn(60, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def step(x: torch.Tensor) -> None:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()

    budget = PrivacyBudget("ward-3", epsilon=3, steps=6, folder=folder)
    return TorchLearner(model, DataLoader(TensorDataset(x), batch_size=10), step, privacy=budget, optimizer=optimizer)


def test_restart_without_the_privacy_ledger_is_rejected(tmp_path: Path, chain_url: str) -> None:
    """This happens in a container without a volume."""
    first = {"weight": torch.zeros(1, 2), "bias": torch.zeros(1)}
    with local_swarm(first, ["a"], rounds=6, sync_interval=2, epsilon=3, folder=tmp_path, rpc=chain_url) as swarm:

        def run_learner(rounds: int) -> None:
            learner = private_learner(tmp_path)
            with BlockingSwarmPeer.open(swarm.manifest, learner=learner, weight=60, **swarm.options("a")) as peer:
                for _ in zip(range(rounds), peer.rounds(), strict=False):
                    pass

        run_learner(1)
        run_learner(1)
        (tmp_path / "ward-3.jsonl").unlink()
        with pytest.raises(ConfigError, match=r"the privacy ledgers in .* record the privacy cost of only 0"):
            run_learner(1)


def test_the_weight_grows_with_the_dataset_and_evaluate_may_take_the_model() -> None:
    rows = [torch.zeros(1)] * 3
    loader = torch.utils.data.DataLoader(rows)
    learner = TorchLearner(torch.nn.Linear(1, 7), loader, print, evaluate=lambda model: model.out_features)
    rows.append(torch.ones(1))
    assert learner.weight == 4
    assert learner.evaluate() == 7
