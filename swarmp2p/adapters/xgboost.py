"""Federated XGBoost, in which members pool their boosted trees exactly through the `weighted_mean` merge rule.

Trees cannot be averaged. Instead, each member writes its new trees into its own section of a tensor, where all other
members have zeros. The values are integer multiples of 1, 2, ..., 16, so their mean over up to 16 updates has no
remainder and can be undone.

This requires equal merge weights. To count in proportion to its data size, a member scales its new trees before it
submits them. Members learn each other's sizes from the trees: XGBoost ignores the feature index of a leaf, so that
field carries the size.
"""

import json
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, Unpack

import numpy as np
import xgboost

from swarmp2p.adapters.keywords import LoopKeywords
from swarmp2p.adapters.row_minimum import RowMinimum
from swarmp2p.adapters.swarm_access import SwarmAccess
from swarmp2p.adapters.tensor_selection import require_callable, require_matching_shapes
from swarmp2p.adapters.training_loop import LoopModel, TrainingLoop
from swarmp2p.adapters.xgboost_privacy import Leaf, Split, TreeProtector, drop_small_classes, read_tree
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.ml.disclosure.update_rows import RowReport
from swarmp2p.ml.merge.weights_description import WeightsWithMetadata
from swarmp2p.peer.training.learner_capabilities import TrainingPlan

MAX_MEMBER_UPDATES_PER_ROUND = 16
SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN = math.lcm(*range(1, MAX_MEMBER_UPDATES_PER_ROUND + 1))
"""The factor that makes the mean of integer updates exact. Its product with a 32-bit word stays below 2^52."""
CATEGORICAL_SPLIT_FLAG = 1 << 31
"""The flag in a node's feature word that marks a categorical split, whose threshold bits hold a set of categories."""
MAX_CATEGORIES_PER_FEATURE = 32
MAX_ROW_COUNT_LOG2, ROW_COUNT_QUANTIZATION_LEVELS, MIN_ROW_COUNT_QUANTIZATION_LEVELS = 24, 1024, 64
"""The encoding of a member's number of rows, on a logarithmic scale up to 2^24.

Very small trees have space for fewer than `MIN_ROW_COUNT_QUANTIZATION_LEVELS` levels, and then sizes are not used.
"""
TREE_MERGE_REQUIREMENTS_HINT = (
    f"Omit `place` at all members, or give each a unique `place` index. Make sure that each has an aggregation weight of "
    f"1, and that a round has at most {MAX_MEMBER_UPDATES_PER_ROUND} updates."
)
ROLL_BACK_TO_PREVIOUS_ROUND_HINT = (
    f"Roll back to the previous round with `swarmp2p vote rollback`. {TREE_MERGE_REQUIREMENTS_HINT}"
)

_log = logging.getLogger(__name__)


def swarm_train(
    manifest: str | Path | None,
    params: Any,
    data: xgboost.DMatrix,
    num_boost_round: int = 100,
    *,
    place: int | None = None,
    members: int,
    evaluate: Callable[[xgboost.Booster], Any] | None = None,
    **options: Unpack[LoopKeywords],
) -> xgboost.Booster:
    """Train an XGBoost model together with the members of a swarm, as a replacement for `xgboost.train`.

    Args:
        manifest: The swarm's manifest file, or `None` with `ticket` or `create`.
        params: The booster parameters, which must be the same for all members (see `TreeLearner`).
        data: This member's training data.
        num_boost_round: The number of boosting steps that each member can add.
        place: This member's unique index, from 0 to `members - 1`. By default, the swarm assigns it.
        members: The number of training members for which the model has space.
        evaluate: A function that takes a booster and returns the manifest's metric on local validation data.
        **options: Arguments of `TrainingLoop` and `SwarmPeer.open`, such as `on_round`, `home` and
            `send_small_groups`.

    Returns:
        The swarm's best model, or without `evaluate` its latest one. It is the same at all members.

    Raises:
        ConfigError: If the parameters or the data are not supported.

    Example:
        ```python
        params = {"objective": "binary:logistic", "max_depth": 4}
        booster = swarm_train("swarm.toml", params, xgboost.DMatrix(x, y), members=3, home="alice")
        ```
    """
    learner = TreeLearner(
        params,
        data,
        place=place,
        members=members,
        trees=num_boost_round,
        evaluate=evaluate,
        send_small_groups=options.get("send_small_groups", False),
    )
    arguments: dict[str, Any] = {**options}
    arguments["create"] = SwarmAccess(manifest, options).create_with_defaults(rounds=num_boost_round, sync_interval=1)
    with TrainingLoop(manifest, learner, weight=learner.weight, evaluate=learner.evaluate, **arguments) as loop:
        while not loop.stopped:
            learner.train(1)
            loop.on_batch_end()
    return learner.booster


class TreeLearner(LoopModel):
    """An XGBoost learner that adds one tree per batch of the interval to the swarm's merged trees.

    A new tree counts in proportion to its member's share of the rows of the members that added trees in the previous
    round. In the first round, all trees count equally. Every member must have the weight 1, and the swarm's merge rule
    must be `weighted_mean`.

    Each leaf stands for at least ten rows, thresholds are rounded, and a site leaves out its smaller classes
    (docs/guides/training/xgboost.md).

    Args:
        params: The parameters for `xgboost.train`, or an `XGBClassifier` that holds them. They must be the same for all
            members and limit `max_depth`.
        data: This member's training data.
        place: This member's unique index, from 0 to `members - 1`. By default, the swarm or the simulation assigns it.
            Pass it at all members or at none.
        members: The number of training members for which the model has space.
        trees: The number of boosting steps that each member can add, after which its training is over. With more than
            two classes, a step adds one tree per class.
        evaluate: A function that takes a booster and returns the manifest's metric on local validation data. With
            `None`, no metrics are reported.
        send_small_groups: Whether this member consents to sending its trees as XGBoost has trained them. They then hold
            exact values, and can single out a row.

    Raises:
        ConfigError: If `data` is not a `DMatrix`, `place` is out of range, the parameters are not supported, or the site
            has only a few cases of a rare outcome.

    Example:
        ```python
        params = {"objective": "binary:logistic", "max_depth": 4}
        learner = TreeLearner(params, xgboost.DMatrix(x, y), members=3)
        ```
    """

    weight = 1
    """The merge weight, which must be 1 for every member so that the averaging of the trees can be undone."""

    def __init__(
        self,
        params: Any,
        data: xgboost.DMatrix,
        *,
        place: int | None = None,
        members: int,
        trees: int = 100,
        evaluate: Callable[[xgboost.Booster], Any] | None = None,
        send_small_groups: bool = False,
    ) -> None:
        if not isinstance(data, xgboost.DMatrix):
            raise ConfigError(
                f"Expected `data` to be an xgboost.DMatrix, but got {type(data).__name__}.",
                "Pass xgboost.DMatrix(x, y).",
            )
        if place is not None and place not in range(members):
            raise ConfigError(
                f"Invalid value for `place`: {place!r}.",
                f"Omit it, or pass this member's index, a unique integer from 0 to {members - 1}.",
            )
        if members > MAX_MEMBER_UPDATES_PER_ROUND:
            _log.warning(
                "This XGBoost model has %d members, but a round with more than %d updates can produce an unusable "
                "model. Reduce `members`, or limit the number of members that train at the same time.",
                members,
                MAX_MEMBER_UPDATES_PER_ROUND,
            )
        user_params = params.get_xgb_params() if hasattr(params, "get_xgb_params") else dict(params)
        # By default, XGBoost would start from the mean of each member's own labels.
        self._params = {"max_depth": 6, "base_score": 0.5} | {
            key: value for key, value in user_params.items() if value is not None
        }
        self._params["seed"] = self._params.pop("random_state", self._params.get("seed", 0))
        _require_supported_params(self._params, data)
        self._row_minimum = RowMinimum(send_small_groups)
        self._row_count = data.num_row()
        site = self._row_minimum.site
        usable = drop_small_classes(data, self._params, site)
        self._sits_out = usable is None
        self._data = data if usable is None else usable
        # A tree sees only the share `subsample` of the rows.
        minimum = math.ceil(site.required / self._params.get("subsample", 1))
        self._protector = TreeProtector(self._data, minimum) if site.required > 1 else None
        self._member_index = place
        self._has_fixed_place = place is not None
        self._evaluate = require_callable("evaluate", evaluate)
        self._model_template = json.loads(xgboost.train(self._params, data, 1).save_raw("json"))
        model = self._model_template["learner"]["gradient_booster"]["model"]
        self._trees_per_step = len(model["trees"])
        self._columns = _expand_column_names_by_category(data.feature_names, model.get("cats", {}).get("enc"))
        self._occupied = np.zeros((members, trees * self._trees_per_step), bool)
        self._nodes = np.zeros((*self._occupied.shape, 2 ** (self._params["max_depth"] + 1) - 1, 3), np.uint32)
        """Three words for each node of each tree.

        The first is the index of the left child, which the right child follows, or 0 for a leaf. The second is twice
        the feature index, plus 1 if missing values go left. The third holds the bits of the threshold or of the leaf's
        value.
        """
        self._unmerged = np.zeros_like(self._occupied)
        """The trees that were trained here since the last merge."""
        self._scale = 1.0
        """This member's data size divided by the mean size of the members in the last round."""

    @property
    def booster(self) -> xgboost.Booster:
        """An `xgboost.Booster` that holds the trees collected from all members so far.

        Raises:
            SchemaMismatch: If a merged tree is malformed or uses a column that this member lacks.
        """
        trees = [self._tree_to_json(number, nodes) for number, nodes in enumerate(self._nodes[self._occupied])]
        if (self._occupied.reshape(-1, self._trees_per_step).sum(axis=1) % self._trees_per_step).any():
            raise SchemaMismatch(
                "The aggregated XGBoost model is malformed: a boosting step is missing the tree for one of the classes.",
                ROLL_BACK_TO_PREVIOUS_ROUND_HINT,
            )
        model, steps = (
            self._model_template["learner"]["gradient_booster"]["model"],
            range(0, len(trees) + 1, self._trees_per_step),
        )
        tree_classes = np.nonzero(self._occupied)[1] % self._trees_per_step
        model |= {"trees": trees, "tree_info": tree_classes.tolist(), "iteration_indptr": [*steps]}
        model["gbtree_model_param"]["num_trees"] = str(len(trees))
        return xgboost.Booster(self._params, model_file=bytearray(json.dumps(self._model_template).encode()))

    def _tree_to_json(self, number: int, nodes: Any) -> dict[str, Any]:
        """Validate a tree's nodes and convert them to XGBoost's JSON format."""
        left = nodes[:, 0].astype(np.int64)
        count = left.max() + 2 if left.any() else 1
        left, bits = left[:count], nodes[:count, 2].copy()
        splits = np.where(left, nodes[:count, 1], 0)
        features = splits & ~np.uint32(CATEGORICAL_SPLIT_FLAG)
        inner, categorical_nodes = np.flatnonzero(left), np.flatnonzero(splits & np.uint32(CATEGORICAL_SPLIT_FLAG))
        category_sets = [
            [category for category in range(MAX_CATEGORIES_PER_FEATURE) if word >> category & 1]
            for word in map(int, bits[categorical_nodes])
        ]
        values = bits.view(np.float32)
        values[categorical_nodes] = 0
        children = np.sort(np.concatenate([left[inner], left[inner] + 1]))
        # XGBoost crashes the process unless every node but the root has exactly one parent.
        if count > len(nodes) or (left[inner] <= inner).any() or not np.array_equal(children, np.arange(1, count)):
            raise SchemaMismatch(
                f"Tree {number} of the aggregated XGBoost model is malformed: its nodes do not form a tree.",
                ROLL_BACK_TO_PREVIOUS_ROUND_HINT,
            )
        if not (np.isfinite(values).all() and all(category_sets)):
            raise SchemaMismatch(
                f"Tree {number} of the aggregated XGBoost model is malformed: a node has a non-finite value or "
                f"an empty set of categories.",
                ROLL_BACK_TO_PREVIOUS_ROUND_HINT,
            )
        if (last_column := int(features.max()) // 2) >= self._data.num_col():
            raise SchemaMismatch(
                f"A tree in the aggregated XGBoost model splits on column {last_column}, which the local data "
                f"does not have: its last column is {self._data.num_col() - 1}.",
                "Use the same columns, in the same order, at every site.",
            )
        parents = np.full(count, 2**31 - 1)
        parents[left[inner]] = parents[left[inner] + 1] = inner
        sizes = {"num_feature": self._data.num_col(), "num_nodes": count, "num_deleted": 0, "size_leaf_vector": 1}
        return {
            "id": number,
            "parents": parents.tolist(),
            "left_children": np.where(left, left, -1).tolist(),
            "right_children": np.where(left, left + 1, -1).tolist(),
            "split_indices": (features // 2).tolist(),
            "default_left": (features % 2).tolist(),
            "split_conditions": values.tolist(),
            "split_type": np.isin(np.arange(count), categorical_nodes).astype(int).tolist(),
            **dict.fromkeys(("base_weights", "loss_changes", "sum_hessian"), [0.0] * count),
            "categories": [category for category_set in category_sets for category in category_set],
            "categories_nodes": categorical_nodes.tolist(),
            "categories_sizes": [*map(len, category_sets)],
            "categories_segments": [sum(map(len, category_sets[:index])) for index in range(len(category_sets))],
            "tree_param": {name: str(size) for name, size in sizes.items()},
        }

    def use_training_plan(self, plan: TrainingPlan) -> None:
        """Take the place that the swarm assigns, unless `place` was passed. Peers and simulations call this.

        Args:
            plan: The swarm's plan for this member.

        Raises:
            ConfigError: If the model has no space for this member's trees.
        """
        if self._has_fixed_place:
            return
        members = len(self._occupied)
        if plan.place >= members:
            raise ConfigError(
                f"The XGBoost model has space for the trees of {members} members, but this is training member number "
                f"{plan.place + 1}.",
                "Create a swarm with a larger `members`, or pass the `place` of a member that has left for good.",
            )
        self._member_index = plan.place

    def report_rows(self) -> RowReport:
        """Return the rows behind the next update. Peers and simulations call this."""
        report = self._row_minimum.report(self._row_count, encodes_updates=True)
        return report._replace(has_small_classes=self._sits_out)

    def train(self, interval: int) -> None:
        """Run `interval` boosting steps on local data, or fewer if this member reaches its limit on the number of trees."""
        if self._member_index is None:
            raise ConfigError(
                "This TreeLearner has no `place`, because no swarm has assigned one.",
                "To call `train` yourself, pass a `place` that is unique among the members, as in place=0.",
            )
        if self.report_rows().explain_small_site():  # The loop of `swarm_train` also runs at a member that sits out.
            return
        for slot in np.flatnonzero(~self._occupied[self._member_index])[:: self._trees_per_step][:interval]:
            # Each call of XGBoost restarts its random generator, so the same seed would sample the same rows and
            # columns.
            seed = int(self._params["seed"]) + 1 + int(slot) * len(self._occupied) + self._member_index
            extended = xgboost.train(self._params | {"seed": seed}, self._data, 1, xgb_model=self.booster)
            trees = json.loads(extended.save_raw("json"))["learner"]["gradient_booster"]["model"]["trees"]
            for tree_slot, tree in enumerate(trees[-self._trees_per_step :], slot):
                root = read_tree(tree)
                if self._protector is not None:
                    root = self._protector.protect(root)
                _encode_tree(root, self._nodes[self._member_index, tree_slot])
                self._write_size(self._nodes[self._member_index, tree_slot])
                self._occupied[self._member_index, tree_slot] = self._unmerged[self._member_index, tree_slot] = True

    def _size_encoding(self) -> tuple[int, int, int]:
        """Return the base, the number of digits and the number of quantization levels with which a member's row count
        is stored in a tree's non-splitting nodes.

        Level 0 means unknown. The space for each tree has at least 2^max_depth nodes that do not split. Digits stay
        below twice the number of columns, so that they are valid feature indices.
        """
        base = 2 * self._data.num_col()
        digits = min(2 ** self._params["max_depth"], math.ceil(math.log(ROW_COUNT_QUANTIZATION_LEVELS, base)))
        return base, digits, min(base**digits, ROW_COUNT_QUANTIZATION_LEVELS)

    def _own_size_level(self) -> int:
        levels = self._size_encoding()[2]
        return 1 + round(min(1.0, math.log2(max(1, self._data.num_row())) / MAX_ROW_COUNT_LOG2) * (levels - 2))

    def _write_size(self, nodes: Any) -> None:
        base, digits, _ = self._size_encoding()
        level, free = self._own_size_level(), np.flatnonzero(nodes[:, 0] == 0)
        nodes[free[-digits:], 1] = [level // base**digit % base for digit in range(digits)]

    def _relative_size(self, merged_last: Any) -> float:
        """Return this member's number of training rows divided by the mean number of rows of the members whose trees
        are marked in `merged_last`.
        """
        base, digits, levels = self._size_encoding()
        if levels < MIN_ROW_COUNT_QUANTIZATION_LEVELS:
            return 1.0
        size_levels = [self._own_size_level()]
        for member_index in np.flatnonzero(merged_last.any(axis=1)):
            nodes = self._nodes[member_index, np.flatnonzero(merged_last[member_index])[-1]]
            level = sum(int(word) * base**digit for digit, word in enumerate(nodes[nodes[:, 0] == 0, 1][-digits:]))
            if member_index != self._member_index and 0 < level < levels:
                size_levels.append(level)
        ratios = [2 ** ((level - size_levels[0]) * MAX_ROW_COUNT_LOG2 / (levels - 2)) for level in size_levels]
        return float(len(ratios) / sum(ratios))

    def evaluate(self) -> Any:
        """Return the result of the evaluation function for the current booster, or `None` if there is no function."""
        return None if self._evaluate is None else self._evaluate(self.booster)

    def get_weights(self) -> dict[str, Any]:
        """Return the nodes of all trees, and flags for the tree positions in use, as integer tensors.

        They are multiplied by `SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN`, so that their average across members is still an exact
        integer.
        """
        nodes = self._nodes.copy()
        nodes[..., 2].view(np.float32)[(nodes[..., 0] == 0) & self._unmerged[..., None]] *= self._scale
        weights = {
            "nodes": nodes.astype(np.int64) * SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN,
            "taken": self._occupied.astype(np.int64) * SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN,
        }
        return WeightsWithMetadata(weights, columns=self._columns)

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load all members' trees from the averaged tensors, undoing the division that the averaging applied.

        A tree that was in one of n updates arrives divided by n, with `SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN` / n in the tensor
        `taken`.

        Args:
            weights: The merged tensors `nodes` (the encoded trees) and `taken` (the tree positions in use).

        Raises:
            SchemaMismatch: If the tensors belong to a different model or were not merged exactly.
        """
        WeightsWithMetadata({}, columns=self._columns).require_same_meaning(weights)
        require_matching_shapes({"nodes": self._nodes, "taken": self._occupied}, weights)
        taken = weights["taken"]
        divisor = np.where(taken > 0, taken, SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN)
        nodes, remainder = np.divmod(weights["nodes"], divisor[..., None, None])
        if (SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN % divisor).any() or remainder.any():
            raise SchemaMismatch(
                "The members' XGBoost trees cannot be recovered exactly from the aggregated model.",
                TREE_MERGE_REQUIREMENTS_HINT,
            )
        self._occupied, self._nodes = taken > 0, nodes.astype(np.uint32)
        leaves = (self._nodes[..., 0] == 0) & self._occupied[..., None]
        values = self._nodes[..., 2].view(np.float32)
        values[leaves] /= np.broadcast_to((SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN // divisor)[..., None], leaves.shape)[
            leaves
        ]
        self._unmerged[...] = False
        self._scale = self._relative_size(divisor < SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN)


def _expand_column_names_by_category(columns: Sequence[str] | None, encodings: Any) -> Sequence[str] | None:
    """Return the column names, with each categorical column expanded to names such as `ward=surgery`.

    Trees refer to both columns and categories by position.

    Args:
        columns: The feature names.
        encodings: The category encoding of each column, as stored in an XGBoost model.
    """
    if not columns or not encodings:
        return columns
    names = []
    for column, encoding in zip(columns, encodings, strict=True):
        values = encoding["values"]
        if "offsets" in encoding:  # String categories are concatenated in one array of signed bytes.
            text_bytes = np.array(values, np.int8).tobytes()
            values = [text_bytes[begin:end].decode(errors="replace") for begin, end in pairwise(encoding["offsets"])]
        names += [f"{column}={value}" for value in values] or [column]
    return names


def _encode_tree(root: Leaf | Split, nodes: Any) -> None:
    """Write a tree into `nodes`, which are numbered from the root."""
    nodes[...] = 0
    order = [root]
    for index, node in enumerate(order):  # The loop appends the children of each split.
        if isinstance(node, Leaf):
            nodes[index, 2] = np.float32(node.value).view(np.uint32)
            continue
        nodes[index] = len(order), 2 * node.column + node.missing_go_left, np.float32(node.threshold).view(np.uint32)
        order += [node.left, node.right]
        if node.categories is not None:
            nodes[index, 1] |= CATEGORICAL_SPLIT_FLAG
            nodes[index, 2] = sum(1 << category for category in node.categories)


def _require_supported_params(params: Mapping[str, Any], data: xgboost.DMatrix) -> None:
    """Raise `ConfigError` if the XGBoost parameters or the data would produce trees that do not fit the fixed-size
    tensors in which members exchange them.
    """
    categorical_columns = [index for index, kind in enumerate(data.feature_types or ()) if kind == "c"]
    categories = int(data.get_data()[:, categorical_columns].max()) + 1 if categorical_columns else 0
    objective = str(params.get("objective"))
    is_multiclass = objective.startswith("multi:") or (
        objective.startswith("binary:") and data.get_label().max(initial=0) > 1
    )
    for is_unsupported, cause, hint in (
        (
            params.get("booster", "gbtree") != "gbtree",
            f"booster={params.get('booster')!r} is not supported",
            "Remove `booster` to use the default, gbtree.",
        ),
        (params.get("num_parallel_tree", 1) != 1, "`num_parallel_tree` must be 1", "Remove `num_parallel_tree`."),
        (
            params.get("multi_strategy") == "multi_output_tree",
            "multi_strategy='multi_output_tree' is not supported",
            "Remove `multi_strategy`.",
        ),
        (
            is_multiclass and not params.get("num_class"),
            "the task is multiclass, but `num_class` is not set",
            "Set objective='multi:softprob', and set `num_class` to the total number of classes across all members.",
        ),
        (
            not params["max_depth"],
            "max_depth=0 (unlimited depth) is not supported",
            "Set a positive `max_depth`, such as 6.",
        ),
        (
            categories > MAX_CATEGORIES_PER_FEATURE,
            f"a column has {categories} categories, but at most {MAX_CATEGORIES_PER_FEATURE} are supported",
            "Combine rare categories.",
        ),
    ):
        if is_unsupported:
            raise ConfigError(f"Cannot train this XGBoost model in a swarm: {cause}.", hint)
