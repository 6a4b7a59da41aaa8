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

from swarmp2p.core.contributions import MAX_WITHHELD_MERGES
from swarmp2p.ml.merge.chunk_layout import TensorElementReader, iter_tensor_element_batches
from swarmp2p.ml.merge.floats import TensorElementArray
from swarmp2p.ml.merge.mean_rules import FIRST_MOMENT_TENSOR_SUFFIX, AdaptiveServerOptimizer, NormClipping
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.ml.update_size import TensorRole, UpdateNorms, measure_update, sample_batches, sketch_weights

MAX_MULTIPLE_OF_USUAL_UPDATE = 10.0
MAX_MULTIPLE_OF_MODEL = {TensorRole.TRAINED: 2.0, TensorRole.RUNNING_STATISTICS: 20.0}
"""The multiple of the model's norm up to which an update is ordinary, however small the earlier ones were.

Twice the norm reverses every weight, so a converged model can follow any drift that keeps its scale. The model also
gives a scale to a member that has just started. One member's variances can be many times the swarm's.
"""
ASSUMED_USUAL_NORM = 1.0
"""A guess at the usual norm while little is known, because a new model may consist of zeros. The first merges correct it."""
MIN_HISTORY_LENGTH = 3
MAX_HISTORY_LENGTH = 15
"""The number of recent ordinary updates whose median is the usual norm."""
INITIAL_SHARE_OF_LIMIT = 0.01
"""The norm to which an oversized update is scaled, relative to the limit. Its direction is probably harmful too."""
SHARE_GROWTH_FACTOR = 4.0
"""The factor by which that norm grows in each round in which the other members have taken the same step."""
MAX_RELATIVE_DISAGREEMENT = 0.3
"""The distance between the merged step and a member's own, relative to the latter, up to which they are the same."""
USUAL_MULTIPLE_OF_FIRST_MOMENT = 2.0
"""After one merge, a server optimizer's first moment is only a tenth of the mean update, which must still be ordinary."""
MERGE_ROUNDING_ERROR = 1e-5
"""The relative error up to which the mean of equal models is the same model."""


@dataclass(frozen=True, slots=True)
class OversizedUpdate:
    """An update's norm, the limit that it exceeds, and the factor by which to scale it, if any.

    The factor is 0 while it is still unknown whether the other members' updates are as large.
    """

    norm: float
    limit: float
    scale: float | None = None


def _find_excess(
    norms: Mapping[TensorRole, UpdateNorms], references: Mapping[TensorRole, Sequence[float]], assumed: float
) -> OversizedUpdate | None:
    """Return the norm that exceeds its limit the most, if any does.

    `references` holds the norms of other updates, and `assumed` is a lower bound of the usual norm.
    """
    found = []
    for role, own in norms.items():
        usual = max(assumed, median_low(references[role] or [0.0]))
        limit = max(MAX_MULTIPLE_OF_USUAL_UPDATE * usual, MAX_MULTIPLE_OF_MODEL[role] * own.model)
        if own.change > limit:
            found.append(OversizedUpdate(own.change, limit))
    return max(found, key=lambda excess: excess.norm / excess.limit, default=None)


def find_oversized_updates(
    updates: Sequence[Mapping[TensorRole, UpdateNorms]], weights: Sequence[int] = ()
) -> dict[int, OversizedUpdate]:
    """Compare the same elements of one round's updates with each other, and return the oversized ones by position.

    An update that changes nothing, such as a withheld one, says nothing about the usual norm. Nor does one with
    the weight 1 among larger `weights`: its sender has finished or was limited, and may have sent only rounding errors.
    """
    found = {}
    idle = {position for position, weight in enumerate(weights) if weight == 1 < max(weights)}
    for position, norms in enumerate(updates):
        others = [other for index, other in enumerate(updates) if index != position and index not in idle]
        others = [other for other in others if any(norm.change for norm in other.values())]
        references = {role: [other[role].change for other in others] for role in norms}
        if others and (excess := _find_excess(norms, references, ASSUMED_USUAL_NORM)):
            found[position] = excess
    return found


def _infer_usual_norm(rule: Rule | None, model: TensorElementReader) -> float:
    """Estimate the usual norm under a rule that takes short steps, whose model can stay far smaller than any update."""
    if isinstance(rule, NormClipping):  # It leaves no trace of the updates' size, but limits every update itself.
        return math.inf
    if not isinstance(rule, AdaptiveServerOptimizer):
        return 0.0
    parts = iter_tensor_element_batches(model.schema)
    moments = (model.read(part) for part in parts if part.tensor.name.endswith(FIRST_MOMENT_TENSOR_SUFFIX))
    return USUAL_MULTIPLE_OF_FIRST_MOMENT * math.sqrt(sum(np.square(each, dtype=np.float64).sum() for each in moments))


@dataclass(frozen=True, slots=True)
class _ScaledStep:
    """Sketches of a base model and of a scaled update to it, and that update's norm relative to its limit."""

    base: TensorElementArray
    step: TensorElementArray
    share: float

    def has_led_to(self, model: TensorElementArray) -> bool:
        """Return whether the other members have taken this step too, judging by the next merged `model`."""
        return math.hypot(*(model - self.base - self.step)) < MAX_RELATIVE_DISAGREEMENT * math.hypot(*self.step)


class UpdateGuard:
    """The judge of one member's updates, which compares each with the earlier ones and with the model.

    Nothing says how large a swarm's first updates should be, except those of the other members, which may be masked. An
    oversized update to the initial model is therefore withheld. If the merge then leaves the model as it was, all members
    have withheld theirs, and the limit grows tenfold. Of first updates with the norms 80, 90 and 5,000, round 1 thus
    merges none, and round 2 the first two.

    Later, oversized updates never count as usual, however long a fault lasts. If the data of all members really has
    another scale, all of them take the same scaled step, and these steps grow until the model has caught up.

    Args:
        limits: Whether the caller scales oversized updates down. Otherwise, it only reports them, and a sample of a
            large model is measured.
        rule: The swarm's merge rule, which may tell a member without earlier updates how large the others' are.
    """

    def __init__(self, *, limits: bool, rule: Rule | None = None) -> None:
        self._rule = rule
        self._limits = limits
        self._history: dict[TensorRole, deque[float]] = defaultdict(lambda: deque(maxlen=MAX_HISTORY_LENGTH))
        self._last_scaled: _ScaledStep | None = None
        self._assumed_norm = ASSUMED_USUAL_NORM
        self._initial_model: TensorElementArray | None = None
        """The initial model's norm, followed by its sketch, until a merge has changed it."""
        self._withheld: OversizedUpdate | None = None
        self._base_round: int | None = None
        self._is_new = True

    def review(
        self,
        weights: TensorElementReader,
        base: TensorElementReader,
        *,
        is_initial_model: bool,
        base_round: int | None = None,
    ) -> OversizedUpdate | None:
        """Return how the update from the model `base` to `weights` is oversized, or None if it is ordinary.

        Args:
            weights: The trained weights.
            base: The model from which they were trained.
            is_initial_model: Whether `base` is the swarm's initial model, which says little about the data's scale.
            base_round: The round that produced `base`, if the caller may train twice without a merge in between.
        """
        schema = weights.schema
        parts = iter_tensor_element_batches(schema) if self._limits else sample_batches(schema)
        norms = measure_update(schema, parts, weights.read, base.read)
        trained = norms.get(TensorRole.TRAINED)
        if self._limits and self._is_new and base_round is not None:
            # After a restart or a rollback, an early model may have the initial weights. Masked merges take two rounds.
            is_initial_model |= base_round <= 2 * MAX_WITHHELD_MERGES
        self._is_new = False
        if self._limits and trained and (is_initial_model or not trained.model or self._initial_model is not None):
            model = np.append(trained.model, sketch_weights(schema, base))
            is_initial_model = self._follow_first_merges(model, base_round)
        if is_initial_model:
            norms.pop(TensorRole.RUNNING_STATISTICS, None)  # They start as placeholders.
        has_history = all(len(self._history[role]) >= MIN_HISTORY_LENGTH for role in norms)
        excess = _find_excess(norms, self._history, 0.0 if has_history else self._assumed_norm)
        if excess is not None and not has_history:
            excess = _find_excess(norms, self._history, max(self._assumed_norm, _infer_usual_norm(self._rule, base)))
        last_scaled, self._last_scaled = self._last_scaled, None
        self._withheld = None
        # A large first step is often right. That doubt justifies a cautious round, but not a mere warning.
        if excess is None or (is_initial_model and not self._limits):
            for role, own in norms.items():
                if own.change:  # A learner that has finished passes the model on.
                    self._history[role].append(own.change)
            return None
        if not self._limits:
            return excess
        if is_initial_model:
            self._withheld = OversizedUpdate(excess.norm, excess.limit, 0.0)
            return self._withheld
        start = sketch_weights(schema, base)
        share = INITIAL_SHARE_OF_LIMIT
        if last_scaled is not None and last_scaled.has_led_to(start):
            share = last_scaled.share * SHARE_GROWTH_FACTOR
        scale = min(1.0, share * excess.limit / excess.norm)
        with np.errstate(all="ignore"):
            self._last_scaled = _ScaledStep(start, (sketch_weights(schema, weights) - start) * scale, share)
        return OversizedUpdate(excess.norm, excess.limit, scale)

    def _follow_first_merges(self, model: TensorElementArray, base_round: int | None) -> bool:
        """Learn the usual norm from the latest merge, and return whether `model` is still the initial one."""
        initial = model if self._initial_model is None else self._initial_model
        is_unchanged = bool(np.allclose(model, initial, rtol=MERGE_ROUNDING_ERROR, atol=0))
        if not is_unchanged:  # The others' step was at least as long as the growth of the model's norm.
            self._assumed_norm = max(self._assumed_norm, float(model[0] - initial[0]))
        elif self._withheld is not None and (base_round is None or base_round != self._base_round):
            self._assumed_norm = self._withheld.limit
        self._initial_model = model if is_unchanged else None
        self._base_round = base_round
        return is_unchanged
