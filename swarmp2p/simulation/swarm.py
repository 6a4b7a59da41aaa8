"""The `simulate` function, which trains a swarm of many members in one process."""

import inspect
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from types import EllipsisType
from typing import Any

from swarmp2p.common.files import link_or_copy
from swarmp2p.control.terms.manifest import Metric, ModelValidationDisclosureMode
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.ml.extra_state import move_state_to_header
from swarmp2p.ml.merge.method_tensors import without_method_tensors
from swarmp2p.ml.merge.tensors import ArrayFramework, read_weights
from swarmp2p.ml.merge.training_methods import parse_training_method
from swarmp2p.ml.merge.weights_description import with_extra_state
from swarmp2p.ml.rng import IsolatedRng
from swarmp2p.ml.tied_tensors import with_aliases
from swarmp2p.peer.auto_learner import AutoLearner
from swarmp2p.peer.hosting.keywords import CreateKeywords
from swarmp2p.peer.metric_choice import list_metric_names, preview_evaluation
from swarmp2p.peer.options import parse_integer_option, require_known_keywords
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities
from swarmp2p.peer.training.scoring import preserving_weights
from swarmp2p.simulation.baselines import add_baselines_to_history, prepare_plain_training_for_baselines
from swarmp2p.simulation.best_model import BestModelSelector
from swarmp2p.simulation.data import MergedModelSequence
from swarmp2p.simulation.executor import SimulatedMemberExecutor, move_learners_to_workers, open_simulation_worker_pool
from swarmp2p.simulation.history import History, SimulatedRound
from swarmp2p.simulation.inner_swarms import InnerSwarms, max_simulated_member_count
from swarmp2p.simulation.leave_one_out import add_held_out_results_to_history, require_members_can_be_held_out
from swarmp2p.simulation.members import MemberFactory, MemberModelEvaluation, ModelEvaluator, summarize_evaluations
from swarmp2p.simulation.partitions import Partition, are_disjoint, partition_data
from swarmp2p.simulation.rounds import run_rounds
from swarmp2p.simulation.settings import SimulationSettings
from swarmp2p.simulation.simulated_swarm import SimulatedSwarm, create_swarm, split_into_nested_swarms

_log = logging.getLogger(__name__)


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
    rule, from the results of their learners' own `evaluate` (docs/concepts/best-model.md). The learners end with the
    model in `History.weights`. Ctrl-C ends the simulation
    early, and the completed rounds are returned if there are any. Exceptions from the learners propagate unchanged.

    The keywords of `SwarmPeer.create` have the same meaning here. Only the defaults of `members`, `rounds` and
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
        method: The training method of all members (docs/guides/training/non-iid-data.md). By default, that of the first
            learner, which is "auto" for `TorchLearner`, `KerasLearner` and `SklearnLearner`, and "fedavg" for others.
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
            have a target. By default, it follows from the names that the learners' `evaluate` returns, so a bare number
            needs this argument.
        maximize: Whether higher values of the metric are better. It is needed only if the metric's name does not tell.
        patience: The number of merged models without improvement after which to stop early. By default, all rounds run.
        report: What the members share, as under `[metric]` in `swarm.toml`: their "metric", a masked "sum" of
            its changes, or only "votes".
        colluders: The tolerated number of dishonest members, which limits the influence of single members' scores. By
            default, that of a real swarm of this size.
        on_start: A function that is called with the number of members whose learners exist and the number of all
            members: first with 0, and then once for each member. With `keep_learners=False`, only the first call is made.
        codec: The encoding of updates, such as the lossless "plain". Defaults to "int8" with the method "auto".
        target: The value of the metric at which the swarm stops.
        draft: Further settings, as the path of a draft file or as a dict. The other arguments take precedence over it.
        **options: Any other keywords of `SwarmPeer.create`, such as `min_updates` and `epsilon`.

    Returns:
        The metrics of every round, the best and the final weights, and any baselines.

    Raises:
        ConfigError: If an argument or the draft is invalid, or no member can train.
        SchemaMismatch: If a learner's tensors differ from those of the initial model.
        InvalidUpdate: If no member produces an update that can be merged in a round.

    Example:
        ```python
        history = simulate(MyLearner, (x, y), members=10, rounds=20, partition=by_label(alpha=0.1))
        print(history.table())
        history.save("model.safetensors")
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
        max_members = max_simulated_member_count(swarm_size, inner_rounds, inner_rule)
        rows = partition_data(data, members, partition, seed, max_members)
        manifest = settings.resolve(len(rows))
        batches = manifest.max_rounds * manifest.sync_interval * parse_integer_option("inner_rounds", inner_rounds)
        training_method = None if method is None else parse_training_method(method)
        factory = MemberFactory(
            make_learner, data, rows, seed, folder, keep_learners, training_method, batches=batches, manifest=manifest
        )
        processes = parse_integer_option("processes", processes)
        evaluator = None if evaluate is None else _isolate_evaluator_side_effects(evaluate, seed)
        if on_start is not None:
            on_start(0, len(rows))
        if gpus is not None or ray is not None:
            factory, evaluator, processes = move_learners_to_workers(factory, evaluator, processes, gpus, ray, stack)

        has_inner_swarms = swarm_size is not None
        simulated = factory.members()
        if not (has_inner_swarms or leave_one_out):  # Those have swarms of other sizes.
            with simulated[0].learner(is_needed_again=True) as learner:
                manifest = settings.adopt_learner_defaults(manifest, learner)
        if manifest != factory.manifest:
            factory = replace(factory, manifest=manifest)
            for number, member in enumerate(simulated):
                member.change_plan(factory.plan_training(number))
        swarm, framework = create_swarm(
            factory, simulated, manifest, initial_model, evaluator, stack, has_inner_swarms=has_inner_swarms
        )
        selector = BestModelSelector(manifest, settings.draft, names=[*rows])
        if selector.metric_name is None:
            with swarm.members[0].learner() as learner:
                selector.choose_metric(list_metric_names(preview_evaluation(learner)))
        swarm = replace(swarm, manifest=replace(swarm.manifest, metric=selector.metric))
        swarm, inner = split_into_nested_swarms(swarm, folder, swarm_size, inner_rounds, inner_rule)
        if not has_inner_swarms:
            settings.warn_if_founding_would_fail()
        if leave_one_out:
            require_members_can_be_held_out(swarm)
        pool = stack.enter_context(open_simulation_worker_pool(swarm, processes))
        if keep_learners:
            _start_members(pool, on_start)

        history = History(parts=factory.rows, default_model=manifest.default_model)
        history.privacy_spending.has_disjoint_rows = are_disjoint(rows)
        training = _SwarmTraining(history, pool, inner, selector, settings, framework, folder)
        with _stop_on_interrupt(history, manifest.max_rounds):
            rounds = training.run(on_round, on_turn)
            if compare:
                plain_factory, pool = prepare_plain_training_for_baselines(factory, pool, processes, stack)
                add_baselines_to_history(history, pool, plain_factory, rounds, manifest.sync_interval * inner_rounds)
            if leave_one_out:
                add_held_out_results_to_history(history, swarm, factory, processes, rounds)
        if keep_learners and (processes == 1 or swarm.out_of_process):  # The caller cannot reach any other learners.
            training.leave_default_model_in_learners()
    history.details = summarize_evaluations(training.last_evaluations)
    _warn_of_bad_calibration(history)
    return history


@dataclass
class _SwarmTraining:
    """The training of a simulated swarm, which records each round and the best model in `history`."""

    history: History
    pool: SimulatedMemberExecutor
    inner: InnerSwarms | None
    selector: BestModelSelector
    settings: SimulationSettings
    framework: ArrayFramework
    """The kind of arrays in which the history holds the weights."""
    folder: Path
    last_evaluations: Sequence[MemberModelEvaluation] = field(default=(), init=False)
    """The members' evaluations of the latest merged model."""

    def run(
        self,
        on_round: Callable[[SimulatedRound], object] | None,
        on_turn: Callable[[int, str], object] | None,
    ) -> int:
        """Train until the swarm stops, and return the round limit for the baselines and the held-out swarms."""
        swarm = self.pool.swarm
        max_rounds = swarm.manifest.max_rounds
        models = MergedModelSequence(swarm.terms, swarm.genesis, self.folder)
        for round_ in run_rounds(
            self.pool,
            models,
            max_rounds,
            swarm.manifest.sync_interval,
            on_turn,
            overlap=bool(swarm.manifest.settings.overlap),
            inner=self.inner,
            on_evaluated=self._keep_evaluations,
            on_ended=self._keep_ending_members,
            spending=self.history.privacy_spending,
        ):
            self._record_round(round_, models.head)
            if on_round is not None:
                on_round(round_)
            if self.selector.stop_reason is not None and round_.number < max_rounds:
                self.history.stop_reason = self.selector.stop_reason
                max_rounds = round_.number
                break
        if self.history.stop_reason is not None:
            # The members have already trained for the next round, but should end with the final model.
            for _ in self.pool.map_members(partial(_load_model_at_member, model=models.head)):
                pass
        self.selector.warn_if_never_judged()
        self.settings.warn_if_ended_early(len(self.history.rounds))
        if self.history.best is self.history.final:  # A caller may change either in place.
            self.history.best = self._read_weights(models.head)
        return len(self.history.rounds) if max_rounds == UNLIMITED_ROUNDS else max_rounds

    def _keep_ending_members(self, names: tuple[str, ...]) -> None:
        self.history.stop_reason = "vote"
        self.history.ended_by = names

    def leave_default_model_in_learners(self) -> None:
        """Replace the last model by the best one, as real peers do at the end."""
        history = self.history
        if history.default_model == "best" and 0 < history.best_round < len(history.rounds) and not history.interrupted:
            for member in self.pool.swarm.members:
                member.load_best(self._best_file, self.pool.swarm.terms)

    @property
    def _best_file(self) -> Path:
        return self.folder / "best.safetensors"

    def _keep_evaluations(self, evaluations: Sequence[MemberModelEvaluation]) -> None:
        self.last_evaluations = evaluations

    def _record_round(self, round_: SimulatedRound, model: Path) -> None:
        history = self.history
        history.rounds.append(round_)
        history.final = self._read_weights(model)
        history.model_metadata = self.pool.swarm.terms.weights_schema.metadata
        self.selector.judge(round_.number, self.last_evaluations)
        history.is_best_judged = self.selector.has_judged
        if self.selector.best_round == round_.number:
            history.best = history.final
            history.best_round = round_.number
            history.best_by = self.selector.metric_name
            self._best_file.unlink(missing_ok=True)
            link_or_copy(model, self._best_file)
            for member in self.pool.swarm.members:
                member.keep_scored_personal_weights()
        history._personal_layers = tuple({name for each in self.last_evaluations for name in each.personal_layers})
        history.model_comparisons = self.selector.compare_models(round_.number)

    def _read_weights(self, model: Path) -> Mapping[str, Any]:
        schema = move_state_to_header(model, without_method_tensors(self.pool.swarm.terms.weights_schema))
        weights = with_aliases(read_weights(model, self.framework, schema.by_name()), schema)
        return with_extra_state(weights, schema.metadata)


def _start_members(pool: SimulatedMemberExecutor, on_start: Callable[[int, int], object] | None) -> None:
    for started, _ in enumerate(pool.map_members(_start_member), start=1):
        if on_start is not None:
            on_start(started, len(pool.swarm.members))


def _start_member(swarm: SimulatedSwarm, index: int) -> None:
    """Create a member's learner, in the process in which it will train."""
    with swarm.members[index].learner():
        pass


def _load_model_at_member(swarm: SimulatedSwarm, index: int, *, model: Path) -> None:
    member = swarm.members[index]
    with member.learner() as learner:
        member.load(learner, model, swarm.terms)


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


def _isolate_evaluator_side_effects(evaluate: ModelEvaluator, seed: int) -> ModelEvaluator:
    """Wrap an evaluator so that neither its random draws nor its changes to the model affect the member that it scores."""
    rng = IsolatedRng(seed)

    def isolated(learner: Any) -> Any:
        with rng.activate(), preserving_weights(learner), (LearnerCapabilities(learner).evaluating or nullcontext)():
            return evaluate(learner.__wrapped__ if isinstance(learner, AutoLearner) else learner)

    return isolated


def _warn_of_bad_calibration(history: History) -> None:
    if messages := history.calibration_warnings():
        others = " Other members' test data also shows bad calibration." if len(messages) > 1 else ""
        _log.warning("%s%s", messages[-1], others)
