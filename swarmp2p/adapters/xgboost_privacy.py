"""The changes to a new XGBoost tree after which none of its thresholds, categories and leaves singles out a person.

XGBoost splits at the exact value of a training row, and limits a leaf's curvature rather than its rows. Each tree is
therefore walked again with the site's rows. Thresholds move to a coarse grid, and a split that leaves too few rows on one
side is replaced by its other side.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import numpy as np
import xgboost
from numpy.typing import NDArray

from swarmp2p.adapters.small_classes import select_usable_rows
from swarmp2p.core.errors import ConfigError
from swarmp2p.sandbox.site_minimum import SiteMinimum

_CACHED_COLUMNS = 256
_LARGEST_VALUE = float(np.finfo(np.float32).max)
_GRID_OFFSET = 1 / 3
"""The position of the thresholds within a step of their grid. Measurements with few digits never lie there."""

Rows = NDArray[np.intp]


@dataclass(frozen=True, slots=True)
class Leaf:
    """A leaf with its value, and the total curvature of the rows from which that was computed."""

    value: float
    hessian: float


@dataclass(frozen=True, slots=True)
class Split:
    """An inner node. Rows go right if their value is at least the `threshold`, or else if it is among the `categories`."""

    column: int
    threshold: float
    categories: tuple[int, ...] | None
    missing_go_left: bool
    left: "Leaf | Split"
    right: "Leaf | Split"

    def goes_left(self, values: NDArray[np.float32]) -> NDArray[np.bool_]:
        """Return the side of each value of the column."""
        is_left = values < np.float32(self.threshold) if self.categories is None else ~np.isin(values, self.categories)
        return np.where(np.isnan(values), self.missing_go_left, is_left)


def drop_small_classes(data: xgboost.DMatrix, params: Mapping[str, Any], site: SiteMinimum) -> xgboost.DMatrix | None:
    """Return the data on which a site trains, or None if it sits out.

    Raises:
        ConfigError: If the site must first consent, or pass its data in another form.
    """
    objective, labels = str(params.get("objective")), data.get_label()
    if objective == "survival:cox":
        labels = np.where(labels > 0, "event", "censored")
    is_multiclass = objective.startswith("multi:")
    if len(labels) != data.num_row() or not (is_multiclass or len(np.unique(labels)) == 2):
        return data
    if labels.dtype.kind == "f" and (labels % 1 == 0).all():
        labels = labels.astype(int)
    is_usable = select_usable_rows(labels, int(params["num_class"]) if is_multiclass else 2, site)
    if is_usable.all():
        return data
    if not is_usable.any():
        return None
    if isinstance(data, xgboost.QuantileDMatrix):
        raise ConfigError(
            "Cannot leave out the rows of a small class from a QuantileDMatrix.", "Pass an xgboost.DMatrix."
        )
    return data.slice(np.flatnonzero(is_usable))


def read_tree(tree: Mapping[str, Any]) -> Leaf | Split:
    """Return the root of a tree in XGBoost's JSON format."""
    spans = zip(tree["categories_nodes"], tree["categories_segments"], tree["categories_sizes"], strict=True)
    categories = {node: tuple(tree["categories"][begin : begin + size]) for node, begin, size in spans}

    def read(node: int) -> Leaf | Split:
        if tree["left_children"][node] < 0:
            return Leaf(tree["split_conditions"][node], tree["sum_hessian"][node])
        return Split(
            tree["split_indices"][node],
            tree["split_conditions"][node],
            categories.get(node),
            bool(tree["default_left"][node]),
            read(tree["left_children"][node]),
            read(tree["right_children"][node]),
        )

    return read(0)


def merge_leaves(node: Leaf | Split) -> Leaf:
    """Return the leaf that replaces a subtree, with the mean of its values."""
    if isinstance(node, Leaf):
        return node
    left, right = merge_leaves(node.left), merge_leaves(node.right)
    hessian = left.hessian + right.hessian
    return Leaf((left.value * left.hessian + right.value * right.hessian) / hessian if hessian else 0.0, hessian)


class TreeProtector:
    """A site's rows, which decide what it may publish of the trees that were trained on them.

    Args:
        data: The training data.
        minimum: The number of rows behind each published number.
    """

    def __init__(self, data: xgboost.DMatrix, minimum: int) -> None:
        self._matrix = data.get_data().tocsc()
        self._minimum = minimum
        weights = data.get_weight()
        self.rows = np.flatnonzero(weights) if len(weights) == data.num_row() else np.arange(data.num_row())
        """The rows that count in training."""
        self._column = lru_cache(_CACHED_COLUMNS)(self._read_column)

    def _read_column(self, column: int) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
        """Return a column's value in each row, with NaN for a missing one, and its values in ascending order."""
        stored = slice(*self._matrix.indptr[column : column + 2])
        values = np.full(self._matrix.shape[0], np.nan, np.float32)
        values[self._matrix.indices[stored]] = self._matrix.data[stored]
        counted = values[self.rows]
        return values, np.sort(counted[~np.isnan(counted)])

    def protect(self, root: Leaf | Split) -> Leaf | Split:
        """Return the tree to publish in place of a trained one."""
        return self._protect(root, self.rows, self.rows)

    def _protect(self, node: Leaf | Split, trained: Rows, published: Rows) -> Leaf | Split:
        """Protect a node that was computed from the rows `trained`, and that the rows `published` reach in the new tree."""
        if isinstance(node, Leaf):
            return node
        values = self._column(node.column)[0]
        was_left = node.goes_left(values[trained])
        blurred = self._blur(node, values[published])
        is_left = blurred.goes_left(values[published])
        left_rows, right_rows = trained[was_left], trained[~was_left]
        if min(len(left_rows), len(right_rows), is_left.sum(), (~is_left).sum()) >= self._minimum:
            left = self._protect(node.left, left_rows, published[is_left])
            return replace(blurred, left=left, right=self._protect(node.right, right_rows, published[~is_left]))
        larger, rows = (node.left, left_rows) if len(left_rows) >= len(right_rows) else (node.right, right_rows)
        if isinstance(larger, Leaf) or len(rows) < 2 * self._minimum:
            return merge_leaves(node)
        return self._protect(larger, rows, published)

    def _blur(self, split: Split, values: NDArray[np.float32]) -> Split:
        """Return a split whose condition says nothing about a few of the rows with these `values`."""
        is_missing = np.isnan(values)
        split = replace(split, missing_go_left=bool(split.missing_go_left and is_missing.sum() >= self._minimum))
        if split.categories is None:
            return replace(split, threshold=self._round(split.threshold, self._column(split.column)[1]))
        common = tuple(each for each in split.categories if (values == each).sum() >= self._minimum)
        # Without a category, every row goes left, so the split is dropped.
        return replace(split, categories=common, missing_go_left=split.missing_go_left or not common)

    def _round(self, threshold: float, ascending: NDArray[np.float32]) -> float:
        """Return a threshold on a grid whose step is about the span of the `minimum` nearest values."""
        position, reach = int(np.searchsorted(ascending, np.float32(threshold))), math.ceil(self._minimum / 2)
        if position < reach:
            return -_LARGEST_VALUE
        if position + reach > len(ascending):
            return _LARGEST_VALUE
        low, high = float(ascending[position - reach]), float(ascending[position + reach - 1])
        step = 2.0 ** math.floor(math.log2(high - low))
        return (round((low + high) / 2 / step - _GRID_OFFSET) + _GRID_OFFSET) * step
