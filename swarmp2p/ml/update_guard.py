"""The rule that decides whether an update is oversized, and how far to scale it down (docs/concepts/aggregation.md,
"Oversized updates").

It protects a swarm from faults such as a failed sensor read, and not from a dishonest member.
"""

import math
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median_low

import numpy as np

from swarmp2p.ml.merge.chunk_layout import TensorElementReader, iter_tensor_element_batches
from swarmp2p.ml.merge.floats import TensorElementArray
from swarmp2p.ml.update_size import TensorRole, UpdateNorms, measure_update, sample_batches, sketch_weights

MAX_MULTIPLE_OF_USUAL_UPDATE = 10.0
MAX_MULTIPLE_OF_MODEL = {TensorRole.TRAINED: 2.0, TensorRole.RUNNING_STATISTICS: 20.0}
"""The multiple of the model's norm up to which an update is ordinary, however small the earlier ones were.

Twice the norm reverses every weight, so a converged model can follow any drift that keeps its scale. The model also
gives a scale to a member that has just started. One member's variances can be many times the swarm's.
"""
MAX_NORM_WITHOUT_HISTORY = 10.0
"""The norm up to which an update is ordinary while little is known, because a new model may consist of zeros."""
MIN_HISTORY_LENGTH = 3
MAX_HISTORY_LENGTH = 15
"""The number of recent ordinary updates whose median is the usual norm."""
INITIAL_SHARE_OF_LIMIT = 0.01
"""The norm to which an oversized update is scaled, relative to the limit. Its direction is probably harmful too."""
SHARE_GROWTH_FACTOR = 4.0
"""The factor by which that norm grows in each round in which the other members have taken the same step."""
MAX_RELATIVE_DISAGREEMENT = 0.3
"""The distance between the merged step and a member's own, relative to the latter, up to which they are the same."""
MIN_AGREEMENT_AT_START = 0.5
"""The part of its own step that the merged step must make while all of a member's updates have been oversized.

If the initial model is far too small for the data, members with different data share a direction, but not the same step.
"""


@dataclass(frozen=True, slots=True)
class OversizedUpdate:
    """An update's norm, the limit that it exceeds, and the factor by which to scale it, if any."""

    norm: float
    limit: float
    scale: float | None = None


def _find_excess(
    norms: Mapping[TensorRole, UpdateNorms], references: Mapping[TensorRole, Sequence[float]], *, has_history: bool
) -> OversizedUpdate | None:
    """Return the norm that exceeds its limit the most, if any does. `references` holds the norms of other updates."""
    found = []
    for role, own in norms.items():
        limit = max(
            MAX_MULTIPLE_OF_USUAL_UPDATE * median_low(references[role] or [0.0]),
            MAX_MULTIPLE_OF_MODEL[role] * own.model,
        )
        if not has_history or not limit:
            limit = max(limit, MAX_NORM_WITHOUT_HISTORY)
        if own.change > limit:
            found.append(OversizedUpdate(own.change, limit))
    return max(found, key=lambda excess: excess.norm / excess.limit, default=None)


def find_oversized_updates(updates: Sequence[Mapping[TensorRole, UpdateNorms]]) -> dict[int, OversizedUpdate]:
    """Compare the same elements of one round's updates with each other, and return the oversized ones by position."""
    found = {}
    for position, norms in enumerate(updates):
        others = [*updates[:position], *updates[position + 1 :]]
        references = {role: [other[role].change for other in others] for role in norms}
        if others and (excess := _find_excess(norms, references, has_history=False)):
            found[position] = excess
    return found


@dataclass(frozen=True, slots=True)
class _ScaledStep:
    """Sketches of a base model and of a scaled update to it, and that update's norm relative to its limit."""

    base: TensorElementArray
    step: TensorElementArray
    share: float

    def has_led_to(self, model: TensorElementArray, *, is_at_start: bool) -> bool:
        """Return whether the other members have taken this step too, judging by the next merged `model`."""
        merged_step = model - self.base
        length = math.hypot(*self.step)
        if math.hypot(*(merged_step - self.step)) < MAX_RELATIVE_DISAGREEMENT * length:
            return True
        # A longer merged step means that some member's update was ordinary, so that the model suits the data.
        if not is_at_start or math.hypot(*merged_step) > (1 + MAX_RELATIVE_DISAGREEMENT) * length:
            return False
        return math.fsum(merged_step * self.step) > MIN_AGREEMENT_AT_START * length**2


class UpdateGuard:
    """The judge of one member's updates, which compares each with the earlier ones and with the model.

    Oversized updates never count as usual, however long a fault lasts. If the data of all members really has another
    scale, all of them take the same scaled step, and these steps grow until the model has caught up.

    Args:
        limits: Whether the caller scales oversized updates down. Otherwise, it only reports them, and a sample of a
            large model is measured.
    """

    def __init__(self, *, limits: bool) -> None:
        self._limits = limits
        self._history: dict[TensorRole, deque[float]] = defaultdict(lambda: deque(maxlen=MAX_HISTORY_LENGTH))
        self._last_scaled: _ScaledStep | None = None
        self._is_at_start = False
        """Whether every update since the one from the initial model has been oversized."""

    def review(
        self, weights: TensorElementReader, base: TensorElementReader, *, is_initial_model: bool
    ) -> OversizedUpdate | None:
        """Return how the update from the model `base` to `weights` is oversized, or None if it is ordinary.

        Args:
            weights: The trained weights.
            base: The model from which they were trained.
            is_initial_model: Whether `base` is the swarm's initial model, which says little about the data's scale.
        """
        schema = weights.schema
        parts = iter_tensor_element_batches(schema) if self._limits else sample_batches(schema)
        norms = measure_update(schema, parts, weights.read, base.read)
        if is_initial_model:
            norms.pop(TensorRole.RUNNING_STATISTICS, None)  # They start as placeholders.
        has_history = all(len(self._history[role]) >= MIN_HISTORY_LENGTH for role in norms)
        excess = _find_excess(norms, self._history, has_history=has_history)
        last_scaled, self._last_scaled = self._last_scaled, None
        self._is_at_start = excess is not None and (is_initial_model or self._is_at_start)
        # A large first step is often right. That doubt justifies a few cautious rounds, but not a mere warning.
        if excess is None or (is_initial_model and not self._limits):
            for role, own in norms.items():
                if own.change:  # A learner that has finished passes the model on.
                    self._history[role].append(own.change)
            return None
        if not self._limits:
            return excess
        start = sketch_weights(schema, base)
        share = INITIAL_SHARE_OF_LIMIT
        if last_scaled is not None and last_scaled.has_led_to(start, is_at_start=self._is_at_start):
            share = last_scaled.share * SHARE_GROWTH_FACTOR
        scale = min(1.0, share * excess.limit / excess.norm)
        with np.errstate(all="ignore"):
            self._last_scaled = _ScaledStep(start, (sketch_weights(schema, weights) - start) * scale, share)
        return OversizedUpdate(excess.norm, excess.limit, scale)
