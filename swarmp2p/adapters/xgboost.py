"""Federated XGBoost, in which each member adds trees that build on all merged ones (see `xgboost_trees`)."""

import logging
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple, Unpack

import numpy as np
import xgboost
from numpy.typing import NDArray

from swarmp2p.adapters.keywords import LoopKeywords
from swarmp2p.adapters.row_minimum import RowMinimum
from swarmp2p.adapters.swarm_access import SwarmAccess
from swarmp2p.adapters.tensor_selection import require_callable, require_matching_shapes
from swarmp2p.adapters.training_loop import LoopModel, TrainingLoop
from swarmp2p.adapters.xgboost_booster import (
    DEFAULT_INTERCEPT,
    BoosterLayout,
    format_intercept,
    read_intercept,
    read_learner_json,
)
from swarmp2p.adapters.xgboost_defaults import SiteDefaults, discount_noise, read_learning_rate
from swarmp2p.adapters.xgboost_privacy import TreeProtector, drop_small_classes, measure_site, read_tree
from swarmp2p.adapters.xgboost_trees import (
    ADDED_TENSORS,
    MAX_CATEGORIES_PER_FEATURE,
    MAX_MEMBER_UPDATES_PER_ROUND,
    PooledTrees,
)
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.core.errors import ConfigError, MalformedModel, SchemaMismatch
from swarmp2p.ml.disclosure.update_rows import RowReport
from swarmp2p.ml.merge.weights_description import (
    XGBOOST_METADATA_KEY,
    WeightsWithMetadata,
    get_metadata,
    parse_json_object,
)
from swarmp2p.peer.files.saved_models import load_weights
from swarmp2p.peer.training.learner_capabilities import TrainingPlan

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


@simplify_user_facing_errors()
def load_booster(path: str | Path, which: str | None = None) -> xgboost.Booster:
    """Load a swarm's XGBoost model. This needs neither the training data nor the parameters.

    Args:
        path: A member's home directory, or the `.safetensors` file of an exported model.
        which: The home's `"best"` or `"latest"` model, or a release. The default is that of `load_weights`.

    Returns:
        The booster, which `save_model` writes in XGBoost's own format.

    Raises:
        ContentUnavailable: If the file does not exist, or the home has no model yet.
        SchemaMismatch: If the model is not XGBoost's, has the earlier format, or has a malformed tree.
        MalformedModel: If the file is damaged.

    Example:
        ```python
        risks = load_booster("model.safetensors").predict(xgboost.DMatrix(x))
        ```
    """
    weights = load_weights(path, which, framework="numpy")
    if not weights.keys() >= {"nodes", "taken"}:
        raise SchemaMismatch(f"{path} has no XGBoost model.", "Use `load_weights`, or `BoostedModel.load`.")
    if (description := get_metadata(weights).get(XGBOOST_METADATA_KEY)) is None:
        raise SchemaMismatch(
            f"The XGBoost model in {path} does not record its objective and columns.",
            "Build a TreeLearner as for its training, call learner.set_weights(load_weights(path)), and use "
            "learner.booster.",
        )
    try:
        layout = BoosterLayout.parse(description)
        require_matching_shapes(PooledTrees.create(*weights["nodes"].shape[:3]).arrays, weights)
        trees = PooledTrees.decode(weights)
        slots = trees.list_slots(layout.outputs)
        intercept = trees.pool_intercept(layout.outputs, is_multiclass=layout.is_multiclass)
        if intercept is None:
            intercept = np.full(layout.outputs, DEFAULT_INTERCEPT, np.float32)
        return layout.build_booster(trees, slots, intercept, {})
    except SchemaMismatch:
        raise
    except (AttributeError, LookupError, TypeError, ValueError) as error:  # This includes `XGBoostError`.
        raise MalformedModel(f"The model is damaged: {error!r:.100}.", "Export it again.") from None


class _Margins(NamedTuple):
    """The scores of a site's rows under a model's first trees. Later models only add their further trees."""

    nodes: NDArray[np.uint32]
    intercept: NDArray[np.float32]
    values: NDArray[np.float32] | None = None


class TreeLearner(LoopModel):
    """An XGBoost learner that adds one tree per batch of the interval to the swarm's merged trees.

    A new tree counts in proportion to its member's share of the round's rows, or of their sample weights. The first merge
    pools the members' intercepts in the same way, and the model stores the result. Every member must have the merge
    weight 1, and the swarm's merge rule must be `weighted_mean`.

    Each leaf stands for at least ten rows, thresholds are rounded, and a site leaves out its smaller classes
    (docs/guides/training/xgboost.md).

    Args:
        params: The parameters for `xgboost.train`, or an `XGBClassifier` that holds them. They must be the same for all
            members and limit `max_depth`. A `base_score` replaces this member's estimate of the intercept. The
            defaults of `gamma` and `min_child_weight` are adapted to training at several sites.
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
        self._params = {"max_depth": 6} | {key: value for key, value in user_params.items() if value is not None}
        self._params["seed"] = self._params.pop("random_state", self._params.get("seed", 0))
        _require_supported_params(self._params, data)
        self._row_minimum = RowMinimum(send_small_groups)
        self._row_count = data.num_row()
        site = self._row_minimum.site
        usable = drop_small_classes(data, self._params, site)
        self._sits_out = usable is None
        self._data = data if usable is None else usable
        self._protector = None
        if site.required > 1:
            # A tree sees only the share `subsample` of the rows.
            minimum = math.ceil(site.required / self._params.get("subsample", 1))
            objective = str(self._params.get("objective"))
            self._protector = TreeProtector(self._data, minimum, objective, read_learning_rate(self._params))
        self._member_index = place
        self._has_fixed_place = place is not None
        self._evaluate = require_callable("evaluate", evaluate)
        trial = read_learner_json(xgboost.train(self._params, data, 1))
        self._layout = BoosterLayout.from_learner_json(trial)
        self._description = WeightsWithMetadata({}, columns=self._layout.list_inputs(), optional=ADDED_TENSORS)
        self._description.metadata[XGBOOST_METADATA_KEY] = self._layout.serialize()
        if self._data is not data:
            trial = read_learner_json(xgboost.train(self._params, self._data, 1))
        self._own_intercept = read_intercept(trial)
        """The intercept from which this member starts if the model has none yet."""
        self._has_given_intercept = self._params.pop("base_score", None) is not None
        if self._protector is not None and not self._has_given_intercept:
            self._own_intercept = self._protector.protect_intercept(self._own_intercept)
        self._site_weight = measure_site(self._data)
        self._defaults = SiteDefaults(self._params, self._layout.objective["name"], self._data)
        self._trees = PooledTrees.create(
            members, trees * self._layout.outputs, 2 ** (self._params["max_depth"] + 1) - 1
        )
        self._margins = self._merged_margins = _Margins(self._trees.nodes[0, :0], self._own_intercept)
        self._has_unmerged_trees = False

    @property
    def booster(self) -> xgboost.Booster:
        """An `xgboost.Booster` that holds the trees collected from all members so far.

        Raises:
            SchemaMismatch: If a merged tree is malformed or uses a column that this member lacks.
        """
        slots = self._trees.list_slots(self._layout.outputs)
        return self._layout.build_booster(self._trees, slots, self._find_intercept(), self._params)

    def _find_intercept(self) -> NDArray[np.float32]:
        if self._trees.has_earlier_format and not self._has_given_intercept:
            return np.full_like(self._own_intercept, DEFAULT_INTERCEPT)
        pooled = self._trees.pool_intercept(self._layout.outputs, is_multiclass=self._layout.is_multiclass)
        return self._own_intercept if pooled is None else pooled

    def use_training_plan(self, plan: TrainingPlan) -> None:
        """Take the place that the swarm assigns, unless `place` was passed. Peers and simulations call this.

        Args:
            plan: The swarm's plan for this member.

        Raises:
            ConfigError: If the model has no space for this member's trees.
        """
        if self._has_fixed_place:
            return
        members = len(self._trees.taken)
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
        """Run `interval` boosting steps on local data, or fewer if this member reaches its limit on the number of trees.

        Raises:
            ConfigError: If the member has no place, or the model has the earlier format.
        """
        if self._member_index is None:
            raise ConfigError(
                "This TreeLearner has no `place`, because no swarm has assigned one.",
                "To call `train` yourself, pass a `place` that is unique among the members, as in place=0.",
            )
        if self._trees.has_earlier_format:
            raise ConfigError(
                "This XGBoost model has an earlier format without a common intercept, which can be read but no longer "
                "trained.",
                "To train again with the same keys and tickets, every member passes the same new name, such as "
                'experiment="second", without `start_from` or `initial_model`.',
            )
        if self.report_rows().explain_small_site():  # The loop of `swarm_train` also runs at a member that sits out.
            return
        for slot in np.flatnonzero(~self._trees.taken[self._member_index])[:: self._layout.outputs][:interval]:
            self._boost(self._member_index, int(slot))

    def _boost(self, member: int, slot: int) -> None:
        self._margins = margins = self._extend_margins(self._margins)
        if not self._has_unmerged_trees:
            self._merged_margins = margins
        # Each booster restarts XGBoost's random generator, so the same seed would sample the same rows and columns.
        seed = int(self._params["seed"]) + 1 + slot * len(self._trees.taken) + member
        params = self._params | {"seed": seed, "base_score": format_intercept(margins.intercept)}
        others = np.delete(self._trees.list_site_weights(), member).sum()
        share = self._site_weight / (self._site_weight + float(others))
        noise = self._defaults.measure_noise(margins.values)
        params |= self._defaults.choose(share, slot // self._layout.outputs, noise)
        with _starting_from(self._data, margins.values):
            booster = xgboost.Booster(params, [self._data])
            booster.update(self._data, 0)
        roots = [*map(read_tree, read_learner_json(booster)["gradient_booster"]["model"]["trees"])]
        if self._protector is not None:
            roots = [*map(self._protector.protect, roots)]
        roots = [discount_noise(root, share, noise) for root in roots]
        self._trees.add(member, roots, self._site_weight, margins.intercept)
        self._has_unmerged_trees = True

    def _extend_margins(self, known: _Margins) -> _Margins:
        """Return the margins under all trees. Those that `known` includes are not applied again."""
        slots = self._trees.list_slots(self._layout.outputs)
        nodes = self._trees.nodes[slots[:, 0], slots[:, 1]]
        intercept = self._find_intercept()
        if not (np.array_equal(known.intercept, intercept) and np.array_equal(known.nodes, nodes[: len(known.nodes)])):
            known = _Margins(nodes[:0], intercept)
        if len(known.nodes) == len(nodes):
            return known
        booster = self._layout.build_booster(self._trees, slots[len(known.nodes) :], intercept, self._params)
        with _starting_from(self._data, known.values):
            return _Margins(nodes, intercept, booster.predict(self._data, output_margin=True, validate_features=False))

    def evaluate(self) -> Any:
        """Return the result of the evaluation function for the current booster, or `None` if there is no function."""
        return None if self._evaluate is None else self._evaluate(self.booster)

    def get_weights(self) -> dict[str, Any]:
        """Return all trees as integer tensors, whose mean across members can be undone."""
        return self._description.with_weights(self._trees.encode())

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load all members' trees and their intercept.

        Args:
            weights: The merged tensors.

        Raises:
            SchemaMismatch: If the tensors belong to a different model or were not merged exactly.
        """
        self._description.require_same_meaning(weights)
        self._require_same_objective(get_metadata(weights))
        expected = PooledTrees.create(*self._trees.nodes.shape[:3]).arrays
        if weights.keys().isdisjoint(ADDED_TENSORS):
            expected = {name: array for name, array in expected.items() if name not in ADDED_TENSORS}
        require_matching_shapes(expected, weights)
        self._trees = PooledTrees.decode(weights)
        self._margins = self._merged_margins
        self._has_unmerged_trees = False

    def _require_same_objective(self, metadata: Mapping[str, str]) -> None:
        own = self._layout.objective["name"]
        match parse_json_object(metadata.get(XGBOOST_METADATA_KEY, "{}")):
            # The two multiclass objectives train the same trees.
            case {"objective": {"name": str(saved)}} if {saved, own} not in (
                {own},
                {"multi:softmax", "multi:softprob"},
            ):
                raise SchemaMismatch(
                    f"The model has the objective {saved!r:.40}, but this learner has {own!r}.",
                    "Pass the parameters of the training. To predict, call `load_booster`, which needs none.",
                )


@contextmanager
def _starting_from(data: xgboost.DMatrix, margins: NDArray[np.float32] | None) -> Iterator[None]:
    """Make XGBoost add to `margins` instead of the intercept or the user's own `base_margin`, which they include."""
    if margins is None:
        yield
        return
    own = data.get_base_margin()
    data.set_base_margin(margins)
    try:
        yield
    finally:
        data.set_base_margin(own.reshape(margins.shape) if own.size else own)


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
