"""The division of a training interval into parts, between which a member checks the round's deadline."""

from swarmp2p.core.pacing import batches_until_next_deadline_check, deadline_for_submitting_update, straggler_grace
from swarmp2p.peer.state.peer_state import PeerState

LONG_TRAINING_INTERVAL_SECONDS = 10.0
"""The declared interval duration from which the first interval starts with a single timed batch.

With intervals this long, it would be too costly to discover only afterward that this member is many times slower.
"""


class TrainingIntervalPlanner:
    """A planner that splits a member's training interval (its local batches between two merges) into parts, and cuts it
    short if time runs out.

    Args:
        peer: The peer's state.
        batches: The number of batches in the current interval.
        declared_seconds: The time that the slowest expected member takes for one interval.
    """

    def __init__(self, peer: PeerState, batches: int, declared_seconds: float) -> None:
        self._peer = peer
        self.batches = batches
        self._declared_seconds = declared_seconds
        self.was_cut = False
        """Whether the latest call of `next_part_size` ended the interval because time ran out."""

    def next_part_size(self, trained: int, seconds_per_batch: float | None) -> int:
        """Return the number of batches to train next, or 0 if this round's local training is over.

        Args:
            trained: The number of batches trained so far.
            seconds_per_batch: The most recent time per batch, if it is known.
        """
        peer = self._peer
        remaining = self.batches - trained
        self.was_cut = False
        if remaining <= 0:
            return 0
        if seconds_per_batch is None:
            return remaining if self._declared_seconds < LONG_TRAINING_INTERVAL_SECONDS else 1
        now = peer.monotonic_time()
        deadline = deadline_for_submitting_update(peer.view, peer.store, peer.config, self._declared_seconds, now)
        grace = straggler_grace(peer.store, peer.config)
        count = batches_until_next_deadline_check(remaining, trained, seconds_per_batch, deadline, grace, now)
        self.was_cut = not count
        return count
