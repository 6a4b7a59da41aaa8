"""The access to the Adam optimizer of scikit-learn's multilayer perceptrons that the training method `auto` needs."""

from collections.abc import Mapping
from typing import Any

from swarmp2p.ml.auto_method.carried_tensors import CarriedTensors
from swarmp2p.ml.auto_method.local_training import AdamState, AutoTraining
from swarmp2p.ml.auto_method.second_moments import Block, BlockReader, iter_blocks
from swarmp2p.ml.merge.floats import TensorElementArray


def create_auto_method(estimator: Any, arrays: Mapping[str, TensorElementArray]) -> CarriedTensors:
    """Return the method for a fitted estimator, whose coefficients and intercepts are `arrays`, in that order."""
    if getattr(estimator, "solver", None) != "adam":
        return CarriedTensors(has_momentum=bool(getattr(estimator, "momentum", 0)))
    return AutoTraining(_AdamAccess(estimator, [*arrays]), {name: array.shape for name, array in arrays.items()}, {})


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
