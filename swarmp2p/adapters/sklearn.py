"""Swarm learning with scikit-learn estimators that train incrementally through `partial_fit`."""

import logging
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any, Unpack

import numpy as np
from numpy.typing import NDArray
from sklearn.base import is_classifier
from sklearn.compose import TransformedTargetRegressor
from sklearn.neural_network import MLPRegressor
from sklearn.pipeline import Pipeline
from sklearn.utils import check_random_state, gen_batches, indexable, shuffle

from swarmp2p.adapters.earlier_batches import skip_earlier_batches
from swarmp2p.adapters.keywords import CallbackKeywords
from swarmp2p.adapters.row_minimum import RowMinimum
from swarmp2p.adapters.sklearn_auto_method import create_auto_method, skip_largest_steps
from swarmp2p.adapters.sklearn_pipeline import (
    FederatedPreprocessingSteps,
    SharedTargetScaler,
    get_pandas_column_categories,
)
from swarmp2p.adapters.tensor_selection import require_callable, require_callback_argument, require_matching_shapes
from swarmp2p.adapters.training_loop import LoopModel, TrainingLoop
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.auto_method.carried_tensors import CarriedTensors
from swarmp2p.ml.disclosure.update_rows import RowReport
from swarmp2p.ml.merge.weights_description import WeightsWithMetadata
from swarmp2p.peer.auto_learner import GeneralMethods
from swarmp2p.peer.training.learner_capabilities import TrainingPlan

_log = logging.getLogger(__name__)

MERGEABLE_ESTIMATORS = {
    "SGDClassifier", "SGDRegressor", "Perceptron", "PassiveAggressiveClassifier", "PassiveAggressiveRegressor",
    "MLPClassifier", "MLPRegressor",
}  # fmt: skip
"""The estimators whose coefficients are trained in small steps, so that an average of several is also a model."""

_UNMERGEABLE_TREE_REASON = (
    "decision trees cannot be averaged",
    "Use federated XGBoost (docs/guides/training/xgboost.md), or an MLP",
)
_UNMERGEABLE_XGBOOST_REASON = (
    _UNMERGEABLE_TREE_REASON[0],
    "Use swarmp2p.adapters.xgboost.TreeLearner, which combines all members' trees",
)
_UNMERGEABLE_INSTANCE_BASED_REASON = (
    "the fitted model contains training samples, which must not leave the site",
    "Use SGDClassifier or MLPClassifier",
)
_UNMERGEABLE_FULL_BATCH_REASON = (
    "it is fitted on the whole dataset at once, not incrementally",
    "Use SGDClassifier(loss='log_loss') or SGDRegressor",
)
_CANNOT_AVERAGE_SUMS_REASON = (
    "its parameters are derived from sums, so averaging them gives wrong results",
    "Aggregate the sums and counts with a NumpyLearner, and set its shares_statistics = True",
)
_UNMERGEABLE_COMPONENT_ORDER_REASON = (
    "each member's clusters or components would be in a different order",
    "Aggregate sums and counts with a NumpyLearner, and set its shares_statistics = True",
)
_UNMERGEABLE_DEFAULT_REASON = "it has no weights that swarmp2p can average", "Use SGDClassifier, SGDRegressor or an MLP"
_UNMERGEABLE_ESTIMATOR_REASONS = {
    "tree": _UNMERGEABLE_TREE_REASON,
    "ensemble": _UNMERGEABLE_TREE_REASON,
    "xgboost": _UNMERGEABLE_XGBOOST_REASON,
    "lightgbm": _UNMERGEABLE_TREE_REASON,
    "catboost": _UNMERGEABLE_TREE_REASON,
    "neighbors": _UNMERGEABLE_INSTANCE_BASED_REASON,
    "svm": _UNMERGEABLE_INSTANCE_BASED_REASON,
    "gaussian_process": _UNMERGEABLE_INSTANCE_BASED_REASON,
    "linear_model": _UNMERGEABLE_FULL_BATCH_REASON,
    "LinearSVC": _UNMERGEABLE_FULL_BATCH_REASON,
    "LinearSVR": _UNMERGEABLE_FULL_BATCH_REASON,
    "GaussianNB": ("its parameters are derived from sums, which need a dedicated learner", "Use GaussianNBLearner"),
    "naive_bayes": _CANNOT_AVERAGE_SUMS_REASON,
    "preprocessing": _CANNOT_AVERAGE_SUMS_REASON,
    "cluster": _UNMERGEABLE_COMPONENT_ORDER_REASON,
    "decomposition": _UNMERGEABLE_COMPONENT_ORDER_REASON,
    "pipeline": (
        "only the last step of a pipeline is trained incrementally",
        "Pass the whole pipeline to SklearnLearner, or its final estimator to a callback",
    ),
    "model_selection": (
        "it is a hyperparameter search, not a single model",
        "Pass an estimator with the hyperparameters that the search found",
    ),
}
"""The reason and the hint for estimators that cannot be merged, by class, package or scikit-learn subpackage."""
BATCHES_PER_PREPROCESSING_CALL = 64
"""The number of batches that pass through a pipeline's preprocessing at once.

For a few rows, preprocessing takes ten times as long as training.
"""


def require_averageable_estimator(estimator: Any) -> None:
    """Raise a `ConfigError` with the reason and an alternative if this scikit-learn estimator, as configured, cannot be
    averaged across members.
    """
    if isinstance(estimator, type):
        raise ConfigError(
            f"Expected an estimator instance, but got the class {estimator.__name__}.",
            f"Create an instance: {estimator.__name__}(…).",
        )
    estimator_type = type(estimator)
    if MERGEABLE_ESTIMATORS.isdisjoint(base.__name__ for base in estimator_type.__mro__):
        lookup_keys = (estimator_type.__name__, *estimator_type.__module__.removeprefix("sklearn.").split("."))
        reason, hint = next(
            (_UNMERGEABLE_ESTIMATOR_REASONS[key] for key in lookup_keys if key in _UNMERGEABLE_ESTIMATOR_REASONS),
            _UNMERGEABLE_DEFAULT_REASON,
        )
        raise ConfigError(
            f"{estimator_type.__name__} cannot be aggregated across members: {reason}.",
            f"{hint}. See docs/guides/training/scikit-learn.md.",
        )
    if getattr(estimator, "average", False):
        raise ConfigError(
            f"{estimator_type.__name__} with `average` enabled is not supported in a swarm.",
            "Remove `average`. The swarm already averages the members' models.",
        )
    if getattr(estimator, "early_stopping", False):
        raise ConfigError(
            f"{estimator_type.__name__} with `early_stopping` enabled is not supported in a swarm.",
            "Remove `early_stopping`. The swarm decides when training stops.",
        )
    if getattr(estimator, "class_weight", None) == "balanced":
        raise ConfigError(
            f"{estimator_type.__name__} with class_weight='balanced' would compute different class weights at each site.",
            "Pass the same explicit class weights at every site, such as class_weight={0: 1, 1: 9}. See "
            "docs/guides/training/scikit-learn.md.",
        )
    if getattr(estimator, "solver", None) == "lbfgs":
        raise ConfigError(
            f"{estimator_type.__name__} with solver='lbfgs' cannot be trained incrementally.",
            "Use solver='adam' or solver='sgd'.",
        )


class FittedEstimatorAdapter(GeneralMethods, LoopModel):
    """An adapter that lets `TrainingLoop` read and write the coefficients of a fitted scikit-learn estimator.

    The arrays are written in place, because the optimizer holds references to them. They are looked up on each access,
    because some training steps replace them.

    Args:
        estimator: A fitted linear model or multilayer perceptron.
        method: The training method, `"fedavg"` or `"auto"`.
    """

    _has_started = False

    def __init__(self, estimator: Any, method: str = "fedavg") -> None:
        self.estimator = estimator
        if method != "fedavg":  # A subclass may have an attribute `method` of its own.
            self.use_method(method)

    def find_trained_model(self) -> object:
        """Return the estimator. Peers and simulations call this."""
        return self.estimator

    def find_stateful_optimizer(self) -> object | None:
        """Return the estimator if it keeps an optimizer or a schedule of learning rates. Peers and simulations call this."""
        has_state = (
            hasattr(self.estimator, "_optimizer") or getattr(self.estimator, "learning_rate", None) != "constant"
        )
        return self.estimator if has_state else None

    def _create_auto_method(self) -> CarriedTensors:
        return create_auto_method(self.estimator, self._coefficient_arrays())

    def before_training(self) -> None:
        """Let the training method prepare for the next batches."""
        super().before_training()
        if not (self._has_started or self.method.is_plain):
            skip_largest_steps(self.estimator)
        self._has_started = True

    def _copy_coefficients(self) -> dict[str, NDArray[Any]]:
        return {name: np.array(value) for name, value in self._coefficient_arrays().items()}

    def _coefficient_arrays(self) -> dict[str, NDArray[Any]]:
        estimator = self.estimator
        if hasattr(estimator, "coefs_"):
            layer_lists = {"coefs_": estimator.coefs_, "intercepts_": estimator.intercepts_}
            return {
                f"{name}.{layer}": array for name, arrays in layer_lists.items() for layer, array in enumerate(arrays)
            }
        return {"coef_": estimator.coef_, "intercept_": estimator.intercept_}

    def get_weights(self) -> dict[str, NDArray[Any]]:
        """Return copies of the coefficients under scikit-learn's attribute names."""
        weights: dict[str, NDArray[Any]] = self._add_method_tensors(self._copy_coefficients())
        return weights

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Copy merged coefficients into the estimator.

        Args:
            weights: The merged arrays by name.

        Raises:
            SchemaMismatch: If an array is missing or has a different shape.
        """
        arrays = self._coefficient_arrays()
        require_matching_shapes(arrays, self._take_method_tensors(weights))
        for name, value in arrays.items():
            np.copyto(value, weights[name])

    def reset_training_state(self) -> None:
        """Reset a multilayer perceptron's optimizer and the training method. A peer calls this after a rollback."""
        super().reset_training_state()
        optimizer = getattr(self.estimator, "_optimizer", None)
        if hasattr(optimizer, "velocities"):  # SGD also holds the current learning rate, which must stay.
            for velocity in self.estimator._optimizer.velocities:
                velocity.fill(0)
        elif optimizer is not None:
            del self.estimator._optimizer


class SwarmCallback(TrainingLoop):
    """A callback that merges an estimator with the swarm every `sync_interval` calls of `partial_fit`.

    Args:
        manifest: The swarm's manifest file. Omit it with `ticket` or `create`, and in a project's training script.
        estimator: An estimator that `SklearnLearner` supports, but not a pipeline. It must have been fitted on one
            batch, so that it knows its columns. A fit on fewer than ten rows is discarded.
        method: The training method of a new swarm, `"auto"` (the default) or `"fedavg"`. A joining member takes the
            swarm's (see docs/guides/training/non-iid-data.md).
        **options: Arguments of `TrainingLoop`, such as `weight` and `evaluate`, and of `SwarmPeer.open`.

    Raises:
        ConfigError: If the estimator cannot be merged or has not been fitted on a batch.

    Example:
        ```python
        model = SGDClassifier().partial_fit(x[:32], y[:32], classes=[0, 1])
        with SwarmCallback(estimator=model, ticket=ticket, home="state", weight=len(x)) as swarm:
            while not swarm.stopped:
                model.partial_fit(x, y)
                swarm.on_batch_end()
        ```
    """

    def __init__(
        self,
        manifest: str | Path | None = None,
        estimator: Any = None,
        *,
        method: str = "auto",
        **options: Unpack[CallbackKeywords],
    ) -> None:
        require_averageable_estimator(require_callback_argument(estimator, "estimator"))
        if not hasattr(estimator, "n_features_in_"):
            raise ConfigError(
                f"This {type(estimator).__name__} has not been fitted, so it has no weights yet.",
                "Call model.partial_fit(x, y) on one batch first. For a classifier, also pass all class labels as `classes`.",
            )
        if 0 < _count_fitted_rows(estimator) < RowMinimum(options.get("send_small_groups", False)).site.required:
            _reset_coefficients(estimator)  # They would become a founder's initial model, which every member reads.
        attributes = {"columns": "feature_names_in_", "classes": "classes_"}
        defaults: dict[str, Any] = {name: getattr(estimator, attribute, None) for name, attribute in attributes.items()}
        super().__init__(manifest, FittedEstimatorAdapter(estimator, method), **defaults | dict[str, Any](options))


class SklearnLearner(FittedEstimatorAdapter):
    """A learner for `SwarmPeer`, `swarmp2p run` and simulations that trains a scikit-learn estimator on local data.

    The estimator's coefficients are merged, so after training it predicts with the swarm's coefficients. Other state,
    such as the optimizer and the count of seen samples, stays local. An unfitted estimator starts from a model that
    reveals only the width of `x` and, in a pipeline, the columns' means and standard deviations. That model can serve
    as a swarm's initial model.

    Args:
        estimator: An `SGDClassifier`, `SGDRegressor`, `MLPClassifier`, `MLPRegressor` or `Perceptron`, or an instance
            of a subclass. It may be the last step of a pipeline with `StandardScaler`, `SimpleImputer` and
            `OneHotEncoder`, also inside a `ColumnTransformer`. These steps use the statistics of all members' data and
            the agreed categories. Any step that learns nothing from the values works too, such as `Normalizer` or
            `HashingVectorizer`. A regressor or its pipeline may be wrapped in a `TransformedTargetRegressor` with a
            `StandardScaler`, which scales `y` by all members' data, or with a function such as `np.log1p`.
        x: The training samples, one per row, in a form that the estimator accepts. Without rows, the learner cannot
            train but can still provide an initial model.
        y: The training targets.
        classes: For a classifier, all classes that any member may have, even those that are absent here. Defaults to
            the categories of a categorical `y`.
        batch_size: The number of samples per call of `partial_fit`. Defaults to the estimator's `batch_size`, or 32.
            The estimator's `random_state` shuffles the samples in each epoch, unless it has `shuffle=False`.
        evaluate: A function that returns the manifest's metric on local validation data. With `None`, no metrics are
            reported.
        method: The training method of a new swarm, `"auto"` (the default) or `"fedavg"`. A joining member takes the
            swarm's (see docs/guides/training/non-iid-data.md).
        send_small_groups: Whether this member consents to updates and a scaler's statistics from fewer than ten rows,
            which can reveal them (see docs/guides/training/small-sites.md).

    Raises:
        ConfigError: If the estimator cannot be merged, the classes are missing or incomplete, or the estimator was
            already fitted to other classes or columns.

    Example:
        ```python
        model = make_pipeline(StandardScaler(), SGDClassifier(loss="log_loss"))
        learner = SklearnLearner(model, x, y, classes=[0, 1], evaluate=lambda: model.score(x_val, y_val))
        ```
    """

    def __init__(
        self,
        estimator: Any,
        x: Any,
        y: Any,
        *,
        classes: Iterable[Any] | None = None,
        batch_size: int | None = None,
        evaluate: Callable[[], Any] | None = None,
        method: str | None = None,
        send_small_groups: bool = False,
    ) -> None:
        classes = get_pandas_column_categories(y) if classes is None else classes
        self._given_rows = x if isinstance(x, list) or hasattr(x, "iloc") else None
        """The caller's list or DataFrame, until it is found to have been resized in place."""
        x, y = indexable(x if hasattr(x, "shape") else _to_array(x), np.asarray(y))
        self._outer_estimator, self._target_scaler = estimator, None
        steps, estimator = _split_pipeline(estimator)
        if isinstance(estimator, TransformedTargetRegressor):
            self._target_scaler = SharedTargetScaler(estimator, y, send_small_groups)
            steps, estimator = (steps, estimator.regressor) if steps else _split_pipeline(estimator.regressor)
        require_averageable_estimator(estimator)
        y = y[:, 0] if y.shape[1:] == (1,) else y
        if y.ndim > 1 and not isinstance(estimator, MLPRegressor):
            raise ConfigError(
                f"`y` has {y.shape[1]} columns, but {type(estimator).__name__} supports only one target in a swarm.",
                "Create a separate swarm for each target.",
            )
        size: Any = getattr(estimator, "batch_size", "auto") if batch_size is None else batch_size
        size = 32 if size == "auto" else size
        if size < 1:
            samples = "1 sample" if len(y) == 1 else f"{len(y)} samples"
            raise ConfigError(f"Cannot split {samples} into batches of {size}.", "Pass a `batch_size` of at least 1.")
        self.weight = len(y)
        self._evaluate = require_callable("evaluate", evaluate)
        fit_arguments = {"classes": resolve_class_labels(estimator, y, classes)} if is_classifier(estimator) else {}
        self._preprocessing = FederatedPreprocessingSteps(steps, x, send_small_groups)
        require_matching_feature_count(estimator, self._preprocessing.zero_row)
        if not hasattr(estimator, "n_features_in_"):
            _initialize_coefficients(estimator, self._preprocessing.zero_row, y, fit_arguments)
        super().__init__(estimator, "fedavg" if method is None else method)
        self.has_open_method = method is None
        # Rows that the caller drops from a DataFrame in place must not shift the others against their targets.
        self._x, self._y = x.copy(deep=False) if hasattr(x, "iloc") else x, y
        self._batches = _batch_indices(estimator, len(y), size) if len(y) else None
        self._batch_size = size
        self._row_minimum = RowMinimum(send_small_groups)
        self._has_plan = False
        self._description = WeightsWithMetadata(
            {},
            columns=self._preprocessing.columns,
            classes=getattr(estimator, "classes_", None),
            vocabulary=self._preprocessing.categories,
        )

    def use_training_plan(self, plan: TrainingPlan) -> None:
        """Skip the batches of earlier rounds. A peer calls this, and only its first plan counts."""
        if self._batches is not None and not self._has_plan:
            self._has_plan = True
            rows = len(self._y)
            self._batches = skip_earlier_batches(
                self._batches, plan.earlier_batches, rows, max(1, rows // self._batch_size)
            )

    def report_rows(self) -> RowReport:
        """Return the rows behind the next update. Peers and simulations call this."""
        return self._row_minimum.report(len(self._y))

    def train(self, interval: int) -> None:
        """Call `partial_fit` on the next `interval` batches.

        Raises:
            ConfigError: If there are no samples.
        """
        if self._batches is None:
            raise ConfigError(
                "The training data passed to SklearnLearner is empty.", "Pass at least one sample in `x` and `y`."
            )
        self._warn_if_resized()
        self.before_training()
        self._preprocessing.mark_used()
        for start in range(0, interval, BATCHES_PER_PREPROCESSING_CALL):
            batches = [next(self._batches) for _ in range(min(BATCHES_PER_PREPROCESSING_CALL, interval - start))]
            rows = np.concatenate(batches)
            self._row_minimum.count_indices(rows)
            x = self._preprocessing.transform(getattr(self._x, "iloc", self._x)[rows])
            y = self._y[rows] if self._target_scaler is None else self._target_scaler.scale_for_training(rows)
            for begin, end in pairwise(accumulate(map(len, batches), initial=0)):
                self.estimator.partial_fit(getattr(x, "iloc", x)[begin:end], y[begin:end])

    def _warn_if_resized(self) -> None:
        if self._given_rows is not None and len(self._given_rows) != len(self._y):
            _log.warning(
                "`x` now has %d rows, but SklearnLearner keeps training on the %d rows that it was created with. To "
                "train on changing data, call partial_fit in your own loop with the scikit-learn SwarmCallback.",
                len(self._given_rows),
                len(self._y),
            )
            self._given_rows = None

    def evaluate(self) -> Any:
        """Return the validation metric from the user's `evaluate` function, or `None` if no such function was given."""
        return None if self._evaluate is None else self._evaluate()

    def table_predictor(self) -> tuple[Callable[[Any], Any], Any, NDArray[Any] | None]:
        """Return the inputs that `swarmp2p predict` needs from this learner.

        Returns:
            A function that predicts from rows, the training rows, and the training targets (`None` for a classifier).
        """
        predict = getattr(self._outer_estimator, "predict_proba", self._outer_estimator.predict)
        return predict, self._x, None if is_classifier(self.estimator) else self._y

    def get_weights(self) -> dict[str, NDArray[Any]]:
        """Return copies of the coefficients and of the scalers' statistics, by name."""
        target = {} if self._target_scaler is None else self._target_scaler.get_weights()
        own = self._description.with_weights(self._copy_coefficients() | self._preprocessing.get_weights() | target)
        weights: dict[str, NDArray[Any]] = self._add_method_tensors(own)
        return weights

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load merged coefficients and scaler statistics.

        Args:
            weights: The merged arrays by name.

        Raises:
            SchemaMismatch: If an array is missing or has a different shape, or the model has other columns or classes.
        """
        self._description.require_same_meaning(weights)
        super().set_weights(weights)
        self._row_minimum.on_model_loaded()
        self._preprocessing.set_weights(weights)
        if self._target_scaler is not None:
            self._target_scaler.set_weights(weights)


def _split_pipeline(estimator: Any) -> tuple[list[tuple[str, Any]], Any]:
    """Return the preprocessing steps, if there are any, and the final estimator."""
    return ([*estimator.steps[:-1]], estimator.steps[-1][1]) if isinstance(estimator, Pipeline) else ([], estimator)


def _to_array(rows: Any) -> NDArray[Any]:
    """Convert a list of rows. NumPy would give each text the space of the longest one."""
    return np.asarray(rows, object if len(rows) and isinstance(rows[0], str) else None)


def _batch_indices(estimator: Any, num_samples: int, batch_size: int) -> Iterator[NDArray[Any]]:
    """Yield the sample indices of each batch, epoch after epoch."""
    rng, order = check_random_state(estimator.random_state), np.arange(num_samples)
    while True:
        if estimator.shuffle:
            order = shuffle(order, random_state=rng)
        for batch_slice in gen_batches(num_samples, batch_size, min_batch_size=batch_size):
            yield order[batch_slice]


def resolve_class_labels(estimator: Any, y: NDArray[Any], classes: Iterable[Any] | None) -> NDArray[Any]:
    """Return all classes of a classifier, sorted.

    Raises:
        ConfigError: If neither `classes` nor the estimator names them, the two disagree, or `y` has another class.
    """
    given_classes = None if classes is None else np.unique(list(classes))
    known = getattr(estimator, "classes_", given_classes)
    if known is None:
        name = type(estimator).__name__
        raise ConfigError(
            f"{name} needs the full list of class labels.",
            "Pass `classes` with every label that any member may have, such as classes=[0, 1].",
        )
    if given_classes is not None and given_classes.tolist() != known.tolist():
        raise _already_fitted_error(
            estimator, f"the classes {known.tolist()}", f"`classes` is {given_classes.tolist()}"
        )
    if len(unknown := np.setdiff1d(y, known)):
        raise ConfigError(
            f"`y` contains the label {unknown.tolist()[0]!r}, which is not in `classes`.",
            "Pass the same complete list of labels as `classes` at every site.",
        )
    return np.asarray(known)


def require_matching_feature_count(estimator: Any, x: Any) -> None:
    """Raise `ConfigError` if the estimator was fitted to a different number of columns than `x` has."""
    count = np.shape(x)[1]
    if (fitted_count := getattr(estimator, "n_features_in_", count)) != count:
        raise _already_fitted_error(estimator, f"{fitted_count} columns", f"the data has {count}")


def _already_fitted_error(estimator: Any, before: str, given: str) -> ConfigError:
    return ConfigError(
        f"This {type(estimator).__name__} was already fitted with {before}, but {given}.",
        "Pass an unfitted estimator, such as sklearn.base.clone(model).",
    )


def _count_fitted_rows(estimator: Any) -> int:
    """Return the number of rows that the estimator's calls of `partial_fit` have seen, or 0 if it does not tell."""
    seen = int(getattr(estimator, "t_", 0))
    return seen if hasattr(estimator, "coefs_") else seen - 1


def _reset_coefficients(estimator: Any) -> None:
    """Give a fitted estimator coefficients that do not depend on any data."""
    if not hasattr(estimator, "coefs_"):
        estimator.coef_[...] = estimator.intercept_[...] = 0
        return
    for coefficients, intercepts in zip(estimator.coefs_, estimator.intercepts_, strict=True):
        coefficients[...], intercepts[...] = estimator._init_coef(*coefficients.shape, coefficients.dtype)


def _initialize_coefficients(estimator: Any, x: Any, y: NDArray[Any], fit_arguments: Mapping[str, Any]) -> None:
    """Make the estimator allocate its arrays by fitting one row of zeros, and then reset its training state."""
    label = fit_arguments["classes"][:1] if fit_arguments else np.zeros((1, *y.shape[1:]))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # scikit-learn warns that one sample is less than a batch.
        estimator.partial_fit(x, label, **fit_arguments)
    if hasattr(estimator, "coefs_"):
        estimator.t_ = 0
        vars(estimator).pop("_optimizer", None)
    else:
        estimator.t_ = 1.0
        estimator.coef_[...] = estimator.intercept_[...] = 0
