"""The conversion of a learner's weights to an update file: plain, encoded by the swarm's codec, or ready for masking.

The part of an update that compression drops is kept as a residual for the next update.
"""

import contextlib
import os
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO

from swarmp2p.common.files import replace_nonatomic
from swarmp2p.common.home import LOCAL_MODEL_FILE, shared_evaluations_folder
from swarmp2p.core.errors import MalformedModel, SwarmError
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.unixfs import Hashed
from swarmp2p.ml.auto_method.advice import suggest_auto
from swarmp2p.ml.merge.apply_rules import mixes_local_weights_into_merged, parse_model_adoption_rule
from swarmp2p.ml.merge.chunk_layout import MemoryMappedModelFile, TensorElementReader
from swarmp2p.ml.merge.step_ahead import STEP_AHEAD_ENCODER
from swarmp2p.ml.merge.tensors import InMemoryWeightsReader, Weights
from swarmp2p.peer.context import Context
from swarmp2p.peer.round.apply import DuringMergeTrainer
from swarmp2p.peer.round.line import ModelLine
from swarmp2p.peer.round.update_limit import UpdateSizeCheck
from swarmp2p.peer.round.weight_files import (
    validate_and_hash_file,
    write_validated_anonymous_file,
    write_validated_weights,
)
from swarmp2p.peer.state.model_files import ScratchFiles
from swarmp2p.peer.training.learner_capabilities import StreamingLearner


@dataclass(frozen=True, slots=True)
class UnpublishedUpdateFile:
    """A written update file that has not been published yet."""

    path: Path
    hashed: Hashed | None
    next_residual: Path | None = None
    """The file that replaces the residual once the update is recorded."""
    speculative_base: Digest | None = None
    """The model from which the update was trained, if it is not the head."""


@dataclass(kw_only=True)
class UpdateWriter:
    """A writer of the update that was trained from the model `base`. Its methods run in the learner's thread.

    If writing fails or the peer dies, only the residual is lost.
    """

    ctx: Context
    line: ModelLine
    overlap_trainer: DuringMergeTrainer
    size_check: UpdateSizeCheck
    base: Digest
    round: int
    has_trained: bool
    schema: ModelFileSchema
    update_schema: ModelFileSchema
    recent_heads: list[Digest]
    is_speculative: bool
    """Whether `base` has yet to become the head."""
    overlaps: bool
    """Whether training continues during the merge, which needs the update's weights in a file."""
    keeps_weights: bool
    """Whether the next round needs the update's weights, even after a restart."""

    def write(self, source: Weights | StreamingLearner, scratch: ScratchFiles) -> UnpublishedUpdateFile | IO[bytes]:
        """Return the update's file, or an open file of the weights if they have yet to be masked."""
        if self.ctx.rule.wire.masked:
            return self._write_for_masking(source, scratch)
        if self.ctx.rule.wire.plain:
            return self._write_plain(source, scratch)
        return self._write_encoded(source, scratch)

    def _write_for_masking(self, source: Weights | StreamingLearner, scratch: ScratchFiles) -> IO[bytes]:
        """Write the weights to a file without a name, so that a killed process leaves none of them on the disk."""
        try:
            folder = self.ctx.content.scratch().parent
            file = write_validated_anonymous_file(source, folder, self.schema, self.ctx.manifest.max_abs)
            scratch.close_later(file)
            self._review_change(MemoryMappedModelFile(self.schema, file))
            self.size_check.limit(file, self.schema)
            return file
        finally:
            if delete_weight_files := self.ctx.site.learner.capabilities.delete_weight_files:
                delete_weight_files()

    def _write_plain(self, source: Weights | StreamingLearner, scratch: ScratchFiles) -> UnpublishedUpdateFile:
        max_abs = self.ctx.manifest.max_abs
        is_published = self.ctx.rule.wire.plain  # Otherwise only the encoder reads the file, so it needs no hash.
        path = scratch.new_path()
        hashed = write_validated_weights(source, path, self.schema, max_abs, hashed=is_published or self.keeps_weights)
        with path.open("r+b") as file:
            self._review_change(MemoryMappedModelFile(self.schema, file))
            self.size_check.limit(file, self.schema)
        if self.size_check.is_limited:  # The file was scaled down in place.
            hashed = validate_and_hash_file(path, self.schema, max_abs) if is_published else None
            self.ctx.site.learner.state.on_residual_share_gone()
        self.overlap_trainer.set_update_weights(path if self.overlaps and not self.size_check.is_limited else None)
        if self.keeps_weights and hashed is not None and self.has_trained and not self.size_check.is_limited:
            self.line.state.carried.keep_trained_weights(self.base, path, hashed.digest)
        elif self.keeps_weights:
            self.line.state.carried.forget_trained_weights(self.base)
        is_local_model = self.has_trained and not self.is_speculative and isinstance(source, StreamingLearner)
        self.ctx.site.learner.state.on_weights_saved(as_local_model=is_local_model and self._link_local_model(path))
        return UnpublishedUpdateFile(path, hashed)

    def _write_encoded(self, source: Weights | StreamingLearner, scratch: ScratchFiles) -> UnpublishedUpdateFile:
        ctx = self.ctx
        weights = self._prepare_for_encoder(source, scratch)
        path = scratch.new_path()
        if scratch.closed:  # The call was abandoned, so the residual must stay as it is.
            return UnpublishedUpdateFile(path, None)
        speculative_base = self.base if self.is_speculative else None
        next_residual = scratch.remove_later(self.line.state.residual.new_path())
        self.line.state.residual.resolve_speculation(self.recent_heads)
        residual = self.line.state.residual.check_out(next_residual, speculative_base)

        encoder = STEP_AHEAD_ENCODER if ctx.site.learner.state.has_stepped_ahead else ctx.rule.wire
        keeps_own_weights = mixes_local_weights_into_merged(parse_model_adoption_rule(ctx.manifest.apply))
        will_encode_again = keeps_own_weights or not self.has_trained
        encode = partial(encoder.encode, weights, ctx.content.path(self.base), again=will_encode_again)
        try:
            encode(residual, path, next_residual)
        except MalformedModel:  # A damaged residual must not keep this member from publishing.
            if residual is not None:
                residual.unlink()
            encode(None, path, next_residual)
        if isinstance(weights, Path):
            weights.unlink()
        hashed = validate_and_hash_file(path, self.update_schema, ctx.manifest.max_abs)
        return UnpublishedUpdateFile(path, hashed, next_residual, speculative_base)

    def _prepare_for_encoder(
        self, source: Weights | StreamingLearner, scratch: ScratchFiles
    ) -> Path | InMemoryWeightsReader:
        """Review the weights and return them. They get a file of their own only if one is needed."""
        if isinstance(source, Path | StreamingLearner) or self.overlaps or self.keeps_weights:
            return self._write_plain(source, scratch).path
        weights = InMemoryWeightsReader(source, self.schema, self.ctx.manifest.max_abs)
        self.overlap_trainer.set_update_weights(None)
        self._review_change(weights)
        self.size_check.review(weights)
        # Only a file can be scaled down.
        return self._write_plain(source, scratch).path if self.size_check.is_limited else weights

    def _review_change(self, weights: TensorElementReader) -> None:
        """Warn if training leaves the weights unchanged, or pulls the members' models apart."""
        if not self.has_trained:
            return
        learner = self.ctx.site.learner
        self.ctx.unchanged_training.review(weights, self.round, learner.capabilities.trained_tensors)
        if learner.capabilities.trains_plain_network and not self.ctx.is_nested and learner.state.loaded_model:
            base, merges = learner.state.loaded_model
            with contextlib.suppress(SwarmError, OSError):  # The model may have been superseded.
                if self.line.state.drift.pulls_apart(weights, self.ctx.content.path(base), merges):
                    suggest_auto("this member")

    def _link_local_model(self, weights: Path) -> bool:
        """Keep an update's `weights` as the local model for the final evaluation, if there is one, without copying them.

        Returns:
            Whether the file was linked. If not, the learner's weights are saved before the next merged model is loaded.
        """
        if not self.ctx.site.disclosure.evaluates_last_update or self.ctx.site.learner.capabilities.manages_rounds:
            return False
        folder = shared_evaluations_folder(self.ctx.site.home.path, self.ctx.manifest.contract)
        link = self.ctx.content.scratch()
        try:
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            os.link(weights, link)
            replace_nonatomic(link, folder / LOCAL_MODEL_FILE)
        except OSError:
            link.unlink(missing_ok=True)
            return False
        return True
