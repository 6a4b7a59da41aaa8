"""A learner for tables: a linear model with boosted trees on top (see docs/guides/training/boosting.md)."""

import json
import logging
import zlib
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from numbers import Real
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from swarmp2p.adapters.boosted_model import BoostedModel, describe_table, require_known_version
from swarmp2p.adapters.feature_scaler import SwarmScaler, compute_column_moments, warn_if_columns_differ
from swarmp2p.adapters.table_encoding import encode_training_table
from swarmp2p.adapters.tensor_selection import require_callable, require_matching_shapes
from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.project_dir import TRAINING_SCRIPT_DIR, TRAINING_SCRIPT_FILE
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.ml.boosting import linear, missing, scaling, slots
from swarmp2p.ml.boosting.linear import Tensors
from swarmp2p.ml.boosting.losses import Loss
from swarmp2p.ml.boosting.model import (
    TARGET_PREFIX,
    VERSION,
    ScoredRows,
    Stage,
    grown_trees,
    kept_trees,
    read_count,
    read_scaling,
    read_stage,
    read_statistics,
    read_version,
)
from swarmp2p.ml.boosting.schedule import PROBE, Schedule, count_stage_rounds
from swarmp2p.ml.boosting.trees import TreeFormat, count_patients
from swarmp2p.ml.disclosure import sums
from swarmp2p.ml.disclosure.sums import PatientGroup, PatientSum
from swarmp2p.ml.disclosure.training_rows import CheckedRows, TrainingTable, check_design, check_training_rows
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.weights_description import TABLE_METADATA_KEY, WeightsWithMetadata
from swarmp2p.ml.tabular.data_dictionary import normalize_text
from swarmp2p.ml.tabular.extreme_values import (
    MIN_PATIENTS_FOR_SCALING,
    describe_extreme_columns,
    find_fences,
    winsorize,
)
from swarmp2p.ml.tabular.patient_split import number_patients, split_patients
from swarmp2p.ml.tabular.scaling import MAX_STANDARD_SCORE, FloatArray, ScaledColumn, live_scalers
from swarmp2p.peer.options import parse_integer_option
from swarmp2p.sandbox.script_api import get_script_context
from swarmp2p.sandbox.site_minimum import find_site_minimum

MAX_DEPTH = 10
MAX_ROWS_FOR_IMPORTANCE = 500
_OUTCOME_FENCE_WIDTHS = 3
"""The reach of a numeric outcome's fences. It is long, because clipping real values would bias the predictions."""
_RELEASE_0_3_COMMENT = "# Needs swarmp2p 0.3"
_MERGE_RULE_HINT = (
    'Use rule = "weighted_mean", with or without secure aggregation, and apply = "replace". For other settings, create '
    "the project with `--for numpy` or `--for torch`."
)

_log = logging.getLogger(__name__)


class BoostingLearner(BoostedModel):
    """A learner that fits a logistic or linear regression to all members' rows, and then boosts it with trees.

    The linear model converges to the fit on the pooled rows. After that, every member adds one tree per round. Training
    ends by itself, and the model keeps the trees up to the round with the lowest validation loss. With secure
    aggregation, which cannot hide trees, only the linear model is trained.

    All members must use the same settings, and the merge rule `weighted_mean`. The learner predicts with the model that
    it holds, as a `BoostedModel` does.

    Args:
        x: The predictors, as a numeric array or a `DataFrame` with numeric and categorical columns. Values may be missing.
        y: The outcome. Floating-point numbers without `classes` mean regression.
        classes: All classes that any member may have. Defaults to the categories of a categorical `y`.
        patients: The patient identifier of each row. By default, each row is another patient.
        l2: The linear model's penalty on the summed loss, which is 1 / `C` of scikit-learn's `LogisticRegression`.
        max_trees: The number of trees of all members for which the model has space. With 0, the model is linear.
        learning_rate: The factor by which each round's trees are shrunk.
        max_depth: The depth of a tree.
        min_samples_leaf: The minimum number of this member's patients in each leaf of its trees.
        validation_fraction: The part of the patients that chooses the number of trees, and on which no tree is grown.
        evaluate: A function that returns the manifest's metric on local test data. It has no influence on the model.
        send_small_groups: Whether this member consents to sums over fewer than ten patients. Otherwise, the learner
            leaves out what is too small and logs that. In a project, only the site's `own.toml` can consent.

    Attributes:
        min_count: The number of patients that this member requires behind each sum. It is 1 with consent.

    Raises:
        ConfigError: If the data or a setting is invalid.

    Example:
        ```python
        learner = BoostingLearner(x, y, classes=[0, 1])
        with BlockingSwarmPeer.join(ticket, home="state", learner=learner) as peer:
            peer.run()
        risks = learner.predict_proba(x_new)[:, 1]
        ```
    """

    manages_rounds = True
    """The learner takes one step per merge, and its latest model is always its best."""

    def __init__(
        self,
        x: Any,
        y: Any,
        *,
        classes: Iterable[Any] | None = None,
        patients: Any = None,
        l2: float = 1.0,
        max_trees: int = 1000,
        learning_rate: float = 0.5,
        max_depth: int = 6,
        min_samples_leaf: int = 10,
        validation_fraction: float = 0.15,
        evaluate: Callable[[], Any] | None = None,
        send_small_groups: bool = False,
    ) -> None:
        _require_positive("l2", l2, 1e12)
        _require_positive("learning_rate", learning_rate, 1)
        _require_positive("max_depth", max_depth, MAX_DEPTH)
        _require_positive("validation_fraction", validation_fraction, 0.5)
        self._minimum = find_site_minimum(send_small_groups)
        self.min_count = self._minimum.required
        self._min_patients = max(self.min_count, parse_integer_option("min_samples_leaf", min_samples_leaf))
        self._evaluate = require_callable("evaluate", evaluate)
        self._is_masked = _check_project_rule()
        if max_trees and not self._is_masked:  # Otherwise, a member would fail only after the linear rounds.
            require_package_extra_installed("sklearn", "sklearn")
        self._x = x
        self._encoder, table = encode_training_table(x, y, classes, patients)
        self._all_targets = table.targets
        class_names = table.classes
        checked = self._check_rows(table)
        inputs = checked.inputs
        self._group = checked.group
        self._is_wide = bool(checked.warning)
        self._checked_design: tuple[FloatArray, NDArray[np.bool_]] | None = None
        self._targets = table.targets[checked.group.rows]
        self.weight = max(1, len(inputs))
        depth = parse_integer_option("max_depth", max_depth)
        tree_format = TreeFormat(depth, inputs.shape[1], Loss(len(class_names)).outputs)
        self._schedule = Schedule(tree_format, parse_integer_option("max_trees", max_trees, 0), learning_rate, l2)
        numeric = self._encoder.numeric
        names = [*self._encoder.names, *class_names]
        self._name_checksums = np.array([_checksum(name) for name in names], np.int32)
        initial = self._schedule.initial_tensors(len(numeric), len(class_names)) | {"names": self._name_checksums}
        super().__init__(initial, self._encoder.names, class_names, self._encoder.encode)
        self._update: Tensors | None = None

        # The seed differs between members and survives a restart. It is too short to confirm a guess of many rows.
        self._seed = zlib.crc32(inputs[:1000].tobytes() + self._targets.tobytes()) % 2**24
        order = np.random.default_rng(0).permutation(len(table.inputs))
        self._order = (np.cumsum(checked.group.rows) - 1)[order[checked.group.rows[order]]]
        self._rows = ScoredRows(inputs, tree_format)
        self._patient_numbers = _number_patients(patients, table)[checked.group.rows]
        self._patients = pd.factorize(self._patient_numbers)[0]
        self._validation_fraction = validation_fraction
        self._hold_out(VERSION)

        self._scaled = {"": pd.DataFrame(inputs[:, : len(numeric)], columns=numeric, copy=False)}
        if not class_names:
            self._scaled[TARGET_PREFIX] = pd.DataFrame(self._targets, columns=[getattr(y, "name", None) or "y"])
        self._moments = {
            prefix: compute_column_moments(winsorize(columns.to_numpy(), self._group.patients), [*map(str, columns)])
            for prefix, columns in self._scaled.items()
        }
        if _must_suit_release_0_3():
            self._hold_out(1)
            self._model = self._initial_tensors(1) | self._version_1_scaler_tensors()
        self._has_compared_columns = False
        self._has_reported_failures = False
        live_scalers.add(self)
        if patients is None or get_script_context() is None:  # Otherwise, `read_table` has named them with their rows.
            columns = [*zip(numeric, table.inputs.T, strict=False)]
            columns += [] if class_names else [(self._scaled[TARGET_PREFIX].columns[0], table.targets[:, 0])]
            for finding in describe_extreme_columns(columns):
                _log.warning("The %s.", finding)

    @property
    def only_evaluates(self) -> bool:
        """Whether this site has too few patients to train on any."""
        return not self._group.size

    def _check_rows(self, table: TrainingTable) -> CheckedRows:
        """Return the rows to train on, and log what this site leaves out."""
        checked = check_training_rows(table, self.min_count)
        if self._minimum.is_predicting:
            return checked
        if checked.omissions:
            _log.warning("%s %s", " ".join(checked.omissions), self._minimum.consent_hint)
        if checked.warning:
            _log.warning("%s", checked.warning)
        if self._minimum.is_simulated and check_training_rows(table, self._minimum.count).omissions:
            _log.warning(
                "A real site of this size would leave out groups of fewer than %d patients, or only evaluate. The "
                "simulation assumes that all members consent to sending them.",
                self._minimum.count,
            )
        return checked

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Unpickle a learner. One of release 0.3.0 has other attributes, so it is created again."""
        if "_encode" in state:
            vars(self).update(state)
            return
        classes, targets, schedule = state["classes_"], state["_targets"], state["_schedule"]
        codes = targets[:, 0].astype(int) if len(classes) <= 2 else targets.argmax(axis=1)
        BoostingLearner.__init__(
            self,
            state["_x"],
            pd.Categorical.from_codes(codes, classes) if classes else targets[:, 0],
            l2=schedule.l2,
            max_trees=schedule.max_trees,
            learning_rate=schedule.learning_rate,
            max_depth=schedule.tree_format.depth,
            min_samples_leaf=state["_min_rows"],
            validation_fraction=min(0.5, (len(state["_validation"]) + 0.5) / len(targets)),
            evaluate=state["_evaluate"],
        )
        self.set_weights(state["_model"])

    def _hold_out(self, version: int) -> None:
        """Choose the validation rows. Those of an unfinished model of version 1 must stay the same."""
        if version == 1:
            held_out = np.sort(self._order[: int(self._validation_fraction * len(self._order))])
        else:
            held_out = split_patients(self._patient_numbers, test=0, validation=self._validation_fraction).validation
        self._validation = held_out if count_patients(self._patients[held_out]) >= self._min_patients else held_out[:0]
        self._growing = np.delete(np.arange(len(self._order)), self._validation)
        self._validation_rows = ScoredRows(self._rows.inputs[self._validation], self._format)

    @cached_property
    def _version_1_scalers(self) -> dict[str, SwarmScaler]:
        return {
            prefix: SwarmScaler(table, send_small_groups=self.min_count == 1) for prefix, table in self._scaled.items()
        }

    def _version_1_scaler_tensors(self) -> Tensors:
        scalers = self._version_1_scalers.items()
        return {prefix + name: value for prefix, scaler in scalers for name, value in scaler.get_weights().items()}

    def train(self, interval: int) -> None:
        """Compute this member's part of the next step. There is one step per merge, whatever `interval` is."""
        if self._update is not None or self.finished:
            return
        state = self._schedule.next_state(self._model, may_grow_trees=self._may_grow_trees())
        self._require_hidden_among_others()
        rng = np.random.default_rng([self._seed, read_count(state, "round")])
        tag = np.random.default_rng(self._seed).random(slots.TAG_LENGTH)
        slot, headers = slots.claim_slot(self._model["sums.slots"], tag, self.weight, rng)
        update = {name: sums.declare_shared(values) for name, values in state.items()}
        update["sums.slots"] = self._group.summarize(headers)
        if self._group.size:
            update |= self._sum_rows(state, slot, rng)
        if read_version(state) == 1:
            for scaler in self._version_1_scalers.values():
                scaler.used()
            update |= {name: self._group.summarize(value) for name, value in self._version_1_scaler_tensors().items()}
        elif self._group.size:
            update["sums.sites"] = self._group.summarize(slots.mark_site(tag))
        self._update = sums.release_large(update, self.min_count)

    def _sum_rows(self, state: Tensors, slot: int, rng: np.random.Generator) -> dict[str, PatientSum]:
        """Return this member's sums for the stage of `state`."""
        match read_stage(state):
            case Stage.SCALING if read_version(state) > 1:
                is_first = count_stage_rounds(state) == 1
                return {
                    name: self._group.summarize_columns(values, self._scaled[prefix].notna().to_numpy())
                    for prefix, moments in self._moments.items()
                    for name, values in scaling.local_sums(state, prefix, moments, is_first_round=is_first).items()
                }
            case Stage.LINEAR:
                self._compare_columns(state)
                return self._sum_gradients(state)
            case Stage.TREES:
                return self._grow_tree(state, slot, self._scale_targets(state), rng)
            case Stage.FINISHED:
                rows = self._order[:MAX_ROWS_FOR_IMPORTANCE]
                if (group := self._select(rows)).size >= self._min_patients:
                    sample = ScoredRows(self._rows.inputs[rows], self._format)
                    return {"sums.importance": group.summarize(sample.importance(state, self._encoder.predictors))}
        return {}

    def _select(self, rows: NDArray[np.intp]) -> PatientGroup:
        return self._group.where(np.bincount(rows, minlength=len(self._targets)) > 0)

    def _sum_gradients(self, state: Tensors) -> dict[str, PatientSum]:
        """Check the design once more for each scaling, because clipping to another site's limits can isolate patients."""
        design = self._rows.design(state)
        targets = self._scale_targets(state)
        if self._checked_design is None or self._checked_design[0] is not design:
            group = check_design(self._group, design, targets, self.classes_, 1 if self._is_wide else self.min_count)
            self._checked_design = (design, group.rows[self._group.rows])
            if group.size < self._group.size:
                _log.warning("The linear fit leaves out patients of this site whom the swarm's scaling singles out.")
        if not (kept := self._checked_design[1]).any():
            return {}
        design = design if kept.all() else design[kept]
        joined = linear.local_sums(
            missing.join_terms(state), self._group.where(kept), design, targets[kept], self._loss
        )
        return missing.separate_sums(joined, state)

    def _require_hidden_among_others(self) -> None:
        """Raise `ConfigError` if sites that only evaluate leave secure aggregation too few updates to hide one among."""
        is_masked = self._is_masked or abs(self._model["probe"][0] - PROBE) >= 1e-13
        if not is_masked or self.min_count == 1 or read_stage(self._model) is Stage.INITIAL:
            return
        context = get_script_context()
        needed = 2 + (1 if context is None else max(1, context.terms.f))
        if read_version(self._model) == 1:  # Members on 0.3.0 would not notice.
            is_exposed = not self._group.size
        else:
            sites, share = slots.read_training_sites(self._model["sums.sites"])
            is_exposed = bool(self._group.size) and 0 < sites < needed and share < 1 - slots.MIN_SHARE / 2
        if is_exposed:
            raise ConfigError(
                f"Secure aggregation needs {needed} sites that train, but a site has too few patients and only evaluates, so "
                "the others' updates might not be hidden.",
                f"Add a larger site, or have the small site consent. {self._minimum.consent_hint}",
            )

    def _compare_columns(self, state: Tensors) -> None:
        if read_version(state) > 1 and not self._has_compared_columns:
            self._has_compared_columns = True
            for prefix, moments in self._moments.items():
                warn_if_columns_differ([*map(str, self._scaled[prefix])], moments, read_statistics(state, prefix))

    def _scale_targets(self, state: Tensors) -> FloatArray:
        """Standardize a numeric outcome, and clip what is extreme both for this site and for the swarm."""
        if self.classes_:
            return self._targets
        mean, deviation = read_scaling(state, TARGET_PREFIX)
        targets = (self._targets - mean) / deviation
        if read_version(state) == 1:
            return targets
        has_fences = len(targets) >= MIN_PATIENTS_FOR_SCALING
        low, high = find_fences(targets[:, 0], _OUTCOME_FENCE_WIDTHS) if has_fences else (0, 0)
        return targets.clip(min(low, -MAX_STANDARD_SCORE), max(high, MAX_STANDARD_SCORE))

    def _may_grow_trees(self) -> bool:
        """Return whether the merge is an exact mean. Outside a project, only the merged model shows that."""
        error = abs(self._model["probe"][0] - PROBE)
        is_exact = bool(error < 1e-13) and not self._is_masked
        is_mean = error < 1e-3 and abs(self._model["sums.slots"][:, 0].sum() - 1) < 0.01
        rounds = read_count(self._model, "round")
        if rounds in (1, 2, 3) and not is_mean:  # A wrong rule shows at once. Later, one member would be at fault.
            raise ConfigError("The merged model is not the mean of the members' updates.", _MERGE_RULE_HINT)
        if rounds == 1 and self._schedule.max_trees and not is_exact:
            _log.warning("Secure aggregation cannot hide trees, so only the linear model is trained.")
        return is_exact and self._schedule.max_trees > 0

    def _grow_tree(
        self, state: Tensors, slot: int, targets: FloatArray, rng: np.random.Generator
    ) -> dict[str, PatientSum]:
        scores = self._rows.scores(state, grown_trees(state))
        update = {"sums.trees": sums.declare_shared(np.zeros_like(state["sums.trees"]))}
        if len(self._validation):
            compared = (self._validation_rows.scores(state, kept_trees(state)), scores[self._validation])
            losses = [self._loss.mean(each, targets[self._validation]) for each in compared]
            update["sums.validation"] = self._select(self._validation).summarize(losses)
        predicted = self._loss.predict(scores.take(self._growing, axis=0))
        residuals = targets.take(self._growing, axis=0) - predicted
        bins = self._rows.bins(state).take(self._growing, axis=0)
        patients = self._patients[self._growing]
        tree = self._format.grow(bins, residuals, self._loss.curvature(predicted), patients, self._min_patients, rng)
        if tree.any():
            leaves = self._format.find_leaves(tree, bins)
            update["sums.trees"][slot] = self._select(self._growing).summarize(tree, leaves)
        return update

    def evaluate(self) -> Any:
        """Return the result of the `evaluate` function, or `None` if there is none."""
        return None if self._evaluate is None else self._evaluate()

    def describe_columns(self) -> list[ScaledColumn]:
        """Return the statistics of the numeric columns, with which `swarmp2p predict` compares new rows."""
        return [*map(ScaledColumn, self._encoder.numeric, self._moments[""].mean, *read_scaling(self._model))]

    def table_predictor(self) -> tuple[Callable[[Any], Any], Any, FloatArray | None]:
        """Return the prediction function, the training rows and any numeric targets, for `swarmp2p predict`."""
        return (
            (self.predict_proba, self._x, None) if self.classes_ else (self.predict, self._x, self._all_targets[:, 0])
        )

    def untrained(self) -> list[str]:
        """Return the names of all tensors, because neither momentum nor quantization may change them."""
        return [*self._model]

    def get_weights(self) -> dict[str, Any]:
        """Return this member's update after `train`, and otherwise the loaded model."""
        tensors = {name: value.copy() for name, value in (self._update or self._model).items()}
        return self._describe(tensors)

    def _describe(self, tensors: Tensors) -> WeightsWithMetadata:
        described = WeightsWithMetadata(
            tensors,
            columns=self._encoder.names,
            classes=[*map(str, self.classes_)] or None,
            optional=tensors.keys()
            - self._initial_tensors(1).keys(),  # This lets the learner join a swarm of version 1.
        )
        described.metadata[TABLE_METADATA_KEY] = json.dumps(describe_table(self._encoder, self.classes_))
        return described

    def _initial_tensors(self, version: int) -> Tensors:
        return self._schedule.initial_tensors(len(self._encoder.numeric), len(self.classes_), version)

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load a merged model. Malformed trees are left out, with a warning.

        Args:
            weights: The merged arrays by name.

        Raises:
            SchemaMismatch: If an array is missing or has a different shape, or the model has the columns, categories or
                classes in another order.
        """
        version = require_known_version(weights)
        self._describe({}).require_same_meaning(weights)
        expected = self._initial_tensors(version)
        require_matching_shapes(expected, weights)
        merged = {name: np.array(weights[name], value.dtype) for name, value in expected.items()}
        self._require_same_order(merged.get("names", self._name_checksums))
        if version != read_version(self._model):
            self._hold_out(version)
        self._model = self._schedule.without_invalid_trees(merged)
        self._update = None
        for prefix, scaler in self._version_1_scalers.items() if version == 1 else ():
            scaler.set_weights({name: merged[prefix + name] for name in scaler.get_weights()})
        if self.finished and not self._has_reported_failures:
            self._has_reported_failures = True
            self._warn_of_failures()

    def forget_model(self) -> None:
        """Return to an untrained model of the same version, from which the peer trains a local model for comparison."""
        self.set_weights(self._initial_tensors(read_version(self._model)) | {"names": self._name_checksums})

    def _require_same_order(self, checksums: NDArray[np.int32]) -> None:
        """Refuse a model that has one of this learner's names in another place. Plain arrays have no other metadata."""
        is_different = checksums != self._name_checksums
        if (is_moved := is_different & np.isin(self._name_checksums, checksums[is_different])).any():
            name = [*self._encoder.names, *self.classes_][is_moved.argmax()]
            raise SchemaMismatch(
                f"The model has the column, category or class {name!r} in another position than this learner.",
                "Use the order of the training. To predict, call `BoostedModel.load`, which finds them by name.",
            )


def _checksum(name: Any) -> int:
    return zlib.crc32(normalize_text(str(name)).encode(errors="replace")) >> 1


def _number_patients(patients: Any, table: TrainingTable) -> NDArray[np.uint64]:
    if patients is not None:
        return number_patients(patients)
    outcome = table.targets @ np.arange(1, table.targets.shape[1] + 1)
    return number_patients(pd.DataFrame(table.inputs, copy=False).assign(outcome=outcome))


def _require_positive(name: str, value: Any, maximum: float) -> None:
    if not isinstance(value, Real) or not 0 < float(value) <= maximum:
        raise ConfigError(f"Invalid value for `{name}`: {value!r}.", f"Pass a number above 0 and at most {maximum:g}.")


def _must_suit_release_0_3() -> bool:
    """Return whether the project's script promises to run with that release, whose members know only version 1."""
    if (context := get_script_context()) is None:
        return False
    script = context.folder / TRAINING_SCRIPT_DIR / TRAINING_SCRIPT_FILE
    if not script.is_file() or _RELEASE_0_3_COMMENT not in script.read_text(errors="replace"):
        return False
    _log.warning(
        "The script has the comment %r, so its model has the format of that release, which one mistyped value can "
        "spoil. For your next swarm, create a new project or delete the comment.",
        _RELEASE_0_3_COMMENT,
    )
    return True


def _check_project_rule() -> bool:
    """Refuse a project's unsuitable merge rule before its swarm exists, and return whether it masks the updates."""
    if (context := get_script_context()) is None:
        return False
    simulated = context.peer_settings.get("part") or {}
    rule = rule_from_draft(simulated.get("rule", context.terms.rule))
    apply = simulated.get("apply", context.terms.apply)
    if rule.NAME != "weighted_mean" or not (rule.wire.plain or rule.wire.masked) or not apply.startswith("replace"):
        raise ConfigError(f"BoostingLearner cannot train with the rules {rule.id} and {apply}.", _MERGE_RULE_HINT)
    return rule.wire.masked
