"""The rule that decides whether an update is oversized, and how far to scale it down (docs/concepts/aggregation.md,
"Oversized updates").

An update is *unusual* if it is far larger than the member's earlier ones and than the model. That alone proves nothing,
because an unscaled target makes everybody's first update unusual. The member therefore asks the others how large theirs
are, and its update is *oversized* only if it is also far larger than most of those.

For example, three first updates with the norms 80, 90 and 5,000 are all unusual. The first two are merged in full, and the
third is scaled down.

Sites whose data really differ can look like a small fault. An update that exceeds its limit at most tenfold therefore passes
if it has improved the member's own validation score, which one extreme training value does not do.

The rule protects a swarm from faults such as a failed sensor read, and not from a dishonest member.
"""

import math
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median_high, median_low
from typing import NamedTuple

from swarmp2p.ml.update_size import TensorRole, UpdateNorms

MAX_MULTIPLE_OF_USUAL_UPDATE = 10.0
MAX_MULTIPLE_OF_MODEL = {TensorRole.TRAINED: 2.0, TensorRole.RUNNING_STATISTICS: 20.0}
"""The multiple of the model's norm up to which an update is ordinary, however small the earlier ones were.

Twice the norm reverses every weight, so a converged model can follow any drift that keeps its scale. The model also
gives a scale to a member that has just started. One member's variances can be many times the swarm's.
"""
ASSUMED_USUAL_NORM = 1.0
"""A guess at the usual norm while a member has few updates, because a new model may consist of zeros."""
MIN_HISTORY_LENGTH = 3
MAX_HISTORY_LENGTH = 15
"""The number of recent ordinary updates whose median is the usual norm."""
SCALED_SHARE_OF_LIMIT = 0.01
"""The norm to which an oversized update is scaled, relative to the limit. Its direction is probably harmful too."""
MAX_MULTIPLE_OF_ORDINARY_OTHERS = 4.0
"""The multiple of the others' updates that is allowed while those are ordinary, and so confirm the member's own limit."""
MAX_MULTIPLE_OF_LIMIT_IF_VALIDATED = 10.0
STEPS_PER_DOUBLING = 4
MAX_STEPS = 255

MeasuredUpdate = Mapping[TensorRole, UpdateNorms]


class UpdateMagnitude(NamedTuple):
    """What other members may learn of an update: its norms on a logarithmic scale that starts at 1, rounded up."""

    trained: int
    running_statistics: int

    @classmethod
    def of(cls, update: MeasuredUpdate) -> "UpdateMagnitude":
        def count_steps(role: TensorRole) -> int:
            norm = update[role].change if role in update else 0.0
            return math.ceil(min(STEPS_PER_DOUBLING * math.log2(max(norm, 1.0)), MAX_STEPS))

        return cls(count_steps(TensorRole.TRAINED), count_steps(TensorRole.RUNNING_STATISTICS))

    def norm(self, role: TensorRole) -> float:
        steps = self.trained if role is TensorRole.TRAINED else self.running_statistics
        return math.exp2(steps / STEPS_PER_DOUBLING)


@dataclass(frozen=True, slots=True)
class OversizedUpdate:
    """An update's norm, and the limit that it exceeds."""

    norm: float
    limit: float

    @property
    def scale(self) -> float:
        """The factor by which to scale the update."""
        return SCALED_SHARE_OF_LIMIT * self.limit / self.norm


class UpdateGuard:
    """The judge of one member's updates. Oversized ones never count as usual, however long a fault lasts."""

    def __init__(self) -> None:
        self._history: dict[TensorRole, deque[float]] = defaultdict(lambda: deque(maxlen=MAX_HISTORY_LENGTH))
        self._verdicts: deque[bool] = deque(maxlen=MAX_HISTORY_LENGTH)
        """Whether each of the recent updates was oversized."""

    @property
    def is_mostly_limited(self) -> bool:
        """Whether most of the recent updates were oversized."""
        return 2 * sum(self._verdicts) > len(self._verdicts)

    def is_unusual(self, update: MeasuredUpdate) -> bool:
        """Return whether `judge` needs the other members' magnitudes for this update."""
        return self._find_excess(update, ()) is not None

    def judge(
        self,
        update: MeasuredUpdate,
        others: Sequence[UpdateMagnitude] = (),
        *,
        is_alone: bool = False,
        has_improved: Callable[[], bool] = lambda: False,
    ) -> OversizedUpdate | None:
        """Return how an update is oversized, or None if it is ordinary. Call this once for each update.

        Args:
            update: The update's norms.
            others: The magnitudes of the other members' updates, as far as they are known.
            is_alone: Whether no other member trains. Only an unusual update that follows an ordinary one is then oversized.
            has_improved: A function that validates the update. It is called only if that decides the matter.
        """
        follows_ordinary_update = bool(self._verdicts) and not self._verdicts[-1]
        excess = self._find_excess(update, others)
        if excess is not None and is_alone and not follows_ordinary_update:  # This is the scale of the member's data.
            self._history.clear()
            excess = None
        if excess is not None and excess.norm <= MAX_MULTIPLE_OF_LIMIT_IF_VALIDATED * excess.limit and has_improved():
            excess = None
        self._verdicts.append(excess is not None)
        if excess is None:
            for role, own in update.items():
                if own.change:
                    self._history[role].append(own.change)
        return excess

    def _find_excess(self, update: MeasuredUpdate, others: Sequence[UpdateMagnitude]) -> OversizedUpdate | None:
        """Return the norm that exceeds its limit the most, if any does."""
        found = []
        for role, own in update.items():
            history = self._history[role]
            usual = median_low(history or [0.0])
            if len(history) < MIN_HISTORY_LENGTH:
                usual = max(usual, ASSUMED_USUAL_NORM)
            limit = max(MAX_MULTIPLE_OF_USUAL_UPDATE * usual, MAX_MULTIPLE_OF_MODEL[role] * own.model)
            if others:
                theirs = median_high(other.norm(role) for other in others)
                multiple = MAX_MULTIPLE_OF_USUAL_UPDATE if theirs > limit else MAX_MULTIPLE_OF_ORDINARY_OTHERS
                limit = max(limit, multiple * theirs)
            if own.change > limit:
                found.append(OversizedUpdate(own.change, limit))
        return min(found, key=lambda excess: excess.scale, default=None)
