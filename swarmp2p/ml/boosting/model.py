"""The tensors of a linear model with boosted trees, and its scores for a set of rows.

Only `VERSION` is trained. Stored models of earlier versions are read, and differ as follows:

    1  has no tensor `version`, no terms for missing numbers and no record of failures, and does not clip its inputs
    2  lacks the tensors of `masked_format`
    3  lacks `sums.events`, and its omissions concern whole columns and all sites
"""

from collections.abc import Collection, Mapping, Sequence
from enum import IntEnum
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.boosting import missing, slots
from swarmp2p.ml.boosting.bins import assign_bins
from swarmp2p.ml.boosting.linear import COEFFICIENTS_TENSOR, Tensors
from swarmp2p.ml.boosting.trees import Bins, TreeFormat, Trees
from swarmp2p.ml.tabular.scaling import MAX_STANDARD_SCORE, FloatArray, column_means, compute_standardization_divisors

VERSION = 4
EARLIER_FORMAT_PROBLEM = "This fit has an earlier format of the table model, which can be read but no longer trained."
TARGET_PREFIX = "target."
_MIN_COEFFICIENT_NORM = 0.003
"""The length of the standardized coefficients below which a linear model predicts practically the same for all rows."""


class Stage(IntEnum):
    """The work that the sites did for a merged model."""

    INITIAL = 0
    SCALING = 1
    LINEAR = 2
    TREES = 3
    FINISHED = 4


def read_count(model: Mapping[str, NDArray[Any]], name: str, maximum: int = 2**31) -> int:
    """Return an untrusted counter within its bounds. Counters are floats, which secure aggregation rounds less."""
    return round(min(max(0.0, float(model[name][0])), maximum))


def read_version(model: Mapping[str, Any]) -> int:
    """Return the version of a model's format."""
    return read_count(model, "version") if "version" in model else 1


def has_earlier_format(tensor_names: Collection[str]) -> bool:
    """Return whether a model with these tensors is a table model of an earlier version."""
    return COEFFICIENTS_TENSOR in tensor_names and "sums.events" not in tensor_names


def is_fixed_fit(model: Mapping[str, Any]) -> bool:
    """Return whether a model's sites and tables are fixed from the first sum on, as in every model that is trained."""
    return read_version(model) >= 4


def read_stage(model: Tensors) -> Stage:
    """Return the stage of a model."""
    return Stage(read_count(model, "stage", Stage.FINISHED))


def is_masked_fit(model: Tensors) -> bool:
    """Return whether the sites train the model as `masked_schedule` describes."""
    return "fit.check" in model and read_count(model, "fit.check") > 0


def read_verdicts(model: Tensors) -> NDArray[Any]:
    """Return the `Verdict` on each group of a masked fit."""
    return np.asarray(np.rint(model["fit.groups"]))


def grown_trees(model: Tensors) -> Trees:
    """Return all trees, including those that have not lowered the validation loss yet."""
    return model["trees.nodes"][: read_count(model, "trees.grown")]


def kept_trees(model: Tensors) -> Trees:
    """Return the trees up to the last round that clearly lowered the validation loss, with which the model predicts."""
    return grown_trees(model)[: read_count(model, "trees.kept")]


def describe_failed_fit(model: Tensors) -> list[str]:
    """Return a clause about "the model" for each way in which its fit has failed."""
    if read_stage(model) is not Stage.FINISHED:
        return ["the model is from before the end of training"]
    if not slots.has_training_site(model["sums.slots"]):
        return ["no site had enough patients to train the model without its consent to small groups"]
    has_not_converged, lacks_sites = model.get("fit.failures", np.zeros(2)) > 0.5
    is_constant = not len(kept_trees(model)) and np.linalg.norm(read_coefficients(model)[1:]) < _MIN_COEFFICIENT_NORM
    failures = {
        "the model's linear fit did not converge": has_not_converged,
        "the model's linear fit lacks a site that was absent or came too late": lacks_sites,
        "the model predicts the same for every row": is_constant,
    }
    return [text for text, applies in failures.items() if applies]


def read_statistics(model: Tensors, prefix: str = "") -> Tensors:
    """Return the scaler's statistics for the numeric inputs, or with `TARGET_PREFIX` those for a numeric outcome."""
    start = f"{prefix}scaler."
    return {name.removeprefix(start): model[name] for name in model if name.startswith(start)}


def read_scaling(model: Tensors, prefix: str = "") -> tuple[FloatArray, FloatArray]:
    """Return the means and deviations that follow from `read_statistics`."""
    statistics = read_statistics(model, prefix)
    return column_means(statistics), compute_standardization_divisors(statistics)


def read_limits(model: Tensors) -> tuple[FloatArray, FloatArray]:
    """Return the lowest and highest value of each numeric input, to which the linear model clips it."""
    means, deviations = read_scaling(model)
    reach = deviations * (MAX_STANDARD_SCORE if read_version(model) > 1 else np.inf)
    return means - reach, means + reach


def read_coefficients(model: Tensors) -> FloatArray:
    """Return the coefficients of the columns of `ScoredRows.design`."""
    return missing.join_terms(model, (COEFFICIENTS_TENSOR,))[COEFFICIENTS_TENSOR]


def unscaled_coefficients(model: Tensors) -> FloatArray:
    """Return `read_coefficients` in the units of the columns and the outcome."""
    coefficients = np.array(read_coefficients(model), np.float64)
    means, deviations = read_scaling(model)
    numeric = coefficients[1 : 1 + len(means)]
    numeric /= deviations[:, None]
    coefficients[0] -= means @ numeric
    if f"{TARGET_PREFIX}scaler.mean" in model:
        mean, deviation = read_scaling(model, TARGET_PREFIX)
        coefficients *= deviation
        coefficients[0] += mean
    return coefficients


class ScoredRows:
    """Rows that successive models score. Their scaling, their bins and the sum of the earlier trees are cached.

    Args:
        inputs: The numeric columns, with NaN for missing values, followed by the indicators of categories.
        tree_format: The format of the models' trees.
    """

    def __init__(self, inputs: FloatArray, tree_format: TreeFormat) -> None:
        self.inputs = inputs
        self._format = tree_format
        self._design: tuple[FloatArray, tuple[int, ...], FloatArray] | None = None
        self._bins: tuple[NDArray[np.int64], Bins] | None = None
        self._tree_sums: tuple[Trees, FloatArray] | None = None

    def design(self, model: Tensors) -> FloatArray:
        """Return a column of ones, the standardized inputs with 0 for missing values, and the indicators of gaps."""
        scaling = np.stack(read_scaling(model))
        with_gaps = missing.find_columns_with_gaps(model)
        layout = (read_version(model), *with_gaps.tolist())
        # Each merge changes the last digits of the statistics.
        if (
            self._design is None
            or layout != self._design[1]
            or (np.abs(scaling - self._design[0]) > 1e-10 * scaling[1]).any()
        ):
            design = np.column_stack([np.ones(len(self.inputs)), self.inputs, np.isnan(self.inputs[:, with_gaps])])
            numeric = design[:, 1 : 1 + scaling.shape[1]]
            numeric.clip(*read_limits(model), out=numeric)
            numeric -= scaling[0]
            numeric /= scaling[1]
            numeric[np.isnan(numeric)] = 0
            self._design = (scaling, layout, design)
        return self._design[2]

    def bins(self, model: Tensors) -> Bins:
        """Return the inputs' bins."""
        if self._bins is None or not np.array_equal(model["trees.grid"], self._bins[0]):
            self._bins = (model["trees.grid"], assign_bins(self.inputs, model["trees.grid"]))
            self._tree_sums = None
        return self._bins[1]

    def scores(self, model: Tensors, trees: Trees) -> FloatArray:
        """Return the scores of the linear model plus those of `trees`."""
        scores: FloatArray = self.design(model) @ read_coefficients(model)
        if not len(trees):
            return scores
        bins = self.bins(model)
        if self._tree_sums is None or not np.array_equal(trees[: len(self._tree_sums[0])], self._tree_sums[0]):
            self._tree_sums = (trees[:0], np.zeros_like(scores))
        known, sums = self._tree_sums
        self._tree_sums = (trees, sums + self._format.predict(trees[len(known) :], bins))
        return scores + self._tree_sums[1]

    def importance(self, model: Tensors, predictors: Sequence[slice]) -> FloatArray:
        """Return the mean absolute change of the scores when each predictor gets the previous row's value.

        The rows must be in random order. A predictor's result is stored at the first of its inputs.
        """
        design = self.design(model)[:, 1:]
        differences = np.roll(design, 1, axis=0) - design
        coefficients = read_coefficients(model)[1:]
        changes = np.stack([differences[:, each] @ coefficients[each] for each in predictors])
        inputs = self.inputs.shape[1]
        changes[missing.find_columns_with_gaps(model)] += differences.T[inputs:, :, None] * coefficients[inputs:, None]
        starts = np.array([each.start for each in predictors])
        for tree in kept_trees(model):
            columns = self._format.split_columns(tree)
            used = np.unique(starts.searchsorted(columns[columns >= 0], "right") - 1)
            variants = np.tile(self.bins(model), (1 + len(used), 1, 1))
            for variant, index in zip(variants[1:], used.tolist(), strict=True):
                variant[:, predictors[index]] = np.roll(variant[:, predictors[index]], 1, axis=0)
            scores = self._format.predict(tree[None], variants.reshape(-1, inputs))
            scores = scores.reshape(len(variants), len(design), -1)
            changes[used] += scores[1:] - scores[0]
        importance = np.zeros(inputs)
        importance[starts] = np.abs(changes).mean(axis=(1, 2))
        return importance
