"""Whether a member that accumulates gradients takes far fewer optimizer steps per round than the others.

An update's size grows with its steps. If one site steps after every 8th batch and the others after every batch, the merged
model hardly learns its data, whatever its weight. Members that all accumulate alike are on equal terms, and so are those
that have chosen different intervals on purpose.
"""

from collections.abc import Iterable
from typing import NamedTuple

MIN_SHORTFALL_FACTOR = 2
"""The factor by which a member's interval must be too short to count."""


class StepRate(NamedTuple):
    """How often a member's optimizer steps."""

    interval: int
    """The batches per round."""
    batches_per_step: int


def find_matching_interval(own: StepRate, others: Iterable[StepRate]) -> int | None:
    """Return the interval with which a member would catch up, or None unless it is far behind.

    With 20 batches per round everywhere, a member that accumulates 8 needs 160 if any other member accumulates none. No
    claim of another member can raise the result beyond that product.
    """
    needed = max(
        (min(own.interval, other.interval) * own.batches_per_step // other.batches_per_step for other in others),
        default=0,
    )
    return needed if needed >= MIN_SHORTFALL_FACTOR * own.interval else None
