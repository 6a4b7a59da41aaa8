"""The check of this member's own update, before it is encoded or masked (docs/concepts/aggregation.md, "Oversized
updates").
"""

import logging
from collections.abc import Callable
from typing import IO

from swarmp2p.control.terms.manifest import Metric
from swarmp2p.core.best_model import score_gain
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.interface import StoreWithOptionalMethods
from swarmp2p.ml.merge.chunk_layout import MemoryMappedModelFile, TensorElementReader
from swarmp2p.ml.merge.tensors import memory_map_model_file
from swarmp2p.ml.update_guard import MeasuredUpdate, OversizedUpdate, UpdateGuard, UpdateMagnitude
from swarmp2p.ml.update_size import measure_update, scale_update
from swarmp2p.peer.learner import Learner, LearnerThread, parse_metrics
from swarmp2p.peer.notices.size_exchange import OtherUpdates, SizeExchange
from swarmp2p.peer.state.model_files import ScratchFiles, load_into_learner, save_learner_weights

_log = logging.getLogger(__name__)


class UpdateSizeCheck:
    """The check of one update, which is trained from the model `base`.

    Call `measure` first. If the update `is_unusual`, ask the other members, and call `judge` and then `limit`.
    """

    def __init__(
        self,
        learner: LearnerThread,
        content: StoreWithOptionalMethods,
        metric: Metric,
        guard: UpdateGuard,
        sizes: SizeExchange,
        base: Digest,
        *,
        may_limit: bool,
        on_oversized: Callable[[OversizedUpdate], None],
    ) -> None:
        self._learner = learner
        self._content = content
        self._metric = metric
        self._may_limit = may_limit
        self._on_oversized = on_oversized
        self._guard = guard
        self._sizes = sizes
        self._base = base
        self._update: MeasuredUpdate = {}
        self._oversized: OversizedUpdate | None = None
        self.is_unusual = False

    @property
    def is_limited(self) -> bool:
        """Whether the update was found to need scaling down."""
        return self._oversized is not None

    def measure(self, weights: TensorElementReader, *, has_trained: bool) -> None:
        """Measure the update. This call blocks."""
        if not (has_trained and self._learner.capabilities.should_change_weights):
            self._sizes.record(self._base, None)
            return
        try:
            base = self._open_base()
        except (SwarmError, OSError) as error:  # The model has been superseded, or is being fetched again.
            _log.debug("Cannot measure the update: %s", error)
            return
        self._update = measure_update(weights, base)
        self._sizes.record(self._base, UpdateMagnitude.of(self._update))
        if self._may_limit:
            self.is_unusual = self._guard.is_unusual(self._update)
            if not self.is_unusual:
                self._guard.judge(self._update)

    def judge(self, others: OtherUpdates, learner: Learner, schema: ModelFileSchema, scratch: ScratchFiles) -> None:
        """Decide whether an unusual update is oversized. Call this in the learner's thread."""
        self._oversized = self._guard.judge(
            self._update,
            others.magnitudes,
            is_alone=others.is_alone,
            has_improved=lambda: self._has_improved(learner, schema, scratch),
        )
        if self._oversized is not None:
            self._on_oversized(self._oversized)

    def _has_improved(self, learner: Learner, schema: ModelFileSchema, scratch: ScratchFiles) -> bool:
        """Return whether the learner's trained weights validate better than their base. It keeps those weights."""
        thread = self._learner
        metric = self._metric

        def score() -> float | None:
            return parse_metrics(learner.evaluate(), metric.name, thread.warn).get(metric.name)

        if thread.capabilities.has_stateful_evaluation:
            return False
        save_learner_weights(learner, trained := scratch.new_path(), schema)  # Scoring may change them.
        try:
            if (trained_score := score()) is None:
                return False
            load_into_learner(thread, learner, self._content.path(self._base), schema, scratch)
            base_score = score()
        finally:
            load_into_learner(thread, learner, trained, schema, scratch)
        return base_score is not None and score_gain(trained_score, base_score, maximize=metric.maximize) > 0

    def limit(self, file: IO[bytes], schema: ModelFileSchema) -> None:
        """Scale down the weights in the open, flushed `file` if they are oversized. Call this in the learner's thread."""
        if self._oversized is None:
            return
        scale_update(file, schema, self._open_base(), self._oversized.scale)
        # An optimizer's momentum would repeat the step in the next rounds, until it is just small enough to pass.
        if reset := self._learner.capabilities.reset_training_state:
            reset()

    def _open_base(self) -> MemoryMappedModelFile:
        return memory_map_model_file(self._content.path(self._base))
