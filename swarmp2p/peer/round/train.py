"""Training and publishing of this member's update (docs/reference/protocol.md, sections 4 and 5).

The part of an update that compression drops is kept as a residual for the next update.
"""

import contextlib
import logging
import os
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import IO

import trio

from swarmp2p.common.files import replace_nonatomic, translate_disk_full_errors
from swarmp2p.common.home import LOCAL_MODEL_FILE, shared_evaluations_folder
from swarmp2p.control.terms.roster import Roster
from swarmp2p.core import peer_action_outcomes
from swarmp2p.core.actions import Train
from swarmp2p.core.errors import InvalidUpdate, MalformedModel, SwarmError
from swarmp2p.core.local_state import PublishedModelUpdate
from swarmp2p.core.messages import Hint
from swarmp2p.core.pacing import (
    batches_until_next_deadline_check,
    deadline_for_submitting_update,
    straggler_grace,
)
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.core.types import CHUNK_SIZE, Digest
from swarmp2p.dataplane.content.unixfs import CHUNKS_PER_HASH_BATCH, HASH_SIZE, Hashed, each_chunk, leaf_hashes, root
from swarmp2p.ml.auto_method.advice import suggest_auto
from swarmp2p.ml.merge.apply_rules import mixes_local_weights_into_merged, parse_model_adoption_rule
from swarmp2p.ml.merge.chunk_layout import MemoryMappedModelFile, TensorElementReader
from swarmp2p.ml.merge.step_ahead import STEP_AHEAD_ENCODER, uses_step_ahead
from swarmp2p.ml.merge.tensors import (
    InMemoryWeightsReader,
    Weights,
    write_to_anonymous_file,
    write_weights,
    write_weights_with_chunk_callback,
)
from swarmp2p.ml.merge.validate import validate_model_update_chunk
from swarmp2p.peer.context import Context
from swarmp2p.peer.learner import Learner, has_finished_training
from swarmp2p.peer.round.apply import DuringMergeTrainer
from swarmp2p.peer.round.line import ModelLine
from swarmp2p.peer.round.masking import SecureAggregationMasker
from swarmp2p.peer.round.update_limit import UpdateSizeCheck
from swarmp2p.peer.state.model_files import ScratchFiles, detect_weights_form
from swarmp2p.peer.state.peer_state import PeerState
from swarmp2p.peer.training.earlier_spending import require_earlier_spending_recorded
from swarmp2p.peer.training.learner_capabilities import StreamingLearner

_log = logging.getLogger(__name__)

NEW_DATA_POLL_INTERVAL = 1.0
"""Seconds between reads of the weight of a member that sits out, or a sixtieth of the swarm's pace if that is longer."""
LONG_TRAINING_INTERVAL_SECONDS = 10.0
"""The declared interval duration from which the first interval starts with a single timed batch.

With intervals this long, it would be too costly to discover only afterward that this member is many times slower.
"""


class TrainingIntervalPlanner:
    """A planner that splits a member's training interval (its local batches between two merges) into parts, and cuts it
    short if time runs out.

    Args:
        peer: The peer's state.
        batches: The number of batches in the current interval.
        declared_seconds: The time that the slowest expected member takes for one interval.
    """

    def __init__(self, peer: PeerState, batches: int, declared_seconds: float) -> None:
        self._peer = peer
        self.batches = batches
        self._declared_seconds = declared_seconds
        self.was_cut = False
        """Whether the latest call of `next_part_size` ended the interval because time ran out."""

    def next_part_size(self, trained: int, seconds_per_batch: float | None) -> int:
        """Return the number of batches to train next, or 0 if this round's local training is over.

        Args:
            trained: The number of batches trained so far.
            seconds_per_batch: The most recent time per batch, if it is known.
        """
        peer, remaining = self._peer, self.batches - trained
        self.was_cut = False
        if remaining <= 0:
            return 0
        if seconds_per_batch is None:
            return remaining if self._declared_seconds < LONG_TRAINING_INTERVAL_SECONDS else 1
        now = peer.monotonic_time()
        deadline = deadline_for_submitting_update(peer.view, peer.store, peer.config, self._declared_seconds, now)
        count = batches_until_next_deadline_check(
            remaining, trained, seconds_per_batch, deadline, straggler_grace(peer.store, peer.config), now
        )
        self.was_cut = not count
        return count


def write_validated_weights(
    source: Weights | StreamingLearner, destination: Path, schema: ModelFileSchema, max_abs: float, *, hashed: bool
) -> Hashed | None:
    """Write weights to a file, and validate each chunk along the way.

    Args:
        source: The learner's weights, as a mapping or a file, or a learner that writes them itself.
        destination: The file to write.
        schema: The expected tensor names, shapes and dtypes.
        max_abs: The largest allowed absolute value.
        hashed: Whether to hash the file, which is needed if other members fetch it.

    Returns:
        The file's digest and leaf list (its chunk hashes), or None if `hashed` is false.

    Raises:
        InvalidUpdate: If other members would reject the weights.
    """
    validator = _ChunkValidator(schema, max_abs, hashed=hashed)
    if isinstance(source, Path):
        write_weights(source, destination, schema)
        validator.check_file(destination)
    elif isinstance(source, StreamingLearner):
        with translate_disk_full_errors(destination.parent), open(destination, "wb", opener=_open_private) as file:
            source.write_weights_into(file, schema, validator.check_chunks)
    else:
        write_weights_with_chunk_callback(
            source, destination, schema, validator.check_chunks, chunks_per_call=CHUNKS_PER_HASH_BATCH
        )
    return validator.hashed() if hashed else None


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _write_validated_anonymous_file(
    source: Weights | StreamingLearner, folder: Path, schema: ModelFileSchema, max_abs: float
) -> IO[bytes]:
    """Write and validate weights like `write_validated_weights`, but return them as an open file that has no name."""
    check = _ChunkValidator(schema, max_abs, hashed=False).check_chunks
    if not isinstance(source, StreamingLearner):
        return write_to_anonymous_file(source, folder, schema, check, CHUNKS_PER_HASH_BATCH)
    with translate_disk_full_errors(folder), contextlib.ExitStack() as on_failure:
        file = on_failure.enter_context(tempfile.TemporaryFile(dir=folder))
        source.write_weights_into(file, schema, check)
        file.seek(0)
        on_failure.pop_all()
    return file


def _validate_and_hash_file(path: Path, schema: ModelFileSchema, max_abs: float) -> Hashed:
    validator = _ChunkValidator(schema, max_abs)
    validator.check_file(path)
    return validator.hashed()


class _ChunkValidator:
    """A validator that checks a file's chunks in order and optionally hashes them. It raises `InvalidUpdate`."""

    def __init__(self, schema: ModelFileSchema, max_abs: float, *, hashed: bool = True) -> None:
        self._schema, self._max_abs, self._should_hash = schema, max_abs, hashed
        self._leaves = bytearray()

    def check_chunks(self, first: int, data: memoryview) -> None:
        for index, chunk in each_chunk(first, data):
            validate_model_update_chunk(self._schema, index, chunk, self._max_abs)
        if self._should_hash:
            self._leaves[first * HASH_SIZE :] = leaf_hashes(data)  # A restarted learner begins again at chunk 0.

    def check_file(self, path: Path) -> None:
        buffer = memoryview(bytearray(min(CHUNKS_PER_HASH_BATCH * CHUNK_SIZE, self._schema.size)))
        with path.open("rb") as file:
            for first in range(0, self._schema.chunks, CHUNKS_PER_HASH_BATCH):
                self.check_chunks(first, buffer[: file.readinto(buffer)])

    def hashed(self) -> Hashed:
        leaf_list = bytes(self._leaves)
        return Hashed(root(leaf_list, self._schema.size).digest, self._schema.size, leaf_list)


@dataclass(frozen=True, slots=True)
class _UnpublishedUpdateFile:
    """A written update file that has not been published yet."""

    path: Path
    hashed: Hashed | None
    next_residual: Path | None = None
    """The file that replaces the residual once the update is recorded."""
    speculative_base: Digest | None = None
    """The model from which the update was trained, if it is not the head."""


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
        announce: Callable[[Hint], None],
    ) -> None:
        self._ctx = context
        self._masking = masking
        self._overlap_trainer = overlap_trainer
        self._announce = announce
        self._interval = TrainingIntervalPlanner(context, context.interval, context.manifest.interval_seconds)
        self._line = line
        self._keeps_own = mixes_local_weights_into_merged(parse_model_adoption_rule(context.manifest.apply))
        self._cut_count = 0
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
            self._sit_out()
            return
        if ctx.store.sits_out_until is not None:
            ctx.store.sits_out_until = None
            ctx.notify_change()
        ctx.report_step("train", round_)
        trained = await self._train_interval(action.base, round_)
        if trained:
            await self._line.state.carried.add_server_momentum(action.base)
        size_check = UpdateSizeCheck(ctx, self._line.state.guard, action.base, round_)
        write = await self._make_update_writer(action.base, round_, size_check, trained=trained > 0)
        with ScratchFiles(ctx.content.scratch) as scratch:
            max_weight = self._max_weight()

            def write_own(weights: Weights) -> _UnpublishedUpdateFile | IO[bytes]:
                ctx.site.learner.weights_form = detect_weights_form(weights)
                return write(weights, scratch)

            def write_in_thread(learner: Learner) -> tuple[_UnpublishedUpdateFile | IO[bytes] | None, int]:
                # A finished learner passes the model on, so that the members can agree to stop.
                if not (weight := ctx.site.weight.next_weight(max_weight, has_trained=trained > 0) or int(not trained)):
                    return None, ctx.store.weight
                if note_update := ctx.site.learner.capabilities.note_update:
                    note_update(round_)
                try:
                    if (streaming := ctx.site.learner.capabilities.streaming) is not None:
                        return write(streaming, scratch), weight
                    return ctx.site.learner.capabilities.read_weights(write_own), weight
                finally:
                    scratch.remove_if_closed()

            with self._discard_if_invalid():
                written, ctx.store.weight = await ctx.site.learner.call(write_in_thread)
            if written is None:
                self._sit_out()
                return
            # The learner's own weights are still oversized, so they must not be mixed into the next model.
            ctx.site.learner.state.on_update_written(0 if size_check.is_limited else trained)
            ctx.report_step("publish", round_)
            weight = ctx.store.weight
            if size_check.is_limited and not ctx.rule.wire.masked:  # In a masked sum, it helps to hide the others.
                weight = 1
            await self._publish(written, PublishedModelUpdate(action.base, b"", weight, trained > 0))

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
        is_under_way = ctx.store.sits_out_until is None and ctx.site.learner.state.unpublished_base == base
        if not ctx.site.weight.is_read_first or is_under_way:
            return True
        return await ctx.site.learner.call(
            lambda learner: ctx.site.weight.has_new_data() or has_finished_training(learner)
        )

    def _sit_out(self) -> None:
        ctx = self._ctx
        if ctx.store.sits_out_until is None:
            _log.info("This member has no new data, so it sits out until its weight is positive")
        ctx.site.learner.state.on_batches_consumed()
        ctx.store.sits_out_until = ctx.monotonic_time() + max(NEW_DATA_POLL_INTERVAL, ctx.store.pace / 60)

    async def step_ahead_residual(self) -> Path | None:
        """Return the path of the next update's residual if training should start from a share of it, or else None."""
        ctx = self._ctx
        # The members of a nested swarm load the outer model themselves, without their speaker's residual.
        if ctx.is_nested or not uses_step_ahead(ctx.rule, await ctx.apply_rule()):
            return None
        async with ctx.files.own_update_lock:  # An update that is being published is about to replace the residual.
            pass
        return self._line.state.residual.resolved_path(await self._recent_heads())

    async def _recent_heads(self) -> list[Digest]:
        """Return the accepted global models from which a speculative update may have been trained."""
        view, models = self._ctx.view, self._ctx.models
        return [
            view.head,
            *(await models.ancestors(view.head_round, 2) if self._line.state.residual.is_speculative else ()),
        ]

    def _max_weight(self) -> int:
        """Return the largest aggregation weight that this member may declare for its model update."""
        me = self._ctx.view.member(self._ctx.store.me)
        return self._ctx.store.weight if me is None else me.max_weight

    async def _train_interval(self, base: Digest, round_: int) -> int:
        """Train from the model `base` and return the number of batches, which is 0 if the learner has finished."""
        ctx, learner, interval = self._ctx, self._ctx.site.learner, self._interval
        ctx.interval = interval.batches = await learner.call(
            lambda _: ctx.site.local_interval.batches_for_round(
                ctx.experiment.origin.earlier_rounds + round_, ctx.store.report
            )
        )
        trained = await learner.train_in_parts(
            base, lambda trained: interval.next_part_size(trained, learner.seconds_per_batch)
        )
        if interval.was_cut:
            self._log_cut(round_, trained)
        return trained

    def _log_cut(self, round_: int, trained: int) -> None:
        """Log that a round's local training was cut short because time ran out. The 1st, 10th, 100th and 1,000th time
        are warnings.
        """
        self._cut_count += 1
        batches = self._interval.batches
        _log.log(
            logging.WARNING if self._cut_count in (1, 10, 100, 1000) else logging.INFO,
            "Round %d ran out of time after %d of %d batches. This site's update keeps its aggregation weight, but "
            "has learned less. Rounds affected so far: %d. Training all batches takes about %.1f s on this "
            "machine. Use a faster machine, or agree on a longer timing.grace.",
            round_,
            trained,
            batches,
            self._cut_count,
            batches * (self._ctx.site.learner.seconds_per_batch or 0),
        )

    @contextlib.contextmanager
    def _discard_if_invalid(self) -> Iterator[None]:
        """Discard the trained weights and explain the error if other members would reject the update."""
        try:
            yield
        except InvalidUpdate as error:
            ctx = self._ctx
            ctx.site.learner.state.on_batches_consumed()
            ctx.record_outcome(peer_action_outcomes.record_learner_weights_unusable, ctx.store)
            raise InvalidUpdate(
                f"The locally trained weights cannot be published: {error.args[0]}",
                "Training restarts from the latest global model. If the error recurs, the optimizer state is "
                "corrupted: restart the training script, possibly with a lower learning rate.",
                chunk=error.chunk,
            ) from error

    async def _make_update_writer(
        self, base: Digest, round_: int, size_check: UpdateSizeCheck, *, trained: bool
    ) -> Callable[[Weights | StreamingLearner, ScratchFiles], _UnpublishedUpdateFile | IO[bytes]]:
        """Return a function that writes weights trained from `base` to an update file, in the learner's thread.

        If the codec encodes the weights, they get no file of their own unless one is needed. If writing fails or the
        peer dies, only the compression error that is carried over between updates (the residual) is lost.
        """
        ctx, codec, max_abs = self._ctx, self._ctx.rule.wire, self._ctx.manifest.max_abs
        schema, update_schema = await ctx.models.weights_schema(), await ctx.models.update_schema()
        heads = await self._recent_heads()
        speculative_base, overlaps = None if base == ctx.view.head else base, self._overlap_trainer.decide_overlap()

        def review_change(weights: TensorElementReader) -> None:
            if trained:
                ctx.unchanged_training.review(weights, round_, ctx.site.learner.capabilities.trained_tensors)
                self._watch_drift(weights)

        def write_plain(learner_weights: Weights | StreamingLearner, scratch: ScratchFiles) -> _UnpublishedUpdateFile:
            weights = scratch.new_path()
            hashed = write_validated_weights(learner_weights, weights, schema, max_abs, hashed=codec.plain)
            with weights.open("r+b") as file:
                review_change(MemoryMappedModelFile(schema, file))
                size_check.limit(file, schema)
            if size_check.is_limited:
                hashed = _validate_and_hash_file(weights, schema, max_abs) if codec.plain else None
                ctx.site.learner.state.on_residual_share_gone()
            self._overlap_trainer.set_update_weights(weights if overlaps and not size_check.is_limited else None)
            is_local_model = trained and speculative_base is None and isinstance(learner_weights, StreamingLearner)
            ctx.site.learner.state.on_weights_saved(as_local_model=is_local_model and self._link_local_model(weights))
            return _UnpublishedUpdateFile(weights, hashed)

        def write_for_masking(learner_weights: Weights | StreamingLearner, scratch: ScratchFiles) -> IO[bytes]:
            """Unmasked weights get no file name, so that a killed process leaves none of them on the disk."""
            try:
                folder = ctx.content.scratch().parent
                file = scratch.close_later(_write_validated_anonymous_file(learner_weights, folder, schema, max_abs))
                review_change(MemoryMappedModelFile(schema, file))
                size_check.limit(file, schema)
                return file
            finally:
                if delete := ctx.site.learner.capabilities.delete_weight_files:
                    delete()

        def write_encoded(learner_weights: Weights | StreamingLearner, scratch: ScratchFiles) -> _UnpublishedUpdateFile:
            weights: Path | InMemoryWeightsReader
            if isinstance(learner_weights, Path | StreamingLearner) or overlaps:
                weights = write_plain(learner_weights, scratch).path
            else:
                weights = InMemoryWeightsReader(learner_weights, schema, max_abs)
                self._overlap_trainer.set_update_weights(None)
                review_change(weights)
                size_check.review(weights)
                if size_check.is_limited:
                    weights = write_plain(learner_weights, scratch).path
            if scratch.closed:  # The call was abandoned, so the residual must stay as it is.
                return _UnpublishedUpdateFile(scratch.new_path(), None)
            update, next_residual = scratch.new_path(), scratch.remove_later(self._line.state.residual.new_path())
            self._line.state.residual.resolve_speculation(heads)
            residual = self._line.state.residual.check_out(next_residual, speculative_base)
            encoder = STEP_AHEAD_ENCODER if ctx.site.learner.state.has_stepped_ahead else codec
            encode = partial(encoder.encode, weights, ctx.content.path(base), again=self._keeps_own or not trained)
            try:
                encode(residual, update, next_residual)
            except MalformedModel:
                if residual is not None:
                    residual.unlink()
                encode(None, update, next_residual)
            if isinstance(weights, Path):
                weights.unlink()
            hashed = _validate_and_hash_file(update, update_schema, max_abs)
            return _UnpublishedUpdateFile(update, hashed, next_residual, speculative_base)

        return write_for_masking if codec.masked else write_plain if codec.plain else write_encoded

    def _watch_drift(self, weights: TensorElementReader) -> None:
        ctx = self._ctx
        if (
            ctx.site.learner.capabilities.trains_plain_network
            and not ctx.is_nested
            and ctx.site.learner.state.loaded_model
        ):
            base, merges = ctx.site.learner.state.loaded_model
            with contextlib.suppress(SwarmError, OSError):  # The model may have been superseded.
                if self._line.state.drift.pulls_apart(weights, ctx.content.path(base), merges):
                    suggest_auto("this member")

    def _link_local_model(self, weights: Path) -> bool:
        """Keep an update's `weights` as the local model for the final evaluation, if there is one, without copying them.

        Returns:
            Whether the file was linked. If not, the learner's weights are saved before the next merged model is loaded.
        """
        if not self._ctx.site.disclosure.evaluates_last_update or self._ctx.site.learner.capabilities.manages_rounds:
            return False
        folder, link = (
            shared_evaluations_folder(self._ctx.site.home.path, self._ctx.manifest.contract),
            self._ctx.content.scratch(),
        )
        try:
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            os.link(weights, link)
            replace_nonatomic(link, folder / LOCAL_MODEL_FILE)
        except OSError:
            link.unlink(missing_ok=True)
            return False
        return True

    async def _publish(self, written: _UnpublishedUpdateFile | IO[bytes], update: PublishedModelUpdate) -> None:
        """Store a file as this member's update, so that others can fetch it and a restart finds it.

        `update` does not have its digest yet.
        """
        ctx = self._ctx
        if not isinstance(written, _UnpublishedUpdateFile):
            await self._masking.hold_draft(written, update)
            ctx.site.learner.state.on_batches_consumed()
            return

        def store_update() -> Hashed:
            stored = ctx.content.put_unflushed(written.path, written.hashed)  # There is no need to wait for the disk.
            ctx.site.home.journal.set_update(replace(update, digest=stored.digest))
            if written.next_residual is not None:
                self._line.state.residual.commit(written.next_residual, written.speculative_base)
                ctx.site.learner.state.on_residual_share_gone()
            return stored

        async with ctx.files.own_update_lock:
            stored = await trio.to_thread.run_sync(store_update)
            if update.base == ctx.view.head:  # An update from any other base may never be submitted.
                self._announce(Hint(ctx.view.round, stored.digest, stored.leaf_list))
            ctx.record_outcome(
                peer_action_outcomes.record_update_published, ctx.store, replace(update, digest=stored.digest)
            )
            ctx.site.learner.state.on_batches_consumed()
