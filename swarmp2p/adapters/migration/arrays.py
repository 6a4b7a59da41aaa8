"""Conversion between the arrays of a migrated app and the model that the swarm aggregates."""

from collections.abc import Mapping
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from swarmp2p import ConfigError

Arrays: TypeAlias = dict[str, NDArray[Any]]


class ModelLayout:
    """The order, shapes and dtypes of an app's arrays, taken from its initial model.

    A model file does not keep the order of its arrays, on which apps with lists of arrays depend. Flower and NVIDIA
    FLARE turn integer arrays into floats when they average them, so the swarm stores such arrays as float64.

    Raises:
        ConfigError: If the initial model is empty or has an array that does not hold real numbers.
    """

    def __init__(self, initial: Mapping[str, NDArray[Any]]) -> None:
        if not initial:
            raise ConfigError("The app's initial model has no arrays.", "Give the app an initial model to aggregate.")
        for name, array in initial.items():
            if array.dtype.kind not in "fiub":
                raise ConfigError(
                    f"The array {name!r} of the app's model has the dtype {array.dtype}, which cannot be aggregated.",
                    "Exchange only arrays of real numbers.",
                )
        self._shapes = {name: array.shape for name, array in initial.items()}
        self._initial_dtypes = {name: array.dtype for name, array in initial.items()}

    def to_swarm(self, arrays: Mapping[str, NDArray[Any]]) -> Arrays:
        """Copy a model of the app, and convert it to the swarm's dtypes.

        Raises:
            ConfigError: If the names or shapes differ from those of the initial model.
        """
        for name in {**self._shapes, **arrays}:
            expected, actual = self._shapes.get(name), arrays[name].shape if name in arrays else None
            if expected != actual:
                before, after = ("missing" if shape is None else f"of shape {shape}" for shape in (expected, actual))
                raise ConfigError(
                    f"The array {name!r} is {before} in the initial model, but {after} after training.",
                    "A swarm needs the same arrays in every round. Return all arrays from the client, or leave those "
                    "that stay local out of the initial model.",
                )
        return {
            name: np.array(arrays[name], dtype if dtype.kind == "f" else np.float64, order="C")
            for name, dtype in self._initial_dtypes.items()
        }

    def to_app(self, weights: Mapping[str, NDArray[Any]], *, initial: bool) -> Arrays:
        """Copy a model of the swarm in the app's order. The `initial` model also gets its original dtypes back."""
        model = {name: np.array(weights[name]) for name in self._initial_dtypes}
        for name, dtype in self._initial_dtypes.items() if initial else ():
            if np.array_equal(converted := model[name].astype(dtype), model[name]):  # A study can continue a model.
                model[name] = converted
        return model
