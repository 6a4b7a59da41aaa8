"""The warnings about a member's oversized updates."""

import logging

from swarmp2p.ml.update_guard import OversizedUpdate

_log = logging.getLogger(__name__)

QUIET_ROUNDS = 100
"""The number of rounds without an oversized update after which the warnings start over."""
_WARNED_COUNTS = (1, 10, 100, 1000)


class OversizedUpdateLog:
    """The log of one member's oversized updates. The 1st, 10th, 100th and 1,000th are warnings, and the others information.

    Args:
        subject: The member, as the messages name it.
    """

    def __init__(self, subject: str = "this member") -> None:
        self._subject = subject
        self._last_round = 0
        self._count = 0

    def record(self, round_: int, update: OversizedUpdate) -> None:
        """Log that the update for a round was scaled down."""
        self._count = 1 if round_ - self._last_round > QUIET_ROUNDS else self._count + 1
        self._last_round = round_
        _log.log(
            logging.WARNING if self._count in _WARNED_COUNTS else logging.INFO,
            "Round %d: the update of %s was scaled down, because it is far larger than the other members' and its own "
            "earlier ones. Its norm is %.3g, and up to %.3g is ordinary. Check the member's data for an extreme value or "
            "another unit, and its learning rate. Rounds affected so far: %d. "
            "See docs/concepts/aggregation.md#oversized-updates",
            round_,
            self._subject,
            update.norm,
            update.limit,
            self._count,
        )
