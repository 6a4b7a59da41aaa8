"""The changes to a new XGBoost tree after which none of its thresholds, categories and leaves singles out a person.

XGBoost splits at the exact value of a training row, and limits a leaf's curvature rather than its rows. Each tree is
therefore walked again with the site's rows. Thresholds move to a coarse grid, and a split that leaves too few rows on one
side is replaced by its other side.

With exact row counts, the values of two overlapping leaves would give the few rows in which they differ. A leaf's cover
therefore counts its rows in multiples of the minimum, and a split's gain follows from the published leaves alone.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import numpy as np
import xgboost
from numpy.typing import NDArray

from swarmp2p.adapters.site_minimum import SiteMinimum
from swarmp2p.adapters.small_classes import select_usable_rows
from swarmp2p.core.errors import ConfigError

_CACHED_COLUMNS = 256
_LARGEST_VALUE = float(np.finfo(np.float32).max)
_GRID_OFFSET = 1 / 3
"""The position of the thresholds within a step of their grid. Measurements with few digits never lie there."""
_COVER_BITS = 5
_SITE_WEIGHT_BITS = 8
_QUANTILE_OBJECTIVES = ("reg:absoluteerror", "reg:quantileerror")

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
    gain: float

    def goes_left(self, values: NDArray[np.float32]) -> NDArray[np.bool_]:
        """Return the side of each value of the column."""
        is_left = values < np.float32(self.threshold) if self.categories is None else ~np.isin(values, self.categories)
        is_missing = np.isnan(values)
        return is_left | is_missing if self.missing_go_left else is_left & ~is_missing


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


def measure_site(data: xgboost.DMatrix) -> float:
    """Return a site's total sample weight, or else its number of rows, to within 0.4%."""
    weights = data.get_weight()
    total = float(weights.sum(dtype=np.float64)) if len(weights) == data.num_row() else data.num_row()
    return _round_to_bits(max(total, 1e-30), _SITE_WEIGHT_BITS)


def _round_to_bits(value: float, bits: int) -> float:
    fraction, exponent = math.frexp(value)
    return math.ldexp(round(math.ldexp(fraction, bits)), exponent - bits)


def _round_to_grid(value: float, span: float) -> float:
    """Return the nearest point of a grid whose step is between half of `span` and all of it."""
    step = 2.0 ** math.floor(math.log2(span))
    return (round(value / step - _GRID_OFFSET) + _GRID_OFFSET) * step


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
            tree["loss_changes"][node],
        )

    return read(0)


def merge_leaves(node: Leaf | Split) -> Leaf:
    """Return the leaf that replaces a subtree, with the mean of its values."""
    if isinstance(node, Leaf):
        return node
    return _join_leaves(merge_leaves(node.left), merge_leaves(node.right))


def _join_leaves(left: Leaf, right: Leaf) -> Leaf:
    hessian = left.hessian + right.hessian
    return Leaf((left.value * left.hessian + right.value * right.hessian) / hessian if hessian else 0.0, hessian)


class TreeProtector:
    """A site's rows, which decide what it may publish of the trees that were trained on them.

    Args:
        data: The training data.
        minimum: The number of rows behind each published number.
        objective: The name of the objective.
        learning_rate: The factor by which XGBoost has shrunk the leaves.
    """

    def __init__(self, data: xgboost.DMatrix, minimum: int, objective: str, learning_rate: float) -> None:
        if objective in _QUANTILE_OBJECTIVES and [*map(int, xgboost.__version__.split(".")[:2])] < [3, 4]:
            raise ConfigError(
                f"With {objective}, a leaf of XGBoost {xgboost.__version__} would reveal the error of a single row.",
                "Install XGBoost 3.4 or later.",
            )
        self._objective = objective
        self._data = data
        self._learning_rate = learning_rate or 1.0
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

    def protect_intercept(self, estimates: NDArray[np.float32]) -> NDArray[np.float32]:
        """Return the intercept of each output to publish in place of XGBoost's estimate from the site's labels."""
        if self._objective.startswith(("multi:", "rank:", "survival:")) or len(self.rows) < self._minimum:
            return estimates  # These depend only on the sizes of classes, which are checked, or are constant.
        labels = self._data.get_label().reshape(self._data.num_row(), -1)[self.rows]
        columns = np.broadcast_to(np.sort(labels, axis=0).T, (len(estimates), len(labels)))
        protect = self._protect_quantile if self._objective in _QUANTILE_OBJECTIVES else self._protect_mean
        return np.array([*map(protect, estimates, columns)], np.float32)

    def _protect_quantile(self, quantile: float, ascending: NDArray[np.float32]) -> float:
        """A quantile is one row's label, so return the rounded mean of the `minimum` nearest labels."""
        position = (np.searchsorted(ascending, quantile) + np.searchsorted(ascending, quantile, "right")) // 2
        start = np.clip(position - self._minimum // 2, 0, len(ascending) - self._minimum)
        nearest = ascending[start : start + self._minimum].astype(np.float64)
        span = nearest[-1] - nearest[0]
        return _round_to_grid(nearest.mean(), span) if span else float(nearest[0])

    def _protect_mean(self, mean: float, ascending: NDArray[np.float32]) -> float:
        """If only a few labels differ from the usual one, return a mean that gives just their order of magnitude."""
        usual = float(ascending[len(ascending) // 2])
        differences = ascending[ascending != usual].astype(np.float64) - usual
        if not 0 < len(differences) < min(self._minimum, len(ascending) / 2):
            return mean
        return usual + _round_to_bits(differences.mean(), 1) * self._minimum / 2 / len(ascending)

    def protect(self, root: Leaf | Split) -> Leaf | Split:
        """Return the tree to publish in place of a trained one."""
        return self._protect(root, self.rows, self.rows)[0]

    def _protect(self, node: Leaf | Split, trained: Rows, published: Rows) -> tuple[Leaf | Split, Leaf]:
        """Protect a node that was computed from the rows `trained`, and that the rows `published` reach in the new tree.

        Returns:
            The new node, and the mean of its leaves.
        """
        if isinstance(node, Leaf):
            leaf = self._blur_leaf(node, len(trained), len(published))
            return leaf, leaf
        values = self._column(node.column)[0]
        trained_values = values.take(trained)
        published_values = trained_values if published is trained else values.take(published)
        was_left = node.goes_left(trained_values)
        blurred = self._blur(node, published_values)
        is_left = blurred.goes_left(published_values)
        trained_sides = published_sides = trained.compress(was_left), trained.compress(~was_left)
        if published is not trained or (was_left != is_left).any():
            published_sides = published.compress(is_left), published.compress(~is_left)
        if min(map(len, trained_sides + published_sides)) >= self._minimum:
            left, left_mean = self._protect(node.left, trained_sides[0], published_sides[0])
            right, right_mean = self._protect(node.right, trained_sides[1], published_sides[1])
            mean = _join_leaves(left_mean, right_mean)
            gain = sum(side.hessian * (side.value - mean.value) ** 2 for side in (left_mean, right_mean))
            return replace(blurred, left=left, right=right, gain=gain / self._learning_rate**2), mean
        left_rows, right_rows = trained_sides
        larger, larger_rows = (node.left, left_rows) if len(left_rows) >= len(right_rows) else (node.right, right_rows)
        if isinstance(larger, Leaf) or len(larger_rows) < 2 * self._minimum:
            return self._protect(merge_leaves(node), trained, published)
        return self._protect(larger, larger_rows, published)

    def _blur_leaf(self, leaf: Leaf, trained_rows: int, published_rows: int) -> Leaf:
        rows = self._minimum * max(1, round(published_rows / self._minimum))
        cover = _round_to_bits(leaf.hessian / max(1, trained_rows) * rows, _COVER_BITS)
        return Leaf(leaf.value, cover)

    def _blur(self, split: Split, values: NDArray[np.float32]) -> Split:
        """Return a split whose condition says nothing about a few of the rows with these `values`."""
        missing_go_left = split.missing_go_left and bool(np.count_nonzero(np.isnan(values)) >= self._minimum)
        if split.categories is None:
            threshold = self._round(split.threshold, self._column(split.column)[1])
            return replace(split, threshold=threshold, missing_go_left=missing_go_left)
        common = tuple(each for each in split.categories if (values == each).sum() >= self._minimum)
        # Without a category, every row goes left, so the split is dropped.
        return replace(split, categories=common, missing_go_left=missing_go_left or not common)

    def _round(self, threshold: float, ascending: NDArray[np.float32]) -> float:
        """Return a threshold on a grid whose step is about the span of the `minimum` nearest values."""
        position, reach = int(ascending.searchsorted(np.float32(threshold))), math.ceil(self._minimum / 2)
        if position < reach:
            return -_LARGEST_VALUE
        if position + reach > len(ascending):
            return _LARGEST_VALUE
        low, high = float(ascending[position - reach]), float(ascending[position + reach - 1])
        return _round_to_grid((low + high) / 2, high - low)
