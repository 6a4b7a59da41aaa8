"""The members of a simulated swarm: their share of the data, their learners, and their steps in each round."""

import inspect
import shutil
import tempfile
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, TypeAlias

from swarmp2p.common.files import replace_nonatomic
from swarmp2p.common.user_code import validate_learner
from swarmp2p.control.terms.manifest import Manifest, Metric
from swarmp2p.core.best_model import score_gain
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.detail_summary import summarize_details
from swarmp2p.ml.detailed_results import SiteResults
from swarmp2p.ml.disclosure.exposure import Exposure
from swarmp2p.ml.disclosure.update_rows import RowReport
from swarmp2p.ml.merge.tensors import (
    ArrayFramework,
    load_model_as_arrays_or_file,
    memory_map_model_file,
    read_weights,
    require_weights_match_schema,
    write_weights,
)
from swarmp2p.ml.merge.training_methods import TrainingMethod, require_general_method
from swarmp2p.ml.merge.validate import validate_model_update_file
from swarmp2p.ml.oversized_updates import OversizedUpdateLog
from swarmp2p.ml.personal_layers import list_personal_layers
from swarmp2p.ml.privacy.trial import Spending, Trial, list_spending
from swarmp2p.ml.rng import IsolatedRng
from swarmp2p.ml.unchanged_training import UnchangedTrainingDetector
from swarmp2p.ml.update_guard import MeasuredUpdate, UpdateGuard, UpdateMagnitude
from swarmp2p.ml.update_size import measure_update, scale_update
from swarmp2p.peer.auto_learner import AutoLearner
from swarmp2p.peer.learner import (
    Learner,
    extract_per_case_results,
    has_finished_training,
    is_subprocess_learner,
    make_deduplicating_warner,
)
from swarmp2p.peer.method_choice import use_default_method, with_swarm_method
from swarmp2p.peer.metric_choice import list_metric_names
from swarmp2p.peer.options import parse_integer_option
from swarmp2p.peer.round.weight_files import write_validated_weights
from swarmp2p.peer.state.model_files import detect_weights_form
from swarmp2p.peer.training.agreed_epsilon import require_private_learner, require_spending_within
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities, TensorChecksums, TrainingPlan
from swarmp2p.peer.training.model_ownership import SHARED_MODEL_WARNING, LocalStateOwners, may_hide_shared_model
from swarmp2p.peer.training.scoring import may_have_changed_weights
from swarmp2p.peer.training.shared_weights import checksum_tensors
from swarmp2p.peer.training.turn import MixingInputs, Overlap, RowCheck
from swarmp2p.peer.training.update_exposure import find_exposure
from swarmp2p.simulation.data import (
    UNNAMED_METRIC,
    Metrics,
    ModelMergeSettings,
    SimulatedModelUpdate,
    parse_metrics,
    sample_count,
    select_rows,
)
from swarmp2p.simulation.partitions import RowIndices

ModelEvaluator: TypeAlias = Callable[[Any], Any]
"""A function that evaluates the model held by a learner, and returns metrics as a learner's `evaluate` does."""


@dataclass(frozen=True, slots=True)
class MemberModelEvaluation:
    """One member's evaluation of a model."""

    metrics: Metrics
    """The metrics from the member's own `evaluate` method."""
    global_metrics: Metrics
    """The metrics from the simulation's global evaluator, if it was run with this member's learner."""
    weight: int
    results: SiteResults | None = None
    """The detailed results, if the member's `evaluate` returned `ClassificationResults` or `SampleScores`."""
    global_results: SiteResults | None = None
    """The detailed results from the simulation's global evaluator."""
    manages_rounds: bool = False
    """Whether the learner selects its own model, and therefore votes for every merged one."""
    metric_names: tuple[str, ...] | None = None
    """The names that the member's `evaluate` returned, as in `list_metric_names`, even if `metrics` lacks their values."""
    personal_layers: tuple[str, ...] = ()
    """The names of the tensors that the member trains but does not share."""
    has_privacy_budget: bool = False

    def find_score(self, metric: Metric) -> float | None:
        """Return the member's value of the swarm's metric, which a bare number stands for."""
        return self.metrics.get(metric.name, self.metrics.get(UNNAMED_METRIC))


def summarize_evaluations(evaluations: Sequence[MemberModelEvaluation]) -> Mapping[str, Any]:
    """Return the detailed results of the global evaluator if it gives any, or else those of the members.

    Members with identical results have evaluated on the same test set, which must not count more than once.
    """
    sites = [item.global_results for item in evaluations if item.global_results is not None]
    if len(sites) != 1:  # With FedBN, the global evaluator tests a different model at each member.
        sites = [item.results for item in evaluations if item.results is not None]
    if len(sites) > 1 and len({(site.scores, site.details) for site in sites}) == 1:
        sites = [sites[0]._replace(name="all members")]
    return summarize_details(sites) if sites else {}


def _extract_site_results(name: str, returned: Any) -> SiteResults | None:
    results = extract_per_case_results(returned)
    if results is None or results.details is None:
        return None
    return SiteResults(name, getattr(results, "scores", None), results.details)


class SimulatedMember:
    """A simulated member with its own learner, files and random number generators.

    Args:
        name: The member's name.
        make: A function that creates its learner.
        samples: The number of its samples, or None if that is unknown.
        seed: The seed of its random number generators.
        keep: Whether its learner lives for the whole simulation, instead of being created each time that the member
            trains or evaluates.
        folder: The directory to create for its weight files.
        warn: A function that logs warnings about its learner. By default, each warning is logged once.
    """

    def __init__(
        self,
        name: str,
        make: Callable[[], Learner],
        samples: int | None,
        seed: int,
        *,
        keep: bool,
        folder: Path,
        warn: Callable[[str], object] | None = None,
    ) -> None:
        self.name, self.warn = name, warn or make_deduplicating_warner()
        self._make, self._samples, self._keep = make, samples, keep
        self._rng = IsolatedRng(seed)
        self._trial = Trial()
        self._learner: Learner | None = None
        self._later_plan: TrainingPlan | None = None
        self._personal_layers: tuple[str, ...] | None = None
        self._weights_kind: ArrayFramework | Path | None = None
        """The form in which `get_weights` returns weights. `set_weights` receives the same form."""
        self._weights, self._update, self._residual, self._spare = (
            folder / f"{name_}.safetensors" for name_ in ("weights", "update", "residual", "spare")
        )
        folder.mkdir()
        self._trained = False
        """Whether the member trained in its last turn, and so has weights of its own."""
        self._has_stepped_ahead = False
        """Whether the learner's weights contain a share of the residual."""
        self._scored_personal = folder / "scored.personal"
        """The personal weights with which the member has evaluated the latest merged model."""
        self._best_personal = folder / "best.personal"
        self._overlap_weights = folder / "later.safetensors"
        self._overlap_batches = 0
        """The number of batches trained since the last update, which produced `_overlap_weights`."""
        self._unchanged_training = UnchangedTrainingDetector(f"member {self.name}")
        self._guard = UpdateGuard()
        self._oversized_updates = OversizedUpdateLog(f"member {self.name}")
        self._held: tuple[MeasuredUpdate, Path, ModelMergeSettings] | None = None
        """The norms of an update that awaits `release`, and the model and the terms for which it was trained."""
        self.swarm_schema: ModelFileSchema | None = None
        """The schema of the swarm's model, whose training method the member takes."""
        self.epsilon: float | None = None
        """The privacy budget on which the swarm has agreed, if any."""
        self._first_base: tuple[Path, ModelMergeSettings] | None = None
        """The model and the terms of the first update, which the other members' weights can still withhold."""
        self._rows = RowCheck()
        self._rows_before_training = 0
        self._sit_out_reason = ""
        self._update_count = 0
        self._largest_weight = 0
        self._has_loaded = False
        self._untrained_checksums: TensorChecksums | None = None
        """The values that the learner has held so far, until its first update, if it lacks `find_trained_model`."""
        self.state_owners = LocalStateOwners()
        """The record that the members of one swarm have in common."""

    @contextmanager
    def learner(self, *, is_needed_again: bool = False) -> Iterator[Learner]:
        """Yield the member's learner with the member's random state active, unless the learner runs in its own process.

        With `is_needed_again`, even a learner that is not kept lasts until the next use, which follows at once.
        """
        with nullcontext() if is_subprocess_learner(self._learner) else self._rng.activate(), self._trial.activate():
            if self._learner is None:
                self._learner = self._make()
                validate_learner(self._learner, "The value returned by `make_learner`")
                self._pass_on_later_plan()
                if self.swarm_schema is not None:
                    self._learner = with_swarm_method(self._learner, self.swarm_schema)
            try:
                yield self._learner
            finally:
                if not (self._keep or is_needed_again):
                    self._learner = self._weights_kind = None

    def change_plan(self, plan: TrainingPlan) -> None:
        """Replace the plan with which `make` creates the learner, because the swarm's terms have changed."""
        self._later_plan = plan
        self._pass_on_later_plan()

    def _pass_on_later_plan(self) -> None:
        if self._later_plan is not None and (use_plan := LearnerCapabilities(self._learner).use_training_plan):
            use_plan(self._later_plan)

    def weight(self, learner: Learner) -> int:
        """Return the weight of the member's update: the learner's `weight` if it has one, or else the sample count."""
        declared = LearnerCapabilities(learner).read_weight()
        if declared is None and self._samples is None:
            raise ConfigError(
                "Cannot weight the members' updates: the learner has no `weight` attribute, and no `data` was passed.",
                "Set the learner's `weight` attribute to its number of local samples.",
            )
        return parse_integer_option("weight", self._samples if declared is None else declared)

    def _scoring_weight(self, learner: Learner) -> int:
        """Return the weight of the member's scores, which stays that of its data once it has finished training."""
        weight = self.weight(learner)
        return max(weight, self._largest_weight) if has_finished_training(learner) else weight

    def apply_model(
        self,
        learner: Learner,
        head: Path,
        start: Path | None,
        terms: ModelMergeSettings,
        evaluator: ModelEvaluator | None,
        *,
        validate: bool,
        may_step_ahead: bool = False,
    ) -> MemberModelEvaluation:
        """Load a merged model into the learner as a real peer does, and evaluate it if `validate` is set.

        `start` is the merged model `head` with momentum, if the swarm's apply rule adds any. `may_step_ahead` says that
        the member will next train an update under the same `terms`, and so may start from a share of its residual (see
        `swarmp2p.ml.merge.step_ahead`).
        """
        evaluation = self.evaluate_model(learner, head, terms, evaluator) if validate else None
        if evaluation and evaluation.personal_layers and (save := LearnerCapabilities(learner).save_personal_weights):
            save(self._scored_personal)
        inputs = MixingInputs(
            contributed=self._weights if self._trained and start is not None else None,
            trained=self._weights if self._trained and validate else None,
            overlap=Overlap(self._weights, self._overlap_weights) if self._overlap_batches else None,
            residual=self._residual if may_step_ahead else None,
        )
        mixing = terms.turn.plan_mixing(inputs, learner, terms.weights_schema, adds_residual_first=True)
        self._has_stepped_ahead = mixing.has_stepped_ahead
        mixing.load_start(
            head,
            lambda model: self.load(learner, model, terms),
            lambda: self._update,  # The update has been merged, so its file can be reused.
            holds_merged=validate,
            with_momentum=start,
        )
        return evaluation or MemberModelEvaluation({}, {}, self.weight(learner))

    def evaluate_model(
        self, learner: Learner, model: Path, terms: ModelMergeSettings, evaluator: ModelEvaluator | None
    ) -> MemberModelEvaluation:
        """Load any model into the learner and evaluate it, also with `evaluator` if one is given."""
        self.load(learner, model, terms)
        local_metrics = parse_metrics(local := learner.evaluate(), self.warn)
        if may_have_changed_weights(learner, local):
            self.load(learner, model, terms)
        global_metrics = parse_metrics(overall := evaluator and evaluator(learner), self.warn)
        return MemberModelEvaluation(
            local_metrics,
            global_metrics,
            self._scoring_weight(learner),
            _extract_site_results(self.name, local),
            _extract_site_results("the test set of `evaluate`", overall),
            LearnerCapabilities(learner).manages_rounds,
            list_metric_names(local),
            self._find_personal_layers(learner),
            LearnerCapabilities(learner).privacy_budget is not None,
        )

    def keep_scored_personal_weights(self) -> None:
        """Keep the personal weights of the latest evaluation, because its model has become the best one."""
        if self._scored_personal.exists():
            self._scored_personal.replace(self._best_personal)

    def load_best(self, model: Path, terms: ModelMergeSettings) -> None:
        """Load the best model with its personal weights, or let a training script do that when it ends."""
        with self.learner() as learner:
            capabilities = LearnerCapabilities(learner)
            has_personal = self._best_personal.exists()
            if capabilities.use_personal_weights_finder is not None:
                if has_personal:
                    capabilities.use_personal_weights_finder(self._copy_personal_weights(learner).get)
            elif not capabilities.manages_rounds:
                self.load(learner, model, terms)
                if has_personal and capabilities.load_personal_weights is not None:
                    capabilities.load_personal_weights(self._best_personal)

    def _copy_personal_weights(self, learner: Learner) -> dict[str, Path]:
        """Return the files for a script's `PersonalWeightsFinder`. Like the script, they outlive the simulation."""
        folder = Path(tempfile.mkdtemp(prefix="swarmp2p-"))
        weakref.finalize(learner, shutil.rmtree, folder, ignore_errors=True)
        files = {"best": self._best_personal, "head": self._scored_personal}
        return {which: Path(shutil.copy(path, folder)) for which, path in files.items() if path.exists()}

    def _find_personal_layers(self, learner: Learner) -> tuple[str, ...]:
        """Return the names of the learner's personal layers. Once it has written any weights, it is not asked again."""
        save = LearnerCapabilities(learner).save_personal_weights
        if self._personal_layers is None and save is not None:
            path = self._weights.with_suffix(".personal")
            if save(path):
                self._personal_layers = list_personal_layers(path)
                path.unlink()
        return self._personal_layers or ()

    def load(self, learner: Learner, model: Path, terms: ModelMergeSettings) -> None:
        """Load a model file into the learner, in the form that its `get_weights` returns."""
        schema = terms.weights_schema
        if self._weights_kind is None:
            current_weights = learner.get_weights()
            require_weights_match_schema(schema, current_weights)
            self._weights_kind = detect_weights_form(current_weights)
            if not self._has_loaded and self._call_with_owners(learner, lambda _, own: may_hide_shared_model(own)):
                self._untrained_checksums = checksum_tensors(current_weights)
                if self._untrained_checksums & self.state_owners.first_trained_values:
                    self.warn(SHARED_MODEL_WARNING)
        self._has_loaded = True
        weights = load_model_as_arrays_or_file(self._weights_kind, model, schema, lambda: self._spare)
        if self._untrained_checksums is not None:
            self._untrained_checksums |= checksum_tensors(weights)
        learner.set_weights(weights)
        if LearnerCapabilities(learner).should_change_weights:
            self._unchanged_training.on_loaded(model, schema)

    def save(self, learner: Learner, terms: ModelMergeSettings) -> Path:
        """Write the learner's weights to the member's weights file, and return its path."""
        write_weights(learner.get_weights(), self._weights, terms.weights_schema)
        return self._weights

    def train(
        self,
        learner: Learner,
        head: Path,
        terms: ModelMergeSettings,
        batches: int,
        overlap_batches: int = 0,
        *,
        has_readers: bool = True,
    ) -> SimulatedModelUpdate:
        """Train for one interval (the local batches between two merges), unless the learner has finished, and return
        the model update.

        Args:
            learner: The member's learner.
            head: The global model against which the update is encoded.
            terms: The swarm's merge settings.
            batches: The length of the interval in batches.
            overlap_batches: The batches of the next interval to train afterward, as if the round took some time.
            has_readers: Whether there are other members, from whom a few rows must be kept.

        Raises:
            InvalidUpdate: If the update could not be merged.
        """
        remaining, self._overlap_batches = batches - self._overlap_batches, 0
        self._trained, trains = False, not has_finished_training(learner)
        report = LearnerCapabilities(learner).read_row_report() if has_readers and not terms.rule.wire.masked else None
        if report is not None and (reason := self._explain_small_site(learner, report)):
            return self._sit_out(reason, head, terms, learner.get_weights() if report.encodes_updates else None)
        if trains:
            name, epsilon = self.name, self.epsilon
            self._call_with_owners(learner, lambda _, own: require_private_learner(own, epsilon))
            self._call_with_owners(learner, lambda owners, own: owners.train(name, remaining, own))
            report = report and _complete_round(learner, report)
            if self._find_personal_layers(learner):
                self._call_with_owners(learner, lambda owners, own: owners.claim_personal_layers(name, own))
        # As in a real peer, read the weight first, because it may drop once the last weights are submitted.
        weight = self.weight(learner)
        if report is not None and (trains or report.rows is not None):
            rows = max(weight, self._rows_before_training)  # The training may have emptied a buffer.
            self._sit_out_reason = self._rows.explain_after_training(report, rows)
        if self._sit_out_reason:
            return self._sit_out(self._sit_out_reason, head, terms)
        has_ended_loop = LearnerCapabilities(learner).has_ended_loop
        self._largest_weight = max(weight, self._largest_weight)
        write_validated_weights(learner.get_weights(), self._weights, terms.weights_schema, terms.max_abs, hashed=False)
        self._update_count += 1
        if trains and remaining:
            tensors = LearnerCapabilities(learner).trained_tensors
            self._unchanged_training.review(memory_map_model_file(self._weights), self._update_count, tensors)
        spending = self._call_with_owners(learner, partial(_check_spending, self.epsilon if trains else None))
        update = SimulatedModelUpdate(self._weights, weight, trains, has_ended_loop=has_ended_loop, spending=spending)
        if trains and report is not None and self._update_count == 1 and report.depends_on_other_weights(weight):
            self._first_base = head, terms
            update = replace(update, unit_weight_report=report)
        if trains and LearnerCapabilities(learner).should_change_weights and terms.limits_updates:
            measured = measure_update(memory_map_model_file(self._weights), memory_map_model_file(head))
            update = replace(update, magnitude=UpdateMagnitude.of(measured), is_held=self._guard.is_unusual(measured))
            if update.is_held:
                self._held = measured, head, terms
            else:
                self._guard.judge(measured)
        if not update.is_held:
            update = self._encode(update, head, terms)
        if overlap_batches and trains and not has_finished_training(learner):
            learner.train(overlap_batches)
            write_weights(learner.get_weights(), self._overlap_weights, terms.weights_schema)
            self._overlap_batches = overlap_batches
        if self._untrained_checksums is not None:
            trained = checksum_tensors(self._overlap_weights if self._overlap_batches else self._weights)
            self.state_owners.first_trained_values |= trained - self._untrained_checksums
            self._untrained_checksums = None
        return update

    def _explain_small_site(self, learner: Learner, report: RowReport) -> str:
        """Return why the member must not train. As in a peer, a finished learner's weight no longer tells its rows."""
        weight = self.weight(learner) if report.rows is None and not has_finished_training(learner) else 0
        self._rows_before_training = max(weight, report.rows or 0)
        return self._rows.explain_before_training(report, weight)

    def withhold_first_update(self, report: RowReport) -> SimulatedModelUpdate:
        """Replace the first update with the unchanged model, because its weight of 1 has turned out to be one row."""
        assert self._first_base is not None
        self._rows.is_weighted_by_rows = True
        self._sit_out_reason = self._rows.explain_after_training(report, 1)
        self._overlap_batches = 0
        self._residual.unlink(missing_ok=True)
        return self._sit_out(self._sit_out_reason, *self._first_base)

    def _sit_out(self, reason: str, head: Path, terms: ModelMergeSettings, weights: Any = None) -> SimulatedModelUpdate:
        """Return an update that passes on the model `head`, or the learner's own encoding of it in `weights`."""
        if weights is None:
            weights = read_weights(head, names=terms.weights_schema.by_name())
        write_validated_weights(weights, self._weights, terms.weights_schema, terms.max_abs, hashed=False)
        return self._encode(SimulatedModelUpdate(self._weights, 1, trained=False, sit_out_reason=reason), head, terms)

    def release(
        self, update: SimulatedModelUpdate, others: Sequence[UpdateMagnitude], metric: Metric
    ) -> SimulatedModelUpdate:
        """Return a held update, which is scaled down if a peer would find it oversized beside the `others`."""
        assert self._held is not None
        measured, head, terms = self._held
        update = replace(update, is_held=False)
        has_improved = partial(self._has_improved, head, terms, metric)
        if oversized := self._guard.judge(measured, others, is_alone=not others, has_improved=has_improved):
            self._oversized_updates.record(self._update_count, oversized)
            with self._weights.open("r+b") as file:
                scale_update(file, terms.weights_schema, memory_map_model_file(head), oversized.scale)
            # The learner's own weights and its optimizer still carry the fault, so nothing may build on them.
            self._has_stepped_ahead = False
            self._overlap_batches = 0
            with self.learner() as learner:
                self._call_with_owners(learner, _reset_training_state)
            update = replace(update, weight=terms.turn.weigh_limited_update(update.weight), is_limited=True)
        return self._encode(update, head, terms)

    def _has_improved(self, head: Path, terms: ModelMergeSettings, metric: Metric) -> bool:
        """Return whether the saved weights validate better than the model `head`, from which they were trained."""
        with self.learner() as learner:
            if LearnerCapabilities(learner).has_stateful_evaluation:
                return False
            trained = self.evaluate_model(learner, self._weights, terms, None).find_score(metric)
            base = None if trained is None else self.evaluate_model(learner, head, terms, None).find_score(metric)
        return trained is not None and base is not None and score_gain(trained, base, maximize=metric.maximize) > 0

    def _encode(self, update: SimulatedModelUpdate, head: Path, terms: ModelMergeSettings) -> SimulatedModelUpdate:
        """Return the update of the saved weights in the swarm's codec."""
        if not (terms.rule.wire.plain or terms.rule.wire.masked):
            update, new_residual = replace(update, path=self._update), self._spare
            residual = self._residual if self._residual.exists() else None
            terms.turn.encode(
                self._weights,
                head,
                residual,
                update.path,
                new_residual,
                has_trained=update.trained,
                has_stepped_ahead=self._has_stepped_ahead,
            )
            validate_model_update_file(update.path, terms.update_schema, terms.max_abs)
            replace_nonatomic(new_residual, self._residual)
        self._trained = update.trained and not update.is_limited
        return update

    def _call_with_owners(self, learner: Learner, function: Callable[[LocalStateOwners, Learner], Any]) -> Any:
        """Call `function` with the owners' record and the user's learner, in the process in which that learner lives."""
        return function(self.state_owners, learner)


def _check_spending(epsilon: float | None, _: LocalStateOwners, learner: Learner) -> tuple[Spending, ...]:
    """Return what a learner has spent under named privacy budgets, once its own account is known to be within `epsilon`."""
    require_spending_within(LearnerCapabilities(learner), epsilon)
    return list_spending()


def _complete_round(learner: Learner, first_report: RowReport) -> RowReport | None:
    """Train until the round has drawn enough rows, as a peer does, and return the learner's last report."""
    read_report = LearnerCapabilities(learner).read_row_report
    batches = 0
    while RowCheck.needs_batch(report := read_report(), batches) and not has_finished_training(learner):
        learner.train(1)
        batches += 1
    return report and report.with_rows_of(first_report)


def _reset_training_state(_: LocalStateOwners, learner: Learner) -> None:
    if reset := LearnerCapabilities(learner).reset_training_state:
        reset()


def training_method_of(learner: object) -> TrainingMethod:
    """Return the federated training method (such as FedProx or SCAFFOLD) that a learner declares, or the default method."""
    return LearnerCapabilities(learner).training_method


@dataclass(frozen=True, slots=True)
class MemberFactory:
    """A factory for the members of a simulation and for those of its baselines."""

    make_learner: Callable[..., Any]
    data: Any
    """The dataset, or None if the learners load their own data."""
    rows: Mapping[str, RowIndices | None]
    """The row indices of each member's data, by member name."""
    seed: int
    folder: Path
    keep: bool
    method: TrainingMethod | None = None
    """The training method to impose on all learners, or None for their own or their default."""
    warn: Callable[[str], object] = field(default_factory=make_deduplicating_warner)
    """A function that logs each warning once for all members."""
    batches: int = 1
    """The number of batches that each member trains in the whole simulation."""
    manifest: Manifest | None = None
    """The swarm's terms, or None if each member trains alone."""
    is_remote: ClassVar[bool] = False
    """Whether the learners live in worker processes."""

    def members(self) -> list[SimulatedMember]:
        """Create all members of the swarm."""
        members = [
            self._create_member(number, name, str(number), keep=self.keep) for number, name in enumerate(self.rows)
        ]
        owners = LocalStateOwners()
        for member in members:
            member.state_owners = owners
        return members

    def fresh_member(self, number: int) -> SimulatedMember:
        """Create an untrained copy of a member, for its local-only baseline."""
        return replace(self, manifest=None)._create_member(number, [*self.rows][number], f"{number}-alone", keep=True)

    def with_all_rows(self, number: int) -> SimulatedMember:
        """Create a copy of the member with index `number` whose learner receives the whole dataset."""
        return self.create_member(
            number,
            None,
            name=[*self.rows][number],
            samples=sample_count(self.data),
            seed=self.seed + number,
            keep=True,
            folder=self.folder / f"{number}-all-rows",
        )

    @property
    def passes_member_number(self) -> bool:
        """Whether `make_learner` takes the member's number, by which it could choose separate test data."""
        try:
            return "member" in inspect.signature(self.make_learner).parameters
        except ValueError:  # Functions written in C have no signature.
            return False

    def _create_member(self, number: int, name: str, folder: str, *, keep: bool) -> SimulatedMember:
        rows = self.rows[name]
        samples, seed = None if rows is None else len(rows), self.seed + number
        return self.create_member(
            number, rows, name=name, samples=samples, seed=seed, keep=keep, folder=self.folder / folder
        )

    def create_member(self, number: int | None, rows: RowIndices | None, **options: Any) -> SimulatedMember:
        """Create a member whose learner is made by `create_learner`. `options` are arguments of `SimulatedMember`."""
        make = partial(self.create_learner, number, rows, self.plan_training(number))
        return SimulatedMember(make=make, warn=self.warn, **options)

    def plan_training(self, number: int | None) -> TrainingPlan:
        """Return the plan of a member, or for None of the centralized baseline, which trains all members' batches."""
        exposure = Exposure("private")
        if self.manifest is not None and number is not None and len(self.rows) > 1:
            exposure = find_exposure(self.manifest.rule, self.manifest.f)
        batches = self.batches * (len(self.rows) if number is None else 1)
        return TrainingPlan(number or 0, batches, exposure._replace(secret=f"{self.seed} {number}"))

    def central(self) -> SimulatedMember | None:
        """Create the member with all of the data for the centralized baseline, or return None if there is no shared
        data.
        """
        if self.data is None:
            return None
        samples, seed = sample_count(self.data), self.seed + len(self.rows)
        return self.create_member(
            None, None, name="central", samples=samples, seed=seed, keep=True, folder=self.folder / "central"
        )

    def create_learner(self, number: int | None, rows: RowIndices | None, plan: TrainingPlan) -> Any:
        """Create the learner of member `number` with some `rows` of the data, or with all of them for None."""
        learner = self._call_make_learner(number, rows)
        if not isinstance(learner, type) and (use_plan := LearnerCapabilities(learner).use_training_plan):
            use_plan(plan)
        if self.method is None:
            use_default_method(learner)
        if self.method is None or self.method == training_method_of(learner):
            return learner
        validate_learner(learner, "The value returned by `make_learner`")
        if is_subprocess_learner(learner):
            raise ConfigError(
                "Cannot set `method` for a project's training script, because the script chooses its own training method.",
                f'Pass method="{self.method}" to SwarmCallback or TorchLearner in the script. See '
                f"docs/guides/training/non-iid-data.md.",
            )
        if (use_method := LearnerCapabilities(learner).use_method) is None:
            require_general_method(str(self.method), type(learner).__name__)
            return AutoLearner(learner)
        use_method(str(self.method))
        return learner

    def _call_make_learner(self, number: int | None, rows: RowIndices | None) -> Any:
        part = self.data if rows is None else select_rows(self.data, rows)
        arguments = () if part is None else part if isinstance(part, tuple) else (part,)
        try:
            signature = inspect.signature(self.make_learner)
        except ValueError:  # Functions written in C have no signature.
            return self.make_learner(*arguments)
        except TypeError:
            raise ConfigError(
                f"`make_learner` must be callable, but got {self.make_learner!r:.60}.",
                "Pass a function that creates a new learner for each member.",
            ) from None
        keywords = {"member": number} if "member" in signature.parameters else {}
        try:
            signature.bind(*arguments, **keywords)
        except TypeError as error:
            given = "no data" if part is None else f"{len(arguments)} data argument(s)"
            raise ConfigError(
                f"Cannot call `make_learner` with {given}: {error}.",
                "`make_learner` must accept a member's part of `data` (one argument per array if `data` is a tuple). "
                "To receive the member's number, name a parameter `member`.",
            ) from None
        return self.make_learner(*arguments, **keywords)
