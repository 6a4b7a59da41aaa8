"""The count and the log of the connections that a standalone relay refuses."""

import logging
from collections import Counter

from swarmp2p.common.connection_limits import RateLimiter

_log = logging.getLogger(__name__)

LOG_INTERVAL = 60.0
"""Seconds between two lines about one swarm and reason, so that a flood cannot fill the disk."""
UNKNOWN_SWARM = "unknown"
"""The swarm of a client without a valid pass. The founder that it names would let strangers create metrics."""
REASONS = {
    "handshake": "it did not complete a member's handshake in time",
    "pass": "its pass is invalid, or from an earlier secret",
    "dropped": "the operator has dropped this swarm",
    "request": "its request is not a call",
    "not_member": "only members may make this call",
    "guest_limit": "too many keys that are not members are connected",
    "call_limit": "too many calls are open",
}


class Refusals:
    """The number of refusals so far, in `counts` by swarm and by key of `REASONS`."""

    def __init__(self) -> None:
        self.counts: Counter[tuple[str, str]] = Counter()
        self._log_rate = RateLimiter(1 / LOG_INTERVAL, 1)

    def record(self, swarm: str, reason: str, client: str) -> None:
        self.counts[swarm, reason] += 1
        if not self._log_rate.try_acquire((swarm, reason)):
            count = self.counts[swarm, reason]
            _log.warning("Refused %s (swarm %s): %s. Such refusals so far: %d", client, swarm, REASONS[reason], count)
