"""The linear model's terms for missing numbers: one indicator for each numeric column that has gaps.

They have tensors of their own, so that all other tensors keep the shapes of version 1. The linear fit works on a model
in which both kinds are joined.
"""

from functools import partial

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.boosting.linear import COEFFICIENTS_TENSOR, Tensors
from swarmp2p.ml.boosting.slots import MIN_SHARE
from swarmp2p.ml.disclosure.group_counts import find_unused_gaps
from swarmp2p.ml.disclosure.sums import PatientSum, combine

PREFIX = "missing."
_TENSORS = (COEFFICIENTS_TENSOR, "search.direction", "search.history", "sums.gradients", "sums.curvature")
"""The tensors whose last but one axis has an entry for each term."""


def initial_tensors(linear: Tensors, numeric_inputs: int) -> Tensors:
    """Return the indicators' tensors for the unfitted `linear` model."""
    shapes = {name: linear[name].shape for name in _TENSORS}
    return {PREFIX + name: np.zeros((*shape[:-2], numeric_inputs, shape[-1])) for name, shape in shapes.items()}


def find_columns_with_gaps(model: Tensors) -> NDArray[np.intp]:
    """Return the numeric columns that have an indicator. A model of version 1 has none."""
    has_gaps = (model["scaler.present"] < 1 - MIN_SHARE) & (PREFIX + COEFFICIENTS_TENSOR in model)
    if "fit.groups" in model:
        sites_impute = bool(model["version"][0] > 3.5)
        has_gaps &= ~find_unused_gaps(np.rint(model["fit.groups"]), sites_impute=sites_impute)[: len(has_gaps)]
    return np.flatnonzero(has_gaps)


def join_terms(model: Tensors, names: tuple[str, ...] = _TENSORS) -> Tensors:
    """Return the model with the indicators' terms appended to the other terms of the tensors `names`."""
    if not len(columns := find_columns_with_gaps(model)):
        return model
    return model | {name: np.concatenate([model[name], model[PREFIX + name][..., columns, :]], -2) for name in names}


def separate_terms(joined: Tensors, model: Tensors) -> Tensors:
    """Undo `join_terms` for some new tensors of `model`."""
    separated = dict(joined)
    if len(columns := find_columns_with_gaps(model)):
        for name in joined.keys() & _TENSORS:
            separated[name], indicators = np.split(joined[name], [-len(columns)], -2)
            separated[PREFIX + name] = np.zeros_like(model[PREFIX + name])
            separated[PREFIX + name][..., columns, :] = indicators
    return separated


def separate_sums(joined: dict[str, PatientSum], model: Tensors) -> dict[str, PatientSum]:
    """Apply `separate_terms` to a site's sums."""

    def select(name: str, part: str, values: NDArray[np.float64]) -> NDArray[np.float64]:
        return separate_terms({name: values}, model)[part]

    separated = {name: combine(partial(select, name, name), each) for name, each in joined.items()}
    for name in joined.keys() & _TENSORS if len(find_columns_with_gaps(model)) else ():
        separated[PREFIX + name] = combine(partial(select, name, PREFIX + name), joined[name])
    return separated
