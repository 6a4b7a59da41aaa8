"""The rounds of a simulated swarm, in which the members evaluate and train, and their updates are merged."""

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from swarmp2p.control.terms.manifest import colluders_by_default
from swarmp2p.core.errors import InvalidUpdate
from swarmp2p.core.finishing import nobody_trained_error
from swarmp2p.ml.merge.training_methods import PERSONALIZED_MODEL_METRIC_PREFIX, TrainingMethod
from swarmp2p.ml.privacy.trial import UnchargedSpending
from swarmp2p.peer.learner import make_deduplicating_warner
from swarmp2p.peer.round.ended_loops import ForgettingCheck, count_sites_that_end_training
from swarmp2p.peer.training.turn import count_overlap_batches
from swarmp2p.simulation.data import (
    UNNAMED_METRIC,
    MergedModelSequence,
    Metrics,
    ModelMergeSettings,
    SimulatedModelUpdate,
)
from swarmp2p.simulation.executor import SimulatedMemberExecutor
from swarmp2p.simulation.history import SimulatedRound
from swarmp2p.simulation.inner_swarms import InnerSwarms
from swarmp2p.simulation.members import MemberModelEvaluation, SimulatedMember
from swarmp2p.simulation.simulated_swarm import SimulatedSwarm

INVALID_UPDATE_HINT = "Check the training for exploding gradients or a learning rate that is too high."
_log = logging.getLogger(__name__)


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
    on_ended: Callable[[tuple[str, ...]], object] | None = None,
    spending: UnchargedSpending | None = None,
) -> Iterator[SimulatedRound]:
    """Run the swarm's rounds, and yield each one after all members have evaluated its merged model.

    Training starts from the latest model in `models`, with `batches` batches between merges. `rounds`, `on_turn` and
    `overlap` are as in `simulate`. `on_evaluated` receives the members' evaluations of each merged model.
    `on_ended` receives the names of the members that end the training, because their training loops have run out.
    `spending` records what the members' updates have cost.
    """
    swarm = pool.swarm
    merger = _RoundMerger(pool, models, batches, inner)
    checks = [ForgettingCheck(maximize=swarm.manifest.metric.maximize) for _ in swarm.members]
    # In a single turn, a member evaluates the model of round `number` and trains for the next round. The first turn
    # therefore has nothing to evaluate, and the last one does not train.
    for number in range(rounds + 1):
        is_last_turn = number == rounds
        trains_ahead = overlap and number + 1 < rounds
        turn = partial(
            run_member_round,
            head=models.head,
            start=None if is_last_turn else models.start,
            validate=number > 0,
            batches=0 if is_last_turn else batches,
            ahead=count_overlap_batches(batches) if trains_ahead else 0,
            inner=inner.heads if inner else (),
        )
        evaluations, updates = _run_turns(pool, turn, number + 1, None if is_last_turn else on_turn)
        updates = _release_held_updates(pool, _withhold_single_rows(pool, updates))
        if spending is not None:
            pairs = zip(swarm.members, updates, strict=True)
            spending.by_member |= {member.name: update.spending for member, update in pairs if update is not None}
        if number > 0:
            round_ = merger.describe_round(number, evaluations)
            if number == 1:
                _warn_if_no_metrics(swarm.method, round_.metrics, evaluations)
            if on_evaluated is not None:
                on_evaluated(evaluations)
            yield round_
            if ending := _find_members_that_end_training(swarm, number, checks, evaluations, updates):
                if on_ended is not None:
                    on_ended(ending)
                return
        if is_last_turn or not merger.merge_round(number + 1, updates):
            return


def _run_turns(
    pool: SimulatedMemberExecutor,
    turn: Callable[[SimulatedSwarm, int], tuple[MemberModelEvaluation, SimulatedModelUpdate | None]],
    number: int,
    on_turn: Callable[[int, str], object] | None,
) -> tuple[list[MemberModelEvaluation], list[SimulatedModelUpdate | None]]:
    """Run every member's `turn` for round `number`, and return the evaluations and the updates in member order."""
    evaluations = []
    updates = []
    results = pool.map_members(turn)
    for member in pool.swarm.members:
        # Without workers, a member runs only when its result is requested, so `on_turn` has to come first.
        if on_turn is not None:
            on_turn(number, member.name)
        evaluation, update = next(results)
        evaluations.append(evaluation)
        updates.append(update)
    return evaluations, updates


def _withhold_single_rows(
    pool: SimulatedMemberExecutor, updates: list[SimulatedModelUpdate | None]
) -> list[SimulatedModelUpdate | None]:
    """Return the updates without those whose weight of 1 stands for one row, as the others' weights show."""
    weights = [update.weight for update in updates if update is not None]
    reports = (update.unit_weight_report for update in updates if update is not None)
    if not any(report and report.is_weighted_by_rows(weights) for report in reports):
        return updates
    return list(pool.map_members(partial(_withhold_single_row, updates=updates)))


def _withhold_single_row(
    swarm: SimulatedSwarm, index: int, *, updates: Sequence[SimulatedModelUpdate | None]
) -> SimulatedModelUpdate | None:
    own = updates[index]
    if own is None or own.unit_weight_report is None:
        return own
    return swarm.members[index].withhold_first_update(own.unit_weight_report)


def _release_held_updates(
    pool: SimulatedMemberExecutor, updates: list[SimulatedModelUpdate | None]
) -> list[SimulatedModelUpdate | None]:
    """Return the updates after each member with an unusually large one has compared it with the others'."""
    if not any(update and update.is_held for update in updates):
        return updates
    return list(pool.map_members(partial(_release_update, updates=updates)))


def _release_update(
    swarm: SimulatedSwarm, index: int, *, updates: Sequence[SimulatedModelUpdate | None]
) -> SimulatedModelUpdate | None:
    own = updates[index]
    if own is None or not own.is_held:
        return own
    size = len(updates) if swarm.nesting is None else swarm.nesting.size
    others = [each for number, each in enumerate(updates) if number != index and number // size == index // size]
    magnitudes = [each.magnitude for each in others if each and each.magnitude]
    member = swarm.members[index]
    with _discarding_invalid_update(member):
        return member.release(own, magnitudes, swarm.manifest.metric)
    return None


@contextmanager
def _discarding_invalid_update(member: SimulatedMember) -> Iterator[None]:
    try:
        yield
    except InvalidUpdate as error:
        _log.warning(
            "Discarding the update of member %s, because its weights cannot be aggregated. The member "
            "restarts from the global model. Details: %s",
            member.name,
            error,
        )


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
    member = swarm.members[index]
    with member.learner() as learner:
        evaluation = member.apply_model(
            learner,
            head,
            start,
            swarm.terms,
            swarm.evaluator_for(index),
            validate=validate,
            may_step_ahead=batches > 0 and swarm.nesting is None,
        )
        if not batches:
            return evaluation, None
        terms = swarm.terms
        if swarm.nesting is not None:
            head = inner[index // swarm.nesting.size]
            terms = swarm.nesting.terms
        with _discarding_invalid_update(member):
            return evaluation, member.train(learner, head, terms, batches, ahead, has_readers=len(swarm.members) > 1)
        return evaluation, None


def _train_member_for_inner_swarm_round(
    swarm: SimulatedSwarm, index: int, *, starts: Sequence[Path], inner: Sequence[Path], batches: int
) -> SimulatedModelUpdate | None:
    """Train a member for one round of its inner (lower-level) swarm, starting from that swarm's model. Such rounds take
    place between two merges of the outer (top-level) swarm.
    """
    assert swarm.nesting is not None
    start = starts[index // swarm.nesting.size]
    _, update = run_member_round(
        swarm, index, head=start, start=None, validate=False, batches=batches, ahead=0, inner=inner
    )
    return update


class _RoundMerger:
    """The step that merges each round's updates as real peers would, and keeps the statistics of the latest merge."""

    def __init__(
        self, pool: SimulatedMemberExecutor, models: MergedModelSequence, batches: int, inner: InnerSwarms | None
    ) -> None:
        self._pool = pool
        self._swarm = swarm = pool.swarm
        self._models = models
        self._batches = batches
        self._inner = inner
        self._min_updates = 1 if swarm.nesting else min(swarm.manifest.min_updates, len(swarm.members))
        self._warn_once = make_deduplicating_warner()
        self._started_at = time.monotonic()
        self._seconds_until_merge = 0.0
        self._merged_update_count = 0
        self._limited: tuple[str, ...] = ()
        self._sat_out: dict[str, str] = {}
        self._received_bytes = self._count_received_bytes()

    def merge_round(self, number: int, member_updates: Sequence[SimulatedModelUpdate | None]) -> bool:
        """Merge the updates of round `number`. Return False without merging if real members would stop instead."""
        self._note_members_that_sit_out(member_updates)
        if self._inner is None:
            updates = [update for update in member_updates if update is not None]
        else:
            updates = self._inner.run_inner_rounds(self._models.head, member_updates, self._train_inner_round)
        if not updates:
            raise InvalidUpdate(f"No member produced a valid update in round {number}.", INVALID_UPDATE_HINT)
        updates = self._select_updates(updates)
        if not updates and number == 1:
            raise nobody_trained_error(next(iter(self._sat_out.values()), ""))
        if not updates:
            return False
        if len(updates) < self._min_updates:
            self._warn_once(
                f"A round has fewer valid updates than `min_updates` = {self._min_updates}. The simulation merges them, "
                "but a real swarm would wait for more."
            )
        self._models.merge(updates)
        self._merged_update_count = len(updates)
        pairs = zip(self._swarm.members, member_updates, strict=True)
        self._limited = tuple(member.name for member, update in pairs if update and update.is_limited)
        self._seconds_until_merge = time.monotonic() - self._started_at
        if self._models.sparse_delta_bytes is not None:
            self._received_bytes = self._count_received_bytes(
                self._models.sparse_delta_bytes, self._models.sparse_update_bytes
            )
        return True

    def describe_round(self, number: int, evaluations: Sequence[MemberModelEvaluation]) -> SimulatedRound:
        """Return the record of the latest merge, whose model the members have now evaluated."""
        member_metrics = {
            member.name: evaluation.metrics for member, evaluation in zip(self._swarm.members, evaluations, strict=True)
        }
        return SimulatedRound(
            number,
            self._models.cid,
            self._merged_update_count,
            self._swarm.aggregate_metrics(evaluations),
            member_metrics,
            self._seconds_until_merge,
            self._received_bytes,
            self._limited,
            self._sat_out,
        )

    def _note_members_that_sit_out(self, updates: Sequence[SimulatedModelUpdate | None]) -> None:
        pairs = zip(self._swarm.members, updates, strict=True)
        self._sat_out = {
            member.name: update.sit_out_reason for member, update in pairs if update and update.sit_out_reason
        }
        for name, reason in self._sat_out.items():
            self._warn_once(f"Member {name} sits out, because {reason}")

    def _select_updates(self, updates: list[SimulatedModelUpdate]) -> list[SimulatedModelUpdate]:
        """Return the updates to merge if some members may have finished training, or none if the swarm stops."""
        trained = [update for update in updates if update.trained]
        if not trained:  # Real members would vote to stop here.
            return []
        if len(trained) == len(updates) or not self._swarm.terms.rule.wire.masked:
            return updates
        # Finished members stay out of a masked sum, and the swarm stops once too few others are left to hide an update.
        colluders = colluders_by_default(len(updates)) if self._swarm.nesting else self._swarm.manifest.f
        return trained if len(trained) >= max(colluders + 2, self._min_updates) else []

    def _train_inner_round(self, starts: Sequence[Path]) -> list[SimulatedModelUpdate | None]:
        assert self._inner is not None
        train = partial(
            _train_member_for_inner_swarm_round, starts=starts, inner=self._inner.heads, batches=self._batches
        )
        return _release_held_updates(self._pool, list(self._pool.map_members(train)))

    def _count_received_bytes(self, model_bytes: int | None = None, update_bytes: int | None = None) -> int:
        swarm = self._swarm
        members = len(swarm.members)
        if swarm.nesting is None:
            return _bytes_received_per_round(
                swarm.terms, members, model_bytes, update_bytes, colluders=swarm.manifest.f
            )
        # A member that is not a speaker takes part in the inner rounds, and then receives the outer swarm's model.
        inner_round_bytes = _bytes_received_per_round(swarm.nesting.terms, min(swarm.nesting.size, members))
        return swarm.nesting.rounds * inner_round_bytes + swarm.terms.schema.size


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
    update = update_bytes or terms.rule.wire.sent(terms.update_schema)
    steps = terms.rule.steps(terms.schema)
    model = model_bytes or (terms.schema.size if steps is None else sum(map(steps.length, range(steps.chunks))))
    return round((mergers * (members - 1) * update + (members - mergers) * model) / members)


def _find_members_that_end_training(
    swarm: SimulatedSwarm,
    round_: int,
    checks: Sequence[ForgettingCheck],
    evaluations: Sequence[MemberModelEvaluation],
    updates: Sequence[SimulatedModelUpdate | None],
) -> tuple[str, ...]:
    """Return the finished members at whose request real peers would stop now."""
    names = []
    for member, check, evaluation, update in zip(swarm.members, checks, evaluations, updates, strict=True):
        if update is not None:
            score = evaluation.metrics.get(swarm.manifest.metric.name, evaluation.metrics.get(UNNAMED_METRIC))
            check.record(round_, score, has_ended_loop=update.has_ended_loop)
        if check.must_end_training:
            names.append(member.name)
    if not names or len(swarm.members) == 1 or swarm.nesting is not None:
        return ()
    needed = count_sites_that_end_training(swarm.manifest)
    return tuple(names) if needed is not None and len(names) >= needed else ()


def _warn_if_no_metrics(
    method: TrainingMethod, overall_metrics: Metrics, evaluations: Sequence[MemberModelEvaluation]
) -> None:
    has_personalized_metrics = any(
        name.startswith(PERSONALIZED_MODEL_METRIC_PREFIX) for evaluation in evaluations for name in evaluation.metrics
    )
    if not overall_metrics:
        _log.warning("No evaluation metrics were reported. Pass `evaluate=` to the learners or to `simulate`.")
    elif method.name == "ditto" and not has_personalized_metrics:
        _log.warning(
            "No metrics were reported for the personalized (Ditto) models. Make `evaluate` return a dict of "
            'metrics, such as {"accuracy": 0.9}.'
        )
