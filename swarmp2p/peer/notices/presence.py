"""The observation of which members are online, from which `core.presence` derives their states."""

import math

from swarmp2p import timeouts
from swarmp2p.core.presence import OFFLINE_AFTER, record_presence
from swarmp2p.peer.context import Context

MIN_CHECK_INTERVAL = OFFLINE_AFTER / 8
"""Seconds between two checks, however often the peer decides. A check takes time in proportion to the swarm's size."""


class PresenceMonitor:
    """The only writer of the members' presence in the local state."""

    def __init__(self, context: Context) -> None:
        self._ctx = context
        self._checked_at = -math.inf

    def refresh(self) -> float:
        """Look at the connections and the roster, and return the seconds after which a member may count as offline."""
        ctx = self._ctx
        store = ctx.store
        now = ctx.monotonic_time()
        patience = timeouts.adapt(OFFLINE_AFTER)
        if now >= self._checked_at + MIN_CHECK_INTERVAL:
            self._checked_at = now
            before = (store.offline, store.unseen, store.revoked)
            record_presence(ctx.view, store, ctx.reachable_members(), now, patience)
            store.revoked = ctx.site.revoked
            if (store.offline, store.unseen, store.revoked) != before:
                ctx.notify_change()
        if store.unseen and store.submission is not None:  # The submission may wait only for a first connection.
            return MIN_CHECK_INTERVAL
        lost_at = (since for address, since in store.missing_since.items() if address not in store.offline)
        return max(MIN_CHECK_INTERVAL, min(lost_at, default=math.inf) + patience - now)
