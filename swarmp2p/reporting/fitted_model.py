"""The coefficients and other fitted values that the report reads from the best model's untrusted tensors."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.boosting.linear import COEFFICIENTS_TENSOR
from swarmp2p.ml.boosting.model import Stage, kept_trees, read_scaling, read_stage, unscaled_coefficients

_DTYPES = {"F32": "<f4", "F64": "<f8", "I32": "<i4", "I64": "<i8"}


@dataclass(frozen=True, slots=True)
class FittedModel:
    """The values of a scikit-learn linear model or of a `BoostingLearner`. They are empty for other models."""

    coefficients: Sequence[Sequence[float]] = ()
    """For each output of a linear model, the intercept and the coefficients."""
    trees: int | None = None
    """The number of trees, or None unless a `BoostingLearner` has trained the model."""
    importance: Sequence[float] = ()
    """The importance of each predictor, at the position of its first input."""
    is_unfinished: bool = False
    means: Sequence[float] = ()
    """The values that replace missing ones in the numeric inputs, which come first."""

    @classmethod
    def parse(cls, schema: ModelFileSchema, content: bytes) -> "FittedModel":
        """Read the values from the bytes of a model's file."""
        try:
            model = {
                each.name: np.frombuffer(content[each.start : each.stop], _DTYPES[each.dtype]).reshape(each.shape)
                for each in schema.tensors
                if each.dtype in _DTYPES
            }
            if COEFFICIENTS_TENSOR not in model:
                intercepts = model["intercept_"].ravel()
                return cls(np.column_stack([intercepts, model["coef_"].reshape(len(intercepts), -1)]).tolist())
            trees = len(kept_trees(model))
            coefficients = () if trees else np.atleast_2d(unscaled_coefficients(model).T).tolist()
            importance = model["sums.importance"].ravel().clip(0).tolist()
            means = read_scaling(model)[0].ravel().tolist()
            return cls(coefficients, trees, importance, read_stage(model) is not Stage.FINISHED, means)
        except (LookupError, TypeError, ValueError):
            return cls()
