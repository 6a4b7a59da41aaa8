"""Whether a peer is idle. While it is, its connections, dialer and chain client send as little as they can."""

import trio


class Activity:
    """The state that a peer shares with its network. Anything may wake the peer, but only its main loop makes it idle."""

    def __init__(self) -> None:
        self.is_idle = False
        self.woken = trio.Event()
        """Set and replaced by each call of `wake`."""
        self.check_due = trio.Event()
        """Set and replaced when the connections should be checked, which includes each change of `is_idle`."""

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
