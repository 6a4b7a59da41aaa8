"""The observation of which members are online and working, from which `core.presence` and `core.pacing` decide."""

import math

from swarmp2p import timeouts
from swarmp2p.core.facts import Connections
from swarmp2p.core.pacing import working_members
from swarmp2p.core.presence import OFFLINE_AFTER
from swarmp2p.core.progress import BUSY_PHASES, WorkPhase
from swarmp2p.core.types import Address
from swarmp2p.peer.state.peer_state import ObservablePeer, record_fact

MIN_CHECK_INTERVAL = OFFLINE_AFTER / 8
"""Seconds between two checks, however often the peer decides. A check takes time in proportion to the swarm's size."""

WAITING_CHECK_INTERVAL = 1.0
"""Seconds between two checks while this member waits for another."""


class PresenceMonitor:
    """The observer of what changes without any event: a connection ends, or a report of work expires."""

    def __init__(self, peer: ObservablePeer) -> None:
        self._peer = peer
        self._checked_at = -math.inf
        self._working = 0

    def check_connections(self, revoked: frozenset[Address]) -> float:
        """Record who is online, and return the seconds after which a member may count as offline."""
        store = self._peer.store
        now = self._peer.monotonic_time()
        patience = timeouts.adapt(OFFLINE_AFTER)
        if now >= self._checked_at + MIN_CHECK_INTERVAL:
            self._checked_at = now
            record_fact(self._peer, Connections(self._peer.reachable_members(), patience, revoked))
        if store.unseen and store.submission is not None:  # The submission may wait only for a first connection.
            return MIN_CHECK_INTERVAL
        lost_at = (since for address, since in store.missing_since.items() if address not in store.offline)
        return max(MIN_CHECK_INTERVAL, min(lost_at, default=math.inf) + patience - now)

    def check_work(self) -> None:
        """Make the peer decide again if other members are working than before."""
        peer = self._peer
        working = working_members(peer.view, peer.store, peer.monotonic_time())
        if working != self._working:
            self._working = working
            peer.notify_change()

    def seconds_until_work_check(self, *, is_idle: bool) -> float:
        store = self._peer.store
        is_resting = store.wait.own_phase is WorkPhase.UNAVAILABLE and is_idle
        is_held = store.submission is not None and store.submission.hold is not None
        is_waiting = is_held or (self._working and store.wait.own_phase not in BUSY_PHASES and not is_resting)
        return timeouts.adapt(WAITING_CHECK_INTERVAL) if is_waiting else math.inf
