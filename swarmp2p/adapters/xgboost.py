"""Boosted trees that the members of a swarm collect: XGBoost, merged exactly by the rule `weighted_mean`.

A mean of trees is no tree. But each member writes the trees of a round into a place of its own, where all others have zeros.
The numbers are whole, and multiples of 1, 2, … 16: their mean over so many updates has no remainder, so it can be undone.
"""

import json
import math
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import xgboost

from swarmp2p.adapters.loop import LoopModel, TrainingLoop
from swarmp2p.adapters.share import require_fitting, require_function
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.merge.tensors import Described

MOST = 16
"""Updates in a round."""
FACTOR = math.lcm(*range(1, MOST + 1))
"""Times a word of 32 bits it is below 2^52."""
CATEGORICAL = 1 << 31
"""Beside the number of a column whose categories go one way or the other, which the bits of the threshold say."""
MOST_CATEGORIES = 32
MEND = f"Each member has a place of its own and the weight 1, and at most {MOST} are in a round."


def swarm_train(
    manifest: str | Path,
    params: Any,
    data: xgboost.DMatrix,
    num_boost_round: int = 100,
    *,
    place: int,
    members: int,
    evaluate: Callable[[xgboost.Booster], Any] | None = None,
    **options: Any,
) -> xgboost.Booster:
    """What `xgboost.train` does, together with the members of a swarm: returns the model that all have in the end.

    Args:
        manifest: the swarm's manifest file.
        num_boost_round: `trees` of a `TreeLearner`, where the others are explained.
        options: as `TrainingLoop` and `SwarmPeer.open` take them (on_round, home, invitation, …).
    """
    learner = TreeLearner(params, data, place=place, members=members, trees=num_boost_round, evaluate=evaluate)
    with TrainingLoop(manifest, learner, weight=learner.weight, evaluate=learner.evaluate, **options) as loop:
        while not loop.stopped:
            learner.train(1)
            loop.on_batch_end()
    return learner.booster


class TreeLearner(LoopModel):
    """A learner whose `train` adds a tree for each batch of the interval to those that were merged.

    A new tree counts as much as its member among those of its round: its leaves are divided by the number of updates. All
    members have the weight 1, and the swarm's rule is `weighted_mean`.

    Args:
        params: as for `xgboost.train`, the same for all members, with a `max_depth`; or an XGBClassifier that has them.
        data: this member's own.
        place: this member's number, from 0 on: each has its own.
        members: how many places there are.
        trees: how many each can add, of more than two classes one for each at a time; with them its training is over.
        evaluate: returns the metric that the manifest names of a model, on local validation data; None: no reports.
    """

    weight = 1

    def __init__(
        self,
        params: Any,
        data: xgboost.DMatrix,
        *,
        place: int,
        members: int,
        trees: int = 100,
        evaluate: Callable[[xgboost.Booster], Any] | None = None,
    ) -> None:
        if not isinstance(data, xgboost.DMatrix):
            raise ConfigError(f"data is a {type(data).__name__}, and no DMatrix.", "Give xgboost.DMatrix(x, y).")
        if place not in range(members):
            raise ConfigError(
                f"place is {place!r}.", f"Each of the {members} members has a whole number of its own, from 0 on."
            )
        given = params.get_xgb_params() if hasattr(params, "get_xgb_params") else dict(params)
        # XGBoost itself would begin with the mean of each member's labels.
        self._params = {"max_depth": 6, "base_score": 0.5} | {key: it for key, it in given.items() if it is not None}
        self._params["seed"] = self._params.pop("random_state", self._params.get("seed", 0))
        _require_collectable(self._params, data)
        self._data, self._place, self._evaluate = data, place, require_function("evaluate", evaluate)
        self._form = json.loads(xgboost.train(self._params, data, 1).save_raw("json"))
        model = self._form["learner"]["gradient_booster"]["model"]
        self._classes = len(model["trees"])
        self._columns = _with_categories(data.feature_names, model.get("cats", {}).get("enc"))
        self._taken = np.zeros((members, trees * self._classes), bool)
        self._nodes = np.zeros((*self._taken.shape, 2 ** (self._params["max_depth"] + 1) - 1, 3), np.uint32)
        """Of each node: the left child, after which comes the right one, or 0 for a leaf; twice the feature, and 1 more if
        what is missing goes left; the bits of the threshold, or of the leaf's value."""

    @property
    def booster(self) -> xgboost.Booster:
        """All trees that were collected, as a model of XGBoost's own."""
        trees = [self._as_json(number, nodes) for number, nodes in enumerate(self._nodes[self._taken])]
        model, steps = self._form["learner"]["gradient_booster"]["model"], range(0, len(trees) + 1, self._classes)
        of_classes = np.nonzero(self._taken)[1] % self._classes
        model |= {"trees": trees, "tree_info": of_classes.tolist(), "iteration_indptr": [*steps]}
        model["gbtree_model_param"]["num_trees"] = str(len(trees))
        return xgboost.Booster(self._params, model_file=bytearray(json.dumps(self._form).encode()))

    def _as_json(self, number: int, nodes: Any) -> dict[str, Any]:
        left = nodes[:, 0].astype(np.int64)
        count = left.max() + 2 if left.any() else 1
        left, features, bits = left[:count], nodes[:count, 1] & ~np.uint32(CATEGORICAL), nodes[:count, 2].copy()
        inner, chooses = np.flatnonzero(left), np.flatnonzero(nodes[:count, 1] & np.uint32(CATEGORICAL))
        sets = [[each for each in range(MOST_CATEGORIES) if word >> each & 1] for word in map(int, bits[chooses])]
        values = bits.view(np.float32)
        values[chooses] = 0
        if count > len(nodes) or (left[inner] <= inner).any():
            raise SchemaMismatch(f"Tree {number} is none.", MEND)
        if (last := int(features.max()) // 2) >= self._data.num_col():
            raise SchemaMismatch(
                f"A merged tree asks for column {last}, and the last one here is {self._data.num_col() - 1}.",
                "Give all members the same columns, in the same order.",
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
            "split_type": np.isin(np.arange(count), chooses).astype(int).tolist(),
            **dict.fromkeys(("base_weights", "loss_changes", "sum_hessian"), [0.0] * count),
            "categories": [each for one in sets for each in one],
            "categories_nodes": chooses.tolist(),
            "categories_sizes": [*map(len, sets)],
            "categories_segments": [sum(map(len, sets[:place])) for place in range(len(sets))],
            "tree_param": {name: str(size) for name, size in sizes.items()},
        }

    def train(self, interval: int) -> None:
        """Add so many trees, or as many as there is room for."""
        for slot in np.flatnonzero(~self._taken[self._place])[:: self._classes][:interval]:
            # Each call of XGBoost's begins its random numbers anew, and would draw the same rows and columns.
            seed = int(self._params["seed"]) + 1 + int(slot) * len(self._taken) + self._place
            grown = xgboost.train(self._params | {"seed": seed}, self._data, 1, xgb_model=self.booster)
            trees = json.loads(grown.save_raw("json"))["learner"]["gradient_booster"]["model"]["trees"]
            for place, tree in enumerate(trees[-self._classes :], slot):
                _take_down(tree, self._nodes[self._place, place])
                self._taken[self._place, place] = True

    def evaluate(self) -> Any:
        return None if self._evaluate is None else self._evaluate(self.booster)

    def get_weights(self) -> dict[str, Any]:
        """All trees, and which places they have taken: whole numbers, times FACTOR."""
        weights = {"nodes": self._nodes * np.int64(FACTOR), "taken": self._taken * np.int64(FACTOR)}
        return Described(weights, columns=self._columns)

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Take over merged trees. Of one that was in one of n updates, one n-th is left, and FACTOR / n in `taken`.
        Raises SchemaMismatch: they are another model's, or were not merged exactly."""
        require_fitting({"nodes": self._nodes, "taken": self._taken}, weights)
        taken = weights["taken"]
        part = np.where(taken > 0, taken, FACTOR)
        nodes, rest = np.divmod(weights["nodes"], part[..., None, None])
        if (FACTOR % part).any() or rest.any():
            raise SchemaMismatch("These trees were not merged exactly.", MEND)
        self._taken, self._nodes = taken > 0, nodes.astype(np.uint32)
        leaves = (self._nodes[..., 0] == 0) & self._taken[..., None]
        values = self._nodes[..., 2].view(np.float32)
        values[leaves] /= np.broadcast_to((FACTOR // part)[..., None], leaves.shape)[leaves]


def _with_categories(columns: Sequence[str] | None, encodings: Any) -> Sequence[str] | None:
    """The names of columns, and of one with categories a name for each, such as ward=surgery: trees know both by their
    places. `encodings`: of each column, as XGBoost's models have them."""
    if not columns or not encodings:
        return columns
    names = []
    for column, encoding in zip(columns, encodings, strict=True):
        values = encoding["values"]
        if "offsets" in encoding:  # texts, in one row of signed bytes
            whole = np.array(values, np.int8).tobytes()
            values = [whole[begin:end].decode(errors="replace") for begin, end in pairwise(encoding["offsets"])]
        names += [f"{column}={value}" for value in values] or [column]
    return names


def _take_down(tree: Mapping[str, Any], nodes: Any) -> None:
    """Write a tree of XGBoost's into its place."""
    nodes = nodes[: len(tree["parents"])]
    nodes[:, 0] = np.maximum(tree["left_children"], 0)
    nodes[:, 1] = 2 * np.array(tree["split_indices"]) + tree["default_left"]
    nodes[:, 2] = np.array(tree["split_conditions"], np.float32).view(np.uint32)
    for node, begin, size in zip(
        tree["categories_nodes"], tree["categories_segments"], tree["categories_sizes"], strict=True
    ):
        nodes[node, 1] |= CATEGORICAL
        nodes[node, 2] = sum(1 << category for category in tree["categories"][begin : begin + size])


def _require_collectable(params: Mapping[str, Any], data: xgboost.DMatrix) -> None:
    """Raise ConfigError, naming what of these parameters makes trees that have no place."""
    chosen = [place for place, kind in enumerate(data.feature_types or ()) if kind == "c"]
    categories = int(data.get_data()[:, chosen].max()) + 1 if chosen else 0
    objective = str(params.get("objective"))
    several = objective.startswith("multi:") or (
        objective.startswith("binary:") and data.get_label().max(initial=0) > 1
    )
    for wrong, cause, mend in (
        (params.get("booster", "gbtree") != "gbtree", f"booster is {params.get('booster')!r}", "Leave it out: gbtree."),
        (params.get("num_parallel_tree", 1) != 1, "num_parallel_tree makes a forest of each step", "Leave it out."),
        (
            params.get("multi_strategy") == "multi_output_tree",
            "one tree is for all classes",
            "Leave multi_strategy out.",
        ),
        (
            several and not params.get("num_class"),
            "there are several classes, and no num_class",
            "Give objective='multi:softprob' and num_class: how many there are at all members together.",
        ),
        (not params["max_depth"], "max_depth is 0, and each tree needs its place", "Give a max_depth, such as 6."),
        (
            categories > MOST_CATEGORIES,
            f"a column has {categories} categories, and trees take {MOST_CATEGORIES}",
            "Join the rare ones.",
        ),
    ):
        if wrong:
            raise ConfigError(f"These trees cannot be collected: {cause}.", mend)
