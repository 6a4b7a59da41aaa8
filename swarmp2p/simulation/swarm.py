"""The `simulate` function, which trains a swarm of many members in one process."""

import inspect
import logging
import os
import sys
import time
import warnings
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field, fields, replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from types import EllipsisType
from typing import Any, TypeVar

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.control.terms.manifest import Manifest, Metric, ModelValidationDisclosureMode, colluders_by_default
from swarmp2p.core.aliases import accepts_old_names
from swarmp2p.core.config import UNLIMITED_ROUNDS, PeerSettings
from swarmp2p.core.errors import ConfigError, InvalidUpdate, SchemaMismatch
from swarmp2p.ml.auto_method.advice import suggest_auto
from swarmp2p.ml.auto_method.model_files import add_method_tensors
from swarmp2p.ml.auto_method.momentum import effective_apply_rule
from swarmp2p.ml.detail_summary import summarize_details
from swarmp2p.ml.merge.apply_rules import (
    MergedModelAdoptionRule,
    check_training_during_merge_allowed,
    parse_model_adoption_rule,
)
from swarmp2p.ml.merge.genesis import initial_model_file, validated_initial_model_schema
from swarmp2p.ml.merge.method_tensors import without_method_tensors
from swarmp2p.ml.merge.registry import DEFAULT_RULE_ID, require_rule_suits_update_codec, rule_from_draft
from swarmp2p.ml.merge.tensors import (
    ArrayFramework,
    WeightsWithMetadata,
    detect_array_framework,
    infer_schema_without_local_only_tensors,
    infer_weights_schema,
    read_weights,
    write_weights,
)
from swarmp2p.ml.merge.training_methods import PERSONALIZED_MODEL_METRIC_PREFIX, TrainingMethod, parse_training_method
from swarmp2p.ml.tied_tensors import with_aliases, write_initial_model
from swarmp2p.peer.auto_learner import AutoLearner
from swarmp2p.peer.hosting.keywords import CreateKeywords
from swarmp2p.peer.learner import is_subprocess_learner, make_deduplicating_warner, require_agreed_privacy_budget
from swarmp2p.peer.nested.outer_swarm import reject_speculative_training_options
from swarmp2p.peer.options import parse_integer_option, require_known_keywords
from swarmp2p.peer.round.apply import MAX_TRAINING_PROGRESS_DURING_MERGE
from swarmp2p.peer.round.update_limit import should_limit_updates
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities
from swarmp2p.simulation.best_model import BestModelSelector
from swarmp2p.simulation.data import (
    MergedModelSequence,
    Metrics,
    ModelMergeSettings,
    SimulatedModelUpdate,
    parse_metrics,
    weighted_mean_metrics,
)
from swarmp2p.simulation.gpus import select_gpus
from swarmp2p.simulation.history import History, SimulatedRound
from swarmp2p.simulation.inner_swarms import (
    InnerSwarms,
    NestedSwarmLayout,
    create_nested_swarm_layout,
    max_simulated_member_count,
)
from swarmp2p.simulation.members import (
    MemberFactory,
    MemberModelEvaluation,
    ModelEvaluator,
    SimulatedMember,
    training_method_of,
)
from swarmp2p.simulation.parent_process import follow_parent
from swarmp2p.simulation.partitions import Partition, partition_data
from swarmp2p.simulation.rng import IsolatedRng
from swarmp2p.simulation.settings import SimulationSettings

MemberResultT = TypeVar("MemberResultT")

INVALID_UPDATE_HINT = "Check the training for exploding gradients or a learning rate that is too high."
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SimulatedSwarm:
    """The members and shared settings of a simulated swarm."""

    members: Sequence[SimulatedMember]
    """The members, in the order in which their updates are merged."""
    fresh_member: Callable[[int], SimulatedMember]
    """A function that creates an independent copy of a member, with the same data and a new learner."""
    manifest: Manifest
    """The settings that a real swarm of these members would have."""
    terms: ModelMergeSettings
    genesis: Path
    evaluator: ModelEvaluator | None
    """The global evaluator of merged models, or None to use the members' own metrics."""
    out_of_process: bool = False
    """Whether the learners run in other processes, as training scripts or in workers."""
    nesting: NestedSwarmLayout | None = None
    """The layout of the inner swarms, if there are any. `terms` then applies to the outer swarm."""
    method: TrainingMethod = field(default_factory=TrainingMethod)
    """The training method of the learners."""

    def evaluator_for(self, index: int) -> ModelEvaluator | None:
        """Return the user's function for evaluating the global model if it should run on the learner of member `index`,
        or else None.

        It runs with the first member, or with all members under FedBN, where each has some layers of its own.
        """
        return self.evaluator if index == 0 or self.method.name == "fedbn" else None

    def aggregate_metrics(self, evaluations: Sequence[MemberModelEvaluation]) -> Metrics:
        """Combine all members' evaluations of a model into its overall metrics."""
        member_metrics = [
            evaluation.metrics if self.evaluator is None else evaluation.global_metrics for evaluation in evaluations
        ]
        return weighted_mean_metrics(member_metrics, [evaluation.weight for evaluation in evaluations])


class SimulatedMemberExecutor:
    """An executor that runs a function for every member of a simulated swarm.

    Without pools, members run one after another, each when its result is requested. With process pools, a member and
    its learner always stay in the same process. Learners that have their own processes are driven from threads.
    """

    def __init__(self, swarm: SimulatedSwarm, pools: Sequence[Executor] = ()) -> None:
        self.swarm = swarm
        self._pools = pools

    def map_members(self, work: Callable[[SimulatedSwarm, int], MemberResultT]) -> Iterator[MemberResultT]:
        """Call `work(swarm, index)` for each member, and return an iterator over the results in member order.

        `work` must be a module-level function, or a `partial` of one.
        """
        indices, pools = range(len(self.swarm.members)), self._pools
        if not pools:
            return (work(self.swarm, index) for index in indices)
        task = partial(work, self.swarm) if self.swarm.out_of_process else partial(_run_in_worker, work)
        futures = [pools[index % len(pools)].submit(task, index) for index in indices]
        return (future.result() for future in futures)


def run_member_round(
    swarm: SimulatedSwarm, index: int, *, head: Path, start: Path | None, validate: bool, batches: int, ahead: int,
    inner: Sequence[Path] = (),
) -> tuple[MemberModelEvaluation, SimulatedModelUpdate | None]:  # fmt: skip
    """Perform one member's part of a round: load the last merged model, evaluate it, and train.

    These steps run together, so one model in memory is enough for all members if their learners share it.

    Args:
        swarm: The simulated swarm.
        index: The member's position in the swarm.
        head: The last merged model.
        start: The model from which to train, if that is neither `head` nor a mix with the member's own weights.
        validate: Whether to evaluate `head`.
        batches: The number of batches to train.
        ahead: The number of the next round's batches to train right after the update.
        inner: The latest merged model of each inner (lower-level) swarm in a hierarchical simulation. The update is
            encoded against that of the member's own inner swarm.

    Returns:
        The member's evaluation and its update. The update is None if `batches` is 0, or if real peers would reject it
        and finish the round without it.
    """
    member, evaluator = swarm.members[index], swarm.evaluator_for(index)
    with member.learner() as learner:
        evaluation = member.apply_model(
            learner,
            head,
            start,
            swarm.terms,
            evaluator,
            validate=validate,
            may_step_ahead=batches > 0 and swarm.nesting is None,
        )
        if not batches:
            return evaluation, None
        nesting = swarm.nesting
        head, terms = (head, swarm.terms) if nesting is None else (inner[index // nesting.size], nesting.terms)
        try:
            return evaluation, member.train(learner, head, terms, batches, ahead)
        except InvalidUpdate as error:
            _log.warning(
                "Discarding the update of member %s, because its weights cannot be aggregated. The member "
                "restarts from the global model. Details: %s",
                member.name,
                error,
            )
            return evaluation, None


def _train_member_for_inner_swarm_round(
    swarm: SimulatedSwarm, index: int, *, starts: Sequence[Path], inner: Sequence[Path], batches: int
) -> SimulatedModelUpdate | None:
    """Train a member for one round of its inner (lower-level) swarm, starting from that swarm's model. Such rounds take
    place between two merges of the outer (top-level) swarm.
    """
    assert swarm.nesting is not None
    start = starts[index // swarm.nesting.size]
    return run_member_round(
        swarm, index, head=start, start=None, validate=False, batches=batches, ahead=0, inner=inner
    )[1]


def run_rounds(
    pool: SimulatedMemberExecutor,
    models: MergedModelSequence,
    rounds: int,
    batches: int,
    on_turn: Callable[[int, str], object] | None = None,
    *,
    overlap: bool = False,
    inner: InnerSwarms | None = None,
    on_evaluated: Callable[[Sequence[MemberModelEvaluation]], object] | None = None,
    suggests_auto: bool = False,
) -> Iterator[SimulatedRound]:
    """Run the swarm's rounds, and yield each one after all members have evaluated its merged model.

    Training starts from the latest model in `models`, with `batches` batches between merges. `rounds`, `on_turn` and
    `overlap` are as in `simulate`. `on_evaluated` receives the members' evaluations of each merged model. With
    `suggests_auto`, members that pull apart cause one hint.
    """
    started_at, included, merged_at, swarm = time.monotonic(), 0, 0.0, pool.swarm
    received = _bytes_received_per_round(swarm.terms, len(swarm.members), colluders=swarm.manifest.f)
    if (nesting := swarm.nesting) is not None:  # This is the traffic of a member that is not a speaker.
        received = (
            nesting.rounds * _bytes_received_per_round(nesting.terms, min(nesting.size, len(swarm.members)))
            + swarm.terms.schema.size
        )
    min_updates = 1 if nesting else min(swarm.manifest.min_updates, len(swarm.members))
    warn_once = make_deduplicating_warner()

    def train_inner_round(starts: Sequence[Path]) -> Iterator[SimulatedModelUpdate | None]:
        return pool.map_members(
            partial(
                _train_member_for_inner_swarm_round, starts=starts, inner=inner.heads if inner else (), batches=batches
            )
        )

    for number in range(rounds + 1):
        trained = batches if number < rounds else 0
        ahead = int(batches * MAX_TRAINING_PROGRESS_DURING_MERGE) if overlap and number + 1 < rounds else 0
        turn = partial(run_member_round, head=models.head, start=models.start if trained else None, validate=number > 0)
        turns = pool.map_members(partial(turn, batches=trained, ahead=ahead, inner=inner.heads if inner else ()))
        evaluations: list[MemberModelEvaluation] = []
        member_updates: list[SimulatedModelUpdate | None] = []
        for member in swarm.members:
            if on_turn is not None and trained:
                on_turn(number + 1, member.name)
            evaluation, update = next(turns)
            evaluations.append(evaluation)
            member_updates.append(update)
        drifting = [
            each.name for each, sent in zip(swarm.members, member_updates, strict=True) if sent and sent.pulls_apart
        ]
        if drifting and suggests_auto:
            suggests_auto = False
            suggest_auto(f"member {drifting[0]}")
        if number:
            member_metrics = {
                member.name: evaluation.metrics for member, evaluation in zip(swarm.members, evaluations, strict=True)
            }
            overall_metrics = swarm.aggregate_metrics(evaluations)
            if number == 1:
                _warn_if_no_metrics(swarm.method, overall_metrics, evaluations)
            if on_evaluated is not None:
                on_evaluated(evaluations)
            yield SimulatedRound(number, models.cid, included, overall_metrics, member_metrics, merged_at, received)
        if trained:
            updates = (
                inner.run_inner_rounds(models.head, member_updates, train_inner_round)
                if inner
                else [candidate for candidate in member_updates if candidate is not None]
            )
            if not updates:
                raise InvalidUpdate(f"No member produced a valid update in round {number + 1}.", INVALID_UPDATE_HINT)
            if number and not any(update.trained for update in updates):  # Real members would vote to stop here.
                return
            if swarm.terms.rule.wire.masked and number and not all(update.trained for update in updates):
                # Finished members stay out of a masked sum, and the swarm stops once too few others are left to hide an
                # update.
                colluders = colluders_by_default(len(updates)) if nesting else swarm.manifest.f
                updates = [update for update in updates if update.trained]
                if len(updates) < max(colluders + 2, min_updates):
                    return
            if len(updates) < min_updates:
                warn_once(
                    f"A round has fewer valid updates than `min_updates` = {min_updates}. The simulation merges them, "
                    "but a real swarm would wait for more."
                )
            included = len(updates)
            models.merge(updates)
            merged_at = time.monotonic() - started_at
            if models.sparse_delta_bytes is not None and nesting is None:
                received = _bytes_received_per_round(
                    swarm.terms,
                    len(swarm.members),
                    models.sparse_delta_bytes,
                    models.sparse_update_bytes,
                    colluders=swarm.manifest.f,
                )


def _warn_if_no_metrics(
    method: TrainingMethod, overall_metrics: Metrics, evaluations: Sequence[MemberModelEvaluation]
) -> None:
    if not overall_metrics:
        _log.warning("No evaluation metrics were reported. Pass `evaluate=` to the learners or to `simulate`.")
    elif method.name == "ditto" and not any(
        name.startswith(PERSONALIZED_MODEL_METRIC_PREFIX) for evaluation in evaluations for name in evaluation.metrics
    ):
        _log.warning(
            "No metrics were reported for the personalized (Ditto) models. Make `evaluate` return a dict of "
            'metrics, such as {"accuracy": 0.9}.'
        )


def _bytes_received_per_round(
    terms: ModelMergeSettings,
    members: int,
    model_bytes: int | None = None,
    update_bytes: int | None = None,
    *,
    colluders: int | None = None,
) -> int:
    """Return the average number of bytes that a member of a real swarm receives in a round.

    It receives the others' updates for the parts of the model (slices) that it merges, and the merged model for all
    other parts. `model_bytes` and `update_bytes` are their transmitted sizes, if those depend on the round.
    """
    if colluders is None:
        colluders = colluders_by_default(members)
    mergers = min(colluders + 1, members)
    update, steps = update_bytes or terms.rule.wire.sent(terms.update_schema), terms.rule.steps(terms.schema)
    model = model_bytes or (terms.schema.size if steps is None else sum(map(steps.length, range(steps.chunks))))
    return round((mergers * (members - 1) * update + (members - mergers) * model) / members)


@contextmanager
def open_simulation_worker_pool(swarm: SimulatedSwarm, processes: int) -> Iterator[SimulatedMemberExecutor]:
    """Open a pool of `processes` workers for a swarm whose members have not trained yet.

    Raises:
        ConfigError: If several processes are requested while the learners are on a GPU, which forked processes cannot
            use.
    """
    if processes == 1:
        yield SimulatedMemberExecutor(swarm)
        return
    if swarm.out_of_process:
        threads = ThreadPoolExecutor(processes)
        try:
            yield SimulatedMemberExecutor(swarm, [threads])
        finally:
            # The code that started the learners' processes also stops them.
            threads.shutdown(wait=False, cancel_futures=True)
        return
    torch = sys.modules.get("torch")
    if torch is not None and torch.cuda.is_initialized():
        raise ConfigError(
            "Cannot use `processes`, because the learners run on a GPU.",
            'Pass gpus="all" as well, which starts new processes instead of forking this one.',
        )
    # Fork, so that learners and data need not be picklable and the data is in memory only once.
    context, pools = get_context("fork"), []
    with ExitStack() as stack:
        for _ in range(min(processes, len(swarm.members))):
            pool = ProcessPoolExecutor(1, context, _init_worker, (swarm, os.getpid()))
            stack.callback(pool.shutdown, cancel_futures=True)
            with (
                warnings.catch_warnings()
            ):  # Python warns that other threads may hold a lock. The worker uses none of the compute threads.
                warnings.simplefilter("ignore", DeprecationWarning)
                trains = pool.submit(_can_run_torch_backward).result()
            if not trains:
                _log.warning(
                    "Simulating all members in a single process, because PyTorch cannot train in forked workers "
                    "after it has trained in the parent process."
                )
                yield SimulatedMemberExecutor(swarm)
                return
            pools.append(pool)
        yield SimulatedMemberExecutor(swarm, pools)


_worker_process_swarm: SimulatedSwarm
"""The simulated swarm, which is set only in the worker processes of a `SimulatedMemberExecutor`."""


def _init_worker(swarm: SimulatedSwarm, parent: int) -> None:
    global _worker_process_swarm
    _worker_process_swarm = swarm
    follow_parent(parent)
    if "torch" in sys.modules:
        sys.modules["torch"].set_num_threads(1)  # PyTorch's existing threads stay in the parent process.


def _can_run_torch_backward() -> bool:
    """Return whether PyTorch can run a backward pass in this process.

    It refuses in a process that was forked from one with running autograd threads, such as those for GPUs.
    """
    torch = sys.modules.get("torch")
    try:
        if torch is not None:
            torch.ones(1, requires_grad=True).sum().backward()
    except RuntimeError:
        return False
    return True


def _run_in_worker(work: Callable[[SimulatedSwarm, int], MemberResultT], index: int) -> MemberResultT:
    return work(_worker_process_swarm, index)


def add_baselines_to_history(
    history: History, pool: SimulatedMemberExecutor, factory: MemberFactory, rounds: int, batches: int
) -> None:
    """Add the baselines to `history`: each member trained alone, and one model trained on the pooled data.

    All of them start from the swarm's initial model. The pooled learner gets every row, including those that members
    set aside as test data. Members therefore evaluate its model only if their test data does not come from these rows.
    Otherwise, the pooled learner evaluates it on the rows that it set aside itself.
    """
    swarm = pool.swarm
    trained = list(pool.map_members(partial(_train_local_only_baseline, rounds=rounds, batches=batches)))
    for member, (model, metrics, at_home) in zip(swarm.members, trained, strict=True):
        history.alone[member.name] = _evaluate_model_on_all_members(pool, model) if metrics is None else metrics
        history.at_home[member.name] = at_home
    if (central := factory.central()) is None:
        return
    model = swarm.genesis
    by_members = swarm.evaluator is None and _members_have_separate_test_data(factory, swarm, trained)
    for _ in range(rounds):
        model, metrics = _train_member_from_model(swarm, central, model, batches * len(swarm.members))
        if metrics is None and by_members:
            metrics = _evaluate_model_on_all_members(pool, model)
        elif metrics is None:
            with central.learner() as learner:
                metrics = central.evaluate_model(learner, model, swarm.terms, None).metrics
        history.central.append(metrics)
        with central.learner() as learner:
            if LearnerCapabilities(learner).manages_rounds and LearnerCapabilities(learner).has_finished():
                break


def _members_have_separate_test_data(
    factory: MemberFactory, swarm: SimulatedSwarm, trained: Sequence[tuple[Path, Metrics | None, Metrics]]
) -> bool:
    """Return whether each member selects its test data by its member index, not from the rows that it is given, so that
    giving it the whole dataset changes none of its metrics.
    """
    if (swarm.out_of_process and not factory.is_remote) or len(trained) < 2 or not factory.passes_member_number:
        return False
    for number, (model, _, at_home) in enumerate(trained):
        member = factory.with_all_rows(number)
        with member.learner() as learner:
            if member.evaluate_model(learner, model, swarm.terms, None).metrics != at_home:
                return False
    return True


def _prepare_plain_training_for_baselines(
    factory: MemberFactory, pool: SimulatedMemberExecutor, processes: int, stack: ExitStack
) -> tuple[MemberFactory, SimulatedMemberExecutor]:
    """Return a member factory and an executor for the baselines, with the same data and initial model, but without the
    federated training method (such as FedProx or FedBN).

    A method would tie a lone member's model to the initial one, or make others evaluate it with their own layers.
    """
    swarm = pool.swarm
    if swarm.method.is_plain:
        return factory, pool
    factory = replace(factory, method=TrainingMethod(), folder=factory.folder / "plain")
    factory.folder.mkdir()
    members, initial_model = factory.members(), factory.folder / "first.safetensors"
    with members[0].learner() as learner:
        learner_weights: Any = learner.get_weights()
    genesis_weights, weights = (
        read_weights(swarm.genesis, detect_array_framework(learner_weights), swarm.terms.weights_schema.by_name()),
        WeightsWithMetadata(learner_weights),
    )
    weights |= {name: genesis_weights[name] for name in genesis_weights.keys() & weights.keys()}
    schema = write_weights(weights, initial_model)
    terms = ModelMergeSettings(rule_from_draft(DEFAULT_RULE_ID), MergedModelAdoptionRule(), swarm.terms.max_abs, schema)
    return factory, stack.enter_context(
        open_simulation_worker_pool(
            SimulatedSwarm(
                members,
                factory.fresh_member,
                swarm.manifest,
                terms,
                initial_model,
                swarm.evaluator,
                swarm.out_of_process,
            ),
            processes,
        )
    )


def _train_local_only_baseline(
    swarm: SimulatedSwarm, index: int, *, rounds: int, batches: int
) -> tuple[Path, Metrics | None, Metrics]:
    """Train a fresh copy of a member alone, and return its model file, its global metrics and its own metrics."""
    member = swarm.fresh_member(index)
    model, global_metrics = _train_member_from_model(swarm, member, swarm.genesis, rounds * batches)
    for _ in range(rounds - 1):
        with member.learner() as learner:
            if not LearnerCapabilities(learner).manages_rounds or LearnerCapabilities(learner).has_finished():
                break
        model, global_metrics = _train_member_from_model(swarm, member, model, batches)
    with member.learner() as learner:
        return model, global_metrics, parse_metrics(learner.evaluate(), member.warn)


def _train_member_from_model(
    swarm: SimulatedSwarm, member: SimulatedMember, model: Path, batches: int
) -> tuple[Path, Metrics | None]:
    """Train a member from `model`, and return its weights file and the global evaluator's metrics, if there is one."""
    with member.learner() as learner:
        # Load even the member's own weights, because other members may share the model in memory.
        member.load(learner, model, swarm.terms)
        learner.train(batches)
        saved = member.save(learner, swarm.terms)
        if LearnerCapabilities(learner).manages_rounds:  # Its step takes effect only in a merged model.
            member.load(learner, saved, swarm.terms)
        return saved, None if swarm.evaluator is None else parse_metrics(swarm.evaluator(learner), member.warn)


def _evaluate_model_on_all_members(pool: SimulatedMemberExecutor, model: Path) -> Metrics:
    return pool.swarm.aggregate_metrics(list(pool.map_members(partial(_evaluate_model_on_member, model=model))))


def _evaluate_model_on_member(swarm: SimulatedSwarm, index: int, *, model: Path) -> MemberModelEvaluation:
    member = swarm.members[index]
    with member.learner() as learner:
        return member.evaluate_model(learner, model, swarm.terms, None)


def _require_members_can_be_held_out(swarm: SimulatedSwarm) -> None:
    needed = max(2, swarm.terms.rule.min_updates + 1)
    if len(swarm.members) < needed:
        raise ConfigError(
            f"Leave-one-site-out validation needs at least {needed} members with the aggregation rule {swarm.terms.rule.id}.",
            "Use more members.",
        )
    if swarm.nesting is not None:
        raise ConfigError("Leave-one-site-out validation does not support nested swarms.", "Omit `swarm_size`.")
    if swarm.method.name == "fedbn":
        raise ConfigError(
            "Leave-one-site-out validation does not support fedbn, because a held-out member has not trained its own layers.",
            "Choose another training method.",
        )


def _add_held_out_results_to_history(
    history: History,
    swarm: SimulatedSwarm,
    factory: MemberFactory,
    processes: int,
    rounds: int,
    batches: int,
    overlap: bool,
) -> None:
    """Train a swarm without each member in turn, and let that member evaluate the swarm's last model.

    Each swarm has new learners and starts from the initial model, so nothing that the member has trained reaches it.
    """
    first, *later = history.rounds[-1].members.values()
    hint = "Make each learner's `evaluate` test the model on that member's own data."
    if not any((first, *later)):
        raise ConfigError(
            "Leave-one-site-out validation needs the members' own metrics, but no learner reported any.", hint
        )
    if all(metrics == first for metrics in later):
        _log.warning(
            "All members report the same metrics. If they share a test set, no site's data is held out. %s", hint
        )
    results = []
    for index in range(len(swarm.members)):
        with TemporaryDirectory(dir=factory.folder, ignore_cleanup_errors=True) as folder:
            others = replace(factory, folder=Path(folder)).members()
            held_out, models = others.pop(index), MergedModelSequence(swarm.terms, swarm.genesis, Path(folder))
            with open_simulation_worker_pool(replace(swarm, members=others, evaluator=None), processes) as pool:
                for _ in run_rounds(pool, models, rounds, batches, overlap=overlap):
                    pass
            with held_out.learner() as learner:
                evaluation = held_out.evaluate_model(learner, models.head, swarm.terms, None)
        history.held_out[held_out.name] = {
            name: value
            for name, value in evaluation.metrics.items()
            if not name.startswith(PERSONALIZED_MODEL_METRIC_PREFIX)
        }
        results.append(evaluation)
    history.held_out_details = _summarize_evaluations(results)


def _summarize_evaluations(evaluations: Sequence[MemberModelEvaluation]) -> Mapping[str, Any]:
    """Return the detailed results of the global evaluator if it gives any, or else those of the members.

    Members with identical results have evaluated on the same test set, which must not count more than once.
    """
    sites = [item.global_results for item in evaluations if item.global_results is not None]
    if len(sites) != 1:  # With FedBN, the global evaluator tests a different model at each member.
        sites = [item.results for item in evaluations if item.results is not None]
    if len(sites) > 1 and len({(site.scores, site.details) for site in sites}) == 1:
        sites = [sites[0]._replace(name="all members")]
    return summarize_details(sites) if sites else {}


@accepts_old_names("first_model")
def simulate(
    make_learner: Callable[..., Any],
    data: Any = None,
    *,
    members: int | Sequence[str] | None = None,
    rounds: int | EllipsisType | None = ..., sync_interval: int | None = None,
    partition: Partition | str | None = None,
    rule: str | None = None, apply: str | None = None, overlap: bool | None = None, method: str | None = None,
    initial_model: Mapping[str, Any] | str | Path | None = None,
    evaluate: ModelEvaluator | None = None, compare: bool = False,
    keep_learners: bool = True, processes: int = 1, seed: int = 0,
    on_round: Callable[[SimulatedRound], object] | None = None, on_turn: Callable[[int, str], object] | None = None,
    swarm_size: int | None = None, inner_rounds: int = 1, inner_rule: str = "weighted_mean",
    leave_one_out: bool = False, gpus: str | Sequence[int] | None = None, ray: str | None = None,
    metric: str | Metric | None = None, maximize: bool | None = None, patience: int | None = None,
    report: ModelValidationDisclosureMode | None = None, colluders: int | None = None,
    on_start: Callable[[int, int], object] | None = None,
    codec: str | None = None, target: float | None = None, draft: str | Path | Mapping[str, Any] | None = None,
    **options: Any,
) -> History:  # fmt: skip
    """Simulate a swarm's training in this process, without a chain or a network.

    The merged models have the same CIDs as they would among real peers, and the members choose the best one by the same
    rule, from the results of their learners' own `evaluate` (docs/concepts/best-model.md). Ctrl-C ends the simulation
    early, and the completed rounds are returned if there are any. Exceptions from the learners propagate unchanged.

    The keywords of `SwarmPeer.create` have the same meaning here. Only the defaults of `members`, `rounds`, `metric` and
    `overlap` differ. A warning names any setting that a simulation cannot honor, such as a timeout.

    Args:
        make_learner: A `Learner` class, or a function that returns a learner. It is called for each member with that
            member's part of the data, with one argument per array if the data is a tuple. If it has a parameter named
            `member`, it also receives the member's number, starting at 0.
        data: The dataset to divide among the members, or None if each learner loads its own data.
        members: The number of members (10 by default), or their names in the order in which updates are merged. Real
            peers merge in the order of their addresses. If this is omitted, a partition that names its parts, such as
            `by_column`, determines the members.
        rounds: The maximum number of merges (50 by default), or None for no limit. The simulation ends earlier if the
            learners have finished training.
        sync_interval: The number of batches that each member trains before a merge. Defaults to 20.
        partition: How to divide the data, such as `by_label(alpha=0.1)` or `"by_label;alpha=0.1"`. By default, the
            parts are equal.
        rule: The merge (aggregation) rule. Defaults to "weighted_mean".
        apply: How members apply a merged model. Defaults to "replace".
        overlap: Whether members continue training while a round merges, as under `[local]` in `swarm.toml`. Defaults
            to False.
        method: The training method of all members, such as "auto" (docs/guides/training/non-iid-data.md). By
            default, the learners' own method, or else "fedavg".
        initial_model: The initial weights by name, or a safetensors file. By default, the first learner's weights.
        evaluate: A function that evaluates each merged model once for all members, on held-out data. It receives a
            learner that holds the model, and returns metrics as a learner's `evaluate` does. By default, the weighted
            mean of the members' own metrics is used. This function has no part in choosing the best model.
        compare: Whether to also train each member alone, and one model on all data, for as many batches. If learners
            split their rows into training and test rows, the model trained on all data is evaluated on the test rows of
            its own learner.
        keep_learners: If False, a learner is created each time that a member trains or evaluates, so that only one is
            in memory at a time. Only the weights then persist, and optimizers restart after each merge.
        processes: The number of processes among which the members are divided, each with one PyTorch thread. This suits
            NumPy, scikit-learn, and PyTorch without a GPU. With `gpus` or `ray`, it is the number of workers, and 1 means
            one worker for each GPU or each free CPU of the cluster.
        seed: The random seed. Member n draws the same random numbers as a process that starts with
            `torch.manual_seed(seed + n)`.
        on_round: A function, such as `print`, that is called with each round after all members have evaluated its
            merged model.
        on_turn: A function that is called with the round number and the member's name before a member trains.
        swarm_size: The number of consecutive members in each inner (lower-level) swarm of hierarchical training
            (docs/guides/advanced/nested-swarms.md), or None for a single swarm.
        inner_rounds: The number of merges that an inner swarm performs for each of its updates to the outer swarm.
        inner_rule: The merge rule of the inner swarms.
        leave_one_out: Whether to also run leave-one-site-out validation. For each member, the others then train a model
            without it, which the member tests with its own `evaluate`. The results are in `History.held_out`.
        gpus: The GPUs over which to spread the members, as "all" or as a list of numbers. Each learner then lives in a
            worker process that sees one GPU as "cuda" (docs/guides/advanced/simulate-at-scale.md).
        ray: The address of a running Ray cluster on which the learners run, or "auto". With `gpus="all"`, each worker
            reserves one of the cluster's GPUs.
        metric: The name of the metric by which the members choose the best model, or a manifest's `metric`, which may
            have a target. By default, the first one that the learners' `evaluate` returns. A real swarm defaults to
            "accuracy", and a warning says so if that would keep another model.
        maximize: Whether higher values of the metric are better. By default, this follows from the metric's name, with
            a warning if that is not a known one. A single number without `metric` is maximized.
        patience: The number of merged models without improvement after which to stop early. By default, all rounds run.
        report: What the members share, as under `[metric]` in `swarm.toml`: their "metric", or only "votes".
        colluders: The tolerated number of dishonest members, which limits the influence of single members' scores. By
            default, that of a real swarm of this size.
        on_start: A function that is called with the number of members whose learners exist and the number of all
            members: first with 0, and then once for each member. With `keep_learners=False`, only the first call is made.
        codec: The encoding of updates, such as "int8". Defaults to "plain", which is lossless.
        target: The value of the metric at which the swarm stops. Without `metric`, it refers to "accuracy" if the
            learners report that.
        draft: Further settings, as the path of a draft file or as a dict. The other arguments take precedence over it.
        **options: Any other keywords of `SwarmPeer.create`, such as `min_updates` and `epsilon`.

    Returns:
        The metrics of every round, the best and the final weights, and any baselines.

    Raises:
        ConfigError: If an argument or the draft is invalid.
        SchemaMismatch: If a learner's tensors differ from those of the initial model.
        InvalidUpdate: If no member produces an update that can be merged in a round.

    Example:
        ```python
        history = simulate(MyLearner, (x, y), members=10, rounds=20, partition=by_label(alpha=0.1))
        print(history.table())
        history.save("model.safetensors", "best")
        ```
    """
    require_known_keywords("simulate", options, CreateKeywords, also=inspect.signature(simulate).parameters)
    options |= {
        "sync_interval": sync_interval, "rule": rule, "codec": codec, "apply": apply, "overlap": overlap, "draft": draft,
        "metric": metric, "maximize": maximize, "target": target, "patience": patience, "report": report,
        "colluders": colluders,
    }  # fmt: skip
    if rounds is not ...:
        options["rounds"] = rounds
    settings = SimulationSettings(options)
    if members is None:
        members = settings.draft.value("members")
    if initial_model is None:
        initial_model = settings.draft.initial_model
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="swarmp2p-", ignore_cleanup_errors=True)))
        rows = partition_data(
            data, members, partition, seed, max_simulated_member_count(swarm_size, inner_rounds, inner_rule)
        )
        manifest = settings.resolve(len(rows))
        rounds = manifest.max_rounds
        sync_interval = manifest.sync_interval
        overlap = bool(manifest.settings.overlap)
        batches = rounds * sync_interval * parse_integer_option("inner_rounds", inner_rounds)
        factory = MemberFactory(
            make_learner,
            data,
            rows,
            seed,
            folder,
            keep_learners,
            _parse_optional_training_method(method),
            batches=batches,
            manifest=manifest,
        )
        processes = parse_integer_option("processes", processes)
        evaluator = None if evaluate is None else _isolate_evaluator_side_effects(evaluate, seed)
        if on_start is not None:
            on_start(0, len(rows))
        if gpus is not None or ray is not None:
            factory, evaluator, processes = _move_learners_to_workers(factory, evaluator, processes, gpus, ray, stack)
        swarm, kind = _create_swarm(
            factory, manifest, initial_model, evaluator, stack, is_nested=swarm_size is not None
        )
        is_project = swarm.out_of_process and not factory.is_remote
        selector = BestModelSelector(manifest, settings.draft, names=[*rows], is_project=is_project)
        swarm, inner = _split_into_nested_swarms(
            swarm, folder, len(rows), overlap, swarm_size, inner_rounds, inner_rule
        )
        if inner is None:
            settings.warn_if_founding_would_fail()
        if leave_one_out:
            _require_members_can_be_held_out(swarm)
        evaluations = deque[Sequence[MemberModelEvaluation]](maxlen=1)
        history, pool = History(parts=factory.rows), stack.enter_context(open_simulation_worker_pool(swarm, processes))
        if keep_learners:
            for started, _ in enumerate(pool.map_members(_start_member), start=1):
                if on_start is not None:
                    on_start(started, len(rows))
        with _stop_on_interrupt(history, rounds):
            models = MergedModelSequence(swarm.terms, swarm.genesis, folder)
            for round_ in run_rounds(
                pool,
                models,
                rounds,
                sync_interval,
                on_turn,
                overlap=overlap,
                inner=inner,
                on_evaluated=evaluations.append,
                suggests_auto=method is None and inner is None,
            ):
                history.rounds.append(round_)
                history.final = _read_merged_weights(swarm, models.head, kind)
                history.model_metadata = swarm.terms.weights_schema.metadata
                selector.judge(round_.number, evaluations[0])
                history.is_best_judged = selector.has_judged
                if selector.best_round == round_.number:
                    history.best = history.final
                    history.best_round = round_.number
                    history.best_by = selector.metric_name
                history.model_comparisons = selector.compare_models(round_.number)
                if on_round is not None:
                    on_round(round_)
                if selector.stop_reason is not None and round_.number < rounds:
                    history.stop_reason = selector.stop_reason
                    rounds = round_.number
                    # The members have trained on, but should end with the final model.
                    for _ in pool.map_members(partial(_load_model_at_member, model=models.head)):
                        pass
                    break
            selector.warn_if_never_judged()
            selector.warn_if_real_peers_would_differ()
            settings.warn_if_ended_early(len(history.rounds))
            if rounds == UNLIMITED_ROUNDS:  # The baselines need an end.
                rounds = len(history.rounds)
            if history.best is history.final:  # A caller may change either in place.
                history.best = _read_merged_weights(swarm, models.head, kind)
            if compare:
                plain_factory, pool = _prepare_plain_training_for_baselines(factory, pool, processes, stack)
                add_baselines_to_history(history, pool, plain_factory, rounds, sync_interval * inner_rounds)
            if leave_one_out:
                _add_held_out_results_to_history(history, swarm, factory, processes, rounds, sync_interval, overlap)
    history.details = _summarize_evaluations(evaluations[0])
    if bad_calibration := history.calibration_warnings():
        others = " Other members' test data also shows bad calibration." * (len(bad_calibration) > 1)
        _log.warning("%s%s", bad_calibration[-1], others)
    return history


def _read_merged_weights(swarm: SimulatedSwarm, model: Path, kind: ArrayFramework) -> Mapping[str, Any]:
    schema = without_method_tensors(swarm.terms.weights_schema)
    return with_aliases(read_weights(model, kind, schema.by_name()), schema)


def _start_member(swarm: SimulatedSwarm, index: int) -> None:
    """Create a member's learner, in the process in which it will train."""
    with swarm.members[index].learner():
        pass


def _load_model_at_member(swarm: SimulatedSwarm, index: int, *, model: Path) -> None:
    member = swarm.members[index]
    with member.learner() as learner:
        member.load(learner, model, swarm.terms)


def _move_learners_to_workers(
    factory: MemberFactory,
    evaluator: ModelEvaluator | None,
    processes: int,
    gpus: str | Sequence[int] | None,
    ray: str | None,
    stack: ExitStack,
) -> tuple[MemberFactory, ModelEvaluator | None, int]:
    """Start workers on the local GPUs or on a Ray cluster. Return a factory and an evaluator for learners that live in
    them, and the number of workers.
    """
    count, members = processes if processes > 1 else None, len(factory.rows)
    if ray is not None:
        if gpus not in (None, "all"):
            raise ConfigError("A Ray cluster assigns its GPUs itself.", 'Pass gpus="all" instead of a list of GPUs.')
        require_package_extra_installed("ray", "ray", "cloudpickle")
        from swarmp2p.simulation.ray_workers import open_ray_workers

        workers = stack.enter_context(open_ray_workers(ray, count, members, gpus=gpus is not None))
    else:
        selected = select_gpus("all" if gpus is None else gpus)
        require_package_extra_installed("gpus", "loky", "cloudpickle")
        from swarmp2p.simulation.gpu_workers import open_gpu_workers

        workers = stack.enter_context(open_gpu_workers(selected, min(count or len(selected), members)))
    from swarmp2p.simulation.remote_members import RemoteMemberFactory

    remote = RemoteMemberFactory(
        **{each.name: getattr(factory, each.name) for each in fields(factory)}, workers=workers
    )
    return remote, remote.send_functions(evaluator), len(workers)


def _parse_optional_training_method(method: str | None) -> TrainingMethod | None:
    return None if method is None else parse_training_method(method)


def _split_into_nested_swarms(
    swarm: SimulatedSwarm, folder: Path, members: int, overlap: bool, size: int | None, rounds: int, rule: str
) -> tuple[SimulatedSwarm, InnerSwarms | None]:
    """Group the members into inner (lower-level) swarms of `size` for hierarchical training, and return `swarm` as the
    outer (top-level) swarm together with them. If `size` is None, `swarm` is unchanged.
    """
    if size is None:
        return swarm, None
    reject_speculative_training_options(PeerSettings(overlap=overlap))
    nesting = create_nested_swarm_layout(swarm.terms, swarm.genesis, folder, members, size, rounds, rule)
    return replace(swarm, nesting=nesting), InnerSwarms(nesting, members, swarm.terms, folder)


@contextmanager
def _stop_on_interrupt(history: History, rounds: int) -> Iterator[None]:
    """Let Ctrl-C end only the block, and mark the history as interrupted, once at least one round is complete."""
    try:
        yield
    except KeyboardInterrupt:
        if not history.rounds:
            raise
        history.interrupted = True
        _log.warning(
            "The simulation was interrupted after round %s of %s. The history contains the completed rounds.",
            len(history.rounds),
            "an unlimited number" if rounds == UNLIMITED_ROUNDS else rounds,
        )


def _create_swarm(
    factory: MemberFactory,
    manifest: Manifest,
    initial_model: Mapping[str, Any] | str | Path | None,
    evaluator: ModelEvaluator | None,
    stack: ExitStack,
    *,
    is_nested: bool,
) -> tuple[SimulatedSwarm, ArrayFramework]:
    """Set up a simulated swarm as the `swarmp2p found` command would set up a real one, and return it with the kind of
    arrays that its learners use.
    """
    rule = rule_from_draft(manifest.rule)
    apply_rule = parse_model_adoption_rule(manifest.apply, complete=False)
    members = factory.members()
    require_rule_suits_update_codec(rule)
    check_training_during_merge_allowed(apply_rule, overlap=bool(manifest.settings.overlap))
    if rule.min_updates > len(members):
        raise ConfigError(
            f"The aggregation rule {rule.id} needs at least {rule.min_updates} updates for its guarantees to "
            f"hold, but there are only {len(members)} members.",
            "Use more members, or change the rule or its parameters.",
        )
    with members[0].learner() as learner:
        learner_weights, get_untrained = learner.get_weights(), LearnerCapabilities(learner).untrained
        out_of_process, method = factory.is_remote or is_subprocess_learner(learner), training_method_of(learner)
        require_agreed_privacy_budget(learner, manifest.epsilon)
    if method.is_stateful and not factory.keep:
        raise ConfigError(
            f"The training method {method.name} keeps per-member state between rounds, so it cannot be used "
            f"with `keep_learners=False`.",
            "Remove `keep_learners=False`.",
        )
    if initial_model is not None and not method.is_plain:
        _require_model_fits_training_method(initial_model, learner_weights, method)
    first = factory.folder / "first.safetensors"
    model = Path(initial_model) if isinstance(initial_model, str | Path) else first
    untrained = get_untrained() if get_untrained else None
    if initial_model is None:
        write_initial_model(learner_weights, model, untrained, keeps_aliases=True)
    elif not isinstance(initial_model, str | Path):  # It may lack optional tensors.
        write_initial_model(initial_model, model, untrained and initial_model.keys() & untrained, keeps_aliases=True)
    model = add_method_tensors(model, infer_weights_schema(learner_weights), first, untrained)
    genesis = stack.enter_context(initial_model_file(rule, model))
    schema = validated_initial_model_schema(genesis, rule, manifest.max_abs)
    limits = should_limit_updates(manifest.settings, manifest.max_rounds)
    apply_rule = effective_apply_rule(apply_rule, rule, schema, interval=manifest.sync_interval, is_nested=is_nested)
    terms = ModelMergeSettings(rule, apply_rule, manifest.max_abs, schema, limits)
    return SimulatedSwarm(
        members, factory.fresh_member, manifest, terms, genesis, evaluator, out_of_process, method=method
    ), detect_array_framework(learner_weights)


def _require_model_fits_training_method(
    initial_model: Mapping[str, Any] | str | Path, learner_weights: Mapping[str, Any] | Path, method: TrainingMethod
) -> None:
    """Check that the initial model has exactly the tensors that the federated training method (such as SCAFFOLD or
    FedBN) transmits.

    A method may transmit tensors that the model does not have, and keep some of the model's tensors local.
    """
    given = infer_weights_schema(Path(initial_model) if isinstance(initial_model, str) else initial_model)
    if mismatched := sorted(
        given.by_name().keys() ^ infer_schema_without_local_only_tensors(learner_weights, given).by_name().keys()
    ):
        raise SchemaMismatch(
            f"The initial model contains the tensor {mismatched[0]}, which members do not exchange with the "
            f"training method {method.name}."
            if mismatched[0] in given.by_name()
            else f"The initial model lacks the tensor {mismatched[0]}, which the training method {method.name} needs.",
            f'Save the initial model with `save_initial_model(model, path, method="{method.name}")`.',
        )


def _isolate_evaluator_side_effects(evaluate: ModelEvaluator, seed: int) -> ModelEvaluator:
    """Wrap an evaluator so that its random draws and model mode do not affect the member whose learner it uses."""
    rng = IsolatedRng(seed)

    def isolated(learner: Any) -> Any:
        with rng.activate(), (LearnerCapabilities(learner).evaluating or nullcontext)():
            return evaluate(learner.__wrapped__ if isinstance(learner, AutoLearner) else learner)

    return isolated
