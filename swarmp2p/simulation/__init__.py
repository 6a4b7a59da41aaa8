"""Whole swarms within one process: learners as in earnest, and no chain, no network and no waiting.

Merged models have the same CIDs as those of peers with the same learners.
"""

from typing import TYPE_CHECKING, Any

from swarmp2p.simulation.history import History, SimulatedRound
from swarmp2p.simulation.partitions import Partition, by_column, by_label, by_size, equal

if TYPE_CHECKING:
    from swarmp2p.simulation.swarm import simulate

__all__ = ["History", "Partition", "SimulatedRound", "by_column", "by_label", "by_size", "equal", "simulate"]


def __getattr__(name: str) -> Any:
    """`simulate` takes seconds to import, and a program that is one of its members needs only a partition."""
    if name != "simulate":
        raise AttributeError(f"module 'swarmp2p.simulation' has no attribute {name!r}")
    from swarmp2p.simulation.swarm import simulate

    return simulate
