"""The check that a Keras model's shared variables store no single examples."""

from collections.abc import Callable, Mapping
from typing import Any

import keras
import numpy as np
from numpy.typing import NDArray

from swarmp2p.adapters.example_stores import ExampleStoreCheck, checksum_slots


class VariableStoreCheck(ExampleStoreCheck):
    """An `ExampleStoreCheck` for the variables that a user's own layers create as non-trainable.

    Args:
        model: A function that returns the model, with current values in its variables.
        variables: The variables whose values leave this site, by name.
    """

    def __init__(self, model: Callable[[], keras.Model], variables: Mapping[str, Any]) -> None:
        super().__init__()
        self._model = model
        own = (layer for layer in model()._flatten_layers() if not type(layer).__module__.startswith("keras."))
        state = {id(variable) for layer in own for variable in layer._non_trainable_variables}
        self._variables = {name: variable for name, variable in variables.items() if id(variable) in state}

    def observe(self) -> None:
        """Observe the variables from their current values on."""
        self.start({name: variable.shape for name, variable in self._variables.items()})

    def _checksum(self, name: str) -> list[NDArray[Any]]:
        self._model()
        values = np.asarray(keras.ops.convert_to_numpy(self._variables[name]))
        return checksum_slots(values.view(f"i{values.itemsize}").astype(np.int64))
