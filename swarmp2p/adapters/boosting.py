"""A learner for tables: a linear model with boosted trees on top (see docs/guides/training/boosting.md)."""

import logging
import zlib
from collections.abc import Callable, Iterable, Mapping
from numbers import Real
from typing import Any

import numpy as np
import pandas as pd

from swarmp2p.adapters.feature_scaler import SwarmScaler
from swarmp2p.adapters.table_encoding import TableEncoder, encode_outcome
from swarmp2p.adapters.tensor_selection import require_callable, require_matching_shapes
from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.boosting import linear, slots
from swarmp2p.ml.boosting.linear import Tensors
from swarmp2p.ml.boosting.losses import Loss
from swarmp2p.ml.boosting.model import (
    TARGET_PREFIX,
    ScoredRows,
    Stage,
    grown_trees,
    kept_trees,
    read_count,
    read_scaling,
    read_stage,
    unscaled_coefficients,
)
from swarmp2p.ml.boosting.schedule import PROBE, Schedule
from swarmp2p.ml.boosting.trees import TreeFormat
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.tensors import WeightsWithMetadata
from swarmp2p.ml.tabular.scaling import FloatArray
from swarmp2p.peer.options import parse_integer_option
from swarmp2p.sandbox.script_api import get_script_context

MAX_DEPTH = 10
MAX_ROWS_FOR_IMPORTANCE = 500
_MERGE_RULE_HINT = (
    'Use rule = "weighted_mean", with or without secure aggregation, and apply = "replace". For other settings, create '
    "the project with `--for numpy` or `--for torch`."
)

_log = logging.getLogger(__name__)


class BoostingLearner:
    """A learner that fits a logistic or linear regression to all members' rows, and then boosts it with trees.

    The linear model converges to the fit on the pooled rows. After that, every member adds one tree per round. Training
    ends by itself, and the model keeps the trees up to the round with the lowest validation loss. With secure
    aggregation, which cannot hide trees, only the linear model is trained.

    All members must use the same settings, and the merge rule `weighted_mean`.

    Args:
        x: The predictors, as a numeric array or a `DataFrame` with numeric and categorical columns. Values may be missing.
        y: The outcome. Floating-point numbers without `classes` mean regression.
        classes: All classes that any member may have. Defaults to the categories of a categorical `y`.
        l2: The linear model's penalty on the summed loss, which is 1 / `C` of scikit-learn's `LogisticRegression`.
        max_trees: The number of trees of all members for which the model has space. With 0, the model is linear.
        learning_rate: The factor by which each round's trees are shrunk.
        max_depth: The depth of a tree.
        min_samples_leaf: The minimum number of this member's rows in each leaf of its trees.
        validation_fraction: The part of the rows that chooses the number of trees, and on which no tree is grown.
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
        self._min_rows = parse_integer_option("min_samples_leaf", min_samples_leaf)
        self._evaluate = require_callable("evaluate", evaluate)
        self._is_masked = _check_project_rule()
        if max_trees and not self._is_masked:  # Otherwise, a member would fail only after the linear rounds.
            require_package_extra_installed("sklearn", "sklearn")
        self._x = x
        self._encoder = TableEncoder(x)
        inputs = self._encoder.encode(x)
        self.classes_, self._targets = encode_outcome(y, classes)
        if not inputs.size or len(inputs) != len(self._targets):
            raise ConfigError(
                f"`x` has the shape {np.shape(x)}, and `y` has {len(self._targets)} labels.",
                "Pass at least one row and one predictor, and one label for each row.",
            )
        self.weight = len(inputs)
        self._loss = Loss(len(self.classes_))
        self._format = TreeFormat(parse_integer_option("max_depth", max_depth), inputs.shape[1], self._loss.outputs)
        self._schedule = Schedule(self._format, parse_integer_option("max_trees", max_trees, 0), learning_rate, l2)

        # The seed differs between members and survives a restart. It is too short to confirm a guess of many rows.
        self._seed = zlib.crc32(inputs[:1000].tobytes() + self._targets.tobytes()) % 2**24
        self._order = np.random.default_rng(0).permutation(len(inputs))
        held_out = int(validation_fraction * len(inputs))
        self._validation, self._growing = map(np.sort, np.split(self._order, [held_out * (held_out >= self._min_rows)]))
        self._rows = ScoredRows(inputs, self._format)
        self._validation_rows = ScoredRows(inputs[self._validation], self._format)
        self._predicted_rows = ScoredRows(inputs[:0], self._format)

        numeric = self._encoder.numeric
        self._scalers = {"": SwarmScaler(pd.DataFrame(inputs[:, : len(numeric)], columns=numeric, copy=False))}
        if not self.classes_:
            self._scalers[TARGET_PREFIX] = SwarmScaler(pd.DataFrame(self._targets, columns=[getattr(y, "name", "y")]))
        self._model = self._schedule.initial_tensors(len(numeric)) | self._scaler_tensors()
        self._update: Tensors | None = None

    @property
    def finished(self) -> bool:
        """Whether the loaded model is the final one."""
        return read_stage(self._model) is Stage.FINISHED

    @property
    def n_trees_(self) -> int:
        """The number of trees with which the loaded model predicts."""
        return len(kept_trees(self._model))

    @property
    def coefficients_(self) -> pd.DataFrame:
        """The linear model's intercept and coefficients in the columns' own units, with one column per output."""
        outputs = self.classes_[-self._loss.outputs :] or None
        return pd.DataFrame(unscaled_coefficients(self._model), ["intercept", *self._encoder.names], outputs)

    def train(self, interval: int) -> None:
        """Compute this member's part of the next step. There is one step per merge, whatever `interval` is."""
        if self._update is not None or self.finished:
            return
        state = self._schedule.next_state(self._model, may_grow_trees=self._may_grow_trees())
        rng = np.random.default_rng([self._seed, read_count(state, "round")])
        tag = np.random.default_rng(self._seed).random(slots.TAG_LENGTH)
        slot, state["sums.slots"] = slots.claim_slot(self._model["sums.slots"], tag, self.weight, rng)
        targets = self._targets
        if not self.classes_:
            mean, deviation = read_scaling(state, TARGET_PREFIX)
            targets = (targets - mean) / deviation
        match read_stage(state):
            case Stage.LINEAR:
                state |= linear.local_sums(state, self._rows.design(state), targets, self._loss)
            case Stage.TREES:
                self._add_tree(state, slot, targets, rng)
            case Stage.FINISHED if self.weight >= self._min_rows:
                sample = ScoredRows(self._rows.inputs[self._order[:MAX_ROWS_FOR_IMPORTANCE]], self._format)
                state["sums.importance"] = sample.importance(state, self._encoder.predictors)
        for scaler in self._scalers.values():
            scaler.used()
        self._update = state | self._scaler_tensors()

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
        tree = self._format.grow(bins, residuals, self._loss.curvature(predicted), self._min_rows, rng)
        state["sums.trees"][slot] = tree

    def evaluate(self) -> Any:
        """Return the result of the `evaluate` function, or `None` if there is none."""
        return None if self._evaluate is None else self._evaluate()

    def predict_proba(self, x: Any) -> FloatArray:
        """Predict the probabilities of the classes.

        Args:
            x: Rows with the columns of the training rows.

        Returns:
            One column for each of `classes_`.

        Raises:
            ConfigError: If the outcome is numeric, or the rows are invalid.
        """
        if not self.classes_:
            raise ConfigError("A numeric outcome has no probabilities.", "Call `predict`, or pass `classes`.")
        predicted = self._loss.predict(self._score(x))
        return np.hstack([1 - predicted, predicted]) if len(self.classes_) == 2 else predicted

    def predict(self, x: Any) -> Any:
        """Predict the outcome.

        Args:
            x: Rows with the columns of the training rows.

        Returns:
            The most probable class or the predicted number for each row.

        Raises:
            ConfigError: If the rows are invalid.
        """
        if self.classes_:
            return np.array(self.classes_)[self.predict_proba(x).argmax(axis=1)]
        mean, deviation = read_scaling(self._model, TARGET_PREFIX)
        return self._score(x)[:, 0] * deviation + mean

    def _score(self, x: Any) -> FloatArray:
        inputs = self._encoder.encode(x)
        # Each round scores the same test rows. Their bits are compared, because NaN does not equal itself.
        if not np.array_equal(inputs.view(np.int64), self._predicted_rows.inputs.view(np.int64)):
            self._predicted_rows = ScoredRows(inputs, self._format)
        return self._predicted_rows.scores(self._model, kept_trees(self._model))

    def table_predictor(self) -> tuple[Callable[[Any], Any], Any, FloatArray | None]:
        """Return the prediction function, the training rows and any numeric targets, for `swarmp2p predict`."""
        return (self.predict_proba, self._x, None) if self.classes_ else (self.predict, self._x, self._targets[:, 0])

    def untrained(self) -> list[str]:
        """Return the names of all tensors, because neither momentum nor quantization may change them."""
        return [*self._model]

    def get_weights(self) -> dict[str, Any]:
        """Return this member's update after `train`, and otherwise the loaded model."""
        tensors = {name: value.copy() for name, value in (self._update or self._model).items()}
        return WeightsWithMetadata(tensors, columns=self._encoder.names, classes=[*map(str, self.classes_)] or None)

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load a merged model. Malformed trees are left out, with a warning.

        Args:
            weights: The merged arrays by name.

        Raises:
            SchemaMismatch: If an array is missing or has a different shape.
        """
        require_matching_shapes(self._model, weights)
        merged = {name: np.array(weights[name], value.dtype) for name, value in self._model.items()}
        self._model = self._schedule.without_invalid_trees(merged)
        self._update = None
        for prefix, scaler in self._scalers.items():
            scaler.set_weights({name: merged[prefix + name] for name in scaler.get_weights()})

    def _scaler_tensors(self) -> Tensors:
        scalers = self._scalers.items()
        return {prefix + name: value for prefix, scaler in scalers for name, value in scaler.get_weights().items()}


def _require_positive(name: str, value: Any, maximum: float) -> None:
    if not isinstance(value, Real) or not 0 < float(value) <= maximum:
        raise ConfigError(f"Invalid value for `{name}`: {value!r}.", f"Pass a number above 0 and at most {maximum:g}.")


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
