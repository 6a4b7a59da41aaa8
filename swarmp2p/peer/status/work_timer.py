"""This member's own phase of work, and the time that it spends in each phase of a round."""

import math
from collections.abc import Mapping

from swarmp2p import timeouts
from swarmp2p.core import actions as act
from swarmp2p.core.config import large_swarm_extra_peer_delay_factor
from swarmp2p.core.pacing import current_stage, own_work_phase
from swarmp2p.core.progress import (
    BUSY_PHASES,
    NOTICE_INTERVAL,
    NOTICE_LIFETIME_IN_INTERVALS,
    Progress,
    WorkPhase,
    notice_interval,
)
from swarmp2p.core.types import Phase
from swarmp2p.dataplane.content.exchange import Fetcher
from swarmp2p.peer.learner import LearnerThread
from swarmp2p.peer.state.peer_state import PeerState, record_fact

FAILURE_TIMEOUT = 30.0
"""Seconds for which a step may keep failing before this member tells the others not to wait for it."""
_WORK_ACTIONS = (act.FetchFile, act.Apply, act.Train)


class WorkTimer:
    """The source of `WaitRecord.own_phase`. It knows more than the local state, namely whether work fails or hangs."""

    def __init__(self, peer: PeerState, learner: LearnerThread, fetcher: Fetcher) -> None:
        self._peer = peer
        self._learner = learner
        self._fetcher = fetcher
        self._stage = current_stage(peer.view)
        self._checked_at = peer.monotonic_time()
        self.stage_started_at = self._checked_at
        self._seconds = dict.fromkeys(BUSY_PHASES, 0.0)
        self._first_failures: dict[type, float] = {}
        self._failing: set[type] = set()
        self._bytes_at_failure = 0
        self._hung_call: float | None = None

    @property
    def seconds(self) -> Mapping[WorkPhase, int]:
        """The time spent on the current round so far, by phase."""
        return {phase: round(seconds) for phase, seconds in self._seconds.items()}

    def record_result(self, action: act.Action, *, has_failed: bool) -> None:
        """Take note of an action that has ended. An interrupted download has not failed if it received more bytes."""
        if not isinstance(action, _WORK_ACTIONS):
            return
        if isinstance(action, act.FetchFile):
            received = self._fetcher.arrivals.bytes_transferred
            has_failed = has_failed and received == self._bytes_at_failure
            self._bytes_at_failure = received
        now = self._peer.monotonic_time()
        if not has_failed:
            self._first_failures.pop(type(action), None)
            self._failing.discard(type(action))
        elif now - self._first_failures.setdefault(type(action), now) >= timeouts.adapt(FAILURE_TIMEOUT):
            self._failing.add(type(action))

    def update(self, *, may_train: bool) -> None:
        """Add the time since the last call to the phase that was current then, and determine the phase again."""
        peer = self._peer
        wait = peer.store.wait
        now = peer.monotonic_time()
        if wait.own_phase in BUSY_PHASES:
            self._seconds[wait.own_phase] += now - self._checked_at
        self._checked_at = now
        if self._stage != current_stage(peer.view):
            self._start_stage(now)
        phase = own_work_phase(peer.view, peer.store)
        if phase is WorkPhase.VALIDATING and self._learner.is_training:  # The model must wait for earlier batches.
            phase = WorkPhase.TRAINING
        is_hung = self._hung_call is not None and self._hung_call == self._learner.call_started_at
        takes_part = may_train or peer.view.phase is Phase.STOPPED
        if phase in BUSY_PHASES and (is_hung or self._failing or not takes_part):
            phase = WorkPhase.UNAVAILABLE
        record_fact(peer, phase)

    def describe(self) -> Progress | None:
        """Return `MemberStatus.work`. Observers report none, and nobody does in a swarm with a deadline."""
        view = self._peer.view
        store = self._peer.store
        me = view.member(store.me)
        if not store.wait.limit or me is None or me.is_observer:
            return None
        shortest = timeouts.adapt(NOTICE_INTERVAL) * large_swarm_extra_peer_delay_factor(len(view.members) - 1)
        interval = notice_interval(self._peer.monotonic_time() - self.stage_started_at, shortest)
        lifetime = math.ceil(NOTICE_LIFETIME_IN_INTERVALS * interval)
        return Progress(view.round, store.wait.own_phase, lifetime, self.seconds)

    def _start_stage(self, now: float) -> None:
        peer = self._peer
        wait = peer.store.wait
        # The others have given up on this member. They measure the limit on their own clocks, hence the margin.
        if wait.limit and wait.own_phase in BUSY_PHASES and sum(self._seconds.values()) > wait.limit / 2:
            self._hung_call = self._learner.call_started_at
        self._stage = current_stage(peer.view)
        self.stage_started_at = now
        self._seconds = dict.fromkeys(BUSY_PHASES, 0.0)
        self._first_failures.clear()
        self._failing.clear()
