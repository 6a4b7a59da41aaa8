"""Everything that a dialer knows about its connections with one key."""

import math
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal, TypeAlias
from weakref import WeakKeyDictionary

import trio

from swarmp2p import timeouts
from swarmp2p.common.relay_pass import RelayPass
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange.tls import abort_socket
from swarmp2p.dataplane.dialing.hole_punching import PunchHistory
from swarmp2p.dataplane.network.sessions import Session

OFFLINE_MEMBER_RETRY_DELAY = 15.0
"""Seconds before a relay is asked again for a session with a member that it could not reach."""
ABSENCE_RECHECK_INTERVAL = 600.0
"""Seconds after which a peer that is not idle asks a node again for a member that was not connected to it."""

Path: TypeAlias = Literal["direct", "relayed"]
Relay: TypeAlias = Address | RelayPass
"""A connected node that forwards calls on its own port, or a standalone relay."""


@dataclass(frozen=True, slots=True)
class Absence:
    """A relay's report that it cannot reach a key.

    Attributes:
        is_lasting: Whether the key has no session with the relaying node. It calls the others itself when it returns.
    """

    reported_at: float
    message: str
    is_lasting: bool

    def rules_out_call(self, *, for_session: bool, is_idle: bool) -> bool:
        age = trio.current_time() - self.reported_at
        if self.is_lasting:
            return is_idle or age < ABSENCE_RECHECK_INTERVAL
        return for_session and age < timeouts.scale_for_latency(OFFLINE_MEMBER_RETRY_DELAY)


@dataclass(slots=True)
class KeyState:
    """The connections with one key, and the routes that have worked or failed.

    Attributes:
        sessions: The standing connections. There are two if both sides have dialed at once, or if one is dead.
        sockets: All other connections in either direction, with the trio times at which the key proved itself on them.
        path: How the latest connection was made.
        relay: The relay of the latest call to or from the key.
        has_open_port: Whether the latest outgoing connection led to the key's own port.
        preferred_route: The description of the last route that worked. It is tried first until `preferred_until`.
        port_check_at: The trio time from which a relayed transfer causes another attempt at the key's own port.
        next_upgrade_at: The trio time from which a relayed session may be closed in favor of a direct one.
        upgrades: How often that has been done since the last direct session.
    """

    sessions: list[Session] = field(default_factory=list)
    sockets: WeakKeyDictionary[socket.socket, float] = field(default_factory=WeakKeyDictionary)
    path: Path | None = None
    relay: Relay | None = None
    has_open_port: bool = False
    preferred_route: str = ""
    preferred_until: float = -math.inf
    port_check_at: float = -math.inf
    next_upgrade_at: float = -math.inf
    upgrades: int = 0
    punches: PunchHistory = field(default_factory=PunchHistory)
    absences: dict[Relay, Absence] = field(default_factory=dict)

    def check_sessions(self) -> None:
        for session in self.sessions:
            session.heartbeat.check()

    def doubt_sessions(self) -> None:
        for session in self.sessions:
            session.heartbeat.doubt()

    def abort_sockets(self, lost_at: float, is_affected: Callable[[socket.socket], bool] = lambda sock: True) -> None:
        """Reset the connections from before a loss, so that their users fail now and not after a timeout."""
        for sock, proved_at in [*self.sockets.items()]:
            if proved_at <= lost_at and is_affected(sock):
                abort_socket(sock)
                del self.sockets[sock]
