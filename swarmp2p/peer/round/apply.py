"""Loading of the merged model into the learner, its validation and the report on it.

This module also lets the learner keep training while a round merges (docs/reference/protocol.md, sections 4 and 9).
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple, TypeAlias

import trio

from swarmp2p.common.files import link_or_copy
from swarmp2p.common.home import LOCAL_MODEL_FILE, shared_evaluations_folder
from swarmp2p.core import peer_action_outcomes
from swarmp2p.core.actions import Apply, TrainOn
from swarmp2p.core.errors import QuotaExceeded, SchemaMismatch, SwarmError
from swarmp2p.core.handover import has_own_best
from swarmp2p.core.local_state import ModelValidationReport
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.core.types import Digest, Phase, ValidationReportFlag
from swarmp2p.ml.merge.apply_rules import mixes_local_weights_into_merged, parse_model_adoption_rule
from swarmp2p.ml.merge.method_tensors import EARLIER_AUTO_PROBLEM, has_earlier_auto
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.model_comparison import ModelComparison, save_comparison
from swarmp2p.peer.learner import (
    Learner,
    extract_case_scores,
    extract_test_predictions,
    has_finished_training,
    parse_metrics,
)
from swarmp2p.peer.method_choice import take_swarm_method
from swarmp2p.peer.metric_choice import preview_evaluation, require_named_result
from swarmp2p.peer.notices.score_exchange import ScoreExchange
from swarmp2p.peer.round.best_score import to_millionths
from swarmp2p.peer.round.line import ModelLine
from swarmp2p.peer.round.retention import keep_good_model
from swarmp2p.peer.state.model_files import (
    ScratchFiles,
    load_into_learner,
    require_matching_learner,
    save_learner_weights,
)
from swarmp2p.peer.status.score_warnings import (
    MERGES_BEFORE_LOCAL_MODEL_EVALUATION,
    lacks_large_site,
    warn_if_merged_model_much_worse,
)
from swarmp2p.peer.training.scoring import may_have_changed_weights
from swarmp2p.peer.training.turn import MemberTurn, Mixing, MixingInputs, Overlap, count_overlap_batches

MAX_MODEL_LOAD_DELAY_SECONDS = 1.0
"""Seconds for which a merged model may wait for running batches, unless a single batch takes longer."""


class DuringMergeTrainer:
    """A handler that keeps the learner (the local model's wrapper) training while the members' updates of a round are
    being merged.

    Otherwise, the learner would wait for the merge, which on slow links takes longer than the training.
    """

    def __init__(self, context: Context) -> None:
        self._ctx = context
        self.update_weights: Path | None = None
        """The file with the weights of the last update, as the learner returned them."""
        self._is_automatic = context.settings.overlap is None and not mixes_local_weights_into_merged(
            parse_model_adoption_rule(context.manifest.apply)
        )

    def decide_overlap(self) -> bool:
        """Decide, before this peer creates its model update, whether it will continue training from those weights while
        the round's updates are being merged.

        If the `overlap` setting is unset, the peer does so on slow network links.
        """
        ctx = self._ctx
        if self._is_automatic:
            ctx.settings = replace(ctx.settings, overlap=ctx.downloads.slow_links)
        return bool(ctx.settings.overlap) and not ctx.rule.wire.masked and count_overlap_batches(ctx.interval) > 0

    async def train(self, action: TrainOn) -> None:
        """Train some of the next round's batches while the current round is being merged, and then wait to be cancelled
        when the merged model arrives or the swarm stops.
        """
        learner, max_batches = self._ctx.site.learner, count_overlap_batches(self._ctx.interval)

        def next_part_size(trained: int) -> int:
            part_limit = (
                max(1, int(MAX_MODEL_LOAD_DELAY_SECONDS / learner.seconds_per_batch))
                if learner.seconds_per_batch
                else 1
            )
            return min(part_limit, max(0, max_batches - trained))

        weight = self._ctx.site.weight
        if not weight.is_read_first or await learner.call(lambda _: weight.has_new_data()):
            await learner.train_in_parts(action.update, next_part_size)
        await trio.sleep_forever()

    def set_update_weights(self, weights: Path | None) -> None:
        """Keep the `weights` file of this peer's latest update as the starting point of the training that continues
        during the merge, or keep nothing if None. This call blocks.
        """
        self.close()
        if weights is not None:
            saved = self._ctx.content.scratch()
            link_or_copy(weights, saved)
            self.update_weights = saved

    def find_overlap(self, learner: Learner, own: Path) -> Overlap | None:
        """Return the batches that were trained since this peer's last update. `own` stands for the learner's weights.

        Call this in the learner's thread, so that no batch is trained in the meantime.

        Returns:
            None if there are no such batches, the swarm has stopped, or the learner has finished and supplies its
            weights itself.
        """
        ctx, update = self._ctx, self._ctx.store.update
        if (
            update is None
            or ctx.site.learner.state.unpublished_base != update.digest
            or ctx.view.phase is Phase.STOPPED
        ):
            return None
        return (
            None if self.update_weights is None or has_finished_training(learner) else Overlap(self.update_weights, own)
        )

    def close(self) -> None:
        """Delete the saved copy of the last update's weights, if there is one."""
        if self.update_weights is not None:
            self.update_weights.unlink(missing_ok=True)
            self.update_weights = None


_EARLIER_AUTO_HINT = (
    "To continue from the latest model with the same keys and tickets, every member passes the same new name, such as "
    'experiment="second". The founder adds start_from="default:latest", or the name of this experiment instead of "default". '
    "A swarm without tickets is founded again from the output of `swarmp2p export --latest`."
)

_log = logging.getLogger(__name__)

GlobalModelLoadedCallback: TypeAlias = Callable[[int, Digest, float | None], None]
"""A callback that receives the round, digest and metric of each head that has been loaded into the learner."""


class _ModelHistory(NamedTuple):
    """The stored predecessors of a merged model, the members' total weight, and whether this member trained for it."""

    ancestors: Sequence[Path] = ()
    rows: int = 0
    has_contributed: bool = False


class ModelLoader:
    """A handler that loads models into the learner, and records a validation report for each new global model (the
    head).

    `applied` is called for each global model that has been loaded. `step_ahead_residual` returns the compression
    residual of which a share is added to the model before training continues, if any. `settle_best` is awaited before a
    merged model is compared with the best one.
    """

    def __init__(
        self,
        context: Context,
        line: ModelLine,
        overlap_trainer: DuringMergeTrainer,
        scores: ScoreExchange,
        applied: GlobalModelLoadedCallback,
        step_ahead_residual: Callable[[], Awaitable[Path | None]],
        settle_best: Callable[[], Awaitable[None]],
    ) -> None:
        self._ctx = context
        self._overlap_trainer = overlap_trainer
        self._scores = scores
        self._applied = applied
        self._step_ahead_residual = step_ahead_residual
        self._settle_best = settle_best
        self._metric: float | None = None
        """This member's validation metric for the loaded model."""
        self._merge_count = 0
        """The number of merged models that were loaded after training."""
        self._line = line
        self._unavailable_best: Digest | None = None
        self._may_have_comparison = True
        self._has_previewed_evaluation = False

    async def apply(self, action: Apply) -> None:
        """Load a stored model into the learner and validate it, unless the learner already has it.

        Only the global model that the contract has accepted (the head) is recorded and reported, so a model that is
        never accepted leaves no trace.
        """
        ctx, store = self._ctx, self._ctx.store
        await self._line.restore_personal_weights()
        await self._line.follow()
        is_validated = action.round > 0 or self._votes_on_initial_model()
        if store.loaded != action.digest:
            if action.round > 0:
                await self._settle_best()
            await self._await_best(action.digest)
            ctx.report_step("apply", action.round)
            # A model can be loaded before the contract accepts it, or be outdated by the time that it is loaded.
            merges = ctx.view.merged_rounds
            if action.digest != ctx.view.head and action.round != ctx.view.head_round:
                merges += 1 if action.round > ctx.view.head_round else -1
            ctx.site.learner.state.on_model_chosen(action.digest, merges)
            validate = is_validated and action.digest != store.applied
            peer_action_outcomes.record_model_loading_started(ctx.store)  # This change does not require a new decision.
            is_final = self._is_over()
            self._metric = await self._load(action.digest, validate=validate) if ctx.site.trains else None
            # A last model is loaded without momentum, but the swarm may have been reopened in the meantime.
            if ctx.site.trains and is_final and not self._is_over():
                self._metric = await self._load(action.digest, validate=validate)
        while action.digest == ctx.view.head and ctx.is_waiting_for_record:
            await ctx.wait_for_change()
        if action.digest == ctx.view.head and action.digest != store.applied:
            needs_report = is_validated and not self._has_final_report(action.digest)
            report = await self._make_report(action.digest, self._metric) if needs_report else None
            ctx.record_outcome(peer_action_outcomes.record_global_model_applied, ctx.store, action.digest, report)
            ctx.emit("applied", action.round, metric=self._metric)
            self._applied(action.round, action.digest, self._metric)
        ctx.record_outcome(peer_action_outcomes.record_model_loaded, ctx.store, action.digest)

    def _votes_on_initial_model(self) -> bool:
        ctx = self._ctx
        return ctx.store.votes_on_initial_model and not ctx.view.merged_rounds and self._can_compare_models()

    def _can_compare_models(self) -> bool:
        ctx = self._ctx
        learner = ctx.site.learner.capabilities
        return ctx.site.trains and not (
            ctx.extensions.owns_weights or learner.has_stateful_evaluation or learner.manages_rounds
        )

    def _has_final_report(self, model: Digest) -> bool:
        """Return whether an earlier run has reported on `model`. While the vote is open, its comparison is made again."""
        report = self._ctx.store.report
        if report is None or report.head != model:
            return False
        return not self._can_compare_models() or self._ctx.summarize().is_latest_judged

    def _best_to_compare(self, model: Digest) -> Digest | None:
        """Return the swarm's best model, if a vote on `model` is due and the learner could score both."""
        ctx = self._ctx
        view = ctx.view
        if self._has_final_report(model) or not self._can_compare_models() or view.best == model:
            return None
        return view.best if has_own_best(view) or ctx.experiment.earlier.best is not None else None

    async def _await_best(self, model: Digest) -> None:
        """Give a missing best model one chance to arrive before `model` is compared with it."""
        ctx = self._ctx
        best = self._best_to_compare(model)
        if best is None or best == self._unavailable_best:
            return
        is_stored = False
        with trio.move_on_after(ctx.config.merge_timeout):
            is_stored = await ctx.stored_models.try_to_fetch(best)
        self._unavailable_best = None if is_stored else best

    async def _load(self, digest: Digest, *, validate: bool) -> float | None:
        """Load a stored model into the learner, and return its metric if there is one."""
        ctx = self._ctx
        schema = await ctx.models.weights_schema()
        if has_earlier_auto(schema) and not self._is_over():
            raise SchemaMismatch(EARLIER_AUTO_PROBLEM, _EARLIER_AUTO_HINT)
        await take_swarm_method(ctx.site.learner, schema)
        kept = None if self._is_over() else await self._line.state.carried.find_trained_weights(digest)
        turn = MemberTurn(ctx.rule, await ctx.apply_rule())
        history = await self._find_history(digest, turn, is_kept=kept is not None)
        residual = None if self._is_over() else await self._step_ahead_residual()
        has_trained = ctx.site.learner.state.has_trained_weights
        self._merge_count += has_trained and validate
        saves_local_model = has_trained and ctx.site.disclosure.evaluates_last_update
        saves_local_model &= not (
            ctx.site.learner.state.has_linked_local_model or ctx.site.learner.capabilities.manages_rounds
        )
        compare = has_trained and validate and self._merge_count == MERGES_BEFORE_LOCAL_MODEL_EVALUATION
        ctx.site.learner.state.on_load_started()
        with ScratchFiles(ctx.content.scratch) as scratch:

            def load_in_thread(learner: Learner) -> float | None:
                own = scratch.new_path()  # The learner's weights are saved there only if a step reads them.
                last_update = kept or self._overlap_trainer.update_weights or own
                inputs = MixingInputs(
                    ancestors=history.ancestors,
                    rows=history.rows,
                    contributed=last_update if history.has_contributed else None,
                    trained=own if has_trained else None,
                    overlap=self._overlap_trainer.find_overlap(learner, own),
                    residual=residual,
                )
                ctx.site.learner.state.on_residual_share_gone()
                mixing = turn.plan_mixing(inputs, learner, schema)
                if mixing.has_stepped_ahead:
                    ctx.site.learner.state.on_stepped_ahead()
                try:
                    if saves_local_model:
                        self._save_local_model(learner, schema)
                    metric = self._load_and_evaluate(
                        learner, digest, schema, scratch, mixing, own, validate=validate, compare=compare
                    )
                    if inputs.overlap is not None:
                        ctx.site.learner.state.on_batches_rebased(digest)
                    return metric
                finally:
                    scratch.remove_if_closed()

            return await ctx.site.learner.call(load_in_thread)

    def _save_local_model(self, learner: Learner, schema: ModelFileSchema) -> None:
        """Save the local model for the final evaluation. This happens each round, since any round may be the last."""
        folder = shared_evaluations_folder(self._ctx.site.home.path, self._ctx.manifest.contract)
        try:
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            save_learner_weights(learner, folder / LOCAL_MODEL_FILE, schema, flush=True)
        except (QuotaExceeded, OSError) as error:
            _log.warning("Could not save this member's local model for the final evaluation: %s", error)

    def _is_over(self) -> bool:
        """Return whether no more training follows, so that the learner must keep the exact global model."""
        view = self._ctx.view
        return view.phase is Phase.STOPPED or view.merged_rounds >= view.max_rounds

    async def _find_history(self, digest: Digest, turn: MemberTurn, *, is_kept: bool) -> _ModelHistory:
        """Return where a model came from, as far as the swarm's terms use that and training continues.

        A member that has just joined does without the predecessors that it lacks. `is_kept` says that it has the weights
        that it trained for this model in a file, which outlasts a restart and a handover.
        """
        ctx = self._ctx
        rule = turn.apply_rule
        view = ctx.view
        if not rule.heads:
            return _ModelHistory(has_contributed=is_kept)
        if self._is_over():
            return _ModelHistory()
        ancestors = [] if digest == view.head else [view.head]  # A model can be loaded before it is final.
        ancestors += await ctx.models.ancestors(
            view.head_round, rule.heads - len(ancestors), ctx.experiment.models_before_genesis
        )
        if ancestors[0] == digest:
            return _ModelHistory()
        with trio.move_on_after(ctx.config.merge_timeout):
            for ancestor in ancestors:
                if not await ctx.stored_models.try_to_complete(ancestor):
                    break
        paths = await ctx.run_in_thread(lambda: [*map(ctx.content.path, takewhile(ctx.content.has, ancestors))])
        rows = sum(member.weight for member in view.members if member.status.enrolled)
        state = ctx.site.learner.state
        # After an absence or a rollback, the member's weights say nothing about this model.
        has_contributed = is_kept or (state.has_trained_weights and state.update_base == ancestors[0])
        if has_contributed and turn.needs_trained_weights:
            # A lost or damaged model must fail here, before the load gives up the trained weights.
            await ctx.run_in_thread(partial(ctx.content.path, digest))
        return _ModelHistory(paths, rows, has_contributed)

    def _load_and_evaluate(
        self,
        learner: Learner,
        digest: Digest,
        schema: ModelFileSchema,
        scratch: ScratchFiles,
        mixing: Mixing,
        own: Path,
        *,
        validate: bool,
        compare: bool,
    ) -> float | None:
        """Load the global model `digest` into the learner and return its validation metric. Call this in the
        learner's thread.

        Training then continues from the result of `mixing`, which may read the learner's present weights from `own`.
        With `compare`, those weights are scored first, to warn of a far worse merged model.
        """
        state = self._ctx.site.learner
        head = self._ctx.content.path(digest)
        self._ctx.site.learner.state.on_batches_consumed()
        require_matching_learner(state, schema)
        if mixing.reads(own):
            save_learner_weights(learner, own, schema)
        reported = self._ctx.manifest.metric.name
        local_metric = parse_metrics(learner.evaluate(), reported, state.warn).get(reported) if compare else None

        def load(model: Path) -> None:
            load_into_learner(state, learner, model, schema, scratch)

        must_load_again = False

        def score(model: Digest, path: Path) -> float | None:
            nonlocal must_load_again
            load(path)
            returned = None
            personal = self._ctx.scored_personal_weights
            if validate:
                with personal.loaded(model, state.capabilities, scratch.new_path):
                    returned = learner.evaluate()
            checked = returned
            if self._ctx.manifest.metric.named_only:  # A bare number is refused before any training.
                is_first = not (validate or self._has_previewed_evaluation)
                self._has_previewed_evaluation = True
                checked = preview_evaluation(learner) if is_first else returned
                require_named_result(checked, self._ctx.manifest.metric)
            must_load_again = may_have_changed_weights(learner, checked)
            state.metrics = parse_metrics(returned, reported, state.warn)
            state.cases = extract_test_predictions(returned)
            state.case_scores = extract_case_scores(returned)
            # The others may choose the model, even if this member has no metric.
            if validate and not self._ctx.extensions.owns_weights:
                view = self._ctx.view
                kept = (*self._ctx.files.good_models.values(), *self._ctx.files.handed_out.values())
                personal.record(model, state.capabilities, (digest, view.head, view.best, *kept))
            return state.metrics.get(reported)

        # The reported metric is that of the head itself, regardless of the weights from which training continues.
        metric = self._score_for_vote(digest, head, score, scratch) if validate else score(digest, head)
        warn_if_merged_model_much_worse(local_metric, metric, self._ctx.manifest.metric)
        start = mixing.load_start(head, load, scratch.new_path, holds_merged=not must_load_again)
        if state.capabilities.should_change_weights and not self._ctx.extensions.owns_weights:
            self._ctx.unchanged_training.on_loaded(start, schema)
        return metric

    def _may_be_last(self, model: Digest) -> bool:
        """Return whether the swarm ends with `model`, or would stop early if that is no improvement."""
        view = self._ctx.view
        is_last = view.phase is Phase.STOPPED or view.merged_rounds + (model != view.head) >= view.max_rounds
        return is_last or 0 < self._ctx.config.patience <= view.stale + 1

    def _score_for_vote(
        self, model: Digest, path: Path, score: Callable[[Digest, Path], float | None], scratch: ScratchFiles
    ) -> float | None:
        """Score `model`, and also the swarm's best model if the validation data may have changed.

        `model` comes last, because trainers and scripts keep the results of their latest evaluation.
        """
        ctx = self._ctx
        view = ctx.view
        best = self._best_to_compare(model)
        line = self._line.state
        is_decisive = self._may_be_last(model)

        def rescore_best(metric: float | None) -> bool:
            # With an extension's weights, the aggregation weight need not describe this member's data.
            weight = None if ctx.extensions.owns_weights else ctx.store.weight
            # Members reopen a swarm, which raises its round limit, when they have new data.
            line.best_score.set_data_version((weight, view.max_rounds, ctx.site.learner.capabilities.data_version()))
            # New data can look like a collapse of the model.
            must_be_right = is_decisive or (metric is not None and line.monitor.is_collapse(metric))
            if best is None or not line.best_score.needs_rescoring(best, metric, is_decisive=must_be_right):
                return False
            try:  # The link keeps the file if another model becomes the best in the meantime.
                link_or_copy(ctx.content.path(best), link := scratch.new_path())
            except (SwarmError, OSError) as error:
                _log.info("Cannot score the best model on the current data: %s", error)
                return False
            line.best_score.record_rescoring(best, score(best, link))
            return True

        # A learner that reports no metric, such as a statistical analysis, must never receive an earlier model.
        has_rescored = self._metric is not None and rescore_best(None)
        metric = score(model, path)
        if metric is not None and not has_rescored and rescore_best(metric):
            metric = score(model, path)
        return metric

    async def _make_report(self, head: Digest, metric: float | None) -> ModelValidationReport:
        """Compare the validation metric of the global model `head` with the best model's and with the target value.

        The comparison is shared with the other members, and the report is recorded in the peer's on-disk journal.
        """
        ctx = self._ctx
        view = ctx.view
        stored = ctx.store.report if ctx.store.report is not None and ctx.store.report.head == head else None
        if metric is None:
            return stored or ModelValidationReport(head, 0, ValidationReportFlag(0))
        if ctx.site.learner.capabilities.manages_rounds:  # Such a learner selects its own model.
            improved = True
        else:
            line = self._line.state
            number = ctx.training_round(view.head_round)
            best = line.best_score.of(view.best)
            is_partial = lacks_large_site(view)
            line.monitor.add(
                view.head_round,
                metric,
                view.best_round,
                best,
                number=number,
                best_model=view.best,
                is_partial=is_partial,
                included=view.included,
            )
            await keep_good_model(ctx, line.monitor)
            finding = line.best_score.record(head, metric, view.best)
            if stored is not None and finding.gain is None:  # The earlier run knew more.
                return stored
            # Until a first model is judged, the head counts as the best. Denying it would make the contract name its
            # parent instead, which nobody has chosen or kept.
            improved = finding.is_better or (view.best == head and view.head_round > 1 and not view.judged_round)
            self._scores.share(finding.gain, finding.loss, is_record=finding.is_record, is_repeated=stored is not None)
            comparison = line.best_score.compare(head, view.best, is_final=self._may_be_last(head))
            await self._save_comparison(comparison)
        reached = ctx.manifest.metric.has_reached_target(metric)
        flags = ValidationReportFlag.HAS_REPORT
        flags |= ValidationReportFlag.IMPROVED if improved else ValidationReportFlag(0)
        flags |= ValidationReportFlag.REACHED if reached else ValidationReportFlag(0)
        report = ModelValidationReport(head, 0 if ctx.manifest.only_votes else to_millionths(metric), flags)
        await trio.to_thread.run_sync(ctx.site.home.journal.set_report, report)
        return report

    async def _save_comparison(self, comparison: ModelComparison | None) -> None:
        if comparison is None and not self._may_have_comparison:
            return
        try:
            await trio.to_thread.run_sync(save_comparison, self._ctx.site.home.path, comparison)
            self._may_have_comparison = comparison is not None
        except (SwarmError, OSError) as error:
            _log.info("Could not store the comparison of the best model with the latest one: %s", error)
