"""After a reset, each adapter trains exactly as a new one does."""

import os
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np
import pytest
import torch
from sklearn.neural_network import MLPRegressor

from swarmp2p import TorchLearner
from swarmp2p.adapters.loop_learner import TrainingThreadProxyLearner
from swarmp2p.adapters.sklearn import SklearnLearner
from swarmp2p.adapters.torch_non_iid_methods import CONTROL_VARIATE_SUFFIX
from swarmp2p.ml.merge.method_tensors import MERGES_TENSOR
from swarmp2p.testing.memory_swarm import run_all
from tests.quick_swarm import open_quick_swarm

os.environ.setdefault("KERAS_BACKEND", "torch")
pytestmark = pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning")  # Keras causes it.

X = np.random.default_rng(0).normal(size=(16, 3)).astype(np.float32)
Y = X.sum(axis=1, keepdims=True)


def torch_learner(make_optimizer=torch.optim.Adam, method="fedavg"):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(3, 4, bias=False), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1))
    optimizer = make_optimizer(model.parameters(), lr=0.01)

    def step(x, y):
        optimizer.zero_grad()
        (model(x) - y).square().mean().backward()
        optimizer.step()

    batches = [(torch.tensor(X), torch.tensor(Y))]
    declared = None if method == "fedavg" else optimizer
    return TorchLearner(model, batches, step, weight=1, method=method, optimizer=declared)


def keras_learner(optimizer, method="fedavg"):
    import keras

    from swarmp2p.adapters.keras_learner import KerasLearner

    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1, name="out")], name="net")
    model.compile(optimizer, "mse")
    return KerasLearner(model, X, Y, method=method)


def sklearn_learner(solver):
    return SklearnLearner(
        MLPRegressor(hidden_layer_sizes=[2], solver=solver, shuffle=False, random_state=0), X, Y[:, 0]
    )


LEARNERS = {
    "adam": torch_learner,
    "momentum": partial(torch_learner, partial(torch.optim.SGD, momentum=0.9)),
    "adagrad": partial(torch_learner, torch.optim.Adagrad),
    "auto": partial(torch_learner, method="auto"),
    "scaffold": partial(torch_learner, torch.optim.SGD, "scaffold"),
    "ditto": partial(torch_learner, method="ditto"),
    "keras-auto": partial(keras_learner, "nadam", "auto"),
    "keras-adagrad": partial(keras_learner, "adagrad"),
    "sklearn-adam": partial(sklearn_learner, "adam"),
    "sklearn-sgd": partial(sklearn_learner, "sgd"),
}


def train_from(learner, model):
    learner.set_weights(model)
    learner.train(3)
    return np.concatenate([np.ravel(values) for _, values in sorted(learner.get_weights().items())])


@pytest.mark.parametrize("make", LEARNERS.values(), ids=LEARNERS)
def test_a_reset_learner_repeats_its_first_round(make):
    learner = make()
    start = dict(learner.get_weights())
    # SCAFFOLD takes variates of zero for withheld updates, and then discards its own without a reset.
    start |= {name: values + 0.1 for name, values in start.items() if name.endswith(CONTROL_VARIATE_SUFFIX)}
    first = train_from(learner, start)
    train_from(learner, {name: 3 * values for name, values in start.items()})
    assert not np.allclose(train_from(learner, start), first, rtol=0, atol=1e-5)
    learner.reset_training_state()
    np.testing.assert_allclose(train_from(learner, start), first, rtol=1e-5, atol=1e-6)


def test_another_models_optimizer_keeps_its_state():
    other = torch_learner(method="auto")
    other.train(1)
    torch_learner().reset_training_state()
    assert other._optimizer.state


def test_a_keras_schedule_keeps_its_place():
    import keras

    class Halving(keras.optimizers.schedules.LearningRateSchedule):
        def __call__(self, step):
            return 0.1 * 0.5 ** keras.ops.cast(step, "float32")

    learner = keras_learner(optimizer := keras.optimizers.SGD(Halving(), momentum=0.9))
    learner.train(2)
    learner.reset_training_state()
    assert float(optimizer.learning_rate) == pytest.approx(0.025)
    assert not any(momentum.numpy().any() for momentum in optimizer.momentums)


def test_a_loop_resets_its_model_and_then_calls_the_users_function():
    model = torch_learner(method="auto")
    model.train(1)
    sizes = []
    learner = TrainingThreadProxyLearner(model, None, {})
    learner.on_reset = lambda: sizes.append(len(model._optimizer.state))
    with ThreadPoolExecutor() as peer:
        peer.submit(learner.reset_training_state).add_done_callback(lambda _: learner.notify_peer_ended(None))
        learner.serve_requests(None)
    assert sizes == [0]


async def test_a_reused_learner_brings_nothing_of_auto_into_the_swarm_that_it_founds():
    learner = torch_learner(method="auto")
    for _ in range(2):
        async with open_quick_swarm(learner, ["ann"], rounds=2) as swarm:
            await run_all(swarm, {"ann": learner})
        assert learner.get_weights()[MERGES_TENSOR] == 2


def test_a_reset_neither_changes_nor_iterates_the_state_of_another_optimizer():
    class Changing(dict):
        def __iter__(self):
            raise RuntimeError("dictionary changed size during iteration")

    parameter = torch.nn.Parameter(torch.ones(1))
    other = torch.optim.Adam([parameter])
    other.state = Changing({parameter: {"step": 3}})
    torch_learner().reset_training_state()
    assert other.state[parameter] == {"step": 3}
