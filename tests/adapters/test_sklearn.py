"""scikit-learn estimators in a swarm, and the rejection of those that cannot be merged."""

from collections.abc import Callable, Mapping
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any

import numpy as np
import pandas
import pytest
from scipy.sparse import coo_matrix
from sklearn.base import clone
from sklearn.cluster import MiniBatchKMeans
from sklearn.datasets import load_breast_cancer, load_digits
from sklearn.decomposition import PCA, IncrementalPCA
from sklearn.ensemble import RandomForestClassifier
from sklearn.linear_model import LogisticRegression, Perceptron, SGDClassifier, SGDRegressor
from sklearn.model_selection import GridSearchCV
from sklearn.naive_bayes import GaussianNB, MultinomialNB
from sklearn.neighbors import KNeighborsClassifier
from sklearn.neural_network import MLPClassifier, MLPRegressor
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from sklearn.svm import SVC, LinearSVC

from swarmp2p import ConfigError, Learner, SchemaMismatch, simulate
from swarmp2p.adapters.numpy import NumpyLearner
from swarmp2p.adapters.sklearn import FittedEstimatorAdapter, SklearnLearner, SwarmCallback
from swarmp2p.adapters.sklearn_bayes import GaussianNBLearner
from swarmp2p.simulation import by_column
from swarmp2p.testing.memory_swarm import run_all
from tests.quick_swarm import open_quick_swarm

pytestmark = [  # py-libp2p leaves sockets and streams of a closed host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

NAMES = ("alice", "bob", "carol")
RATE, DECAY, BATCH = 0.01, 1e-3, 8
X, Y = load_breast_cancer(return_X_y=True)
X = (X - X.mean(0)) / X.std(0)


def part(member: int) -> tuple[Any, Any]:
    """Return a member's samples. Carol has none of class 1."""
    rows = np.flatnonzero(Y == 0)[:64] if member == 2 else np.arange(member * 64, member * 64 + 64)
    return X[rows], Y[rows]


def with_sklearn(member: int) -> Learner:
    estimator = SGDClassifier(loss="log_loss", learning_rate="constant", eta0=RATE, alpha=DECAY, shuffle=False)
    return SklearnLearner(estimator, *part(member), classes=[0, 1], batch_size=BATCH)


def with_numpy(member: int) -> Learner:
    """Return a NumPy reference for `with_sklearn`, which takes one SGD step per sample."""
    x, y = part(member)
    batches = cycle(range(0, len(y), BATCH))

    def step(weights: Any) -> None:
        start = next(batches)
        for sample, label in zip(x[start : start + BATCH], y[start : start + BATCH], strict=True):
            error = 1 / (1 + np.exp(-(weights["coef_"] @ sample + weights["intercept_"]))) - label
            weights["coef_"] *= 1 - RATE * DECAY
            weights["coef_"] -= RATE * error * sample
            weights["intercept_"] -= RATE * error

    return NumpyLearner({"coef_": np.zeros((1, 30)), "intercept_": np.zeros(1)}, step)


async def test_sklearn_swarm_matches_the_numpy_reference(tmp_path: Path) -> None:
    merged = []
    for make in (with_sklearn, with_numpy):
        learners = {name: make(member) for member, name in enumerate(NAMES)}
        first = learners["alice"].get_weights()
        assert not any(array.any() for array in first.values())
        folder = tmp_path / make.__name__
        terms = {"rounds": 3, "sync_interval": 10, "grace": 300}  # No update is late, even on a slow machine.
        async with open_quick_swarm(first, NAMES, folder=folder, **terms) as swarm:
            await run_all(swarm, learners)
        all_have = [learner.get_weights() for learner in learners.values()]
        for name in first:
            assert (all_have[0][name] == all_have[1][name]).all()
            assert (all_have[0][name] == all_have[2][name]).all()
        merged.append(all_have[0])
    ours, theirs = merged
    assert np.abs(ours["coef_"]).min() > 0
    for name, values in ours.items():
        np.testing.assert_allclose(values, theirs[name], rtol=1e-12, atol=1e-15)


ESTIMATORS: Mapping[str, Callable[[], Any]] = {
    "optimal rate": partial(SGDClassifier, loss="log_loss", random_state=1),
    "perceptron": partial(Perceptron, random_state=1),
    "regression": partial(SGDRegressor, random_state=1),
    "adam": partial(MLPClassifier, hidden_layer_sizes=(5, 4), batch_size=16, random_state=1),
    "momentum": partial(MLPRegressor, hidden_layer_sizes=(5,), solver="sgd", random_state=1),
}


@pytest.mark.parametrize("kind", ESTIMATORS)
def test_set_weights_preserves_local_training_state(kind: str) -> None:
    """That state includes the learning rate schedule, the optimizer's moments and the order of batches."""
    alone, merging = (SklearnLearner(ESTIMATORS[kind](), X, Y, classes=[0, 1]) for _ in range(2))
    alone.train(40)
    for _ in range(4):
        merging.train(10)
        merging.set_weights(merging.get_weights())
    assert alone.weight == 569
    for name, values in alone.get_weights().items():
        assert values.any()
        np.testing.assert_array_equal(values, merging.get_weights()[name])


def test_initial_model_does_not_depend_on_the_data() -> None:
    for estimator in (SGDClassifier, MLPClassifier):
        first, other = (SklearnLearner(estimator(random_state=1), x, Y, classes=[0, 1]) for x in (X, X[::-1] + 7))
        for name, values in first.get_weights().items():
            np.testing.assert_array_equal(values, other.get_weights()[name])


@pytest.mark.parametrize("scaled", [False, True], ids=["bare", "scaled"])
@pytest.mark.parametrize("kind", [SGDClassifier, MLPClassifier, SGDRegressor, MLPRegressor])
def test_without_samples_there_is_a_first_model_but_no_training(kind: Any, scaled: bool) -> None:
    def estimator() -> Any:
        return make_pipeline(StandardScaler(), kind(random_state=1)) if scaled else kind(random_state=1)

    for nothing in (X[:0], X[:0].astype(np.float32)):
        trained, model = SklearnLearner(estimator(), X, Y, classes=[0, 1]), estimator()
        empty = SklearnLearner(model, nothing, [], classes=[0, 1])
        for name, values in trained.get_weights().items():
            assert empty.get_weights()[name].shape == values.shape
            if not name.startswith("scaler."):
                np.testing.assert_allclose(empty.get_weights()[name], values, rtol=1e-6)
        with pytest.raises(ConfigError, match="training data passed to SklearnLearner is empty"):
            empty.train(1)
        trained.set_weights(empty.get_weights())
        trained.train(10)
        empty.set_weights(trained.get_weights())
        assert model.score(X, Y) == pytest.approx(
            trained.estimator.score(trained._preprocessing.transform(X) if scaled else X, Y)
        )


def test_fitted_estimator_keeps_its_weights() -> None:
    fitted = SGDClassifier(random_state=1).fit(X, Y)
    before = fitted.coef_.copy()
    learner = SklearnLearner(fitted, X, Y, evaluate=lambda: fitted.score(X, Y))
    np.testing.assert_array_equal(learner.get_weights()["coef_"], before)
    assert learner.evaluate() > 0.9


def test_callback_reads_the_current_arrays_after_each_partial_fit() -> None:
    """A binary classifier replaces its intercept array after each batch."""
    model = SGDClassifier(random_state=1)
    with pytest.raises(ConfigError, match=r"no weights yet.*partial_fit"):
        SwarmCallback("swarm.toml", model, weight=1)
    with pytest.raises(
        ConfigError, match="Pipeline cannot be aggregated across members: only the last step of a pipeline is trained"
    ):
        SwarmCallback("swarm.toml", make_pipeline(model), weight=1)
    model.partial_fit(X[:9], Y[:9], classes=[0, 1])
    meeting = SwarmCallback("swarm.toml", model, weight=1)._learner
    for batch in (slice(9, 99), slice(99, 199)):
        model.partial_fit(X[batch], Y[batch])
        given = meeting._read_update_weights()
        np.testing.assert_array_equal(given["intercept_"], model.intercept_)
        meeting._model.set_weights({name: value * 0 for name, value in given.items()})
        assert not model.decision_function(X[:1]).any()


def test_a_pipeline_scales_by_all_members_data() -> None:
    """The scales of the columns differ widely, and also between members."""
    pipelines = []

    def learner(x: Any, y: Any) -> SklearnLearner:
        pipelines.append(make_pipeline(StandardScaler(), SGDClassifier(loss="log_loss", random_state=1)))
        return SklearnLearner(pipelines[-1], x, y, classes=[0, 1])

    raw, _ = load_breast_cancer(return_X_y=True)
    large = raw[:, 0] > 14
    simulate(learner, (raw, Y), members=2, rounds=5, sync_interval=10, partition=by_column(large))
    both = StandardScaler().fit(raw)
    members = [pipeline for pipeline in pipelines if hasattr(pipeline[0], "mean_")]
    assert len(members) >= 2
    for pipeline in members[:2]:
        np.testing.assert_allclose(pipeline[0].mean_, both.mean_)
        np.testing.assert_allclose(pipeline[0].scale_, both.scale_)
        assert pipeline.score(raw, Y) > 0.95


def test_naive_bayes_equals_the_pooled_fit_after_one_merge() -> None:
    """One member has no sample of class 1. The initial model reveals nothing about the data."""
    estimators = []

    def learner(x: Any, y: Any) -> GaussianNBLearner:
        estimators.append(own := GaussianNB())
        made = GaussianNBLearner(own, x, y, classes=[0, 1], evaluate=lambda: own.score(X + 5, Y))
        assert not any(array.any() for array in made.get_weights().values())
        return made

    hospitals = np.where(Y == 0, np.arange(len(Y)) % 2, 0)
    history = simulate(learner, (X + 5, Y), members=2, rounds=1, partition=by_column(hospitals), metric="accuracy")
    pooled = GaussianNB().fit(X + 5, Y)
    merged = next(each for each in estimators if np.allclose(each.class_prior_, pooled.class_prior_))
    np.testing.assert_allclose(merged.theta_, pooled.theta_)
    np.testing.assert_allclose(merged.var_, pooled.var_)
    np.testing.assert_allclose(merged.predict_log_proba(X), pooled.predict_log_proba(X))
    assert history.rounds[0].metric == pytest.approx(pooled.score(X + 5, Y))


@pytest.mark.parametrize(
    ("estimator", "message"),
    [
        (
            RandomForestClassifier(),
            "RandomForestClassifier cannot be aggregated across members: decision trees cannot be averaged.*MLP",
        ),
        (
            LogisticRegression(),
            r"LogisticRegression .* at once, not incrementally\. Use SGDClassifier\(loss='log_loss'\)",
        ),
        (LinearSVC(), "LinearSVC .* at once"),
        (SVC(), "SVC .* contains training samples"),
        (KNeighborsClassifier(), "contains training samples"),
        (GaussianNB(), "derived from sums, which need a dedicated learner.*GaussianNBLearner"),
        (MultinomialNB(), "sums, so averaging them gives wrong results.*NumpyLearner"),
        (MiniBatchKMeans(), "in a different order"),
        (IncrementalPCA(), "in a different order"),
        (make_pipeline(PCA(), SGDClassifier()), r"PCA\(\) would be fitted on local data only.*StandardScaler"),
        (make_pipeline(StandardScaler(), SVC()), "SVC .* contains training samples"),
        (GridSearchCV(SGDClassifier(), {}), "GridSearchCV .* is a hyperparameter search"),
        (object(), "object cannot be aggregated across members: it has no weights"),
        (SGDClassifier, r"got the class SGDClassifier\. Create an instance: SGDClassifier\(…\)"),
        (SGDClassifier(average=True), "with `average` enabled is not supported"),
        (MLPClassifier(early_stopping=True), "with `early_stopping` enabled is not supported"),
        (
            SGDClassifier(class_weight="balanced"),
            "compute different class weights at each site.*same explicit class weights",
        ),
        (MLPClassifier(solver="lbfgs"), "solver='lbfgs' cannot be trained incrementally"),
    ],
    ids=lambda value: "" if isinstance(value, str) else type(value).__name__,
)
def test_unsupported_estimators_are_rejected_with_the_reason(estimator: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        SklearnLearner(estimator, X, Y, classes=[0, 1])


def test_learner_accepts_string_labels_and_float32_integer_sparse_or_list_features() -> None:
    words = np.array(["no", "yes"])[Y]
    for x in (X.astype(np.float32), X.astype(int), coo_matrix(X), X.tolist()):
        learner = SklearnLearner(SGDClassifier(random_state=1), x, words, classes={"yes", "no"})
        learner.train(20)
        assert learner.estimator.score(x, words) > 0.9
    with pytest.raises(ConfigError, match="its input is a sparse matrix"):
        SklearnLearner(make_pipeline(StandardScaler(), SGDClassifier()), coo_matrix(X), Y, classes=[0, 1])


def test_errors_about_a_table_name_the_column() -> None:
    table = pandas.DataFrame(X[:, :2], columns=["age", "chol"])
    for make in (
        lambda x: SklearnLearner(SGDClassifier(), x, Y, classes=[0, 1]),
        lambda x: SklearnLearner(make_pipeline(StandardScaler(), SGDClassifier()), x, Y, classes=[0, 1]),
        lambda x: GaussianNBLearner(GaussianNB(), x, Y, classes=[0, 1]),
    ):
        with pytest.raises(ConfigError, match=r"Column chol contains non-numeric values: .*'200,5'"):
            make(table.assign(chol="200,5"))
        with pytest.raises(ConfigError, match="Column age contains missing or infinite values"):
            make(table.assign(age=pandas.array([None] * len(table), "Int64")))
        make(table.assign(age=pandas.array([1] * len(table), "Int64")))


def test_classes_and_samples_are_checked() -> None:
    with pytest.raises(ConfigError, match=r"needs the full list of class labels\. Pass `classes`"):
        SklearnLearner(SGDClassifier(), X, Y)
    with pytest.raises(ConfigError, match=r"`y` contains the label 1, which is not in `classes`"):
        SklearnLearner(SGDClassifier(), X, Y, classes=[0, 2])
    with pytest.raises(ConfigError, match=r"`y` contains the label 'yes', which is not in `classes`"):
        SklearnLearner(SGDClassifier(), X, np.array(["no", "yes"])[Y], classes=["no", "Yes"])
    for estimator in (SGDClassifier(), MLPClassifier(), SGDRegressor()):
        with pytest.raises(ConfigError, match=r"`y` has 2 columns, but .* supports only one target"):
            SklearnLearner(estimator, X, np.stack([Y, Y], 1), classes=[0, 1])
        SklearnLearner(estimator, X, Y[:, None], classes=[0, 1]).train(1)
    with pytest.raises(ConfigError, match=r"Cannot split 569 samples into batches of 0\. Pass a `batch_size`"):
        SklearnLearner(SGDRegressor(), X, Y, batch_size=0)
    with pytest.raises(ValueError, match="inconsistent numbers of samples"):
        SklearnLearner(SGDRegressor(), X, Y[1:])


@pytest.mark.parametrize(
    ("make", "fitted"),
    [
        (SklearnLearner, SGDClassifier()),
        (SklearnLearner, MLPClassifier(max_iter=1)),
        (SklearnLearner, make_pipeline(StandardScaler(), SGDClassifier())),
        (GaussianNBLearner, GaussianNB()),
    ],
    ids=lambda value: type(value).__name__,
)
@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
def test_an_estimator_that_was_fitted_to_other_data_is_refused(make: Any, fitted: Any) -> None:
    """In a notebook, the estimator may be left over from an earlier cell with different classes."""
    fitted.fit(X, Y)
    with pytest.raises(
        ConfigError, match=r"the classes \[0, 1\], but `classes` is \[0, 1, 2\]\. .*sklearn\.base\.clone\(model\)"
    ):
        make(fitted, X, Y, classes=[2, 1, 0])
    with pytest.raises(ConfigError, match=r"already fitted with 30 columns, but the data has 4"):
        make(fitted, X[:, :4], Y, classes=[0, 1])
    make(clone(fitted), X[:, :4], Y, classes=[2, 1, 0])
    make(fitted, X, Y, classes=[1, 0])


def test_another_models_weights_are_refused() -> None:
    """A binary classifier has one row of coefficients, which NumPy would broadcast to all classes."""
    two = SklearnLearner(SGDClassifier(), X, Y, classes=[0, 1]).get_weights()
    three = SklearnLearner(SGDClassifier(), X, Y, classes=[0, 1, 2])
    with pytest.raises(SchemaMismatch, match=r"coef_ has the shape \(1, 30\), but the local model expects \(3, 30\)"):
        three.set_weights(two)
    with pytest.raises(SchemaMismatch, match=r"the tensor coefs_\.0 is missing"):
        SklearnLearner(MLPClassifier(), X, Y, classes=[0, 1]).set_weights(two)
    three.set_weights({name: np.float32(value) for name, value in three.get_weights().items()})


@pytest.mark.filterwarnings("ignore:The inplace keyword")
@pytest.mark.parametrize("change", ["drop", "append"])
def test_resizing_a_dataframe_in_place_warns_and_keeps_rows_with_their_targets(
    change: str, caplog: pytest.LogCaptureFixture
) -> None:
    frames = [pandas.DataFrame({"x": np.linspace(-1, 1, 20)}) for _ in range(2)]
    resized, untouched = (SklearnLearner(SGDRegressor(random_state=0), frame, 3 * frame["x"]) for frame in frames)
    if change == "drop":
        frames[0].drop(range(5), inplace=True)
    else:
        frames[0].loc[20] = 9.0
    for learner in (resized, untouched, resized, untouched):
        learner.train(2)
    assert resized.estimator.coef_ == untouched.estimator.coef_
    assert caplog.text.count("the 20 rows") == 1


def test_the_default_learning_rate_combines_sites_with_different_classes():
    x, y = load_digits(return_X_y=True)
    x, sites = x / 16, np.digitize(y, [5, 8])
    is_test = np.arange(len(y)) % 4 == 0

    def make_learner(member):
        own = (sites == member) & ~is_test
        return SklearnLearner(SGDClassifier(random_state=0), x[own], y[own], classes=range(10), batch_size=128)

    weights = simulate(make_learner, members=3, rounds=20, sync_interval=5).final
    predicted = (x[is_test] @ weights["coef_"].T + weights["intercept_"]).argmax(1)
    assert (predicted == y[is_test]).mean() > 0.9


def test_a_callback_suits_the_default_schedule_to_the_first_rows() -> None:
    x, y = np.tile([[3.0, 4.0], [-3.0, -4.0]], (8, 1)), [1, 0] * 8
    model = SGDClassifier(random_state=0).partial_fit(x, y, classes=[0, 1])
    SwarmCallback("swarm.toml", model, weight=32)._model.before_training()
    model.partial_fit(x, y)
    assert np.abs(model.decision_function(x)).mean() == pytest.approx(10, rel=0.01)
    model.partial_fit(x, y)
    assert model.t_ == pytest.approx(25 / (0.25 * model.alpha) + 16)
    assert model.score(x, y) == 1
    assert "partial_fit" not in vars(model)


@pytest.mark.integration
@pytest.mark.parametrize(("scale", "batch_size"), [(1 / 16, 128), (1, 8)])
def test_a_loop_takes_small_steps_from_a_first_fit_with_large_ones(scale: float, batch_size: int) -> None:
    x, y = load_digits(return_X_y=True)
    x, sites = x * scale, np.digitize(y, [5, 8])
    is_test = np.arange(len(y)) % 4 == 0

    class Loop(FittedEstimatorAdapter):
        def __init__(self, member: int) -> None:
            self.rows = np.flatnonzero((sites == member) & ~is_test)
            self.weight, first = len(self.rows), self.rows[:32]
            super().__init__(SGDClassifier(random_state=0).partial_fit(x[first], y[first], range(10)), "auto")

        def train(self, interval: int) -> None:
            self.before_training()
            for rows in np.split(self.rows, [batch_size, 32 + batch_size]):
                self.estimator.partial_fit(X=x[rows], y=y[rows])
            assert "partial_fit" not in vars(self.estimator)

        def evaluate(self) -> None:
            return None

    weights = simulate(Loop, members=3, rounds=20, sync_interval=3).final
    predicted = (x[is_test] @ weights["coef_"].T + weights["intercept_"]).argmax(1)
    assert (predicted == y[is_test]).mean() > 0.9
