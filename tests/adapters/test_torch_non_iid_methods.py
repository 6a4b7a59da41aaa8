"""FedProx, SCAFFOLD, Ditto and FedBN match their papers, in simulations and between peers."""

from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import trio
from safetensors.torch import load_file
from torch import Tensor
from torch.nn import BatchNorm1d, Dropout, Embedding, Linear, Sequential
from torch.nn.functional import mse_loss
from torch.testing import assert_close
from torch.utils.data import DataLoader, TensorDataset

from swarmp2p import ClassificationResults, PrivacyBudget, SwarmCallback, save_initial_model, simulate, swarm_scaler
from swarmp2p.adapters.numpy import NumpyLearner
from swarmp2p.adapters.torch_learner import TorchLearner
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import load_key
from swarmp2p.control.terms.manifest import Metric
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.simulation import History
from swarmp2p.testing.local_swarm import local_swarm
from tests.long_runs import long_cases
from tests.quick_swarm import open_quick_swarm

RATE, STEPS, ROUNDS = 0.05, 3, 4
MEMBERS = range(3)
SIZES = (8, 16, 24)
SHARES = [size / sum(SIZES) for size in SIZES]
FIRST = torch.tensor([[0.5, -0.5]], dtype=torch.float64)
LOSS = Metric("loss", False, None, 0.0)
METHODS = ("fedprox;mu=2", "scaffold", "ditto;lambda=2", "fedbn")


def data_of(member: int) -> tuple[Tensor, Tensor]:
    """Return data whose feature distribution and true coefficients differ between members."""
    chance = torch.Generator().manual_seed(member)
    x = torch.randn(SIZES[member], 2, generator=chance, dtype=torch.float64) * (0.5 + member / 2) + member / 3
    return x, x @ torch.tensor([[member - 1.0], [2.0 * member]], dtype=torch.float64)


def batches_of(member: int, size: int = 4) -> list[tuple[Tensor, Tensor]]:
    x, y = data_of(member)
    return list(zip(x.split(size), y.split(size), strict=True))


def line() -> Linear:
    model = Linear(2, 1, bias=False, dtype=torch.float64)
    model.weight.data = FIRST.clone()
    return model


def normed() -> Sequential:
    return Sequential(BatchNorm1d(2, dtype=torch.float64), line())


def step_of(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> Callable[[Tensor, Tensor], None]:
    def step(x: Tensor, y: Tensor) -> None:
        optimizer.zero_grad()
        mse_loss(model(x), y).backward()
        optimizer.step()

    return step


def learner_of(
    member: int, make: Callable[[], torch.nn.Module] = line, *, size: int = 4, momentum: float = 0, **options: Any
) -> TorchLearner:
    model, (x, y) = make(), data_of(member)
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE, momentum=momentum)
    options = {"weight": len(x), "optimizer": optimizer, "evaluate": lambda: {"loss": mse_loss(model(x), y)}} | options
    return TorchLearner(model, batches_of(member, size), step_of(model, optimizer), send_small_groups=True, **options)


def simulated(
    method: str | None, make: Callable[[int], TorchLearner] = learner_of, **settings: Any
) -> tuple[History, list[TorchLearner]]:
    made: list[TorchLearner] = []

    def make_learner(member: int) -> TorchLearner:
        made.append(make(member))
        return made[-1]

    settings = {"members": 3, "rounds": ROUNDS, "sync_interval": STEPS} | settings
    return simulate(make_learner, method=method, **settings), made


def cids(history: History) -> list[str]:
    return [each.merged for each in history.rounds]


def gradient(w: Tensor, batch: tuple[Tensor, Tensor]) -> Tensor:
    x, y = batch
    return 2 * (x @ w.T - y).T @ x / len(x)


def weighted(values: list[Tensor]) -> Tensor:
    return torch.stack([share * value for share, value in zip(SHARES, values, strict=True)]).sum(0)


def test_fedprox_matches_the_paper() -> None:
    merged, batches = FIRST, [cycle(batches_of(member)) for member in MEMBERS]
    for _ in range(ROUNDS):
        own = [merged] * 3
        for i in MEMBERS:
            for batch in islice(batches[i], STEPS):
                own[i] = own[i] - RATE * (gradient(own[i], batch) + 2 * (own[i] - merged))
        merged = weighted(own)
    assert_close(simulated("fedprox;mu=2")[0].final["weight"], merged)


@pytest.mark.parametrize("momentum", [0, 0.5])
def test_scaffold_matches_the_paper(momentum: float) -> None:
    """Algorithm 1 with option II. Momentum across merges shifts the starting point, but not the control variate."""
    x = merged = FIRST
    c, own, batches = 0 * FIRST, [0 * FIRST] * 3, [cycle(batches_of(member)) for member in MEMBERS]
    for _ in range(ROUNDS):
        y, before = [x] * 3, merged
        for i in MEMBERS:
            for batch in islice(batches[i], STEPS):
                y[i] = y[i] - RATE * (gradient(y[i], batch) - own[i] + c)
        new = [own[i] - c + (x - y[i]) / (STEPS * RATE) for i in MEMBERS]
        merged, c, own = weighted(y), c + weighted([new[i] - own[i] for i in MEMBERS]), new
        x = merged + momentum * (merged - before)
    final = simulated("scaffold", apply=f"nesterov;momentum={momentum}" if momentum else "replace")[0].final
    assert_close(dict(final), {"weight": merged, "weight:c": c.flatten()})


@pytest.mark.parametrize("momentum", [0, 0.5])
def test_ditto_matches_the_paper(momentum: float) -> None:
    """Algorithm 2. Each of the two models has a velocity of its own."""
    merged, v, batches = FIRST, [FIRST] * 3, [cycle(batches_of(member)) for member in MEMBERS]
    of_w, of_v = [0 * FIRST] * 3, [0 * FIRST] * 3
    for _ in range(ROUNDS):
        w = [merged] * 3
        for i in MEMBERS:
            for batch in islice(batches[i], STEPS):
                of_w[i] = momentum * of_w[i] + gradient(w[i], batch)
                of_v[i] = momentum * of_v[i] + gradient(v[i], batch) + 2 * (v[i] - merged)
                w[i], v[i] = w[i] - RATE * of_w[i], v[i] - RATE * of_v[i]
        merged = weighted(w)
    history, learners = simulated("ditto;lambda=2", partial(learner_of, momentum=momentum))
    assert_close(dict(history.final), {"weight": merged})
    for i, learner in enumerate(learners):
        with learner.personal():
            assert_close(learner.model.state_dict(), {"weight": v[i]})
        assert_close(learner.model.state_dict(), dict(history.best))
        x, y = data_of(i)
        losses = {"loss": float(mse_loss(x @ merged.T, y)), "personal loss": float(mse_loss(x @ v[i].T, y))}
        assert history.rounds[-1].members[str(i)] == pytest.approx(losses)


def test_fedbn_matches_the_paper() -> None:
    models, batches = [normed() for _ in MEMBERS], [cycle(batches_of(member)) for member in MEMBERS]
    for _ in range(ROUNDS):
        for model, own in zip(models, batches, strict=True):
            for batch in islice(own, STEPS):
                step_of(model, torch.optim.SGD(model.parameters(), lr=RATE))(*batch)
        merged = weighted([model.state_dict()["1.weight"] for model in models])
        for model in models:
            model.load_state_dict({"1.weight": merged}, strict=False)

    def judge(learner: TorchLearner) -> Tensor:
        return learner.model.state_dict()["0.running_mean"][0]

    history, learners = simulated("fedbn", partial(learner_of, make=normed), evaluate=judge)
    assert history.final.keys() == {"1.weight"}
    for learner, model in zip(learners, models, strict=True):
        assert_close(learner.model.state_dict(), model.state_dict())
    assert history.metric == pytest.approx(float(weighted([judge(learner) for learner in learners])))


def test_ditto_and_fedprox_with_zero_mu_give_the_same_global_model_as_fedavg() -> None:
    """Ditto's personal model has running statistics and random numbers of its own, and the swarm's scaling."""

    def make(member: int) -> TorchLearner:
        return learner_of(member, lambda: Sequential(swarm_scaler(data_of(member)[0]), Dropout(), *normed()))

    plain, (ditto, learners) = simulated("fedavg", make)[0], simulated("ditto", make)
    assert cids(plain) == cids(ditto) == cids(simulated("fedprox;mu=0", make)[0])
    with learners[1].personal():
        own = learners[1].model.state_dict()
        assert torch.equal(own["0.mean"], plain.final["0.mean"])
        assert not torch.equal(own["2.running_mean"], plain.final["2.running_mean"])
        with pytest.raises(ConfigError, match="while Ditto's personalized model is active"):
            learners[1].get_weights()


def test_ditto_keeps_a_personal_model_loaded_before_the_global_model() -> None:
    learner = learner_of(0, method="ditto")
    with learner.personal():
        learner.model.load_state_dict({"weight": 3 * FIRST})
    learner.set_weights({"weight": 2 * FIRST})
    with learner.personal():
        assert_close(learner.model.state_dict(), {"weight": 3 * FIRST})
    assert_close(dict(learner.get_weights()), {"weight": 2 * FIRST})


def pooled_optimum(members: list[int]) -> Tensor:
    x, y = (torch.cat(parts) for parts in zip(*map(data_of, members), strict=True))
    return torch.linalg.lstsq(x, y).solution.T


@pytest.mark.parametrize("trouble", ["restart", "missed round", "member leaves", "divergence"])
def test_scaffold_converges_to_the_pooled_optimum_after_a_disruption(trouble: str) -> None:
    """FedAvg does not, and neither would control variates that members derive from merged models."""

    def last(method: str) -> Tensor:
        make = partial(learner_of, size=24, method=method)
        learners = {member: make(member) for member in MEMBERS}
        head: Mapping[str, Tensor] = learners[0].get_weights()
        for number in range(80):
            merged = [*learners]
            if number == 5 and trouble == "restart":
                learners[2] = make(2)
            elif number == 5:
                merged.remove(2)
            for member, learner in learners.items():
                spoilt = number == 5 and member == 2 and trouble == "divergence"
                learner.set_weights({**head, "weight": FIRST * torch.nan} if spoilt else head)
                learner.train(5)
            updates, total = [(SIZES[i], learners[i].get_weights()) for i in merged], sum(SIZES[i] for i in merged)
            head = {name: torch.stack([size * each[name] for size, each in updates]).sum(0) / total for name in head}
            if number == 5 and trouble == "member leaves":
                del learners[2]
        return head["weight"]

    best = pooled_optimum([0, 1] if trouble == "member leaves" else [0, 1, 2])
    assert float((last("scaffold") - best).norm()) < 1e-5
    assert float((last("fedavg") - best).norm()) > 1e-2


@pytest.mark.parametrize(
    "settings",
    [
        {"rule": "weighted_mean;wire=masked"},
        {"swarm_size": 2},
        *long_cases([{"rule": "fedavgm;momentum=0.5"}, {"rule": "weighted_mean;wire=int8"}, {"overlap": True}]),
    ],
    ids=str,
)
def test_scaffold_converges_with_other_merge_settings(settings: dict[str, Any]) -> None:
    history, _ = simulated("scaffold", partial(learner_of, size=24), rounds=40, sync_interval=4, **settings)
    assert float((history.final["weight"] - pooled_optimum([0, 1, 2])).norm()) < 2e-3


@pytest.mark.parametrize("method", ["ditto;lambda=2", "fedbn", *long_cases(["fedprox;mu=2", "scaffold"])])
async def test_peers_produce_the_same_models_as_a_simulation(tmp_path: Path, method: str) -> None:
    first, apply = tmp_path / "first.safetensors", "nesterov;momentum=0.5"
    save_initial_model(normed(), first, method=method)
    told: dict[int, list[Any]] = {}

    async def run_learner(member: int, name: str) -> None:
        learner = learner_of(member, normed, method=method)
        async with swarm.peer(name, learner, weight=learner.weight) as peer:
            told[member] = [(str(each.merged), each.metrics) async for each in peer.rounds()]

    settings: dict[str, Any] = {"min_updates": 3, "sync_interval": STEPS, "apply": apply, "metric": LOSS}
    async with open_quick_swarm(first, "abc", rounds=ROUNDS, folder=tmp_path, **settings) as swarm:
        with trio.fail_after(120):
            async with trio.open_nursery() as nursery:
                for member, name in enumerate(sorted("abc", key=lambda name: swarm.keys[name].address)):
                    nursery.start_soon(run_learner, member, name)
    history, _ = await trio.to_thread.run_sync(
        partial(simulated, method, partial(learner_of, make=normed), apply=apply)
    )
    for member in MEMBERS:
        assert told[member] == [(each.merged, each.members[str(member)]) for each in history.rounds]


@pytest.mark.parametrize("method", ["scaffold", *long_cases(["fedprox;mu=2", "fedbn"])])
def test_callback_produces_the_same_models_as_a_simulation(tmp_path: Path, chain_url: str, method: str) -> None:
    first = tmp_path / "first.safetensors"
    save_initial_model(normed(), first, method=method)

    def train(member: int) -> list[str]:
        model, options = normed(), swarm.options(names[member]) | {"weight": SIZES[member], "on_round": repr}
        options["send_small_groups"] = True
        optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
        with SwarmCallback(swarm.manifest, model, method=method, optimizer=optimizer, **options) as callback:
            for batch in cycle(batches_of(member)):
                step_of(model, optimizer)(*batch)
                callback.on_batch_end()
                if callback.stopped:
                    break
        assert not optimizer._optimizer_step_pre_hooks
        normed().load_state_dict(torch.load(callback.save(tmp_path / f"{member}.pt", "head")))
        return [str(each.merged) for each in callback.history]

    settings: dict[str, Any] = {"rounds": ROUNDS, "sync_interval": STEPS, "min_updates": 2}
    with local_swarm(first, ["a", "b"], folder=tmp_path, rpc=chain_url, **settings) as swarm:
        names = sorted("ab", key=lambda name: load_key(swarm.home(name) / KEY_FILE).address)
        with ThreadPoolExecutor(2) as threads:
            told = list(threads.map(train, range(2)))
    assert told == [cids(simulated(method, partial(learner_of, make=normed), members=2)[0])] * 2


def private_parts() -> tuple[Linear, torch.optim.SGD, DataLoader[Any]]:
    model = line()
    return model, torch.optim.SGD(model.parameters(), lr=RATE), DataLoader(TensorDataset(*data_of(2)), batch_size=8)


def assert_variate_follows_from_weights(before: Tensor, weights: Mapping[str, Tensor]) -> None:
    """The control variate follows from the weights only if it is computed from the noised gradients."""
    assert_close(weights["weight:c"], (before - weights["weight"]).flatten() / (STEPS * RATE))
    assert weights["weight:c"].any()


def test_private_learner_computes_its_control_variate_from_noised_gradients() -> None:
    model, optimizer, data = private_parts()
    budget = PrivacyBudget(None, epsilon=8, steps=10)
    learner = TorchLearner(
        model, data, step_of(model, optimizer), privacy=budget, optimizer=optimizer, method="scaffold"
    )
    learner.set_weights(learner.get_weights())
    learner.train(STEPS)
    assert_variate_follows_from_weights(FIRST, learner.get_weights())
    with pytest.raises(ConfigError, match="two optimizer steps per batch, but private training allows only one"):
        learner.use_method("ditto")


def test_private_callback_computes_its_control_variate_from_noised_gradients(tmp_path: Path, chain_url: str) -> None:
    (model, optimizer, data), first = private_parts(), tmp_path / "first.safetensors"
    save_initial_model(model, first, method="scaffold")
    options: dict[str, Any] = {"method": "scaffold", "optimizer": optimizer, "weight": 24, "on_round": repr}
    with local_swarm(first, ["a"], folder=tmp_path, rpc=chain_url, rounds=1, sync_interval=STEPS) as swarm:
        options |= swarm.options("a") | {"privacy": PrivacyBudget("ward", epsilon=8, folder=tmp_path / "ledgers")}
        with SwarmCallback(swarm.manifest, model, **options) as callback:
            step_of(model, optimizer)(*data_of(2))  # This step is not private, so it is discarded.
            for batch in callback.make_private(optimizer, data):
                step_of(model, optimizer)(*batch)
                callback.on_batch_end()
        assert_variate_follows_from_weights(FIRST, load_file(callback.save(tmp_path / "head.safetensors", "head")))


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("method", ["fedprox;mu=2", "scaffold"])
def test_grad_scaler_does_not_change_the_result(method: str, fused: bool) -> None:
    def make(member: int, scaled: bool) -> TorchLearner:
        model, scaler = line().float(), torch.amp.GradScaler("cpu", init_scale=1024, enabled=scaled)
        optimizer = torch.optim.Adam(model.parameters(), lr=RATE, fused=fused)

        def step(x: Tensor, y: Tensor) -> None:
            optimizer.zero_grad()
            scaler.scale(mse_loss(model(x.float()), y.float())).backward()
            scaler.step(optimizer)
            scaler.update()

        return TorchLearner(model, batches_of(member), step, weight=1, optimizer=optimizer, evaluate=float)

    scaled, plain = (simulated(method, partial(make, scaled=each), metric="loss")[0].final for each in (True, False))
    assert_close(dict(scaled), dict(plain))


@pytest.mark.parametrize("method", METHODS)
def test_local_baselines_train_without_the_method(method: str) -> None:
    make = partial(learner_of, make=normed)
    plain = simulated("fedavg", make, compare=True)[0]
    named, own = (
        simulated(method, make, compare=True, processes=2)[0],
        simulated(None, partial(make, method=method), compare=True)[0],
    )
    assert cids(named) == cids(own)
    assert (named.alone, named.at_home) == (own.alone, own.at_home) == (plain.alone, plain.at_home)
    assert cids(simulated("fedavg", partial(make, method=method))[0]) == cids(plain)
    assert ("personal" in named.comparison()) == method.startswith("ditto")


def test_ditto_warns_if_personal_models_have_no_metrics(caplog: pytest.LogCaptureFixture) -> None:
    simulated("ditto", rounds=1)
    assert not caplog.text
    simulated("ditto", partial(learner_of, evaluate=float), rounds=1, metric="loss")
    assert "No metrics were reported for the personalized (Ditto) models" in caplog.text


def of_another_model() -> torch.optim.Optimizer:
    return torch.optim.SGD(line().parameters())


def with_other_optimizer(member: int) -> TorchLearner:
    model = line()
    used, given = (torch.optim.SGD(model.parameters(), lr=RATE) for _ in range(2))
    return TorchLearner(model, batches_of(member), step_of(model, used), weight=1, optimizer=given)


def with_closure(member: int) -> TorchLearner:
    optimizer = torch.optim.LBFGS((model := line()).parameters())
    return TorchLearner(model, [0], lambda _: optimizer.step(float), weight=1, optimizer=optimizer)


def with_sparse_gradients(member: int) -> TorchLearner:
    optimizer = torch.optim.SGD((model := Embedding(2, 1, sparse=True)).parameters())
    batch = torch.zeros(1, dtype=torch.int64), torch.zeros(1, 1)
    return TorchLearner(model, [batch], step_of(model, optimizer), weight=1, optimizer=optimizer)


@pytest.mark.parametrize(
    ("method", "make", "settings", "said"),
    [
        ("fedprox", partial(learner_of, optimizer=None), {}, "requires the `optimizer` argument"),
        (
            "scaffold",
            lambda member: learner_of(member, optimizer=of_another_model()),
            {},
            "does not include the parameter weight",
        ),
        ("fedprox", with_other_optimizer, {}, "not being trained by the optimizer that you passed"),
        ("ditto", with_other_optimizer, {}, "not being trained by the optimizer that you passed"),
        ("scaffold", with_closure, {}, "closure"),
        ("fedprox", with_sparse_gradients, {}, "sparse gradients"),
        ("fedbn", learner_of, {}, "the model has no BatchNorm layers"),
        ("fedbn", partial(learner_of, make=normed, share="0.*"), {}, "fedbn keeps all selected tensors local"),
        ("ditto", learner_of, {"keep_learners": False}, "Remove `keep_learners=False`"),
        ("scaffold", learner_of, {"initial_model": {"weight": FIRST}}, "initial model lacks the tensor weight:c"),
        (
            "fedprox",
            lambda _: NumpyLearner({"w": np.ones(1)}, len),
            {},
            "NumpyLearner does not support the training method fedprox",
        ),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_setups_incompatible_with_the_method_are_rejected(
    method: str, make: Any, settings: dict[str, Any], said: str
) -> None:
    with pytest.raises((ConfigError, SchemaMismatch), match=said):
        simulated(method, make, **settings)


@pytest.mark.parametrize(
    ("method", "said"),
    [("ditto", "Wrap your training step in a TorchLearner"), ("fedprox", "requires the `optimizer` argument")],
)
def test_callback_constructor_rejects_ditto_and_a_missing_optimizer(method: str, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        SwarmCallback("swarm.toml", line(), weight=1, method=method)


def test_ditto_keeps_the_cases_of_the_merged_model() -> None:
    model, x = Linear(2, 2), torch.eye(2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    learner = TorchLearner(
        model, [x], lambda _: None, evaluate=lambda: ClassificationResults(torch.arange(2), model(x).softmax(1)), weight=2,
        optimizer=optimizer, method="ditto",
    )  # fmt: skip
    found = learner.evaluate()
    assert found.scores.cases == (1, 1)
    assert found["personal AUC"] == found["AUC"]
