"""The record of which members have sent oversized updates, and the warnings about them."""

import logging
import threading
from dataclasses import dataclass

from swarmp2p.ml.update_guard import OversizedUpdate

_log = logging.getLogger(__name__)

THIS_MEMBER = "this member"
"""The name under which a peer records its own updates."""
REMEMBERED_ROUNDS = 100
"""The number of rounds for which an oversized update is remembered. After as many without one, warnings start over."""
_WARNED_COUNTS = (1, 10, 100, 1000)
_DOCUMENTATION = "docs/concepts/aggregation.md#oversized-updates"


@dataclass(slots=True)
class _Incident:
    """A series of one member's oversized updates."""

    last_round: int
    count: int = 0


class OversizedUpdateLog:
    """A thread-safe record of recent oversized updates, which also logs them.

    A member's 1st, 10th, 100th and 1,000th oversized update is a warning, and the others are logged as information.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._incidents: dict[str, _Incident] = {}
        self._senders: dict[int, set[str]] = {}

    def senders(self, round_: int) -> list[str]:
        """Return the names of the members that are known to have sent an oversized update in a recent round.

        A member that scaled its update down is not among them, because the merge never saw the oversized one.
        """
        with self._lock:
            return sorted(self._senders.get(round_, ()))

    def record(self, round_: int, member: str, update: OversizedUpdate) -> None:
        """Record and log an oversized update, once per round and member. `member` is a name for messages."""
        if update.scale == 0:
            _log.warning(
                "Round %d: %s withholds its update to the initial model, because its norm is %.3g, and only up to %.3g "
                "is known to be ordinary. If the other members' updates are as large, that limit grows by itself. See %s",
                round_,
                member,
                update.norm,
                update.limit,
                _DOCUMENTATION,
            )
            return
        with self._lock:
            self._senders = {key: names for key, names in self._senders.items() if key > round_ - REMEMBERED_ROUNDS}
            if update.scale is None:
                self._senders.setdefault(round_, set()).add(member)
            incident = self._incidents.get(member)
            if incident is None or round_ - incident.last_round > REMEMBERED_ROUNDS:
                incident = self._incidents[member] = _Incident(round_)
            elif incident.last_round == round_:
                return
            incident.last_round = round_
            incident.count += 1
            count = incident.count
        _log.log(
            logging.WARNING if count in _WARNED_COUNTS else logging.INFO,
            "Round %d: the update of %s is far larger than usual. Its norm is %.3g, and up to %.3g is ordinary. "
            "Check the member's data for an extreme value or another unit, and its learning rate. %s "
            "Rounds affected so far: %d. See %s",
            round_,
            member if member == THIS_MEMBER else f"member {member}",
            update.norm,
            update.limit,
            _describe_consequence(update),
            count,
            _DOCUMENTATION,
        )


def _describe_consequence(update: OversizedUpdate) -> str:
    if update.scale is None:
        return (
            "The update is not limited, and may ruin the model. To scale such updates down, the member can set "
            "limit_updates = true under [local] in swarm.toml."
        )
    return (
        "The update was scaled down, so the swarm learns little from this member for now. If the change is real, set "
        "limit_updates = false under [local] in swarm.toml."
    )
