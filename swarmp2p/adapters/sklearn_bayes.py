"""A learner for scikit-learn's `GaussianNB`, which equals the model of the pooled data after one merge."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray
from sklearn.naive_bayes import GaussianNB

from swarmp2p.adapters.feature_scaler import require_finite_values
from swarmp2p.adapters.sklearn import require_matching_feature_count, resolve_class_labels
from swarmp2p.adapters.sklearn_pipeline import get_pandas_column_categories
from swarmp2p.adapters.tensor_selection import require_callable
from swarmp2p.ml.merge.weights_description import WeightsWithMetadata


class GaussianNBLearner:
    """A learner for `SwarmPeer`, `swarmp2p run` and simulations that fits a `GaussianNB` to all members' data.

    For each class, a member shares its sample count, the sum of the values and the sum of their squares, all divided by
    its total number of samples. The mean weighted by the members' sample counts gives the statistics of the pooled
    data. Nothing remains to be trained after that, so `max_rounds = 1` is enough.

    Args:
        estimator: The estimator that receives the merged model and makes predictions.
        x: The training samples, one per row.
        y: The class of each sample.
        classes: All classes that any member may have, even those that are absent here. Defaults to the categories of a
            categorical `y`.
        evaluate: A function that returns the manifest's metric on local validation data. With `None`, no metrics are
            reported.

    Raises:
        ConfigError: If `x` has missing values, the classes are missing or incomplete, or the estimator was already
            fitted to other classes or columns.

    Example:
        ```python
        model = GaussianNB()
        learner = GaussianNBLearner(model, x, y, classes=[0, 1], evaluate=lambda: model.score(x_val, y_val))
        ```
    """

    shares_statistics = True
    """The sums must arrive unchanged, however large they are."""

    def __init__(
        self,
        estimator: GaussianNB,
        x: Any,
        y: Any,
        *,
        classes: Iterable[Any] | None = None,
        evaluate: Callable[[], Any] | None = None,
    ) -> None:
        all_classes = resolve_class_labels(
            estimator, np.asarray(y), get_pandas_column_categories(y) if classes is None else classes
        )
        y = np.asarray(y)
        require_finite_values(x)
        require_matching_feature_count(estimator, x)
        self.estimator = estimator.partial_fit(x, y, classes=all_classes)
        self.weight = len(y)
        self._evaluate = require_callable("evaluate", evaluate)
        values = np.asarray(x, np.float64)
        class_weights = (y == all_classes[:, None]) / len(y)
        self._local_statistics = {
            "share": class_weights.sum(axis=1),
            "value": class_weights @ values,
            "square": class_weights @ values**2,
        }
        self._description = WeightsWithMetadata({}, columns=getattr(x, "columns", None), classes=all_classes)
        self._has_joined = self._has_merged_model = False

    def train(self, interval: int) -> None:
        """Do nothing, because the constructor has already computed the per-class counts and sums from which the naive
        Bayes model is fitted.
        """

    def evaluate(self) -> Any:
        """Return the result of the evaluation function, or `None` if there is no function or no merged model yet."""
        return self._evaluate() if self._has_merged_model and self._evaluate is not None else None

    def get_weights(self) -> dict[str, NDArray[Any]]:
        """Return this member's per-class counts, sums and sums of squares, each divided by its number of samples.

        Before the first `set_weights` they are zeros, so that an initial model reveals no data.
        """
        statistics = {
            name: value if self._has_joined else np.zeros_like(value) for name, value in self._local_statistics.items()
        }
        return self._description.with_weights(statistics)

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Set the estimator's means, variances and priors from merged statistics.

        Args:
            weights: The merged statistics by name. The zeros of an initial model leave the estimator unchanged.
        """
        self._description.require_same_meaning(weights)
        self._has_joined = True
        class_fraction, value, square = (np.array(weights[name]) for name in self._local_statistics)
        if not class_fraction.any():
            return
        self._has_merged_model = True
        estimator, divisor = self.estimator, np.where(class_fraction > 0, class_fraction, 1.0)[:, None]
        total_variance = square.sum(axis=0) / class_fraction.sum() - (value.sum(axis=0) / class_fraction.sum()) ** 2
        estimator.epsilon_ = estimator.var_smoothing * total_variance.max()
        estimator.theta_ = value / divisor
        estimator.var_ = np.maximum(square / divisor - estimator.theta_**2, 0.0) + estimator.epsilon_
        if estimator.priors is None:
            estimator.class_prior_ = class_fraction / class_fraction.sum()
