"""The conversion of a learner's weights to an update file: plain, encoded by the swarm's codec, or ready for masking.

The part of an update that compression drops is kept as a residual for the next update.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO, TypeAlias

from swarmp2p.common.files import replace_nonatomic
from swarmp2p.common.home import LOCAL_MODEL_FILE, shared_evaluations_folder
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.errors import MalformedModel
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.interface import StoreWithOptionalMethods
from swarmp2p.dataplane.content.unixfs import Hashed
from swarmp2p.ml.merge.chunk_layout import MemoryMappedModelFile, TensorElementReader
from swarmp2p.ml.merge.tensors import InMemoryWeightsReader, Weights
from swarmp2p.ml.unchanged_training import UnchangedTrainingDetector
from swarmp2p.peer.round.apply import DuringMergeTrainer
from swarmp2p.peer.round.line import ModelLine
from swarmp2p.peer.round.update_limit import UpdateSizeCheck
from swarmp2p.peer.round.weight_files import (
    validate_and_hash_file,
    write_validated_anonymous_file,
    write_validated_weights,
)
from swarmp2p.peer.state.model_files import ScratchFiles
from swarmp2p.peer.state.site import Site
from swarmp2p.peer.training.learner_capabilities import SubprocessLearner
from swarmp2p.peer.training.turn import MemberTurn


@dataclass(frozen=True, slots=True)
class UnpublishedUpdateFile:
    """A written update file that has not been published yet."""

    path: Path
    hashed: Hashed | None
    next_residual: Path | None = None
    """The file that replaces the residual once the update is recorded."""
    speculative_base: Digest | None = None
    """The model from which the update was trained, if it is not the head."""


WrittenUpdate: TypeAlias = UnpublishedUpdateFile | IO[bytes]
"""An update's file, or an open file of the weights if they have yet to be masked."""


@dataclass(frozen=True, slots=True)
class HeldUpdate:
    """Saved weights that are unusually large. Call `finish` once they have been compared with the others' updates."""

    finish: Callable[[], WrittenUpdate]


@dataclass(kw_only=True)
class UpdateWriter:
    """A writer of the update that was trained from the model `base`. Its methods run in the learner's thread.

    If writing fails or the peer dies, only the residual is lost.
    """

    site: Site
    content: StoreWithOptionalMethods
    manifest: Manifest
    unchanged_training: UnchangedTrainingDetector
    turn: MemberTurn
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
    _is_reviewed: bool = False

    def write(self, source: Weights | SubprocessLearner, scratch: ScratchFiles) -> WrittenUpdate | HeldUpdate:
        """Review the weights, and write the update unless they have to be compared with the others' first."""
        finish = self._save(source, scratch)
        return HeldUpdate(finish) if self.size_check.is_unusual else finish()

    def _save(self, source: Weights | SubprocessLearner, scratch: ScratchFiles) -> Callable[[], WrittenUpdate]:
        """Review the weights, and return the remaining steps. The weights get a file of their own only if one is needed."""
        wire = self.turn.rule.wire
        max_abs = self.manifest.max_abs
        if wire.masked:
            return partial(self._finish_for_masking, self._save_for_masking(source, scratch))
        if not (wire.plain or isinstance(source, Path | SubprocessLearner) or self.overlaps or self.keeps_weights):
            self._review(weights := InMemoryWeightsReader(source, self.schema, max_abs))
            if not self.size_check.is_unusual:  # Only a file can wait, and be scaled down.
                self.overlap_trainer.set_update_weights(None)
                return partial(self._encode, weights, scratch)
        path = scratch.new_path()
        # If only the encoder reads the file, it needs no hash.
        hashed = write_validated_weights(source, path, self.schema, max_abs, hashed=wire.plain or self.keeps_weights)
        with path.open("rb") as file:
            self._review(MemoryMappedModelFile(self.schema, file))
        finish_plain = partial(self._finish_plain, path, hashed, is_streamed=isinstance(source, SubprocessLearner))
        return finish_plain if wire.plain else lambda: self._encode(finish_plain().path, scratch)

    def _save_for_masking(self, source: Weights | SubprocessLearner, scratch: ScratchFiles) -> IO[bytes]:
        """Write the weights to a file without a name, so that a killed process leaves none of them on the disk."""
        try:
            folder = self.content.scratch().parent
            file = write_validated_anonymous_file(source, folder, self.schema, self.manifest.max_abs)
            scratch.close_later(file)
            self._review(MemoryMappedModelFile(self.schema, file))
            return file
        finally:
            if (proxy := self.site.learner.capabilities.streaming) is not None:
                proxy.delete_weight_files()

    def _finish_for_masking(self, file: IO[bytes]) -> IO[bytes]:
        self.size_check.limit(file, self.schema)
        return file

    def _finish_plain(self, path: Path, hashed: Hashed | None, *, is_streamed: bool) -> UnpublishedUpdateFile:
        if self.size_check.is_limited:
            with path.open("r+b") as file:
                self.size_check.limit(file, self.schema)
            max_abs = self.manifest.max_abs
            hashed = validate_and_hash_file(path, self.schema, max_abs) if self.turn.rule.wire.plain else None
            self.site.learner.state.on_residual_share_gone()
        self.overlap_trainer.set_update_weights(path if self.overlaps and not self.size_check.is_limited else None)
        if self.keeps_weights and hashed is not None and self.has_trained and not self.size_check.is_limited:
            self.line.state.carried.keep_trained_weights(self.base, path, hashed.digest)
        elif self.keeps_weights:
            self.line.state.carried.forget_trained_weights(self.base)
        is_local_model = self.has_trained and not self.is_speculative and is_streamed
        self.site.learner.state.on_weights_saved(as_local_model=is_local_model and self._link_local_model(path))
        return UnpublishedUpdateFile(path, hashed)

    def _encode(self, weights: Path | InMemoryWeightsReader, scratch: ScratchFiles) -> UnpublishedUpdateFile:
        path = scratch.new_path()
        if scratch.closed:  # The call was abandoned, so the residual must stay as it is.
            return UnpublishedUpdateFile(path, None)
        speculative_base = self.base if self.is_speculative else None
        next_residual = scratch.remove_later(self.line.state.residual.new_path())
        self.line.state.residual.resolve_speculation(self.recent_heads)
        residual = self.line.state.residual.check_out(next_residual, speculative_base)

        encode = partial(
            self.turn.encode,
            weights,
            self.content.path(self.base),
            has_trained=self.has_trained,
            has_stepped_ahead=self.site.learner.state.has_stepped_ahead,
        )
        try:
            encode(residual, path, next_residual)
        except MalformedModel:  # A damaged residual must not keep this member from publishing.
            if residual is not None:
                residual.unlink()
            encode(None, path, next_residual)
        if isinstance(weights, Path):
            weights.unlink()
        hashed = validate_and_hash_file(path, self.update_schema, self.manifest.max_abs)
        return UnpublishedUpdateFile(path, hashed, next_residual, speculative_base)

    def _review(self, weights: TensorElementReader) -> None:
        """Measure the update, and warn if training leaves the weights unchanged. Only the first call has an effect."""
        if self._is_reviewed:
            return
        self._is_reviewed = True
        if self.has_trained:
            self.unchanged_training.review(weights, self.round, self.site.learner.capabilities.trained_tensors)
        self.size_check.measure(weights, has_trained=self.has_trained)

    def _link_local_model(self, weights: Path) -> bool:
        """Keep an update's `weights` as the local model for the final evaluation, if there is one, without copying them.

        Returns:
            Whether the file was linked. If not, the learner's weights are saved before the next merged model is loaded.
        """
        if not self.site.disclosure.evaluates_last_update or self.site.learner.capabilities.manages_rounds:
            return False
        folder = shared_evaluations_folder(self.site.home.path, self.manifest.contract)
        link = self.content.scratch()
        try:
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            os.link(weights, link)
            replace_nonatomic(link, folder / LOCAL_MODEL_FILE)
        except OSError:
            link.unlink(missing_ok=True)
            return False
        return True
