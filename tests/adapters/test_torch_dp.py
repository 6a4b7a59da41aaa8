"""Differentially private training in PyTorch: DP-SGD steps, unsupported models and exhausted budgets."""

import json
import re
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from click.testing import CliRunner
from opacus.layers import DPLSTM
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler

from swarmp2p import BlockingSwarmPeer, ConfigError, PrivacyBudget, SwarmCallback, SwarmLightningCallback, simulate
from swarmp2p.adapters import torch_dp
from swarmp2p.adapters.loop_learner import TrainingThreadProxyLearner
from swarmp2p.adapters.torch_dp import DifferentialPrivacyHooks, make_poisson_loader, require_dp_compatible
from swarmp2p.adapters.torch_learner import TorchLearner
from swarmp2p.adapters.torch_weights import TorchModel
from swarmp2p.cli import cli
from swarmp2p.ml.privacy.secure_rng import SecureRng
from swarmp2p.peer.learner import PartialTrainingResult
from swarmp2p.peer.training.agreed_epsilon import require_private_learner, warn_of_unnamed_budget
from swarmp2p.peer.training.learner_capabilities import TrainingPlan
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm
from swarmp2p.testing.memory_swarm import open_memory_swarm, run_all

pytestmark = [  # py-libp2p leaves sockets and streams of a closed host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

KEY = bytes(32)
NOISE, CLIP, SIZE = 0.5, 0.1, 4


def network() -> torch.nn.Sequential:
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.Tanh(), torch.nn.Linear(3, 1))


def private(
    model: torch.nn.Module, optimizer: torch.optim.Optimizer, may_step: bool = True
) -> DifferentialPrivacyHooks:
    """Install the hooks with a fixed random key, and draw one batch."""
    data, budget = (
        DataLoader(torch.zeros(2 * SIZE, 2), batch_size=SIZE),
        PrivacyBudget(None, 1e6, noise_multiplier=NOISE, max_grad_norm=CLIP),
    )
    with patch.object(torch_dp, "SecureRng", lambda: SecureRng(KEY)):
        training = DifferentialPrivacyHooks(budget, model, optimizer, data, due=lambda: int(may_step))
    next(iter(training.data))
    return training


def test_step_clips_each_example_and_adds_noise() -> None:
    x = torch.arange(10.0).view(5, 2)
    model, expected = network(), [torch.zeros_like(each) for each in network().parameters()]
    for example in x:
        gradient = torch.autograd.grad(model(example).square().mean(), list(model.parameters()))
        length = torch.cat([each.flatten() for each in gradient]).norm()
        for total, part in zip(expected, gradient, strict=True):
            total += part * min(1.0, CLIP / float(length))
    chance = SecureRng(KEY)
    chance.uniform(2 * SIZE)
    for total in expected:
        noise = torch.special.ndtri(torch.from_numpy(chance.uniform(total.numel()))).view_as(total)
        total += NOISE * CLIP * noise
    before = [each.detach().clone() for each in model.parameters()]
    steps = private(model, optimizer := torch.optim.SGD(model.parameters(), lr=1.0))
    model(x).square().mean().backward()
    optimizer.step()
    for now, old, total in zip(model.parameters(), before, expected, strict=True):
        torch.testing.assert_close(old - now, total / SIZE)
    steps.close()
    assert list(model.state_dict()) == list(network().state_dict())
    private(model, optimizer, may_step=False)  # a second training of the same model
    before = [each.detach().clone() for each in model.parameters()]
    model(x).square().mean().backward()
    optimizer.step()
    assert all(torch.equal(now, old) for now, old in zip(model.parameters(), before, strict=True))
    model(x).mean()
    model(x).square().mean().backward()
    with pytest.raises(
        ConfigError,
        match=r"gradients enabled but no backward pass, which is not supported with differential privacy\. "
        r"Wrap evaluation and other inference code in `with torch\.no_grad",
    ):
        optimizer.step()
    with pytest.raises(ConfigError, match=r"optimizer\.step\(closure\) is not supported with differential privacy"):
        optimizer.step(lambda: 0.0)


def test_poisson_sampling_is_independent_and_allows_empty_batches() -> None:
    x = torch.arange(10.0).view(10, 1)
    data, sampler = make_poisson_loader(DataLoader(TensorDataset(x, x), batch_size=2, shuffle=True), SecureRng(KEY))
    batches = [inputs for _ in range(400) for inputs, _ in data]
    assert len(data) == 5
    assert sampler.rate == 0.2
    drawn = torch.cat(batches).flatten().long().bincount()
    assert float((drawn / len(batches) - 0.2).abs().max()) < 0.03
    sizes = torch.tensor([len(each) for each in batches]).bincount() / len(batches)
    assert float(sizes[0]) == pytest.approx(0.8**10, abs=0.02)
    model = torch.nn.Linear(1, 1)
    private(model, optimizer := torch.optim.SGD(model.parameters(), lr=0.1))
    torch.nn.functional.mse_loss(model(x[:0]), x[:0]).backward()
    optimizer.step()
    assert all(bool(each.isfinite().all()) for each in model.parameters())


def frozen(module: torch.nn.Module) -> torch.nn.Module:
    return module.requires_grad_(False)


@pytest.mark.parametrize(
    ("part", "said"),
    [
        (
            torch.nn.BatchNorm1d(4),
            r"1 is a BatchNorm1d layer, which is incompatible with differential privacy\. "
            r"Replace it with GroupNorm\(4, 4,.*\) at every site",
        ),
        (frozen(torch.nn.BatchNorm1d(4)), "1 is a BatchNorm1d"),
        (torch.nn.BatchNorm1d(4, affine=False), "1 is a BatchNorm1d"),
        (torch.nn.InstanceNorm1d(4, affine=True, track_running_stats=True), "track_running_stats=False"),
        (torch.nn.LSTM(4, 4), r"Replace it with opacus\.layers\.DPLSTM \(which takes"),
        (torch.nn.MultiheadAttention(4, 1), r"Replace it with opacus\.layers\.DPMultiheadAttention"),
    ],
)
def test_layers_incompatible_with_dp_are_rejected(part: torch.nn.Module, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        require_dp_compatible(torch.nn.Sequential(torch.nn.Linear(2, 4), part))


def test_dplstm_has_the_same_state_dict_layout_as_lstm() -> None:
    ours, theirs = DPLSTM(4, 4).state_dict(), torch.nn.LSTM(4, 4).state_dict()
    assert {name: value.shape for name, value in ours.items()} == {name: value.shape for name, value in theirs.items()}


def test_wrappers_optimizers_and_samplers_incompatible_with_dp_are_rejected() -> None:
    model, x = network(), torch.zeros(4, 2)
    with pytest.raises(
        ConfigError, match="per-example gradients, which cannot be computed through a DataParallel wrapper"
    ):
        require_dp_compatible(torch.nn.DataParallel(model))
    with pytest.raises(
        ConfigError,
        match=r"all trainable parameters, but 0\.weight is missing\. Add the parameter to the optimizer, or freeze it",
    ):
        private(model, torch.optim.SGD(model[2].parameters()))
    outside = torch.nn.Parameter(torch.zeros(1))
    with pytest.raises(ConfigError, match="The optimizer has parameters that do not belong to the model"):
        private(model, torch.optim.SGD([*model.parameters(), outside]))
    for data in (DataLoader(x, sampler=WeightedRandomSampler([1.0] * 4, 4)), DataLoader(x, batch_size=None), [x]):
        with pytest.raises(ConfigError, match="Differential privacy requires uniform sampling"):
            make_poisson_loader(data, SecureRng())  # type: ignore[arg-type]


def network_with_buffer() -> torch.nn.Module:
    """Return a model with a buffer that the script derives from the training data."""
    model = network()
    model.append(torch.nn.Identity())
    model[3].register_buffer("seen", torch.zeros(1))
    return model


class Member:
    """Trains with a privacy budget until the swarm stops."""

    def __init__(self, swarm: LocalSwarm, name: str, **budget: Any) -> None:
        self.model, self.steps = network_with_buffer(), 0
        self._options = swarm.options(name) | {"weight": 8, "evaluate": lambda: self.model(torch.ones(1, 2)).sum()}
        self._swarm = swarm
        self._budget = PrivacyBudget(name, folder=swarm.folder / "ledgers", noise_multiplier=1.0, **budget)
        self.thread = threading.Thread(target=self._run)
        self.thread.start()

    def _run(self) -> None:
        x = torch.ones(8, 2)
        optimizer = torch.optim.Adam(self.model.parameters(), lr=0.1)
        data = DataLoader(TensorDataset(x, x[:, :1]), batch_size=4, shuffle=True)
        with SwarmCallback(self._swarm.manifest, self.model, privacy=self._budget, **self._options) as self.callback:
            data = self.callback.make_private(optimizer, data)
            while not self.callback.stopped:
                for inputs, targets in data:
                    before = self.model[0].weight.detach().clone()
                    self.model[3].seen += 1
                    optimizer.zero_grad()
                    torch.nn.functional.mse_loss(self.model(inputs), targets).backward()
                    optimizer.step()
                    self.steps += not torch.equal(before, self.model[0].weight)
                    self.callback.on_batch_end()
                    if self.callback.stopped:
                        break


def test_member_keeps_merging_after_its_budget_is_spent(tmp_path, chain_url, caplog):
    first = network_with_buffer().state_dict()
    with local_swarm(
        first, ["alice", "bob"], rounds=4, sync_interval=5, folder=tmp_path, rpc=chain_url, metric="accuracy"
    ) as swarm:
        alice, bob = Member(swarm, "alice", epsilon=6.0), Member(swarm, "bob", epsilon=100.0)
        for member in (alice, bob):
            member.thread.join()
            assert [each.included for each in member.callback.history] == [2] * 4
            assert member.callback.result is not None
            assert member.callback.result.reason == "max_rounds"
        assert bob.steps == 20
        assert 0 < alice.steps < 20
        assert "is exhausted" in caplog.text
        assert "keep the training loop running" not in caplog.text
        assert all(torch.equal(value, alice.model.state_dict()[name]) for name, value in bob.model.state_dict().items())
        assert float(bob.model[3].seen) == 0, "nobody gave away what it had counted"
        shown = [
            CliRunner()
            .invoke(cli, ["status", str(swarm.manifest), "--home", str(swarm.home("alice")), *options])
            .output
            for options in ([], ["--json"])
        ]
        assert re.search(r"^privacy: epsilon 5\.\d\d of 6 spent on alice$", shown[0], re.MULTILINE)
        assert json.loads(shown[1])["privacy"]["data"] == "alice"

        (tmp_path / "ledgers" / "bob.jsonl").unlink()
        model, options = network_with_buffer(), swarm.options("bob") | {"weight": 8, "after_end": "load"}
        budget = PrivacyBudget("bob", 8, folder=tmp_path / "ledgers")
        data = DataLoader(torch.zeros(4, 2), batch_size=2)
        with (
            SwarmCallback(swarm.manifest, model, privacy=budget, **options) as callback,
            pytest.raises(
                ConfigError,
                match=r"has submitted 4 updates to the swarm, but .* record the privacy cost of only 0\. "
                r"The cause is outdated ledger files",
            ),
        ):
            callback.make_private(torch.optim.SGD(model.parameters()), data)


def test_a_loop_that_is_not_private_is_refused(tmp_path: Path, chain_url: str) -> None:
    model = network()
    optimizer, data = torch.optim.SGD(model.parameters()), DataLoader(torch.zeros(4, 2), batch_size=2)
    with local_swarm(model.state_dict(), ["alice"], folder=tmp_path, rpc=chain_url) as swarm:
        options = swarm.options("alice") | {"weight": 40}
        budget = PrivacyBudget("ward-3", 8, noise_multiplier=1.0, folder=tmp_path)
        with SwarmCallback(swarm.manifest, model, privacy=budget, **options) as callback:
            with pytest.raises(
                ConfigError,
                match=r"make_private\(\) has not been called\. Before the training loop, add: data = callback\.make_private",
            ):
                callback.on_batch_end()
            with pytest.raises(ConfigError, match=r"make_private\(\) has not been called"):
                callback.on_train_end()
            for inputs in callback.make_private(optimizer, data):
                model(inputs).mean().backward()
                torch.optim.SGD(model.parameters()).step()
                with pytest.raises(
                    ConfigError, match="The model was updated without the differentially private optimizer"
                ):
                    callback.on_batch_end()
                break
            callback.make_private(optimizer, data)
            assert all(map(torch.equal, model.state_dict().values(), network().state_dict().values())), "it is the head"
            for inputs in data:  # This is the original loader, not the private one.
                model(inputs).mean().backward()
                with pytest.raises(
                    ConfigError, match="needs a new batch from the private data loader, but this step had none"
                ):
                    optimizer.step()
                break
        with (
            SwarmCallback(swarm.manifest, model, **options) as callback,
            pytest.raises(ConfigError, match="requires a privacy budget, but the callback has none"),
        ):
            callback.make_private(optimizer, data)


def test_training_follows_the_swarms_epsilon_setting(tmp_path: Path, chain_url: str) -> None:
    model = network()
    optimizer, data = torch.optim.SGD(model.parameters()), DataLoader(torch.zeros(4, 2), batch_size=2)

    def run_learner(swarm: LocalSwarm, budget: PrivacyBudget | None) -> tuple[bool, Any]:
        """Return whether the original loader is used, and the privacy spent."""
        with SwarmCallback(swarm.manifest, model, weight=4, privacy=budget, **swarm.options("alice")) as callback:
            drawn = callback.make_private(optimizer, data)
            return drawn is data, callback.privacy_spent()

    own = PrivacyBudget("ward-3", folder=tmp_path)
    with (
        local_swarm(model.state_dict(), ["alice"], folder=tmp_path / "open", rpc=chain_url) as swarm,
        pytest.raises(ConfigError, match="Neither the privacy budget nor the swarm's settings have an epsilon"),
    ):
        run_learner(swarm, own)
    with local_swarm(model.state_dict(), ["alice"], folder=tmp_path / "own", rpc=chain_url, epsilon=8) as swarm:
        for epsilon, kept in ((None, 8.0), (3.0, 3.0)):
            same, told = run_learner(swarm, replace(own, epsilon=epsilon))
            assert (same, told["budget"]) == (False, kept)
        with pytest.raises(ConfigError, match=r"has epsilon=9, but this swarm allows at most 8"):
            run_learner(swarm, replace(own, epsilon=9.0))
        with pytest.raises(
            ConfigError, match=r"with epsilon=8, but this member has no privacy budget\. Pass privacy=PrivacyBudget"
        ):
            run_learner(swarm, None)
        for private, said in (
            ({}, "this member has no privacy budget"),
            ({"privacy": PrivacyBudget(None, 9.0, steps=4)}, "has epsilon=9"),
        ):
            one = learner(**private)(torch.zeros(8, 2))
            with (
                pytest.raises(ConfigError, match=said),
                BlockingSwarmPeer.open(swarm.manifest, learner=one, weight=8, **swarm.options("alice")),
            ):
                pass
        with pytest.raises(ConfigError, match="the trainer controls batch sampling"):
            SwarmLightningCallback(swarm.manifest)


def test_loop_without_privacy_accounting_is_refused_if_the_swarm_requires_dp() -> None:
    """This also applies to the training loops of other frameworks."""
    loop = TrainingThreadProxyLearner(TorchModel(network()), None, {})
    require_private_learner(loop, None)
    with pytest.raises(ConfigError, match="epsilon=8, but this member's learner reports no privacy spending"):
        require_private_learner(loop, 8.0)


def test_budget_without_a_dataset_name_warns_that_accounting_resets(caplog: pytest.LogCaptureFixture) -> None:
    x = torch.zeros(8, 2)
    warn_of_unnamed_budget(learner()(x))
    assert not caplog.records
    warn_of_unnamed_budget(learner(privacy=PrivacyBudget(None, 3.0, steps=4))(x))
    assert "privacy budget has no dataset name, so its accounting resets on every restart" in caplog.text


@pytest.mark.parametrize("wrong", [8, "ward-3", {"epsilon": 8}])
def test_privacy_argument_must_be_a_budget(wrong: Any) -> None:
    for make in (
        lambda: learner(privacy=wrong)(torch.zeros(8, 2)),
        lambda: SwarmCallback("", network(), privacy=wrong),
    ):
        with pytest.raises(
            ConfigError, match=r"must be a PrivacyBudget or None, not .+\. For example, pass privacy=PrivacyBudget\("
        ):
            make()


def learner(**private: Any) -> Callable[[torch.Tensor], TorchLearner]:
    def make(x: torch.Tensor) -> TorchLearner:
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

        def step(inputs: torch.Tensor) -> None:
            optimizer.zero_grad()
            (model(inputs) - 1).square().mean().backward()
            optimizer.step()

        options = {"optimizer": optimizer} | private
        return TorchLearner(model, DataLoader(x, batch_size=8, shuffle=True), step, **options)

    return make


def test_step_with_a_non_private_optimizer_is_rejected() -> None:
    model = torch.nn.Linear(2, 1)
    named, other = torch.optim.SGD(model.parameters()), torch.optim.SGD(model.parameters(), lr=0.1)

    def step(inputs: torch.Tensor) -> None:
        model(inputs).mean().backward()
        other.step()

    budget = PrivacyBudget(None, 3.0, noise_multiplier=1.0)
    one = TorchLearner(model, DataLoader(torch.ones(8, 2), batch_size=8), step, optimizer=named, privacy=budget)
    with pytest.raises(ConfigError, match="updated without the differentially private optimizer"):
        one.train(1)


def test_a_learner_draws_the_noise_that_its_first_plan_calls_for() -> None:
    x = torch.ones(64, 2)
    planned, stated = (learner(privacy=PrivacyBudget(None, 3.0, steps=steps))(x) for steps in (None, 10))
    for batches in (10, 1):
        planned.use_training_plan(TrainingPlan(0, batches))
        stated.use_training_plan(TrainingPlan(0, 1))
    with patch.object(torch_dp._SecureNoiseOptimizer, "add_noise", autospec=True) as add_noise:
        for each in (planned, stated):
            assert each.train(11) == PartialTrainingResult(10)
    (noise,) = {call.args[0].noise_multiplier for call in add_noise.call_args_list}
    assert noise != 1


async def test_a_budget_without_steps_lasts_until_the_last_round(tmp_path: Path) -> None:
    made = []

    def make(x: torch.Tensor) -> TorchLearner:
        made.append(learner(privacy=PrivacyBudget(None, 3.0))(x))
        return made[-1]

    x = torch.ones(64, 2)
    simulate(make, (torch.cat([x, x]),), members=2, rounds=5, sync_interval=2)
    peers = {name: make(x) for name in ("alice", "bob")}
    async with open_memory_swarm(made[0].get_weights(), [*peers], rounds=5, sync_interval=2, folder=tmp_path) as swarm:
        await run_all(swarm, peers)
    assert len(made) == 4
    for each in made:
        assert not each.finished
        assert 2.9 < each.privacy_spent()["epsilon"] <= 3.0


def test_a_learner_has_finished_when_its_budget_is_spent() -> None:
    x = torch.randn(64, 2, generator=torch.Generator().manual_seed(0))
    one = learner(privacy=PrivacyBudget(None, 3.0, steps=10))(x)
    assert one.train(6) is None
    assert not one.finished
    trained = one.train(6)
    assert trained is not None
    assert trained.batches == 4
    assert one.finished
    told = one.privacy_spent()
    assert told is not None
    assert 2.9 < told["epsilon"] <= 3.0
    history = simulate(
        learner(privacy=PrivacyBudget(None, 3.0, steps=4)), (x,), members=2, rounds=3, sync_interval=2, method="fedavg"
    )
    assert len({str(each.merged) for each in history.rounds}) == 2, "nobody trained in the last round"
    with pytest.raises(ConfigError, match="does not specify how many training steps it must cover"):
        learner(privacy=PrivacyBudget(None, 3.0))(x).train(1)
    with pytest.raises(ConfigError, match="The privacy budget has no epsilon"):
        learner(privacy=PrivacyBudget(None, steps=4))(x)
    with pytest.raises(ConfigError, match="needs `optimizer` to train with a privacy budget"):
        learner(privacy=PrivacyBudget(None, 3.0, steps=4), optimizer=None)(x)
