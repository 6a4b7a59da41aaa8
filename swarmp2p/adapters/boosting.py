"""A learner for tables: a linear model with boosted trees on top (see docs/guides/training/boosting.md)."""

import json
import logging
import zlib
from collections.abc import Callable, Iterable, Mapping
from numbers import Real
from typing import Any, Literal

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from swarmp2p.adapters.boosted_model import BoostedModel, describe_table, require_known_version
from swarmp2p.adapters.boosting_masked import MaskedSite
from swarmp2p.adapters.boosting_rows import SiteData, SiteRows
from swarmp2p.adapters.boosting_site import Site
from swarmp2p.adapters.script_host import find_script_host, find_site_minimum
from swarmp2p.adapters.site_minimum import SiteMinimum
from swarmp2p.adapters.table_encoding import encode_training_table
from swarmp2p.adapters.tensor_selection import require_callable, require_matching_shapes
from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.ml.boosting import slots
from swarmp2p.ml.boosting.linear import Tensors
from swarmp2p.ml.boosting.losses import Loss
from swarmp2p.ml.boosting.masked_format import unpack
from swarmp2p.ml.boosting.model import (
    EARLIER_FORMAT_PROBLEM,
    VERSION,
    Stage,
    is_fixed_fit,
    is_masked_fit,
    read_count,
    read_scaling,
    read_stage,
)
from swarmp2p.ml.boosting.omissions import Fact, read_declared_range
from swarmp2p.ml.boosting.roll_call import RollCall
from swarmp2p.ml.boosting.schedule import MAX_ROUNDS, PROBE, Schedule
from swarmp2p.ml.boosting.trees import TreeFormat
from swarmp2p.ml.disclosure.exposure import ROLL_TENSOR, Exposure
from swarmp2p.ml.disclosure.training_rows import TrainingTable
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.weights_description import TABLE_METADATA_KEY, WeightsWithMetadata, get_metadata
from swarmp2p.ml.tabular.data_dictionary import normalize_text
from swarmp2p.ml.tabular.declared_ranges import find_declared_range
from swarmp2p.ml.tabular.extreme_values import describe_extreme_columns
from swarmp2p.ml.tabular.scaling import FloatArray, ScaledColumn, live_scalers
from swarmp2p.peer.options import parse_integer_option
from swarmp2p.peer.training.learner_capabilities import TrainingPlan
from swarmp2p.peer.training.update_exposure import find_exposure
from swarmp2p.programs.study_parameters import VALIDATION_PARAMETER
from swarmp2p.programs.table_program import masked_fit_terms
from swarmp2p.tables.patient_split import number_patients

MAX_DEPTH = 10
_MERGE_RULE_HINT = (
    'Use rule = "weighted_mean", with or without secure aggregation, and apply = "replace". For other settings, create '
    "the project with `--for numpy` or `--for torch`."
)
_EARLIER_FORMAT_HINT = (
    'To fit again with the same keys and tickets, every member passes the same new name, such as experiment="second", to '
    "`create` or `join`, without `start_from` or `initial_model`."
)

_log = logging.getLogger(__name__)


class BoostingLearner(BoostedModel):
    """A learner that fits a logistic or linear regression to all members' rows, and then boosts it with trees.

    The linear model converges to the fit on the pooled rows. After that, every member adds one tree per round. Training
    ends by itself, and the model keeps the trees up to the last round that clearly lowered the validation loss.

    From three members on, a new swarm masks each site's sums, and the minimum of ten patients applies to their totals. A
    site withholds the values that no total hides. If that is impossible, `train` raises `ConfigError` until the site
    consents or stays out. A project's node asks its operator instead, and also before it leaves out a class.

    All members must use the same settings. The learner predicts with the model that it holds, as a `BoostedModel` does.

    Args:
        x: The predictors, as a numeric array or a `DataFrame` with numeric and categorical columns. Values may be missing.
        y: The outcome. Floating-point numbers without `classes` mean regression.
        classes: All classes that any member may have. Defaults to the categories of a categorical `y`.
        patients: The patient identifier of each row. By default, each row is another patient.
        l2: The linear model's penalty on the summed loss, which is `alpha` of scikit-learn's `LogisticRegression`.
        max_trees: The number of trees of all members for which the model has space. With 0, the model is linear.
        learning_rate: The factor by which each round's trees are shrunk.
        max_depth: The depth of a tree.
        min_samples_leaf: The minimum number of this member's patients in each leaf of its trees.
        validation_fraction: The part of the patients that chooses the number of trees, and on which no tree is grown.
        evaluate: A function that returns the manifest's metric on local test data. It has no influence on the model.
        send_small_groups: Whether this member consents to sums from which others may recover its patients' whole rows.
            In a project, only the site's operator can consent.
        stay_out: Whether this member only evaluates wherever it would have to consent. In a project, its operator decides.
        all_rows: Has no effect. The signed scripts of stored projects pass it.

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
        stay_out: bool = False,
        all_rows: Literal[True] = True,
    ) -> None:
        if not all_rows:
            raise ConfigError("BoostingLearner always trains on all rows.", "Omit `all_rows`.")
        _require_positive("l2", l2, 1e12)
        _require_positive("learning_rate", learning_rate, 1)
        _require_positive("max_depth", max_depth, MAX_DEPTH)
        _require_positive("validation_fraction", validation_fraction, 0.5)
        minimum = find_site_minimum(send_small_groups, stay_out)
        self.min_count = minimum.required
        self._evaluate = require_callable("evaluate", evaluate)
        self._exposure = _check_project_rule()
        # Otherwise, a member would fail only after the linear rounds.
        if max_trees and self._exposure.kind != "masked":
            require_package_extra_installed("sklearn", "sklearn")
        self._x = x
        self._encoder, table = encode_training_table(x, y, classes, patients)
        depth = parse_integer_option("max_depth", max_depth)
        tree_format = TreeFormat(depth, table.inputs.shape[1], Loss(len(table.classes)).outputs)
        self._schedule = Schedule(tree_format, parse_integer_option("max_trees", max_trees, 0), learning_rate, l2)
        data = SiteData(
            table,
            getattr(y, "name", None) or "y",
            _number_patients(patients, table),
            tree_format,
            max(
                1 if minimum.has_consent else minimum.count, parse_integer_option("min_samples_leaf", min_samples_leaf)
            ),
            validation_fraction,
        )
        self._create_site(data, minimum)
        self._site.declared_range = find_declared_range(y)
        self._place: int | None = None
        self._has_forgotten_model = False
        self._has_reported_failures = False
        self._name_checksums = np.array([*map(_checksum, [*self._encoder.names, *table.classes])], np.int32)
        initial = self._initial_tensors(VERSION) | {"names": self._name_checksums}
        super().__init__(initial, self._encoder.names, table.classes, self._encoder.encode)
        self.weight = self._weighed_rows = max(1, len(table.inputs))
        self._only_evaluates = minimum.stays_out or not len(table.inputs)
        self._loaded = self._model
        self._update: Tensors | None = None
        self._metadata = self._describe({}).metadata
        live_scalers.add(self)
        if patients is None or find_script_host() is None:  # Otherwise, `read_table` has named them with their rows.
            columns = [*zip(table.numeric, table.inputs.T, strict=False)]
            columns += [] if table.classes else [(data.outcome_name, table.targets[:, 0])]
            for finding in describe_extreme_columns(columns):
                _log.warning("The %s.", finding)

    def _create_site(self, data: SiteData, minimum: SiteMinimum) -> None:
        self._site = Site(data, self._encoder.names, minimum)
        self._masked_site = MaskedSite(self._site, self._schedule)

    @property
    def only_evaluates(self) -> bool:
        """Whether this site trains on none of its patients."""
        return self._only_evaluates

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Unpickle a learner. If a stored one has other attributes, its site or the whole learner is created again."""
        if "_site" in state:
            vars(self).update(state)
            vars(self).pop("_restarting_site", None)
            if hasattr(site := self._site, "censors"):
                self._create_site(site.data, site.minimum)
                self._site.secret = site.secret
            return
        classes = state["classes_"]
        schedule = state["_schedule"]
        targets = state.get("_all_targets", state["_targets"])
        codes = targets[:, 0].astype(int) if len(classes) <= 2 else targets.argmax(axis=1)
        patients = None
        if "_group" in state and state["_group"].patients is not None:
            patients = np.zeros(len(targets), np.uint64)
            patients[state["_group"].rows] = state["_patient_numbers"]
        BoostingLearner.__init__(
            self,
            state["_x"],
            pd.Categorical.from_codes(codes, classes) if classes else targets[:, 0],
            patients=patients,
            l2=schedule.l2,
            max_trees=schedule.max_trees,
            learning_rate=schedule.learning_rate,
            max_depth=schedule.tree_format.depth,
            min_samples_leaf=state.get("_min_patients") or state["_min_rows"],
            validation_fraction=state.get(
                "_validation_fraction", min(0.5, (len(state["_validation"]) + 0.5) / len(targets))
            ),
            evaluate=state["_evaluate"],
            send_small_groups=state.get("min_count") == 1,
        )
        self.set_weights(state["_model"])

    def default_terms(self, members: int, may_mask: bool) -> dict[str, dict[str, Any]]:
        """Return the settings that a new swarm gets unless its founder states others, in the form of a draft.

        Args:
            members: The number of training members.
            may_mask: Whether the founder's settings permit secure aggregation among all of them.
        """
        is_new_fit = read_stage(self._model) is Stage.INITIAL
        terms = masked_fit_terms(members) if may_mask and is_new_fit else {}
        return terms | {"rounds": {**terms.get("rounds", {}), "max_rounds": MAX_ROUNDS}}

    def use_training_plan(self, plan: TrainingPlan) -> None:
        """Learn from the peer or the simulation what other members see of the next update.

        Args:
            plan: The facts that only the swarm knows.
        """
        if plan.exposure is not None:
            self._exposure = plan.exposure
            if plan.exposure.secret:
                # With the same random numbers, the noise in one fit's totals would cancel that in another's.
                context = find_script_host()
                earlier_fits = context and context.peer_settings.get("earlier_fits")
                self._site.secret = f"{plan.exposure.secret}{earlier_fits or ''}"
            self._place = plan.place
            self._site.answers = plan.answers
            self._has_forgotten_model = False
            self._follow_fit()
            is_finished_fit = self.finished and is_fixed_fit(self._model) and not plan.exposure.is_alone
            if is_finished_fit and not self._has_trained_model():
                self._site.warn_of_finished_model()
        elif (context := find_script_host()) and (
            not self._exposure.is_masked or context.params.get(VALIDATION_PARAMETER)
        ):
            # This is a trial run. A validation site never has to decide, and any other is asked once its fit has begun.
            self._exposure = Exposure("private")

    def _follow_fit(self) -> None:
        if is_fixed_fit(self._model):
            self._site.follow_fit(self._is_recorded, has_begun=read_stage(self._model) is not Stage.INITIAL)

    def _is_recorded(self, fingerprint: FloatArray) -> bool:
        """Return whether the merged model has this fingerprint from the site."""
        if not is_masked_fit(self._model):
            return slots.is_marked(self._model, fingerprint)
        roll = RollCall.read(self._model)
        return (slot := roll.find(self._site.tag)) is not None and roll.has_fingerprint(slot, fingerprint)

    def _has_trained_model(self) -> bool:
        """Return whether the fit has the site's present table, as far as the merged model can show that."""
        share = len(self._site.data.table.inputs) / 10 ** self._model["log_rows"].clip(0, 12)[0]
        is_too_small_to_show = not is_masked_fit(self._model) and share < 10 * slots.MIN_SHARE
        return bool(is_too_small_to_show) or self._is_recorded(self._site.fingerprint)

    def train(self, interval: int) -> None:
        """Compute this member's part of the next step. There is one step per merge, whatever `interval` is.

        Raises:
            ConfigError: If the site must first consent or stay out, the merge rule is unsuitable, or the model has an
                earlier format.
        """
        if self._update is not None or self.finished:
            return
        if not is_fixed_fit(self._model):
            raise ConfigError(EARLIER_FORMAT_PROBLEM, _EARLIER_FORMAT_HINT)
        self._follow_fit()
        site = self._site
        exposure = Exposure("private") if self._has_forgotten_model else self._exposure
        if exposure.kind == "masked" and self._schedule.max_trees and read_count(self._model, "round") == 1:
            _log.warning("Secure aggregation cannot hide trees, so only the linear model is trained.")
        if exposure.is_masked:
            self._require_mean(self._loaded[ROLL_TENSOR], 0)
            masked = self._masked_site
            self._update = masked.train(self._model, exposure, self._place)
            self._weigh(0 if masked.is_out else len(site.data.table.inputs))
            self._only_evaluates = masked.only_evaluates
        elif is_masked_fit(self._model):
            raise ConfigError(
                "The model's fit began with another merge rule than this swarm has.",
                "Start from the untrained model of a new BoostingLearner.",
            )
        elif exposure.is_alone:
            self._update = self._sum_rows(site.all_rows, exposure)
        else:
            rows = self._choose_readable_rows()
            self._weigh(len(rows.table.inputs))
            self._update = self._sum_rows(rows, exposure)

    def _choose_readable_rows(self) -> SiteRows:
        """Return the rows for an unmasked fit, which a site can enter only until the columns are scaled."""
        site = self._site
        if read_stage(self._model) is not Stage.INITIAL and not self._has_trained_model():
            if slots.has_trained(self._model["sums.slots"], site.tag):
                raise site.refuse_changed_table()
            if read_stage(self._schedule.next_state(self._model, may_grow_trees=False)) > Stage.SCALING:
                site.warn_of_idleness()
                return site.no_rows
        return site.select_readable_rows(site.choose_readable())

    def _weigh(self, rows: int) -> None:
        """Follow the number of rows in use. A `weight` that the caller has set lasts until that number changes."""
        self._only_evaluates = not rows
        if max(1, rows) != self._weighed_rows:
            self.weight = self._weighed_rows = max(1, rows)

    def _sum_rows(self, rows: SiteRows, exposure: Exposure) -> Tensors:
        """Return the update for a fit whose totals are not judged."""
        site = self._site
        error = abs(self._model["probe"][0] - PROBE)
        self._require_mean(self._model["sums.slots"], error)
        is_masked = exposure.is_masked or bool(error >= 1e-13)  # Without a plan, only the merged model shows that.
        if is_masked and not site.has_consent and read_stage(self._model) is not Stage.INITIAL:
            self._require_hidden_among_others(rows, exposure.colluders + 2)
        may_grow_trees = not is_masked and self._schedule.max_trees > 0
        state = self._schedule.next_state(self._model, may_grow_trees=may_grow_trees)
        rng = site.make_rng("round", read_count(state, "round"))
        weight = max(1, len(rows.table.inputs)) if exposure.is_alone else self.weight
        slot, headers = slots.claim_slot(self._model["sums.slots"], site.tag, weight, rng)
        own = rows.sum(state, slot, rng) if exposure.kind == "private" else site.sum(rows, state, slot, rng)
        update = state | {"sums.slots": headers} | own
        if rows.group.size:
            update["sums.sites"] = slots.mark_site(site.fingerprint)
        if read_stage(state) is Stage.FINISHED:
            record = rows.find_omissions(state)
            if rows.group.size:
                record.check_outcomes(rows.table.targets, site.declared_range)
            record.facts[Fact.MUST_STAY_PRIVATE] = (
                exposure.is_alone and rows.minimum == 1 and not site.has_consent and bool(site.readable_risk)
            )
            if not exposure.is_alone:
                site.complete_record(record, state, rows, may_grow_trees=may_grow_trees)
            update |= record.write(state, rng, is_masked=is_masked)
        return update

    def _require_hidden_among_others(self, rows: SiteRows, needed: int) -> None:
        """Raise `ConfigError` if sites that only evaluate leave secure aggregation too few updates to hide one among."""
        sites, share = slots.read_training_sites(self._model["sums.sites"])
        if rows.group.size and 0 < sites < needed and share < 1 - slots.MIN_SHARE / 2:
            raise ConfigError(
                f"Secure aggregation needs {needed} sites that train, but a site has too few patients and only evaluates, so "
                "the others' updates might not be hidden.",
                f"Add a larger site, or have the small site consent. {self._site.minimum.consent_hint}",
            )

    def _require_mean(self, headers: FloatArray, probe_error: float) -> None:
        """Refuse another merge rule, which shows at once. In a later round, one member would be at fault."""
        is_mean = probe_error < 1e-3 and abs(headers[:, 0].sum() - 1) < 0.01
        if read_count(self._model, "round") in (1, 2, 3) and not is_mean:
            raise ConfigError("The merged model is not the mean of the members' updates.", _MERGE_RULE_HINT)

    def evaluate(self) -> Any:
        """Return the result of the `evaluate` function, or `None` if there is none."""
        return None if self._evaluate is None else self._evaluate()

    def describe_columns(self) -> list[ScaledColumn]:
        """Return the statistics of the numeric columns, with which `swarmp2p predict` compares new rows."""
        return [
            *map(ScaledColumn, self._encoder.numeric, self._site.all_rows.moments[""].mean, *read_scaling(self._model))
        ]

    def table_predictor(self) -> tuple[Callable[[Any], Any], Any, FloatArray | None]:
        """Return the prediction function, the training rows and any numeric targets, for `swarmp2p predict`."""
        return (
            (self.predict_proba, self._x, None)
            if self.classes_
            else (self.predict, self._x, self._site.data.table.targets[:, 0])
        )

    def untrained(self) -> list[str]:
        """Return the names of all tensors, because neither momentum nor quantization may change them."""
        return [*self._model]

    def get_weights(self) -> dict[str, Any]:
        """Return this member's update after `train`, and otherwise the loaded model."""
        tensors = {name: value.copy() for name, value in (self._update or self._loaded).items()}
        return self._describe(tensors)

    def _describe(self, tensors: Tensors) -> WeightsWithMetadata:
        described = WeightsWithMetadata(
            tensors,
            columns=self._encoder.names,
            classes=[*map(str, self.classes_)] or None,
            # A stored swarm's model may have an earlier format, which lacks some of these tensors.
            optional=tensors.keys() - self._initial_tensors(1).keys(),
        )
        table = describe_table(self._encoder, self.classes_, self._site.declared_range)
        described.metadata[TABLE_METADATA_KEY] = json.dumps(table)
        return described

    def _initial_tensors(self, version: int) -> Tensors:
        return self._schedule.initial_tensors(len(self._encoder.numeric), len(self._site.data.table.classes), version)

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
        if TABLE_METADATA_KEY in (saved := get_metadata(weights)):  # A saved model predicts the same at every site.
            self._site.declared_range = read_declared_range(saved)
            self._metadata = self._describe({}).metadata
        is_own = self._update is not None and np.array_equal(merged["sums.slots"], self._update["sums.slots"])
        self._has_forgotten_model &= is_own
        self._model = self._schedule.without_invalid_trees(unpack(merged))
        self._loaded = merged if is_masked_fit(merged) else self._model
        self._update = None
        if self.finished and self._reports_failures():
            self._has_reported_failures = True
            self._warn_of_failures()

    def _reports_failures(self) -> bool:
        """Return whether this is the first finished model, and no command is about to print the same warnings."""
        minimum = self._site.minimum
        return not (self._has_reported_failures or minimum.is_simulated or minimum.is_predicting)

    def forget_model(self) -> None:
        """Return to an untrained model, to train a local one for comparison.

        The learner then uses all its rows, until it loads anything but its own update. Do not send those updates.

        Raises:
            ConfigError: If the loaded model has an earlier format.
        """
        if not is_fixed_fit(self._model):
            raise ConfigError("The swarm's model has an earlier format, in which no local model can be trained.")
        self.set_weights(self._initial_tensors(VERSION) | {"names": self._name_checksums})
        self._has_forgotten_model = True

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
    return number_patients(pd.DataFrame(table.inputs, copy=False).assign(outcome=table.outcome_codes))


def _require_positive(name: str, value: Any, maximum: float) -> None:
    if not isinstance(value, Real) or not 0 < float(value) <= maximum:
        raise ConfigError(f"Invalid value for `{name}`: {value!r}.", f"Pass a number above 0 and at most {maximum:g}.")


def _check_project_rule() -> Exposure:
    """Refuse a project's unsuitable merge rule before its swarm exists, and return what it shows of the updates."""
    if (context := find_script_host()) is None:
        return Exposure()
    simulated = context.peer_settings.get("part") or {}
    rule = rule_from_draft(simulated.get("rule", context.terms.rule))
    apply = simulated.get("apply", context.terms.apply)
    if rule.NAME != "weighted_mean" or not (rule.wire.plain or rule.wire.masked) or not apply.startswith("replace"):
        raise ConfigError(f"BoostingLearner cannot train with the rules {rule.id} and {apply}.", _MERGE_RULE_HINT)
    return find_exposure(rule.id, context.terms.f)
