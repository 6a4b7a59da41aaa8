"""The coefficients and other fitted values that the report reads from the best model's untrusted tensors."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.boosting import slots
from swarmp2p.ml.boosting.linear import COEFFICIENTS_TENSOR, Tensors
from swarmp2p.ml.boosting.masked_format import unpack
from swarmp2p.ml.boosting.missing import find_columns_with_gaps
from swarmp2p.ml.boosting.model import (
    Stage,
    kept_trees,
    read_limits,
    read_scaling,
    read_stage,
    read_version,
    unscaled_coefficients,
)
from swarmp2p.ml.boosting.omissions import (
    Note,
    Omissions,
    describe_failures,
    describe_notes,
    describe_omissions,
    find_outcome_range,
    find_unlearned_inputs,
    read_declared_range,
)
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.ml.tabular.declared_ranges import UNBOUNDED, Range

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
    limits: Sequence[tuple[float, float]] = ()
    """The values to which each numeric input is clipped, if the model does that."""
    inputs_with_gaps: Sequence[int] = ()
    """The numeric inputs whose terms for a missing value are the last of `coefficients`."""
    failures: Sequence[str] = ()
    """The reasons not to rely on the model."""
    omissions: Sequence[str] = ()
    """The sentences on what else the model did not learn."""
    notes: Sequence[str] = ()
    """The sentences on why it has fewer trees than it might have."""
    unlearned_inputs: Sequence[int] = ()
    """The inputs that the linear model ignores, because they were withheld or empty."""
    has_consent: bool = False
    """Whether a site has consented to sums from which its patients may be recovered."""
    is_untrained: bool = False
    """Whether the fit ended before its linear model did, or no site trained it."""
    outcome_range: Range = UNBOUNDED
    """The bounds to which a predicted number is clipped."""

    @property
    def warnings(self) -> list[str]:
        """A sentence for each failure and omission."""
        return [*(f"Do not rely on the predictions, because {failure}." for failure in self.failures), *self.omissions]

    @classmethod
    def read(cls, path: Path) -> "FittedModel":
        """Read the values of the default model for tables from its file. They are empty for any other model."""
        schema = read_schema(path)
        return cls.parse(schema, path.read_bytes()) if COEFFICIENTS_TENSOR in schema.by_name() else cls()

    @classmethod
    def parse(cls, schema: ModelFileSchema, content: bytes) -> "FittedModel":
        """Read the values from the bytes of a model's file."""
        model = {
            each.name: np.frombuffer(content[each.start : each.stop], _DTYPES[each.dtype]).reshape(each.shape)
            for each in schema.tensors
            if each.dtype in _DTYPES and each.stop <= len(content)
        }
        return cls.from_tensors(model, schema.metadata)

    @classmethod
    def from_tensors(cls, model: Tensors, metadata: Mapping[str, str]) -> "FittedModel":
        """Read the values from a model's arrays."""
        try:
            if COEFFICIENTS_TENSOR not in model:
                intercepts = model["intercept_"].ravel()
                return cls(np.column_stack([intercepts, model["coef_"].reshape(len(intercepts), -1)]).tolist())
            model = unpack(model)
            trees = len(kept_trees(model))
            coefficients = () if trees else np.atleast_2d(unscaled_coefficients(model).T).tolist()
            importance = model["sums.importance"].ravel().clip(0).tolist()
            means = read_scaling(model)[0].ravel().tolist()
            lowest, highest = read_limits(model)
            limits = [*zip(lowest.tolist(), highest.tolist(), strict=True)] if read_version(model) > 1 else []
            is_unfinished = read_stage(model) is not Stage.FINISHED
            gaps = find_columns_with_gaps(model).tolist()
            failures = describe_failures(model, metadata)
            omissions = describe_omissions(model, metadata)
            is_untrained = read_stage(model) < Stage.TREES or not slots.has_training_site(model["sums.slots"])
            return cls(
                *(coefficients, trees, importance, is_unfinished, means, limits, gaps, failures, omissions),
                notes=describe_notes(model),
                unlearned_inputs=np.flatnonzero(find_unlearned_inputs(model)).tolist(),
                has_consent=bool(Omissions.read(model).notes[Note.CONSENTED]),
                is_untrained=is_untrained and bool(failures),
                outcome_range=find_outcome_range(model, read_declared_range(metadata)),
            )
        except (LookupError, TypeError, ValueError):
            return cls()


def read_model_warnings(path: Path) -> list[str]:
    """Return the `warnings` of a model's file. Only the default model for tables has any."""
    return FittedModel.read(path).warnings
