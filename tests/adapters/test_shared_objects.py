"""Members in one process either train as if they had their own objects, or are refused."""

import copy
from functools import partial

import numpy as np
import pytest
import torch
from sklearn.base import clone
from sklearn.compose import make_column_transformer
from sklearn.linear_model import SGDRegressor
from sklearn.neural_network import MLPRegressor
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from swarmp2p import ConfigError, LearnerFailed, TorchLearner, simulate
from swarmp2p.adapters.numpy import NumpyLearner
from swarmp2p.adapters.sklearn import SklearnLearner
from swarmp2p.peer.training.model_ownership import LocalStateOwners
from swarmp2p.testing.memory_swarm import open_memory_swarm, run_memory_swarm

X = torch.randn(3, 16, 4, generator=torch.Generator().manual_seed(0))
OPTIMIZERS = {"sgd": torch.optim.SGD, "adam": torch.optim.Adam}


def build_model():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))


def torch_learners(shared, optimizer_name="adam", **options):
    """Return a `make_learner` whose learners have the `shared` objects in common, and never see their optimizer."""
    common_model = build_model()
    common_optimizer = OPTIMIZERS[optimizer_name](common_model.parameters(), 0.05)

    def make_learner(member):
        model = common_model if "model" in shared else build_model()
        optimizer = common_optimizer if "optimizer" in shared else OPTIMIZERS[optimizer_name](model.parameters(), 0.05)

        def step(x):
            optimizer.zero_grad()
            (model(x) - x[:, member : member + 1]).square().mean().backward()
            optimizer.step()

        return TorchLearner(model, list(X[member].split(4)), step, weight=16, **options)

    return make_learner


def simulate_final(make_learner):
    final = simulate(make_learner, members=3, rounds=2, sync_interval=4).final
    return {name: np.asarray(value).tolist() for name, value in final.items()}


@pytest.mark.parametrize(("shared", "optimizer"), [("model", "adam"), ("model and optimizer", "sgd")])
def test_simulated_members_may_share_what_each_turn_loads_again(shared, optimizer):
    assert simulate_final(torch_learners(shared, optimizer)) == simulate_final(torch_learners("", optimizer))


@pytest.mark.parametrize(
    ("shared", "options", "named"),
    [
        ("model and optimizer", {}, "Adam .* optimizer state"),
        ("model", {"share": ["0.*"]}, "Sequential .* personal layers"),
    ],
)
def test_simulated_members_cannot_share_local_state(shared, options, named):
    with pytest.raises(ConfigError, match=named):
        simulate_final(torch_learners(shared, **options))
    simulate_final(torch_learners("", **options))


def test_simulated_members_cannot_share_a_personal_layer_of_separate_models():
    head = torch.nn.Linear(4, 1)

    def make_learner(member):
        model = torch.nn.Sequential(torch.nn.Linear(4, 4), head)
        optimizer = torch.optim.SGD(model.parameters(), 0.05)

        def step(x):
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()

        return TorchLearner(model, [X[member]], step, weight=16, share=["0.*"])

    with pytest.raises(ConfigError, match=r"Parameter .* personal layers"):
        simulate_final(make_learner)


@pytest.mark.parametrize("estimator", [SGDRegressor(), MLPRegressor(hidden_layer_sizes=[2])], ids=type)
def test_simulated_members_cannot_share_an_estimator_with_state(estimator):
    with pytest.raises(ConfigError, match=type(estimator).__name__):
        simulate_final(
            lambda member: SklearnLearner(estimator, X[member].numpy(), X[member, :, 0].numpy(), batch_size=4)
        )


class Custom:
    """Hides a built-in learner's model and optimizer."""

    def __init__(self, learner):
        self.weight, self.evaluate = learner.weight, learner.evaluate
        self.train, self.get_weights, self.set_weights = learner.train, learner.get_weights, learner.set_weights


def resume_torch(copy_state, wrap=lambda learner: learner):
    """Return a `make_learner` whose separate optimizers load the state of one checkpoint."""
    checkpoint = torch.optim.Adam((trained := build_model()).parameters())
    trained(X[0]).sum().backward()
    checkpoint.step()

    def make_learner(member):
        optimizer = torch.optim.Adam((model := build_model()).parameters())
        optimizer.load_state_dict(copy_state(checkpoint.state_dict()))

        def step(x):
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()

        return wrap(TorchLearner(model, [X[member]], step, weight=16))

    return make_learner


def resume_sklearn(copy_state):
    trained = MLPRegressor(hidden_layer_sizes=[2], random_state=0).partial_fit(X[0].numpy(), X[0, :, 0].numpy())

    def make_learner(member):
        estimator = copy.deepcopy(trained)
        estimator._optimizer = copy_state(trained._optimizer)
        return SklearnLearner(estimator, X[member].numpy(), X[member, :, 0].numpy(), batch_size=4)

    return make_learner


def run_peers(make_learner):
    run_memory_swarm({name: make_learner(member) for member, name in enumerate("ab")}, rounds=1, sync_interval=2)


@pytest.mark.parametrize(("run", "error"), [(simulate_final, ConfigError), (run_peers, LearnerFailed)])
@pytest.mark.parametrize(
    "resume", [resume_torch, partial(resume_torch, wrap=Custom), resume_sklearn], ids=["torch", "custom", "sklearn"]
)
def test_separate_optimizers_cannot_share_their_state(resume, run, error):
    run(resume(copy.deepcopy))
    with pytest.raises(error, match=r"optimizer state.* `copy.deepcopy`"):
        run(resume(lambda state: state))


class AnchoredDescent(torch.optim.Optimizer):
    """Keeps a common constant in each parameter's state, and a counter beside those states."""

    ANCHOR = torch.zeros(())

    def step(self):
        self.state["steps"] = self.state.get("steps", torch.zeros(())) + 1
        for parameter in self.param_groups[0]["params"]:
            anchor = self.state[parameter].setdefault("anchor", self.ANCHOR)
            parameter.data -= 0.01 * (parameter.grad + parameter.data - anchor)


@pytest.mark.parametrize("run", [simulate_final, run_peers])
def test_optimizers_may_keep_a_common_constant(run, monkeypatch):
    monkeypatch.setitem(OPTIMIZERS, "anchored", lambda parameters, _: AnchoredDescent(parameters, {}))
    make_learner = torch_learners("", "anchored")
    learners = [make_learner(member) for member in range(3)]
    run(lambda member: learners[member])
    assert not torch.equal(learners[0].get_weights()["1.bias"], build_model()[1].bias)


@pytest.mark.parametrize("step", [StandardScaler(), make_column_transformer((StandardScaler(), [0, 1, 2]))], ids=type)
def test_pipelines_may_share_their_preprocessing_steps(step):
    def train(copy_step):
        def make_learner(member):
            rows = X[member].numpy() * (1 + member) + member
            pipeline = make_pipeline(copy_step(step), SGDRegressor(random_state=0))
            pipelines.append(pipeline)
            return SklearnLearner(pipeline, rows, rows[:, 0], batch_size=4)

        pipelines = []
        simulated = simulate_final(make_learner)
        run_memory_swarm({name: make_learner(member) for member, name in enumerate("abc")}, rounds=2, sync_interval=4)
        return simulated, [pipeline.predict(X[0].numpy()).tolist() for pipeline in pipelines[-3:]]

    assert train(lambda common: common) == train(clone)


def test_a_member_that_takes_no_step_is_not_given_the_previous_members_optimizer():
    model = build_model()

    def make_learner(member):
        optimizer = torch.optim.Adam(model.parameters(), 0.05)

        def step(x):
            model(x).square().mean().backward()
            if member:
                optimizer.step()

        return TorchLearner(model, [X[member]], step, weight=16)

    simulate_final(make_learner)


def test_a_dict_of_arrays_can_have_one_owner_of_personal_layers():
    owners = LocalStateOwners()
    learner = NumpyLearner({"w": np.zeros(1, np.float32)}, lambda _: None)
    owners.claim_personal_layers("north", learner)
    with pytest.raises(ConfigError, match="north and south"):
        owners.claim_personal_layers("south", learner)


def test_peers_cannot_share_a_model_or_a_learner():
    make_learner = torch_learners("model")
    weights = {"w": np.zeros(1, np.float32)}
    for learners in (
        [make_learner(0), make_learner(1)],
        [make_learner(0)] * 2,
        [NumpyLearner(weights, lambda _: None) for _ in range(2)],
    ):
        with pytest.raises(ConfigError, match="separately for each member"):
            run_memory_swarm(dict(zip("ab", learners, strict=True)), rounds=1)


async def test_another_peer_may_take_a_model_once_its_swarm_has_stopped(autojump_clock):
    learner = torch_learners("")(0)
    async with open_memory_swarm(learner, ["north"], rounds=1) as first, first.peer("north", learner) as finished:
        await finished.run()
        async with open_memory_swarm(learner, ["south"], rounds=1) as second, second.peer("south", learner) as peer:
            assert (await peer.run()).rounds == 1
