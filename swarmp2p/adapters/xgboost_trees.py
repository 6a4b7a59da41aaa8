"""The tensors in which members pool their XGBoost trees exactly through the `weighted_mean` merge rule.

Trees cannot be averaged. Instead, each member writes its new trees into its own slots, where all other members have zeros.
The values are 32-bit words times a multiple of 1, 2, ..., 16, so their mean over up to 16 updates has no remainder and
can be undone. This requires equal merge weights. Whoever reads the merged tensors then scales each new tree by its
site's share of the rows.

The first two axes of each tensor are the member and the slot:

    taken       1 for a slot with a tree. A tree that was in one of n updates arrives with 1 / n.
    nodes       Three words for each node: the index of the left child, which the right one follows, or 0 for a leaf; twice
                the column, plus 1 if missing values go left; and the threshold or the leaf's value.
    statistics  The gain of each split, and the cover of each leaf.
    origins     The number of trees on which the tree builds, its site's total weight, and the intercept that it was
                trained with. The model's intercept is pooled from the trees that build on none.

A stored model may have only the first two. It has no intercept, and is read but not trained.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from swarmp2p.adapters.xgboost_privacy import Leaf, Split
from swarmp2p.core.errors import SchemaMismatch

MAX_MEMBER_UPDATES_PER_ROUND = 16
SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN = math.lcm(*range(1, MAX_MEMBER_UPDATES_PER_ROUND + 1))
"""The factor that makes the mean of integer updates exact. Its product with a 32-bit word stays below 2^52."""
CATEGORICAL_SPLIT_FLAG = 1 << 31
"""The flag in a node's column word that marks a categorical split, whose threshold bits hold a set of categories."""
MAX_CATEGORIES_PER_FEATURE = 32
ADDED_TENSORS = ("statistics", "origins")
"""The tensors that a model of the earlier format lacks."""
_POSITION, _WEIGHT, _INTERCEPT = range(3)
_NO_PARENT = 2**31 - 1
_MERGE_HINT = (
    "Omit `place` at all members, or give each a unique `place` index. Make sure that each has an aggregation weight of "
    f"1, and that a round has at most {MAX_MEMBER_UPDATES_PER_ROUND} updates."
)
ROLLBACK_HINT = f"Roll back to the previous round with `swarmp2p vote rollback`. {_MERGE_HINT}"

Slots = NDArray[np.intp]
"""One row for each tree, with its member and its slot."""


@dataclass(frozen=True, slots=True)
class PooledTrees:
    """All members' trees, with the contents that the module describes."""

    taken: NDArray[np.bool_]
    nodes: NDArray[np.uint32]
    statistics: NDArray[np.float32]
    origins: NDArray[np.float32]
    has_earlier_format: bool = False

    @classmethod
    def create(cls, members: int, slots: int, nodes: int) -> Self:
        """Return a model with space for `slots` trees of each member."""
        return cls(
            np.zeros((members, slots), np.bool_),
            np.zeros((members, slots, nodes, 3), np.uint32),
            np.zeros((members, slots, nodes), np.float32),
            np.zeros((members, slots, 3), np.float32),
        )

    @property
    def arrays(self) -> dict[str, NDArray[Any]]:
        """The arrays by the names of their tensors."""
        added = {} if self.has_earlier_format else {"statistics": self.statistics, "origins": self.origins}
        return {"nodes": self.nodes, "taken": self.taken, **added}

    def encode(self) -> dict[str, NDArray[np.int64]]:
        """Return the tensors of an update."""
        words = {name: array if name == "taken" else array.view(np.uint32) for name, array in self.arrays.items()}
        return {name: array * np.int64(SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN) for name, array in words.items()}

    @classmethod
    def decode(cls, weights: Mapping[str, Any]) -> Self:
        """Undo the mean of merged tensors whose shapes fit, and scale the trees that the merge has added.

        Raises:
            SchemaMismatch: If the tensors were not merged exactly.
        """
        taken = np.asarray(weights["taken"])
        divisors = np.where(taken > 0, taken, SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN)

        def read_words(name: str) -> NDArray[np.uint32]:
            tensor = np.asarray(weights[name])
            words, remainder = np.divmod(tensor.reshape(*taken.shape, -1), divisors[..., None])
            if (SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN % divisors).any() or remainder.any():
                raise SchemaMismatch(
                    "The members' XGBoost trees cannot be recovered exactly from the aggregated model.", _MERGE_HINT
                )
            return np.asarray(words.astype(np.uint32).reshape(tensor.shape))

        nodes = read_words("nodes")
        updates = SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN // divisors
        is_new = updates > 1
        if "origins" in weights:
            statistics, origins = (read_words(name).view(np.float32) for name in ADDED_TENSORS)
            trees = cls(taken > 0, nodes, statistics, origins)
            trees._divide_leaves(is_new, trees._invert_shares(is_new))
        else:
            blank = cls.create(*nodes.shape[:3])
            trees = cls(taken > 0, nodes, blank.statistics, blank.origins, has_earlier_format=True)
            trees._divide_leaves(is_new, updates)
        return trees

    def _invert_shares(self, is_new: NDArray[np.bool_]) -> NDArray[np.float64]:
        """Return the round's total weight divided by that of each tree's site.

        Members that have used all their slots still count, so that a late small site does not have the last word.
        """
        with np.errstate(all="ignore"):  # An invalid weight gives leaves that `to_json` refuses.
            total = self.list_site_weights()[is_new.any(axis=1) | self.taken.all(axis=1)].sum()
            weights = self.origins[..., _WEIGHT].astype(np.float64)
            return np.where(weights > 0, total / weights, np.nan)

    def list_site_weights(self) -> NDArray[np.float64]:
        """Return the total weight of each member's rows at its last step, or 0 if it has no trees."""
        last = np.maximum(self.taken.sum(axis=1) - 1, 0)
        weights = self.origins[np.arange(len(last)), last, _WEIGHT]
        with np.errstate(invalid="ignore"):
            return np.asarray(np.fmax(weights, 0), np.float64)

    def _divide_leaves(self, is_new: NDArray[np.bool_], divisors: NDArray[Any]) -> None:
        for member, slot in np.argwhere(is_new):
            nodes = self.nodes[member, slot]
            with np.errstate(all="ignore"):
                nodes[:, 2].view(np.float32)[nodes[:, 0] == 0] /= divisors[member, slot]

    def add(self, member: int, roots: list[Leaf | Split], weight: float, intercept: NDArray[np.float32]) -> None:
        """Write the trees of one boosting step into a member's first free slots."""
        position = self.taken.sum()
        first = int(self.taken[member].argmin())
        for slot, (root, start) in enumerate(zip(roots, intercept, strict=True), first):
            _write_tree(root, self.nodes[member, slot], self.statistics[member, slot])
            self.origins[member, slot] = position, weight, start
            self.taken[member, slot] = True

    def list_slots(self, outputs: int) -> Slots:
        """Return the trees in the order of their training, or raise `SchemaMismatch` if a step is incomplete."""
        steps = self.taken.reshape(len(self.taken), -1, outputs)
        if (steps != steps[..., :1]).any():
            raise SchemaMismatch(
                "The aggregated XGBoost model is malformed: a boosting step is missing the tree for one of the classes.",
                ROLLBACK_HINT,
            )
        positions = self.origins[:, ::outputs, _POSITION].repeat(outputs, axis=1)
        return np.argwhere(self.taken)[positions[self.taken].argsort(kind="stable")]

    def pool_intercept(self, outputs: int, *, is_multiclass: bool) -> NDArray[np.float32] | None:
        """Return XGBoost's `base_score` for the rows of the first round's sites, or None if the model has none."""
        first = self.origins[self.taken[:, 0] & (self.origins[:, 0, _POSITION] == 0), :outputs]
        if self.has_earlier_format or not len(first):
            return None
        estimates = first[..., _INTERCEPT]
        if (estimates == estimates[0]).all():
            return np.asarray(estimates[0])
        with np.errstate(all="ignore"):  # The caller refuses a result that is not finite.
            values = estimates.astype(np.float64)
            weights = first[:, :1, _WEIGHT].astype(np.float64)
            if is_multiclass:  # The values are the centered logarithms of the classes' shares.
                values = np.exp(values - values.max(axis=1, keepdims=True))
                values /= values.sum(axis=1, keepdims=True)
            pooled = (weights * values).sum(axis=0) / weights.sum()
            if is_multiclass:
                pooled = np.log(pooled) - np.log(pooled).mean()
            return np.asarray(pooled, np.float32)

    def to_json(self, member: int, slot: int, number: int, columns: int) -> dict[str, Any]:
        """Convert an untrusted tree to XGBoost's JSON format, or raise `SchemaMismatch` if it is malformed."""
        words = self.nodes[member, slot]
        count = int(words[:, 0].max()) + 2 if words[:, 0].any() else 1
        words = words[:count]
        left = words[:, 0].astype(np.int64)
        inner = np.flatnonzero(left)
        children = np.sort(np.concatenate([left[inner], left[inner] + 1]))
        # XGBoost crashes the process unless every node but the root has exactly one parent.
        if count > len(words) or (left[inner] <= inner).any() or not np.array_equal(children, np.arange(1, count)):
            raise _malformed_tree_error(number, "its nodes do not form a tree")
        splits = np.where(left, words[:, 1], 0)
        features = splits & ~np.uint32(CATEGORICAL_SPLIT_FLAG)
        is_categorical = splits >= CATEGORICAL_SPLIT_FLAG
        category_sets = [
            [category for category in range(MAX_CATEGORIES_PER_FEATURE) if word >> category & 1]
            for word in words[is_categorical, 2].tolist()
        ]
        values = np.where(is_categorical, 0, words[:, 2]).view(np.float32)
        if not (np.isfinite(values).all() and all(category_sets)):
            raise _malformed_tree_error(number, "a node has a non-finite value or an empty set of categories")
        statistics = self.statistics[member, slot, :count]
        if not (np.isfinite(statistics).all() and (statistics >= 0).all()):
            raise _malformed_tree_error(number, "a node's gain or cover is negative or not finite")
        if (last_column := int(features.max()) // 2) >= columns:
            raise SchemaMismatch(
                f"A tree in the aggregated XGBoost model splits on column {last_column}, which the local data "
                f"does not have: its last column is {columns - 1}.",
                "Use the same columns, in the same order, at every site.",
            )
        parents = [_NO_PARENT] * count
        covers = statistics.tolist()
        for node, child in zip(inner[::-1].tolist(), left[inner[::-1]].tolist(), strict=True):
            parents[child] = parents[child + 1] = node
            covers[node] = covers[child] + covers[child + 1]
        sizes = {"num_feature": columns, "num_nodes": count, "num_deleted": 0, "size_leaf_vector": 1}
        return {
            "id": number,
            "parents": parents,
            "left_children": np.where(left, left, -1).tolist(),
            "right_children": np.where(left, left + 1, -1).tolist(),
            "split_indices": (features // 2).tolist(),
            "default_left": (features % 2).tolist(),
            "split_conditions": values.tolist(),
            "split_type": is_categorical.astype(int).tolist(),
            "base_weights": np.where(left, 0, values).tolist(),
            "loss_changes": np.where(left, statistics, 0).tolist(),
            "sum_hessian": covers,
            "categories": [category for category_set in category_sets for category in category_set],
            "categories_nodes": np.flatnonzero(is_categorical).tolist(),
            "categories_sizes": [*map(len, category_sets)],
            "categories_segments": [sum(map(len, category_sets[:index])) for index in range(len(category_sets))],
            "tree_param": {name: str(size) for name, size in sizes.items()},
        }


def _malformed_tree_error(number: int, problem: str) -> SchemaMismatch:
    return SchemaMismatch(f"Tree {number} of the aggregated XGBoost model is malformed: {problem}.", ROLLBACK_HINT)


def _write_tree(root: Leaf | Split, nodes: NDArray[np.uint32], statistics: NDArray[np.float32]) -> None:
    """Write a tree into a slot, whose nodes are numbered from the root."""
    nodes[...] = 0
    statistics[...] = 0
    values = nodes[:, 2].view(np.float32)
    order = [root]
    for index, node in enumerate(order):  # The loop appends the children of each split.
        if isinstance(node, Leaf):
            values[index] = node.value
            # XGBoost divides by the cover when it explains a prediction.
            statistics[index] = max(node.hessian, 1e-16)
            continue
        nodes[index, 0] = len(order)
        nodes[index, 1] = 2 * node.column + node.missing_go_left
        statistics[index] = max(node.gain, 0)
        order += [node.left, node.right]
        if node.categories is None:
            values[index] = node.threshold
        else:
            nodes[index, 1] |= CATEGORICAL_SPLIT_FLAG
            nodes[index, 2] = sum(1 << category for category in node.categories)
