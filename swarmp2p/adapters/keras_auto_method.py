"""The access to a Keras model and its optimizer that the training method `auto` needs."""

from collections.abc import Mapping
from typing import Any

import keras
import numpy as np

from swarmp2p.ml.auto_method.batch_norm import BatchNormTensors
from swarmp2p.ml.auto_method.local_training import AdamState, AutoTraining
from swarmp2p.ml.auto_method.second_moments import Block, BlockReader, iter_blocks
from swarmp2p.ml.merge.floats import TensorElementArray


def create_auto_training(model: keras.Model, variables: Mapping[str, Any]) -> AutoTraining:
    """Return the method for a model whose `variables` are shared under the given names."""
    names = {id(variable): name for name, variable in variables.items()}
    batch_norms = {}
    for layer in model._flatten_layers():
        if isinstance(layer, keras.layers.BatchNormalization) and layer.trainable:
            keys = [*map(id, (layer.gamma, layer.beta, layer.moving_mean, layer.moving_variance))]
            if all(key in names for key in keys):
                batch_norms[BatchNormTensors(*(names[key] for key in keys))] = layer.epsilon
    shapes = {name: variable.shape for name, variable in variables.items()}
    training = AutoTraining(_KerasAccess(model, variables), shapes, batch_norms)
    training.note_tensors(variables)
    return training


class _KerasAccess:
    def __init__(self, model: keras.Model, variables: Mapping[str, Any]) -> None:
        self._model = model
        self._variables = variables

    def tensor(self, name: str) -> Any:
        return self._variables[name]

    def _find_optimizer(self) -> Any:
        optimizer = getattr(self._model, "optimizer", None)
        return getattr(optimizer, "inner_optimizer", optimizer)  # Mixed precision wraps it.

    def has_momentum(self) -> bool:
        return bool(getattr(self._find_optimizer(), "momentum", True))

    def adam_state(self, name: str) -> AdamState | None:
        optimizer = self._find_optimizer()
        if not isinstance(optimizer, keras.optimizers.Adam | keras.optimizers.Nadam) or not optimizer.built:
            return None
        index = optimizer._trainable_variables_indices.get(optimizer._var_key(self._variables[name]))
        steps = float(self.read(optimizer.iterations))
        if index is None or not steps or optimizer._velocities[index] is None:
            return None
        return AdamState(optimizer._momentums[index], optimizer._velocities[index], 1 - optimizer.beta_2**steps)

    def read(self, tensor: Any, block: Block = ()) -> TensorElementArray:
        values = keras.ops.convert_to_numpy(tensor[block] if block else tensor)
        return np.asarray(values, np.float64 if values.dtype == np.float64 else np.float32)

    def write(self, tensor: Any, values: BlockReader) -> None:
        # Keras can only assign a whole variable, because JAX's arrays are immutable.
        whole = np.empty(tensor.shape, np.float64 if tensor.dtype == "float64" else np.float32)
        for block in iter_blocks(tensor.shape):
            whole[block] = values(block)
        tensor.assign(whole)
