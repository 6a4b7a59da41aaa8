"""The member that sets a swarm's pace, and the phase in which it spends its time, from the members' own notices."""

import logging
from collections.abc import Callable, Mapping
from typing import Any

from swarmp2p.common.durations import format_duration
from swarmp2p.core.pacing import is_overdue, ready_members, working_members
from swarmp2p.core.progress import BUSY_PHASES, WorkPhase
from swarmp2p.core.types import Address, Phase
from swarmp2p.peer.state.peer_state import PeerState
from swarmp2p.peer.status.status_text import describe_pace_setter
from swarmp2p.peer.status.work_timer import WorkTimer

MIN_NOTABLE_LAG = 5
"""The seconds by which a member must be slower than another to set the pace."""
MIN_UNUSUAL_WAIT = 600.0
"""The seconds from which a wait for working members deserves a warning, unless earlier rounds took half as long."""

_log = logging.getLogger(__name__)


def phases_of_members(peer: PeerState) -> dict[Address, WorkPhase]:
    """Return what each member does for the current round, as far as this peer knows."""
    view = peer.view
    working = working_members(view, peer.store, peer.monotonic_time())
    ready = ready_members(view, peer.store) if view.phase is Phase.COLLECTING else 0
    phases = {}
    for member in view.members:
        notice = peer.store.wait.notices.get(member.address)
        if ready >> member.index & 1:
            phases[member.address] = WorkPhase.READY
        elif member.address == peer.store.me and peer.store.wait.limit and peer.store.wait.own_phase in BUSY_PHASES:
            phases[member.address] = peer.store.wait.own_phase
        elif working >> member.index & 1 and notice and notice.round == view.round and notice.phase in BUSY_PHASES:
            phases[member.address] = notice.phase
    return phases


class PaceMonitor:
    """An observer that names the slowest member of each round, and warns about one that has used up the limit."""

    def __init__(self, peer: PeerState, timer: WorkTimer, name_of: Callable[[Address], str], *, trains: bool) -> None:
        self._peer = peer
        self._name_of = name_of
        self._trains = trains
        self._timer = timer
        self._round = 0
        self._seconds: dict[Address, Mapping[WorkPhase, int]] = {}
        """Each member's latest times in `_round`."""
        self._longest_work = 0
        self._overdue: set[Address] = set()
        self.pace_setter: dict[str, Any] | None = None
        """The value of `Status.pace_setter`."""

    def update(self) -> None:
        """Take note of the latest notices, and of the end of a round."""
        peer = self._peer
        if not peer.store.wait.limit:
            return
        if self._round != peer.view.round or peer.view.phase is Phase.STOPPED:
            self._finish_round()
        if peer.view.phase is not Phase.STOPPED and not peer.view.closed:
            notices = peer.store.wait.notices.items()
            self._seconds |= {author: notice.seconds for author, notice in notices if notice.round == self._round}
            if self._trains:
                self._seconds[peer.store.me] = self._timer.seconds
        self._warn_of_overdue_members()

    def is_wait_usual(self) -> bool:
        """Return whether the current round has not taken much longer than earlier ones."""
        waited = self._peer.monotonic_time() - self._timer.stage_started_at
        return waited < max(MIN_UNUSUAL_WAIT, 2 * self._longest_work)

    def _finish_round(self) -> None:
        peer = self._peer
        submitters = {member.address for member in peer.view.members if member.last_round >= self._round}
        times = {address: seconds for address, seconds in self._seconds.items() if address in submitters}
        self._round = peer.view.round
        self._seconds = {}
        if not times:
            return
        totals = {address: sum(seconds.values()) for address, seconds in times.items()}
        slowest = max(totals, key=totals.__getitem__)
        self._longest_work = max(self._longest_work, totals[slowest])
        self.pace_setter = None
        if totals[slowest] - min(totals.values()) >= MIN_NOTABLE_LAG:
            seconds = {phase.name.lower(): value for phase, value in times[slowest].items()}
            self.pace_setter = {
                "address": f"0x{slowest.hex()}",
                "name": self._name_of(slowest),
                "phase": max(seconds, key=seconds.__getitem__),
                "seconds": seconds,
            }
            _log.info("%s", describe_pace_setter(self.pace_setter))

    def _warn_of_overdue_members(self) -> None:
        peer = self._peer
        now = peer.monotonic_time()
        overdue = {member.address for member in peer.view.members if is_overdue(peer.store, member, now)}
        for address in overdue - self._overdue:
            _log.warning(
                "This member has waited %s for %s, and now continues without it. Ask its operator to check and restart it",
                format_duration(peer.store.wait.limit),
                self._name_of(address),
            )
        self._overdue = overdue
