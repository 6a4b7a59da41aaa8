"""The single hint that a member gets if its swarm does not use `auto`, but should.

A member's *drift* is the difference between its trained weights and the next merged model. Noise makes it point elsewhere
in each round, whereas biased data keeps pulling the same way. Only the first rounds count, because equal sites also drift
once they start to memorize their rows.
"""

import logging
import math
from pathlib import Path

import numpy as np

from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.auto_method.momentum import is_plain_averaging
from swarmp2p.ml.merge.apply_rules import MergedModelAdoptionRule
from swarmp2p.ml.merge.chunk_layout import TensorElementReader, read_in_compute_dtype
from swarmp2p.ml.merge.floats import TensorElementArray
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.ml.merge.tensors import memory_map_model_file
from swarmp2p.ml.update_size import SKETCH_ELEMENTS, TensorRole, sample_batches, tensor_roles

_log = logging.getLogger(__name__)

WATCHED_ROUNDS = 4
MIN_COSINE = 0.5
"""The similarity of two successive drifts from which they point the same way."""
MIN_MULTIPLE_OF_PROGRESS = 1.0
"""The length from which a drift matters, relative to the change of the merged model."""


class DriftDetector:
    """A watcher of one member's first updates. Other rules than plain averaging, and sparse updates, look like drift."""

    def __init__(self, rule: Rule, apply_rule: MergedModelAdoptionRule) -> None:
        self._rounds = 0
        self._is_decided = not is_plain_averaging(apply_rule, rule) or rule.wire.waits
        self._previous: tuple[TensorElementArray, TensorElementArray] | None = None
        self._drift: TensorElementArray | None = None

    def pulls_apart(self, weights: TensorElementReader, base: Path, merges: int) -> bool:
        """Return True, at most once, if the member has drifted the same way in each of the swarm's first rounds.

        Args:
            weights: The member's trained weights.
            base: The model from which they were trained.
            merges: The number of merges that have produced `base`.
        """
        if self._is_decided or merges != self._rounds:
            return False
        model = _sample(weights.schema, memory_map_model_file(base))
        is_drifting = True
        if self._previous is not None:
            trained, start = self._previous
            drift = trained - model
            is_drifting = _norm(drift) > MIN_MULTIPLE_OF_PROGRESS * _norm(model - start)
            if self._drift is not None:
                is_drifting &= bool((drift * self._drift).sum() > MIN_COSINE * _norm(drift) * _norm(self._drift))
            self._drift = drift
        self._previous = _sample(weights.schema, weights), model
        self._rounds += 1
        self._is_decided = not is_drifting or merges == WATCHED_ROUNDS
        if self._is_decided:
            self._previous = self._drift = None
        return self._is_decided and is_drifting


def suggest_auto(subject: str) -> None:
    _log.warning(
        "The training at %s keeps pulling away from the others, as it does when the sites' data differ. Plain averaging "
        'can lose much accuracy then. For the next swarm, pass method="auto" to every learner or callback. See '
        "docs/guides/training/non-iid-data.md.",
        subject,
    )


def _sample(schema: ModelFileSchema, weights: TensorElementReader) -> TensorElementArray:
    roles = tensor_roles(schema)
    parts = [part for part in sample_batches(schema) if roles.get(part.tensor.name) is TensorRole.TRAINED]
    stride = sum(part.count for part in parts) // SKETCH_ELEMENTS | 1
    return np.concatenate(
        [[0.0], *(read_in_compute_dtype(part, weights)[::stride].astype(np.float64) for part in parts)]
    )


def _norm(values: TensorElementArray) -> float:
    return math.sqrt(np.square(values).sum())
