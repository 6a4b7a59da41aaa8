"""A learner for scikit-learn's `GaussianNB`, which equals the model of the pooled data after one merge."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray
from sklearn.naive_bayes import GaussianNB

from swarmp2p.adapters.feature_scaler import require_finite_values
from swarmp2p.adapters.row_minimum import RowMinimum
from swarmp2p.adapters.sklearn import require_matching_feature_count, resolve_class_labels
from swarmp2p.adapters.sklearn_pipeline import get_pandas_column_categories
from swarmp2p.adapters.small_classes import select_usable_rows
from swarmp2p.adapters.tensor_selection import require_callable
from swarmp2p.ml.disclosure.update_rows import RowReport
from swarmp2p.ml.merge.weights_description import WeightsWithMetadata


class GaussianNBLearner:
    """A learner for `SwarmPeer`, `swarmp2p run` and simulations that fits a `GaussianNB` to all members' data.

    For each class, a member shares its sample count, the sum of the values and the sum of their squares, all divided by
    its total number of samples. The mean weighted by the members' sample counts gives the statistics of the pooled
    data. Nothing remains to be trained after that, so `max_rounds = 1` is enough.

    Each shared number stands for at least ten rows. A site leaves out its smaller classes, and values that fewer rows of a
    class have (docs/guides/training/scikit-learn.md).

    Args:
        estimator: The estimator that receives the merged model and makes predictions.
        x: The training samples, one per row.
        y: The class of each sample.
        classes: All classes that any member may have, even those that are absent here. Defaults to the categories of a
            categorical `y`.
        evaluate: A function that returns the manifest's metric on local validation data. With `None`, no metrics are
            reported.
        send_small_groups: Whether this member consents to statistics of fewer than ten rows, which can reveal them.

    Raises:
        ConfigError: If `x` has missing values, the classes are missing or incomplete, the estimator was already
            fitted to other classes or columns, or the site has only a few cases of a rare outcome.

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
        send_small_groups: bool = False,
    ) -> None:
        all_classes = resolve_class_labels(
            estimator, np.asarray(y), get_pandas_column_categories(y) if classes is None else classes
        )
        y = np.asarray(y)
        require_finite_values(x)
        require_matching_feature_count(estimator, x)
        self.estimator = estimator.partial_fit(x, y, classes=all_classes)
        self._evaluate = require_callable("evaluate", evaluate)
        self._row_minimum = RowMinimum(send_small_groups)
        self._row_count = len(y)
        site = self._row_minimum.site
        is_usable = select_usable_rows(y, len(all_classes), site)
        self._sits_out = not is_usable.any()
        self.weight = max(1, int(is_usable.sum()))
        values = np.asarray(x, np.float64)
        sums = _sum_by_class([values[is_usable & (y == label)] for label in all_classes], site.required)
        self._local_statistics = {name: total / self.weight for name, total in sums.items()}
        self._description = WeightsWithMetadata({}, columns=getattr(x, "columns", None), classes=all_classes)
        self._has_joined = self._has_merged_model = False

    def train(self, interval: int) -> None:
        """Do nothing, because the constructor has already computed the per-class counts and sums from which the naive
        Bayes model is fitted.
        """

    def report_rows(self) -> RowReport:
        """Return the rows behind the next update. Peers and simulations call this."""
        return self._row_minimum.report(self._row_count)._replace(has_small_classes=self._sits_out)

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


def _sum_by_class(classes: Sequence[NDArray[np.float64]], minimum: int) -> dict[str, NDArray[np.float64]]:
    """Return the count, the sums and the sums of squares of each class's rows, without the values that few of them have.

    If fewer than `minimum` rows differ from a column's usual value, the sums would give their values away, so all rows count
    with the usual one. Naive Bayes would then rule out the class for any other value. The column therefore gets the variance
    that half of `minimum` such rows would cause, at two standard deviations of the other classes' shared sums.
    """
    counts = np.array([len(rows) for rows in classes], np.float64)[:, None]
    sums = np.array([rows.sum(axis=0) for rows in classes])
    squares = np.array([np.square(rows).sum(axis=0) for rows in classes])
    if minimum > 1:
        usual = np.array([_find_usual_values(rows) for rows in classes])
        differing = np.array([(rows != value).sum(axis=0) for rows, value in zip(classes, usual, strict=True)])
        is_hidden = differing < np.minimum(minimum, counts / 2)
        sums, squares = np.where(is_hidden, counts * usual, sums), np.where(is_hidden, counts * usual**2, squares)
        deviations = np.where(is_hidden, 0, squares - sums**2 / np.maximum(counts, 1)).sum(axis=0)
        variance = deviations / np.maximum(np.where(is_hidden, 0, counts).sum(axis=0), 1)
        squares += np.where(is_hidden, minimum / 2 * 4 * variance, 0)
    return {"share": counts[:, 0], "value": sums, "square": squares}


def _find_usual_values(rows: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return for each column the value that most rows have, if there is one."""
    return np.median(rows, axis=0) if len(rows) else np.zeros(rows.shape[1])
