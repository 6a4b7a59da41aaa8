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
from swarmp2p.core.types import Address
from swarmp2p.dataplane.dialing.relay_access import HostAndPort
from swarmp2p.dataplane.dialing.sockets import allow_port_reuse, proxy_url_for

PUNCH_TIMEOUT = 2.5
"""Seconds for one attempt, which covers the first retransmission of a lost SYN."""
FIRST_RETRY_DELAY = 60.0
MAX_RETRY_DELAY = 6 * 3600.0
RETRY_DELAY_FACTOR = 4
MAX_FAILURES_OF_WORKING_PATH = 3
"""The failures in a row after which a path that has worked is given up."""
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
class _History:
    works: bool = False
    failures: int = 0
    retry_at: float = -math.inf
    retry_delay: float = FIRST_RETRY_DELAY


class HolePuncher:
    """One member's attempts, and what they have shown about each other member.

    Attributes:
        is_enabled: Whether this member takes part in any attempt.
    """

    def __init__(self) -> None:
        self.is_enabled = True
        self._histories: dict[Address, _History] = {}
        self._attempts = RateLimiter(ATTEMPTS_PER_SECOND, ATTEMPT_BURST)
        self._failures = RateLimiter(FAILURES_PER_SECOND, FAILURE_BURST)

    def works(self, peer: Address) -> bool:
        """Return whether recent attempts with a member have succeeded."""
        return peer in self._histories and self._histories[peer].works

    def has_tried(self, peer: Address) -> bool:
        return peer in self._histories

    def is_due(self, peer: Address) -> bool:
        """Return whether the next call to a member should include an attempt."""
        return self.is_enabled and trio.current_time() >= self._histories.get(peer, _History()).retry_at

    def patience(self, peer: Address, call_seconds: float) -> float:
        """Return the seconds for which a caller holds back its relayed connection, which took `call_seconds` to open.

        An attempt takes one round trip, and a call at least five, so the first one usually ends in time.
        """
        if peer not in self._histories:
            return min(call_seconds, PUNCH_TIMEOUT)
        return math.inf if self.works(peer) else 0.0

    def record(self, peer: Address, has_succeeded: bool) -> None:
        """Note the outcome of an attempt, or that the other side declined one."""
        history = self._histories.setdefault(peer, _History())
        if has_succeeded:
            self._histories[peer] = _History(works=True)
            return
        history.failures += 1
        now = trio.current_time()
        if now >= history.retry_at and (not history.works or history.failures >= MAX_FAILURES_OF_WORKING_PATH):
            history.works = False
            history.retry_at = now + history.retry_delay
            history.retry_delay = min(MAX_RETRY_DELAY, RETRY_DELAY_FACTOR * history.retry_delay)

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
