"""What the training method `auto` needs of scikit-learn: a network's Adam optimizer, and a linear model's schedule."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from sklearn.utils.extmath import row_norms
from sklearn.utils.validation import check_array

from swarmp2p.ml.auto_method.carried_tensors import CarriedTensors
from swarmp2p.ml.auto_method.local_training import AdamState, AutoTraining
from swarmp2p.ml.auto_method.second_moments import Block, BlockReader, iter_blocks
from swarmp2p.ml.merge.floats import TensorElementArray

MAX_SCORE_CHANGE = 0.25
"""The most by which one step of the schedule "optimal" may change the score of a typical row."""


def create_auto_method(estimator: Any, arrays: Mapping[str, TensorElementArray]) -> CarriedTensors:
    """Return the method for a fitted estimator, whose coefficients and intercepts are `arrays`, in that order."""
    if getattr(estimator, "solver", None) != "adam":
        return CarriedTensors(has_momentum=bool(getattr(estimator, "momentum", 0)))
    return AutoTraining(_AdamAccess(estimator, [*arrays]), {name: array.shape for name, array in arrays.items()}, {})


def skip_largest_steps(estimator: Any, x: Any) -> None:
    """Advance the schedule "optimal", whose learning rate is about 1 / (alpha t), until its steps suit the rows `x`.

    It starts at 10 by default. Such steps fit a site's own classes within one round, whatever model they start from, so
    merging would not combine the sites' knowledge.
    """
    if getattr(estimator, "learning_rate", None) == "optimal":
        rows = check_array(x, accept_sparse="csr", dtype=np.float64, estimator=estimator, input_name="X")
        squared_norm = np.median(row_norms(rows, squared=True))
        estimator.t_ = max(estimator.t_, float(squared_norm) / (MAX_SCORE_CHANGE * estimator.alpha))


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
