"""Regression trees as rows of integers, which a mean of equal copies leaves unchanged.

A row holds a complete binary tree: its splits level by level, and then its leaves' values. The children of node i are
2i + 1 and 2i + 2, so a row cannot describe a cycle or a tree that is too deep. A split is
512 (column + 1) + 256 (missing values go right) + the last bin that goes left. The split 0 sends all rows left.
"""

from dataclasses import dataclass
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.boosting.bins import MISSING_BIN
from swarmp2p.ml.tabular.scaling import FloatArray

Trees: TypeAlias = NDArray[np.int32]
Bins: TypeAlias = NDArray[np.uint8]

LEAF_UNIT = 2.0**-20
MAX_LEAF_VALUE = 4.0
"""The largest change of a score by one tree, in log-odds or in standard deviations of the outcome."""
LEAF_PENALTY = 3.0
MIN_CURVATURE = 0.02
"""An addition to each row's curvature, so that a few confidently wrong rows do not decide the splits."""
COLUMN_FRACTION_PER_SPLIT = 0.5
MIN_SAMPLED_ROWS = 4000
SAMPLED_FRACTION = 1 / 16
"""The part of a large table on which splits are chosen. The leaves' values come from all rows."""
_ROWS_PER_BLOCK = 16_384


def count_patients(patients: NDArray[np.intp]) -> int:
    """Return the number of different patients, given the index of each row's patient."""
    return int(np.count_nonzero(np.bincount(patients)))


def _limit_rows_per_patient(patients: NDArray[np.intp]) -> NDArray[np.bool_]:
    """Select each patient's first rows, up to the median number. A minimum of rows then implies one of patients."""
    order = patients.argsort(kind="stable")
    _, starts, counts = np.unique(patients[order], return_index=True, return_counts=True)
    is_selected = np.empty(len(patients), bool)
    is_selected[order] = np.arange(len(patients)) - starts.repeat(counts) < np.median(counts)
    return is_selected


@dataclass(frozen=True, slots=True)
class TreeFormat:
    """The dimensions that all trees of a model share."""

    depth: int
    inputs: int
    outputs: int

    @property
    def splits(self) -> int:
        """The number of splits at the start of a row."""
        return (1 << self.depth) - 1

    @property
    def width(self) -> int:
        """The length of a row."""
        return self.splits + (self.splits + 1) * self.outputs

    def are_valid(self, trees: NDArray[Any]) -> NDArray[np.bool_]:
        """Return for each untrusted row whether its columns exist and its leaves are within bounds."""
        splits, leaves = np.split(trees, [self.splits], axis=1)
        limit = MAX_LEAF_VALUE / LEAF_UNIT
        has_column = (splits == 0) | ((splits >= 512) & (splits < 512 * (self.inputs + 1)))
        return np.asarray(has_column.all(axis=1) & ((leaves >= -limit) & (leaves <= limit)).all(axis=1))

    def split_columns(self, trees: Trees) -> Trees:
        """Return the column of each split, or -1 where a node does not split."""
        return (trees[..., : self.splits] >> 9) - 1

    def find_leaves(self, tree: Trees, bins: Bins) -> NDArray[np.intp]:
        """Return the leaf of each row of `bins`."""
        splits = tree[: self.splits, None]
        goes_right = (np.arange(256) > splits % 256) & (splits > 0)
        goes_right[:, MISSING_BIN] = splits[:, 0] & 256
        children = 2 * np.arange(self.splits)[:, None] + 1 + goes_right
        columns = np.maximum(self.split_columns(tree), 0).astype(np.intp)
        leaves = np.empty(len(bins), np.intp)
        for start in range(0, len(bins), _ROWS_PER_BLOCK):
            block = bins[start : start + _ROWS_PER_BLOCK]
            offsets = np.arange(0, block.size, self.inputs)
            nodes = children[0].take(block[:, columns[0]])
            for _ in range(self.depth - 1):
                nodes = children.take((nodes << 8) + block.take(offsets + columns.take(nodes)))
            leaves[start : start + len(block)] = nodes - self.splits
        return leaves

    def predict(self, trees: Trees, bins: Bins) -> FloatArray:
        """Return the sum of the trees' values for each row. It is exact, and so independent of their order."""
        scores = np.zeros((len(bins), self.outputs))
        for tree in trees:
            values = tree[self.splits :].reshape(-1, self.outputs) * LEAF_UNIT
            scores += values.take(self.find_leaves(tree, bins), axis=0)
        return scores

    def grow(
        self,
        bins: Bins,
        residuals: FloatArray,
        curvature: FloatArray,
        patients: NDArray[np.intp],
        min_patients: int,
        rng: np.random.Generator,
    ) -> Trees:
        """Fit a tree whose leaves are Newton steps over at least `min_patients` patients. Too few give only zeros.

        `patients` has the index of each row's patient.
        """
        tree = np.zeros(self.width, np.int32)
        if count_patients(patients) < min_patients:
            return tree
        size = max(MIN_SAMPLED_ROWS, int(SAMPLED_FRACTION * len(bins)), min_patients << self.depth)
        sample = rng.choice(len(bins), min(size, len(bins)), replace=False)
        sample = sample[_limit_rows_per_patient(patients[sample])]
        tree[: self.splits] = self._choose_splits(
            bins[sample], residuals[sample], curvature[sample], patients[sample], min_patients, rng
        )
        leaves = self.find_leaves(tree, bins)
        residual_sums, curvature_sums = (
            np.column_stack([np.bincount(leaves, column, self.splits + 1) for column in values.T])
            for values in (residuals, curvature)
        )
        steps = (residual_sums / (curvature_sums + LEAF_PENALTY)).clip(-MAX_LEAF_VALUE, MAX_LEAF_VALUE)
        tree[self.splits :] = np.rint(steps.ravel() / LEAF_UNIT)
        return tree

    def _choose_splits(
        self,
        bins: Bins,
        residuals: FloatArray,
        curvature: FloatArray,
        patients: NDArray[np.intp],
        min_patients: int,
        rng: np.random.Generator,
    ) -> Trees:
        from sklearn.tree import DecisionTreeRegressor  # The import takes seconds, and predictions do not need it.

        is_missing = bins == MISSING_BIN
        with_gaps = np.flatnonzero(is_missing.any(axis=0))
        # Before version 1.8, scikit-learn takes a column with one value and NaN for constant. So gaps get indicators.
        values = np.hstack([np.where(is_missing, np.float32("nan"), bins.astype(np.float32)), is_missing[:, with_gaps]])
        weights = curvature.mean(axis=1) + MIN_CURVATURE
        regressor = DecisionTreeRegressor(
            max_depth=self.depth,
            min_samples_leaf=min_patients * int(np.bincount(patients).max()),
            max_features=COLUMN_FRACTION_PER_SPLIT,
            random_state=int(rng.integers(2**31)),
        )
        fitted = regressor.fit(values, residuals / weights[:, None], sample_weight=weights).tree_
        splits = np.zeros(self.splits, np.int32)
        pending = [(0, 0, np.arange(len(bins)))]
        while pending:
            node, position, rows = pending.pop()
            if fitted.children_left[node] < 0:
                continue
            column = fitted.feature[node]
            last_left = int(np.fmin(fitted.threshold[node], MISSING_BIN - 1))
            missing_right = not fitted.missing_go_to_left[node]
            if column >= self.inputs:
                column = with_gaps[column - self.inputs]
                last_left = MISSING_BIN - 1
                missing_right = True
            right = np.where(bins[rows, column] == MISSING_BIN, missing_right, bins[rows, column] > last_left)
            # The minimum protects patients, so it is checked for the split as it is sent.
            if min(len(np.unique(patients[rows[side]])) for side in (right, ~right)) >= min_patients:
                splits[position] = 512 * (column + 1) + 256 * missing_right + last_left
                pending.append((fitted.children_left[node], 2 * position + 1, rows[~right]))
                pending.append((fitted.children_right[node], 2 * position + 2, rows[right]))
        return splits
