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
from swarmp2p.adapters.table_encoding import TableEncoder, encode_outcome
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
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.tensors import TABLE_METADATA_KEY, WeightsWithMetadata, compare_model_metadata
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
    ) -> None:
        _require_positive("l2", l2, 1e12)
        _require_positive("learning_rate", learning_rate, 1)
        _require_positive("max_depth", max_depth, MAX_DEPTH)
        _require_positive("validation_fraction", validation_fraction, 0.5)
        self._min_patients = parse_integer_option("min_samples_leaf", min_samples_leaf)
        self._evaluate = require_callable("evaluate", evaluate)
        self._is_masked = _check_project_rule()
        if max_trees and not self._is_masked:  # Otherwise, a member would fail only after the linear rounds.
            require_package_extra_installed("sklearn", "sklearn")
        self._x = x
        self._encoder = TableEncoder.from_table(x)
        inputs = self._encoder.encode(x)
        class_names, self._targets = encode_outcome(y, classes)
        if not inputs.size or len(inputs) != len(self._targets):
            raise ConfigError(
                f"`x` has the shape {np.shape(x)}, and `y` has {len(self._targets)} labels.",
                "Pass at least one row and one predictor, and one label for each row.",
            )
        self.weight = len(inputs)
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
        self._order = np.random.default_rng(0).permutation(len(inputs))
        self._rows = ScoredRows(inputs, tree_format)
        self._patient_numbers = _number_patients(patients, inputs, self._targets)
        self._patients = pd.factorize(self._patient_numbers)[0]
        self._validation_fraction = validation_fraction
        self._hold_out(VERSION)

        self._scaled = {"": pd.DataFrame(inputs[:, : len(numeric)], columns=numeric, copy=False)}
        if not class_names:
            self._scaled[TARGET_PREFIX] = pd.DataFrame(self._targets, columns=[getattr(y, "name", None) or "y"])
        repeated = self._patients if count_patients(self._patients) < len(inputs) else None
        self._moments = {
            prefix: compute_column_moments(winsorize(table.to_numpy(), repeated), [*map(str, table)])
            for prefix, table in self._scaled.items()
        }
        if _must_suit_release_0_3():
            self._hold_out(1)
            self._model = self._initial_tensors(1) | self._version_1_scaler_tensors()
        self._has_compared_columns = False
        self._has_reported_failures = False
        live_scalers.add(self)
        if patients is None or get_script_context() is None:  # Otherwise, `read_table` has named them with their rows.
            for table in self._scaled.values():
                for finding in describe_extreme_columns(table.items()):
                    _log.warning("The %s.", finding)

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
        return {prefix: SwarmScaler(table) for prefix, table in self._scaled.items()}

    def _version_1_scaler_tensors(self) -> Tensors:
        scalers = self._version_1_scalers.items()
        return {prefix + name: value for prefix, scaler in scalers for name, value in scaler.get_weights().items()}

    def train(self, interval: int) -> None:
        """Compute this member's part of the next step. There is one step per merge, whatever `interval` is."""
        if self._update is not None or self.finished:
            return
        state = self._schedule.next_state(self._model, may_grow_trees=self._may_grow_trees())
        rng = np.random.default_rng([self._seed, read_count(state, "round")])
        tag = np.random.default_rng(self._seed).random(slots.TAG_LENGTH)
        slot, state["sums.slots"] = slots.claim_slot(self._model["sums.slots"], tag, self.weight, rng)
        match read_stage(state):
            case Stage.SCALING if read_version(state) > 1:
                for prefix, moments in self._moments.items():
                    state |= scaling.local_sums(state, prefix, moments, is_first_round=count_stage_rounds(state) == 1)
            case Stage.LINEAR:
                self._compare_columns(state)
                design = self._rows.design(state)
                sums = linear.local_sums(missing.join_terms(state), design, self._scale_targets(state), self._loss)
                state |= missing.separate_terms(sums, state)
            case Stage.TREES:
                self._add_tree(state, slot, self._scale_targets(state), rng)
            case Stage.FINISHED:
                rows = self._order[:MAX_ROWS_FOR_IMPORTANCE]
                if count_patients(self._patients[rows]) >= self._min_patients:
                    sample = ScoredRows(self._rows.inputs[rows], self._format)
                    state["sums.importance"] = sample.importance(state, self._encoder.predictors)
        if read_version(state) > 1:
            state["sums.sites"] = slots.mark_site(tag)
        else:
            for scaler in self._version_1_scalers.values():
                scaler.used()
            state |= self._version_1_scaler_tensors()
        self._update = state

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

    def _add_tree(self, state: Tensors, slot: int, targets: FloatArray, rng: np.random.Generator) -> None:
        scores = self._rows.scores(state, grown_trees(state))
        if len(self._validation):
            compared = (self._validation_rows.scores(state, kept_trees(state)), scores[self._validation])
            state["sums.validation"][:] = [self._loss.mean(each, targets[self._validation]) for each in compared]
        predicted = self._loss.predict(scores.take(self._growing, axis=0))
        residuals = targets.take(self._growing, axis=0) - predicted
        bins = self._rows.bins(state).take(self._growing, axis=0)
        patients = self._patients[self._growing]
        curvature = self._loss.curvature(predicted)
        state["sums.trees"][slot] = self._format.grow(bins, residuals, curvature, patients, self._min_patients, rng)

    def evaluate(self) -> Any:
        """Return the result of the `evaluate` function, or `None` if there is none."""
        return None if self._evaluate is None else self._evaluate()

    def describe_columns(self) -> list[ScaledColumn]:
        """Return the statistics of the numeric columns, with which `swarmp2p predict` compares new rows."""
        return [*map(ScaledColumn, self._encoder.numeric, self._moments[""].mean, *read_scaling(self._model))]

    def table_predictor(self) -> tuple[Callable[[Any], Any], Any, FloatArray | None]:
        """Return the prediction function, the training rows and any numeric targets, for `swarmp2p predict`."""
        return (self.predict_proba, self._x, None) if self.classes_ else (self.predict, self._x, self._targets[:, 0])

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
        if isinstance(weights, WeightsWithMetadata):
            compare_model_metadata(self._describe({}).metadata, weights.metadata)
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


def _number_patients(patients: Any, inputs: FloatArray, targets: FloatArray) -> NDArray[np.uint64]:
    if patients is None:
        return number_patients(
            pd.DataFrame(inputs, copy=False).assign(outcome=targets @ np.arange(1, targets.shape[1] + 1))
        )
    if len(numbers := number_patients(patients)) != len(inputs):
        raise ConfigError(
            f"`x` has {len(inputs)} rows, but `patients` has {len(numbers)} identifiers.", "Pass one for each row."
        )
    return numbers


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
