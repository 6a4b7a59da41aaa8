"""`method="auto"` without PyTorch or Keras: for scikit-learn, NumPy and users' own learners."""

import copy
import pickle
from functools import partial

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file
from sklearn.datasets import load_diabetes, load_digits
from sklearn.linear_model import SGDRegressor
from sklearn.neural_network import MLPClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from swarmp2p import AutoLearner, ConfigError, load_weights, simulate
from swarmp2p.adapters.numpy import NumpyLearner, SwarmCallback
from swarmp2p.adapters.sklearn import SklearnLearner
from swarmp2p.common.home import key_of
from swarmp2p.common.ports import free_ports
from swarmp2p.ml.merge.buffers import non_trainable_tensor_names
from swarmp2p.ml.merge.method_tensors import BUDGET_TENSOR, MOMENTUM_TENSOR, RUNNING_MEANS_TENSOR
from swarmp2p.ml.merge.tensors import infer_weights_schema
from swarmp2p.testing.memory_swarm import run_memory_swarm

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore::ResourceWarning"),  # py-libp2p leaves sockets to the garbage collector.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

X, Y = load_digits(return_X_y=True)
X = (X / 16).astype(np.float32)
TEST = np.arange(1400, len(Y))


def rows_of(member):
    return np.flatnonzero(Y[:1400] % 3 == member)


def zero_weights():
    return {"weight": np.zeros((64, 10), np.float32), "bias": np.zeros(10, np.float32)}


def take_step(rows, weights):
    error = np.exp(X[rows] @ weights["weight"] + weights["bias"])
    error /= error.sum(axis=1, keepdims=True)
    error[np.arange(len(rows)), Y[rows]] -= 1
    weights["weight"] -= 0.1 * X[rows].T @ error / len(rows)
    weights["bias"] -= 0.1 * error.mean(axis=0)


class Softmax:
    """A user's own learner, which refuses any tensor that it does not know."""

    def __init__(self, member):
        self.rows = rows_of(member)
        self.weight = len(self.rows)
        self.weights = zero_weights()

    def train(self, interval):
        for _ in range(interval):
            take_step(self.rows, self.weights)

    def evaluate(self):
        return None

    def get_weights(self):
        return self.weights

    def set_weights(self, weights):
        assert weights.keys() == self.weights.keys()
        self.weights = {name: np.array(value) for name, value in weights.items()}


class FileSoftmax(Softmax):
    def __init__(self, folder, member):
        super().__init__(member)
        self.file = folder / f"{member}.safetensors"

    def get_weights(self):
        save_file(self.weights, self.file)
        return self.file

    def set_weights(self, weights):
        super().set_weights(load_file(weights))


def make_numpy_learner(member, method="auto"):
    return NumpyLearner(zero_weights(), partial(take_step, rows_of(member)), weight=len(rows_of(member)), method=method)


def make_mlp_learner(member, method="auto"):
    model = MLPClassifier(random_state=0)
    rows = rows_of(member)
    return SklearnLearner(
        model, X[rows], Y[rows], classes=range(10), evaluate=lambda: model.score(X[TEST], Y[TEST]), method=method
    )


def train(make_learner, **options):
    return simulate(make_learner, metric="accuracy", **{"members": 3, "rounds": 6} | options)


def test_every_way_to_ask_for_the_method_gives_the_same_model(tmp_path):
    expected = train(make_numpy_learner).final
    assert expected.keys() == {"weight", "bias"}
    for history in (
        train(partial(make_numpy_learner, method="fedavg"), method="auto"),
        train(Softmax, method="auto"),
        train(lambda member: AutoLearner(Softmax(member))),
        train(lambda member: AutoLearner(FileSoftmax(tmp_path, member))),
    ):
        np.testing.assert_equal(history.final, expected)
    plain = train(Softmax).final
    np.testing.assert_equal(train(lambda member: AutoLearner(Softmax(member)), method="fedavg").final, plain)
    for name, values in expected.items():
        assert np.linalg.norm(values) > 1.1 * np.linalg.norm(plain[name])


@pytest.mark.parametrize("codec", ["plain", "masked"])
def test_peers_with_different_learners_end_with_the_model_of_their_simulation(tmp_path, codec):
    learners = {"site0": AutoLearner(Softmax(0)), "site1": make_numpy_learner(1), "site2": AutoLearner(Softmax(2))}
    options = {"rounds": 6, "sync_interval": 20, "rule": f"weighted_mean;codec={codec}"}
    run_memory_swarm(learners, folder=tmp_path, **options)
    order = sorted(range(3), key=lambda member: key_of(tmp_path / f"site{member}").address)
    expected = train(lambda member: Softmax(order[member]), method="auto", **options).final
    for name, learner in learners.items():
        np.testing.assert_equal(dict(load_weights(tmp_path / name, "latest")), expected)
        np.testing.assert_equal(learner.weights, expected)


def test_a_callback_ends_with_the_model_of_a_learner(tmp_path):
    weights = zero_weights()
    create = {"invite": [], "rounds": 6, "sync_interval": 20, "listen": f"127.0.0.1:{free_ports(1)[0]}"}
    options = {"home": tmp_path, "create": create, "weight": len(rows_of(0)), "on_round": repr}
    with SwarmCallback(weights=weights, method="auto", **options) as swarm:
        while not swarm.stopped:
            take_step(rows_of(0), weights)
            swarm.on_batch_end()
    np.testing.assert_equal(weights, train(make_numpy_learner, members=1).final)


def test_a_scikit_learn_network_on_biased_sites_gains_from_it(caplog):
    plain = train(partial(make_mlp_learner, method="fedavg"), rounds=20).metric
    assert train(make_mlp_learner, rounds=20).metric >= max(0.88, plain + 0.06)
    assert not caplog.records


def test_a_pipelines_statistics_get_no_momentum():
    x, y = load_diabetes(return_X_y=True, scaled=False)
    scalers = []

    def make_learner(member):
        rows = np.argsort(x[:, 0])[member * 140 :][: 140 + 22 * (member == 2)]
        model = make_pipeline(StandardScaler(), SGDRegressor(random_state=0))
        scalers.append(model[0])
        return SklearnLearner(model, x[rows], y[rows], method="auto")

    weights = make_learner(0).get_weights()
    assert weights.keys() - non_trainable_tensor_names(infer_weights_schema(weights)) == {"coef_", "intercept_"}
    train(make_learner)
    np.testing.assert_allclose(scalers[-1].mean_, x.mean(axis=0), rtol=1e-5)
    np.testing.assert_allclose(scalers[-1].scale_, x.std(axis=0), rtol=1e-5)


def test_running_statistics_are_untrained_by_their_names_or_as_the_learner_lists_them():
    learner = Softmax(0)
    statistics = {"norm.running_var", "batch_stats.norm.mean"}
    learner.weights |= dict.fromkeys(statistics, np.ones(3, np.float32))
    assert AutoLearner(learner).untrained() == {*statistics, MOMENTUM_TENSOR, BUDGET_TENSOR, RUNNING_MEANS_TENSOR}
    learner.untrained = lambda: ["bias"]
    assert AutoLearner(learner).untrained() == {"bias", MOMENTUM_TENSOR, BUDGET_TENSOR, RUNNING_MEANS_TENSOR}


def test_only_the_founder_needs_the_wrapper():
    def run(partner):
        return run_memory_swarm({"north": AutoLearner(Softmax(0)), "south": partner}, rounds=3).head

    assert run(Softmax(1)) == run(AutoLearner(Softmax(1)))


def test_a_member_of_a_plain_swarm_follows_the_founder():
    mixed = train(lambda member: AutoLearner(Softmax(member)) if member == 1 else Softmax(member))
    np.testing.assert_equal(mixed.final, train(Softmax).final)


def test_the_wrapper_stands_in_for_its_learner():
    learner = Softmax(0)
    wrapper = AutoLearner(learner)
    wrapper.weight = 7
    assert learner.weight == 7
    for duplicate in (copy.deepcopy(wrapper), pickle.loads(pickle.dumps(wrapper))):
        assert duplicate.weight == 7
        assert MOMENTUM_TENSOR in duplicate.get_weights()
    seen = []
    train(Softmax, method="auto", rounds=1, evaluate=seen.append)
    assert [type(each) for each in seen] == [Softmax]


def test_learners_and_methods_that_do_not_fit_are_refused():
    counter = Softmax(0)
    counter.shares_statistics = True
    with pytest.raises(ConfigError, match="sums, counts or trees"):
        AutoLearner(counter)
    with pytest.raises(ConfigError, match="needs no wrapper"):
        AutoLearner(make_numpy_learner(0))
    with pytest.raises(ConfigError, match="fedprox"):
        make_numpy_learner(0, method="fedprox")
