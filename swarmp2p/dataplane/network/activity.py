"""Whether a peer is idle. While it is, its connections, dialer and chain client send as little as they can."""

import trio

from swarmp2p.core.types import Address

ABSENCE_RECHECK_INTERVAL = 600.0
"""Seconds after which a peer that is not idle asks a relay again for a member that was not connected to it."""


class Activity:
    """The state that a peer shares with its network. Anything may wake the peer, but only its main loop makes it idle."""

    def __init__(self) -> None:
        self.is_idle = False
        self.woken = trio.Event()
        """Set and replaced by each call of `wake`."""
        self.check_due = trio.Event()
        """Set and replaced when the connections should be checked, which includes each change of `is_idle`."""
        self._absent_at: dict[Address, dict[Address, float]] = {}
        """For each member, the relays that had no connection to it, and the trio times at which they said so."""

    def become_idle(self) -> None:
        self.is_idle = True
        self.check_connections()

    def wake(self) -> None:
        """End the idle state, or postpone it."""
        self.woken.set()
        self.woken = trio.Event()
        if self.is_idle:
            self.is_idle = False
            self.check_connections()

    def check_connections(self) -> None:
        """Ping every connection and dial every absent member once."""
        self.check_due.set()
        self.check_due = trio.Event()

    def record_absent(self, member: Address, relay: Address) -> None:
        self._absent_at.setdefault(member, {})[relay] = trio.current_time()

    def record_present(self, member: Address) -> None:
        self._absent_at.pop(member, None)

    def record_connection(self, node: Address) -> None:
        """Wake up for a member or relay that has connected. Calls through it may have been missed in the meantime."""
        self.record_present(node)
        for relays in self._absent_at.values():
            relays.pop(node, None)
        self.wake()

    def is_absent(self, member: Address, relay: Address) -> bool:
        """Return whether it is pointless to ask a relay for a member, which calls the others itself when it returns."""
        since = self._absent_at.get(member, {}).get(relay)
        return since is not None and (self.is_idle or trio.current_time() < since + ABSENCE_RECHECK_INTERVAL)
