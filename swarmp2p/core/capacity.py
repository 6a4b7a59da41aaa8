"""What members announce about their links, from which each derives the merge plan (docs/reference/protocol.md, section 5)."""

import math
from dataclasses import dataclass, replace

from swarmp2p.core.types import Bitmap

MAX_RATE_CLASS = 40
"""The largest rate class in an announcement. It stands for 8 Tbit/s."""
ROUNDS_ANNOUNCED_AHEAD = 2
"""The number of later rounds for which an announcement holds. With secure aggregation, each merge takes two."""
RATE_CLASS_HYSTERESIS = 0.75
"""How far the binary logarithm of a measured rate may be from the announced class before the class changes."""


@dataclass(frozen=True, slots=True)
class Capacity:
    """A member's own description of its link. The default values mean that it has nothing to report."""

    rate_class: int | None = None
    """The binary logarithm of its upload rate in bytes per second, or None if it has no measurement."""
    relayed_paths: int = 0
    """The number of members that it reaches only through the member `relay`."""
    relay: int = 0
    """The index of the member that relays most of its connections."""
    merges: bool = True
    """False if it only trains."""


@dataclass(frozen=True, slots=True)
class CapacityAnnouncement:
    """A member's capacity in one round, and in the next two. Announcing it ahead lets all members change plans together."""

    round: int
    current: Capacity
    next: Capacity

    def capacity_in(self, round_: int) -> Capacity | None:
        """Return the capacity that holds in a round, or None if this announcement is too old."""
        if round_ <= self.round:
            return self.current
        return self.next if round_ <= self.round + ROUNDS_ANNOUNCED_AHEAD else None


@dataclass(frozen=True, slots=True)
class PlanAdvice:
    """The coordinator's conclusion from the members' capacities. It holds in `round` and in the next two."""

    round: int
    followers: Bitmap
    """The members that have reported to the coordinator. `poor` counts only if they include the whole roster."""
    poor: Bitmap
    hub: int | None = None
    """The coordinator's own index, if it forwards every update and merges every slice."""


def may_replace(known: CapacityAnnouncement | None, new: CapacityAnnouncement, round_: int, *, is_sealed: bool) -> bool:
    """Return whether a member's `new` announcement counts during a round.

    A known capacity is final once the round is sealed, because each change of the plan can cancel merges. Only its
    relayed paths may still grow, because a new swarm's members are still connecting at the first seal.
    """
    if known is None:
        return True
    if new.round < known.round:
        return False
    before, after = known.capacity_in(round_), new.capacity_in(round_)
    return (
        not is_sealed
        or before is None
        or before == after
        or (after is not None and has_more_relayed_paths(before, after))
    )


def has_more_relayed_paths(before: Capacity, after: Capacity) -> bool:
    """Return whether a capacity differs from an earlier one only by further paths through its relay."""
    relay = before.relay if before.relayed_paths else after.relay
    return after.relayed_paths > before.relayed_paths and after == replace(
        before, relayed_paths=after.relayed_paths, relay=relay
    )


def classify_rate(bytes_per_second: float, previous: int | None, load_factor: float = 1.0) -> int:
    """Return the class of a measured rate. It stays `previous` for a rate near the boundary between two classes.

    A drop counts only as far as it exceeds `load_factor`, by which a busy processor may have slowed the transfers.
    """
    if previous is not None:
        bytes_per_second = max(bytes_per_second, min(bytes_per_second * load_factor, 2**previous))
    exponent = min(math.log2(max(bytes_per_second, 1.0)), MAX_RATE_CLASS)
    if previous is not None and abs(exponent - previous) <= RATE_CLASS_HYSTERESIS:
        return previous
    return round(exponent)
