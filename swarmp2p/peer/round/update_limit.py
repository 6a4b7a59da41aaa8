"""The check of this member's own update, before it is encoded or masked (docs/concepts/aggregation.md, "Oversized
updates").
"""

import logging
from typing import IO

from swarmp2p.core.config import UNLIMITED_ROUNDS, PeerSettings
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.core.types import Digest
from swarmp2p.ml.merge.chunk_layout import MemoryMappedModelFile, TensorElementReader
from swarmp2p.ml.merge.tensors import memory_map_model_file
from swarmp2p.ml.oversized_updates import THIS_MEMBER
from swarmp2p.ml.update_guard import UpdateGuard
from swarmp2p.ml.update_size import scale_update
from swarmp2p.peer.context import Context

_log = logging.getLogger(__name__)


def create_update_guard(ctx: Context) -> UpdateGuard:
    """Return the guard for a peer's updates, which limits them if its settings and its swarm call for that."""
    return UpdateGuard(limits=should_limit_updates(ctx.settings, ctx.config.max_rounds), rule=ctx.rule)


def should_limit_updates(settings: PeerSettings, max_rounds: int) -> bool:
    """Return whether a member scales down its oversized updates in a swarm that was founded with `max_rounds`."""
    return max_rounds == UNLIMITED_ROUNDS if settings.limit_updates is None else settings.limit_updates


class UpdateSizeCheck:
    """The check of one update, which is trained from the model `base` for the round `round_`. All methods block."""

    def __init__(self, context: Context, guard: UpdateGuard, base: Digest, round_: int) -> None:
        self._ctx = context
        self._guard = guard
        self._base = base
        self._round = round_
        self._base_round = context.view.head_round if base == context.view.head else round_ - 1
        self._is_reviewed = False
        self._scale: float | None = None

    @property
    def is_limited(self) -> bool:
        """Whether the update was found to need scaling down."""
        return self._scale is not None

    def review(self, weights: TensorElementReader) -> None:
        """Measure the update, and log it if it is oversized. Only the first call has an effect."""
        ctx = self._ctx
        # In a nested swarm, members start from the outer model, and a speaker passes on many members' training.
        if self._is_reviewed or ctx.is_nested or ctx.site.learner.capabilities.shares_statistics:
            return
        self._is_reviewed = True
        try:
            base = self._open_base()
        except (SwarmError, OSError) as error:  # The model has been superseded, or is being fetched again.
            _log.debug("Cannot measure the update for round %d: %s", self._round, error)
            return
        earlier_merges = ctx.experiment.earlier.merges
        is_untrained = self._base == ctx.config.genesis and not earlier_merges
        oversized = self._guard.review(
            weights, base, is_initial_model=is_untrained, base_round=earlier_merges + self._base_round
        )
        if oversized is not None:
            self._scale = oversized.scale
            ctx.oversized_updates.record(self._round, THIS_MEMBER, oversized)

    def limit(self, file: IO[bytes], schema: ModelFileSchema) -> None:
        """Review the validated weights in the open, flushed `file`, and scale them down in place if necessary."""
        self.review(MemoryMappedModelFile(schema, file))
        if self._scale is not None:
            scale_update(file, schema, self._open_base(), self._scale)

    def _open_base(self) -> MemoryMappedModelFile:
        return memory_map_model_file(self._ctx.content.path(self._base))
