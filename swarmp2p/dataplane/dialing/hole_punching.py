"""TCP hole punching, which turns two members' calls to a relay into one direct connection.

The relay tells each side the address from which it sees the other. Both then connect from the local port of that call.
Their NATs take the other's packets for replies, and TCP's simultaneous open (RFC 9293) joins the two attempts.
py-libp2p's DCUtR would yield a libp2p connection, whereas model transfers need an ordinary socket.
"""

import math
import socket
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Any

import trio

from swarmp2p import timeouts
from swarmp2p.common.connection_limits import RateLimiter
from swarmp2p.common.ticket_format import HostAndPort
from swarmp2p.dataplane.dialing.sockets import allow_port_reuse, proxy_url_for

PUNCH_TIMEOUT = 2.5
"""Seconds for one attempt, which covers the first retransmission of a lost SYN."""
FIRST_RETRY_DELAY = 60.0
MAX_RETRY_DELAY = 6 * 3600.0
RETRY_DELAY_FACTOR = 4
MAX_FAILURES_OF_WORKING_PATH = 3
"""The failures in a row after which a path that has worked is given up."""
MIN_PATH_LIFETIME = 10.0
"""Seconds for which a path must work. Some firewalls pass the start of a connection, until they have classified it."""
ATTEMPTS_PER_SECOND = 10.0
ATTEMPT_BURST = 500
"""Limits on all attempts, because a relay chooses the addresses that they go to."""
FAILURES_PER_SECOND = 0.5
FAILURE_BURST = 256
"""Stricter limits on attempts that fail, as those to an uninvolved host would."""


def parse_public_endpoint(text: str) -> HostAndPort | None:
    """Read an `ip:port` that a relay has named, unless it is on this machine or is not one other host's."""
    host, _, port = text.rpartition(":")
    with suppress(ValueError):
        address = ip_address(host.strip("[]"))
        address = getattr(address, "ipv4_mapped", None) or address
        is_special = address.is_loopback or address.is_unspecified or address.is_link_local or address.is_multicast
        if not (is_special or address.is_reserved) and 0 < int(port) < 65536:
            return str(address), int(port)
    return None


@dataclass(slots=True)
class PunchHistory:
    """The outcomes of the attempts with one member. An attempt succeeds only if the member proves its key on the path.

    Attributes:
        works: Whether recent attempts have succeeded.
        running: The number of attempts in progress.
    """

    works: bool = False
    has_tried: bool = False
    running: int = 0
    _failures: int = 0
    _retry_at: float = -math.inf
    _retry_delay: float = FIRST_RETRY_DELAY
    _distrusted_until: float = -math.inf
    _distrust_seconds: float = FIRST_RETRY_DELAY

    def is_due(self) -> bool:
        """Return whether the next call to the member should include an attempt."""
        return trio.current_time() >= max(self._retry_at, self._distrusted_until)

    def patience(self, call_seconds: float) -> float:
        """Return the seconds for which a caller holds back its relayed connection, which took `call_seconds` to open.

        An attempt takes one round trip, and a call at least five, so the first one usually ends in time.
        """
        if not self.has_tried:
            return min(call_seconds, PUNCH_TIMEOUT)
        return math.inf if self.works else 0.0

    def record(self, has_succeeded: bool) -> None:
        """Note the outcome of an attempt, or that the other side declined one."""
        self.has_tried = True
        now = trio.current_time()
        if has_succeeded:
            self.works = now >= self._distrusted_until
            self._reset_backoff()
            return
        self._failures += 1
        if now >= self._retry_at and (not self.works or self._failures >= MAX_FAILURES_OF_WORKING_PATH):
            self.works = False
            self._retry_at = now + self._retry_delay
            self._retry_delay = min(MAX_RETRY_DELAY, RETRY_DELAY_FACTOR * self._retry_delay)

    def record_loss(self, direct_seconds: float | None) -> None:
        """Start over, because either side may be on another network now.

        `direct_seconds` is the time for which the lost session had worked, or None if it was not a punched one.
        """
        self.works = False
        self._reset_backoff()
        if direct_seconds is not None and direct_seconds >= MIN_PATH_LIFETIME:
            self._distrust_seconds = FIRST_RETRY_DELAY
        elif direct_seconds is not None and self.is_due():
            self._distrusted_until = trio.current_time() + self._distrust_seconds
            self._distrust_seconds = min(MAX_RETRY_DELAY, RETRY_DELAY_FACTOR * self._distrust_seconds)
        self.has_tried = not self.is_due()

    def _reset_backoff(self) -> None:
        self._failures = 0
        self._retry_at = -math.inf
        self._retry_delay = FIRST_RETRY_DELAY


class HolePuncher:
    """A member's hole punching attempts, within its rate limits.

    Attributes:
        is_enabled: Whether this member takes part in any attempt.
    """

    def __init__(self) -> None:
        self.is_enabled = True
        self._attempts = RateLimiter(ATTEMPTS_PER_SECOND, ATTEMPT_BURST)
        self._failures = RateLimiter(FAILURES_PER_SECOND, FAILURE_BURST)

    async def punch(self, local: Any, remote: HostAndPort) -> socket.socket | None:
        """Connect from `local`, the socket address of a call to a relay, while the other side does the same."""
        if (
            not self.is_enabled
            or proxy_url_for(*remote)
            or self._attempts.try_acquire()
            or self._failures.try_acquire()
        ):
            return None
        family = socket.AF_INET6 if ":" in local[0] else socket.AF_INET
        with (
            suppress(OSError),
            trio.move_on_after(timeouts.adapt(PUNCH_TIMEOUT)),
            trio.socket.socket(family) as sock,
        ):
            allow_port_reuse(sock)
            await sock.bind(local)
            await sock.connect(remote)
            self._failures.refund(None)
            return socket.socket(fileno=sock.detach())
        return None
