"""What the training method `auto` needs of scikit-learn: a network's Adam optimizer, and a linear model's schedule."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from sklearn.base import is_classifier
from sklearn.utils.extmath import row_norms
from sklearn.utils.validation import check_array

from swarmp2p.ml.auto_method.carried_tensors import CarriedTensors
from swarmp2p.ml.auto_method.local_training import AdamState, AutoTraining
from swarmp2p.ml.auto_method.second_moments import Block, BlockReader, iter_blocks
from swarmp2p.ml.merge.floats import TensorElementArray

MAX_SCORE_CHANGE = 0.25
"""The most by which one step of the schedule "optimal" may change the score of a typical row."""
MAX_FIRST_SCORE = 10.0
"""The largest typical score of a classifier from which such steps start."""
MEASURED_ROWS = 32


def create_auto_method(estimator: Any, arrays: Mapping[str, TensorElementArray]) -> CarriedTensors:
    """Return the method for a fitted estimator, whose coefficients and intercepts are `arrays`, in that order."""
    if getattr(estimator, "solver", None) != "adam":
        return CarriedTensors(has_momentum=bool(getattr(estimator, "momentum", 0)))
    return AutoTraining(_AdamAccess(estimator, [*arrays]), {name: array.shape for name, array in arrays.items()}, {})


def skip_largest_steps(estimator: Any) -> None:
    """Let the next batches advance the schedule "optimal", whose rate is about 1 / (alpha t), to steps that suit their rows.

    It starts at 10 by default. Such steps fit a site's own classes within one round, whatever model they start from, so
    merging would not combine the sites' knowledge.
    """
    if getattr(estimator, "learning_rate", None) == "optimal":
        estimator.partial_fit = _FirstBatches(estimator)


class _FirstBatches:
    """A stand-in for an estimator's `partial_fit`, which sees the rows of a user's own loop, and then removes itself."""

    def __init__(self, estimator: Any) -> None:
        self._estimator = estimator
        self._first_step = estimator.t_
        self._squared_norms: list[float] = []

    def __call__(self, X: Any, *arguments: Any, **options: Any) -> Any:  # noqa: N803 - scikit-learn's name
        estimator = self._estimator
        if len(self._squared_norms) < MEASURED_ROWS:
            self._advance(check_array(X, accept_sparse="csr", dtype=np.float64, estimator=estimator, input_name="X"))
        if len(self._squared_norms) >= MEASURED_ROWS:
            vars(estimator).pop("partial_fit", None)
        return type(estimator).partial_fit(estimator, X, *arguments, **options)

    def _advance(self, rows: Any) -> None:
        estimator = self._estimator
        own_step = self._first_step + len(self._squared_norms)
        self._squared_norms += row_norms(rows, squared=True).tolist()
        estimator.t_ = max(own_step, float(np.median(self._squared_norms)) / (MAX_SCORE_CHANGE * estimator.alpha))
        if is_classifier(estimator) and rows.shape[1] == estimator.n_features_in_:
            # Small steps could not correct a first fit with large ones. Scaling it down keeps its predicted classes.
            score = float(np.median(np.abs(rows @ estimator.coef_.T + estimator.intercept_)))
            factor = max(own_step / estimator.t_, MAX_FIRST_SCORE / max(score, MAX_FIRST_SCORE))
            estimator.coef_ *= factor
            estimator.intercept_ *= factor


class _AdamAccess:
    def __init__(self, estimator: Any, names: list[str]) -> None:
        self._estimator = estimator
        self._names = names

    def tensor(self, name: str) -> Any:
        return [*self._estimator.coefs_, *self._estimator.intercepts_][self._names.index(name)]

    def adam_state(self, name: str) -> AdamState | None:
        optimizer: Any = getattr(self._estimator, "_optimizer", None)
        if not getattr(optimizer, "t", 0):
            return None
        index = self._names.index(name)
        return AdamState(optimizer.ms[index], optimizer.vs[index], 1 - optimizer.beta_2**optimizer.t)

    def has_momentum(self) -> bool:
        return True

    def read(self, tensor: TensorElementArray, block: Block = ()) -> TensorElementArray:
        return tensor[block]

    def write(self, tensor: TensorElementArray, values: BlockReader) -> None:
        for block in iter_blocks(tensor.shape):
            tensor[block] = values(block)
