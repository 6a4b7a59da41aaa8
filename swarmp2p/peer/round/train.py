"""Training and publishing of this member's update (docs/reference/protocol.md, sections 4 and 5)."""

import contextlib
import logging
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import trio

from swarmp2p import timeouts
from swarmp2p.control.terms.roster import Roster
from swarmp2p.core import peer_action_outcomes
from swarmp2p.core.actions import Train
from swarmp2p.core.errors import InvalidUpdate
from swarmp2p.core.finishing import members_that_end_training
from swarmp2p.core.local_state import PublishedModelUpdate
from swarmp2p.core.messages import Hint
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.unixfs import Hashed
from swarmp2p.ml.merge.tensors import Weights, read_weights
from swarmp2p.peer.context import Context
from swarmp2p.peer.learner import Learner, has_finished_training
from swarmp2p.peer.notices.size_exchange import SizeExchange
from swarmp2p.peer.options import require_weight_within_limit
from swarmp2p.peer.round.apply import DuringMergeTrainer
from swarmp2p.peer.round.ended_loops import ForgettingCheck, has_end
from swarmp2p.peer.round.few_rows import FewRowsCheck
from swarmp2p.peer.round.interval import TrainingIntervalPlanner
from swarmp2p.peer.round.line import ModelLine
from swarmp2p.peer.round.masking import SecureAggregationMasker
from swarmp2p.peer.round.update_limit import UpdateSizeCheck
from swarmp2p.peer.round.update_writer import HeldUpdate, UnpublishedUpdateFile, UpdateWriter, WrittenUpdate
from swarmp2p.peer.state.model_files import ScratchFiles, detect_weights_form
from swarmp2p.peer.training.agreed_epsilon import require_spending_within
from swarmp2p.peer.training.earlier_spending import require_earlier_spending_recorded
from swarmp2p.peer.training.turn import MemberTurn

_log = logging.getLogger(__name__)

NEW_DATA_POLL_INTERVAL = 1.0
"""Seconds between reads of the weight of a member that sits out, or a sixtieth of the swarm's pace if that is longer."""
WEIGHT_LIMIT_WAIT = 10.0
"""Seconds for which a member whose weight exceeds its limit waits to hear of a higher one."""


class LocalUpdateTrainer:
    """A handler that runs a round's local training and publishes the resulting weights as this member's model update.

    `announce` notifies the other members of the update.
    """

    def __init__(
        self,
        context: Context,
        line: ModelLine,
        overlap_trainer: DuringMergeTrainer,
        masking: SecureAggregationMasker,
        sizes: SizeExchange,
        announce: Callable[[Hint], None],
    ) -> None:
        self._ctx = context
        self._masking = masking
        self._sizes = sizes
        self._overlap_trainer = overlap_trainer
        self._announce = announce
        self._interval = TrainingIntervalPlanner(context, context.interval, context.manifest.interval_seconds)
        self._line = line
        self._cut_count = 0
        self._forgetting = ForgettingCheck(maximize=context.manifest.metric.maximize)
        self._few_rows = FewRowsCheck(
            context, context.site, has_end=has_end(context.manifest), is_masked=context.rule.wire.masked
        )
        self._checked_roster: Roster | None = None

    async def train(self, action: Train) -> None:
        """Train for one interval (the local batches between two merges), or as much of it as the round allows, and then
        validate, store and record the update.

        If a step after the training fails, for example on a full disk, the retry does not train another interval.
        """
        ctx = self._ctx
        # The update is for the next round if its base model has yet to become the head.
        round_ = ctx.view.round + (action.base != ctx.view.head)
        await self._check_earlier_spending()
        if not await self._has_data_for(action.base):
            self._few_rows.on_data_ran_out()
            self._sit_out()
            return
        may_train = await self._few_rows.allows_training()
        if not may_train and self._few_rows.waits_for_rows:
            self._sit_out()
            return
        if ctx.store.sits_out_until is not None:
            ctx.record_outcome(peer_action_outcomes.record_sitting_out, ctx.store, None)
        ctx.report_step("train", round_)
        is_over = members_that_end_training(ctx.view, ctx.store)  # If the vote to stop fails, the model stays as it is.
        batches = await self._train_interval(action.base, round_) if may_train and not is_over else 0
        if not self._few_rows.has_always_sat_out:
            self._end_training_if_forgotten(round_)
        if batches:
            await self._line.state.carried.add_server_momentum(action.base)
        weight = await self._weigh(has_trained=batches > 0) if may_train else 1
        if not weight:
            self._few_rows.on_data_ran_out()
            self._sit_out()
        elif not batches or await self._few_rows.allows_update(weight):
            await self._write_and_publish(action.base, round_, batches, weight)
        elif self._few_rows.waits_for_rows:
            self._sit_out()
        else:
            await self._write_and_publish(action.base, round_, batches=0, weight=1)

    async def _weigh(self, *, has_trained: bool) -> int:
        """Return the aggregation weight of the next update, or 0 if the member has trained without any data."""
        ctx = self._ctx
        learner = ctx.site.learner
        weight = await learner.call(lambda _: ctx.site.weight.next_weight(has_trained=has_trained))
        await self._wait_for_higher_limit(weight)
        if (me := ctx.view.member(ctx.store.me)) is not None:
            # A limit that the founder has ordered is no mistake.
            if ordered := ctx.site.roster.current.weight_limits.get(ctx.store.me):
                weight = min(weight, ordered, me.max_weight or ordered)
            else:
                weight = require_weight_within_limit(
                    weight, me.max_weight, is_rounded=learner.capabilities.is_subprocess
                )
        # A finished learner passes the model on, so that the members can agree to stop.
        return weight if has_trained else max(1, weight)

    async def _wait_for_higher_limit(self, weight: int) -> None:
        """If `weight` exceeds this member's limit, allow for a limit that the founder has raised in its absence."""
        ctx = self._ctx
        with trio.move_on_after(timeouts.adapt(WEIGHT_LIMIT_WAIT)):
            while (
                ctx.experiment.follows_orders
                and (me := ctx.view.member(ctx.store.me)) is not None
                and weight > me.max_weight
                and ctx.site.roster.current.weight_limits.get(ctx.store.me, weight) > me.max_weight
            ):
                await ctx.wait_for_change()

    def _end_training_if_forgotten(self, round_: int) -> None:
        """Decide this before the update exists, because its submission could complete another round."""
        ctx = self._ctx
        me = ctx.view.member(ctx.store.me)
        # An extension's models may have learned from this site through others.
        if ctx.extensions.owns_weights or me is None or not (me.last_round and ctx.view.merged_rounds):
            return
        learner = ctx.site.learner
        # Without a best model, the swarm would end with one that has forgotten the site. The first vote takes two rounds.
        may_keep_best = ctx.view.merged_rounds < 2 or ctx.summarize().is_best_judged
        score = learner.metrics.get(ctx.manifest.metric.name) if may_keep_best else None
        self._forgetting.record(round_, score, has_ended_loop=learner.capabilities.has_ended_loop)
        has_others = ctx.view.active & ~(1 << me.index)
        if self._forgetting.must_end_training and has_others:
            ctx.record_outcome(peer_action_outcomes.record_end_request, ctx.view, ctx.store)

    async def _check_earlier_spending(self) -> None:
        """Repeat the check of the peer's start, because a restored home learns the latest roster only from others."""
        ctx = self._ctx
        roster = ctx.site.roster.current
        if roster.private_updates and roster is not self._checked_roster:
            learner = ctx.site.learner.capabilities
            await trio.to_thread.run_sync(
                require_earlier_spending_recorded, learner, ctx.manifest, roster, ctx.store.me
            )
            self._checked_roster = roster

    async def _has_data_for(self, base: Digest) -> bool:
        ctx = self._ctx
        # A retry publishes the batches that were already trained, even if no data has arrived since.
        is_under_way = ctx.store.sits_out_until is None and ctx.site.learner.state.unpublished_base == base
        if not ctx.site.weight.is_read_first or is_under_way:
            return True
        return await ctx.site.learner.call(
            lambda learner: ctx.site.weight.has_new_data() or has_finished_training(learner)
        )

    def _sit_out(self) -> None:
        ctx = self._ctx
        if ctx.store.sits_out_until is None and not ctx.store.sit_out_reason:
            _log.info("This member has no new data, so it sits out until its weight is positive")
        ctx.site.learner.state.on_batches_consumed()
        until = ctx.monotonic_time() + max(NEW_DATA_POLL_INTERVAL, ctx.store.pace / 60)
        peer_action_outcomes.record_sitting_out(ctx.store, until)

    async def step_ahead_residual(self) -> Path | None:
        """Return the path of the next update's residual if training should start from a share of it, or else None."""
        ctx = self._ctx
        # An extension loads its models without the residual.
        if ctx.extensions.owns_weights or not MemberTurn(ctx.rule, await ctx.apply_rule()).needs_residual:
            return None
        async with ctx.files.own_update_lock:  # An update that is being published is about to replace the residual.
            pass
        return self._line.state.residual.resolved_path(await self._recent_heads())

    async def _recent_heads(self) -> list[Digest]:
        """Return the accepted global models from which a speculative update may have been trained."""
        view = self._ctx.view
        if not self._line.state.residual.is_speculative:
            return [view.head]
        return [view.head, *await self._ctx.models.ancestors(view.head_round, 2)]

    async def _train_interval(self, base: Digest, round_: int) -> int:
        """Train from the model `base` and return the number of batches, which is 0 if the learner has finished."""
        ctx = self._ctx
        learner = ctx.site.learner

        def choose_batches(_: Learner) -> int:
            experiment_round = ctx.experiment.origin.earlier_rounds + round_
            return ctx.site.local_interval.batches_for_round(experiment_round, ctx.store.report)

        ctx.interval = self._interval.batches = await learner.call(choose_batches)
        trained = await learner.train_in_parts(
            base, lambda trained: self._interval.next_part_size(trained, learner.seconds_per_batch)
        )
        if self._interval.was_cut:
            self._log_cut(round_, trained)
        return trained + await self._few_rows.complete_round(base) if trained else 0

    def _log_cut(self, round_: int, trained: int) -> None:
        """Log that a round's local training was cut short because time ran out."""
        self._cut_count += 1
        batches = self._interval.batches
        _log.log(
            logging.WARNING if self._cut_count in (1, 10, 100, 1000) else logging.INFO,
            "Round %d ran out of time after %d of %d batches. This site's update keeps its aggregation weight, but "
            "has learned less. Rounds affected so far: %d. Training all batches takes about %.1f s on this "
            "machine. Use a faster machine, or agree on a longer timing.grace.",
            self._ctx.training_round(round_),
            trained,
            batches,
            self._cut_count,
            batches * (self._ctx.site.learner.seconds_per_batch or 0),
        )

    async def _write_and_publish(self, base: Digest, round_: int, batches: int, weight: int) -> None:
        """Turn the learner's weights, which are the result of `batches` batches from `base`, into this member's update."""
        ctx = self._ctx
        size_check = UpdateSizeCheck(
            ctx.site.learner,
            ctx.content,
            ctx.manifest.metric,
            self._line.state.guard,
            self._sizes,
            base,
            may_limit=ctx.settings.limit_updates is not False,
            on_oversized=lambda update: ctx.oversized_updates.record(ctx.training_round(round_), update),
        )
        writer = UpdateWriter(
            site=ctx.site,
            content=ctx.content,
            manifest=ctx.manifest,
            unchanged_training=ctx.unchanged_training,
            line=self._line,
            overlap_trainer=self._overlap_trainer,
            size_check=size_check,
            base=base,
            round=round_,
            has_trained=batches > 0,
            schema=await ctx.models.weights_schema(),
            update_schema=await ctx.models.update_schema(),
            turn=MemberTurn(ctx.rule, await ctx.apply_rule()),
            recent_heads=await self._recent_heads(),
            is_speculative=base != ctx.view.head,
            overlaps=self._overlap_trainer.decide_overlap(),
            keeps_weights=await self._line.state.carried.needs_trained_weights(),
        )
        with ScratchFiles(ctx.content.scratch) as scratch:
            with self._discard_if_invalid(base):
                written = await ctx.site.learner.call(lambda _: self._write(writer, scratch))
            if writer.has_trained:  # A finished member's scores keep the weight of its data.
                peer_action_outcomes.record_weight(ctx.store, weight)
            if isinstance(written, HeldUpdate):
                written = await self._release(written, writer, scratch)
            is_limited = writer.size_check.is_limited
            # The learner's own weights are still oversized, so they must not be mixed into the next model.
            ctx.site.learner.state.on_update_written(0 if is_limited else batches)
            ctx.report_step("publish", round_)
            if is_limited:
                weight = writer.turn.weigh_limited_update(weight)
            update = PublishedModelUpdate(base, b"", weight, writer.has_trained)  # The digest is not known yet.
            if isinstance(written, UnpublishedUpdateFile):
                await self._publish(written, update)
            else:
                await trio.to_thread.run_sync(self._line.personal_weights.commit)
                with self._discard_if_invalid(base):
                    await self._masking.hold_draft(written, update)
                ctx.site.learner.state.on_batches_consumed()

    async def _release(self, held: HeldUpdate, writer: UpdateWriter, scratch: ScratchFiles) -> WrittenUpdate:
        """Compare an unusually large update with the other members', and write it, scaled down if necessary."""
        others = await self._sizes.ask()

        def finish(learner: Learner) -> WrittenUpdate:
            try:
                writer.size_check.judge(others, learner, writer.schema, scratch)
                return held.finish()
            finally:
                scratch.remove_if_closed()

        with self._discard_if_invalid(writer.base):
            return await self._ctx.site.learner.call(finish)

    def _write(self, writer: UpdateWriter, scratch: ScratchFiles) -> WrittenUpdate | HeldUpdate:
        """Write the learner's weights, or the unchanged model if the member sits out. This runs in the learner's thread."""
        learner = self._ctx.site.learner
        if writer.has_trained:
            require_spending_within(learner.capabilities, self._ctx.manifest.epsilon)
        if note_update := learner.capabilities.note_update:
            note_update(writer.round)

        def write(weights: Weights) -> WrittenUpdate | HeldUpdate:
            learner.weights_form = detect_weights_form(weights)
            return writer.write(weights, scratch)

        try:
            report = self._few_rows.report
            if self._ctx.store.sit_out_reason and not (report and report.encodes_updates):
                model = self._ctx.content.path(writer.base)
                return writer.write(read_weights(model, names=writer.schema.by_name()), scratch)
            streaming = learner.capabilities.streaming
            written = (
                learner.capabilities.read_weights(write) if streaming is None else writer.write(streaming, scratch)
            )
            if writer.has_trained:  # This comes last, so that weights that have diverged are never kept.
                self._line.personal_weights.stage(learner.capabilities)
            return written
        finally:
            scratch.remove_if_closed()

    @contextlib.contextmanager
    def _discard_if_invalid(self, base: Digest) -> Iterator[None]:
        """Discard the trained weights and explain the error if other members would reject the update."""
        try:
            yield
        except InvalidUpdate as error:
            ctx = self._ctx
            self._sizes.record(base, None)
            ctx.site.learner.state.on_batches_consumed()
            ctx.record_outcome(peer_action_outcomes.record_learner_weights_unusable, ctx.store)
            raise InvalidUpdate(
                f"The locally trained weights cannot be published: {error.args[0]}",
                "Training restarts from the latest global model. If the error recurs, check the data for missing or "
                "infinite values, and restart the training script, possibly with a lower learning rate.",
                chunk=error.chunk,
            ) from error

    async def _publish(self, written: UnpublishedUpdateFile, update: PublishedModelUpdate) -> None:
        """Store a file as this member's update, so that others can fetch it and a restart finds it."""
        ctx = self._ctx

        def store_update() -> Hashed:
            stored = ctx.content.put_unflushed(written.path, written.hashed)  # There is no need to wait for the disk.
            self._line.personal_weights.commit()
            ctx.site.home.journal.set_update(replace(update, digest=stored.digest))
            if written.next_residual is not None:
                self._line.state.residual.commit(written.next_residual, written.speculative_base)
                ctx.site.learner.state.on_residual_share_gone()
            return stored

        async with ctx.files.own_update_lock:
            stored = await trio.to_thread.run_sync(store_update)
            if update.base == ctx.view.head:  # An update from any other base may never be submitted.
                self._announce(Hint(ctx.view.round, stored.digest, stored.leaf_list))
            published = replace(update, digest=stored.digest)
            ctx.record_outcome(peer_action_outcomes.record_update_published, ctx.store, published)
            ctx.site.learner.state.on_batches_consumed()
