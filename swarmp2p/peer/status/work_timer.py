"""This member's own phase of work, and the time that it spends in each phase of a round."""

from collections.abc import Mapping

from swarmp2p import timeouts
from swarmp2p.core import actions as act
from swarmp2p.core.pacing import current_stage, own_work_phase
from swarmp2p.core.progress import BUSY_PHASES, WorkPhase
from swarmp2p.core.types import Phase
from swarmp2p.peer.context import Context

FAILURE_TIMEOUT = 30.0
"""Seconds for which a step may keep failing before this member tells the others not to wait for it."""
_WORK_ACTIONS = (act.FetchFile, act.Apply, act.Train)


class WorkTimer:
    """The source of `WaitRecord.own_phase`. It knows more than the local state, namely whether work fails or hangs."""

    def __init__(self, context: Context) -> None:
        self._ctx = context
        self._stage = current_stage(context.view)
        self._checked_at = context.monotonic_time()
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
            received = self._ctx.fetcher.arrivals.bytes_transferred
            has_failed = has_failed and received == self._bytes_at_failure
            self._bytes_at_failure = received
        now = self._ctx.monotonic_time()
        if not has_failed:
            self._first_failures.pop(type(action), None)
            self._failing.discard(type(action))
        elif now - self._first_failures.setdefault(type(action), now) >= timeouts.adapt(FAILURE_TIMEOUT):
            self._failing.add(type(action))

    def update(self) -> None:
        """Add the time since the last call to the phase that was current then, and determine the phase again."""
        ctx = self._ctx
        wait = ctx.store.wait
        now = ctx.monotonic_time()
        if wait.own_phase in BUSY_PHASES:
            self._seconds[wait.own_phase] += now - self._checked_at
        self._checked_at = now
        if self._stage != current_stage(ctx.view):
            self._start_stage(now)
        phase = own_work_phase(ctx.view, ctx.store)
        if phase is WorkPhase.VALIDATING and ctx.site.learner.is_training:  # The model must wait for earlier batches.
            phase = WorkPhase.TRAINING
        is_hung = self._hung_call is not None and self._hung_call == ctx.site.learner.call_started_at
        takes_part = ctx.may_train or ctx.view.phase is Phase.STOPPED
        if phase in BUSY_PHASES and (is_hung or self._failing or not takes_part):
            phase = WorkPhase.UNAVAILABLE
        wait.own_phase = phase

    def _start_stage(self, now: float) -> None:
        ctx = self._ctx
        wait = ctx.store.wait
        # The others have given up on this member. They measure the limit on their own clocks, hence the margin.
        if wait.limit and wait.own_phase in BUSY_PHASES and sum(self._seconds.values()) > wait.limit / 2:
            self._hung_call = ctx.site.learner.call_started_at
        self._stage = current_stage(ctx.view)
        self.stage_started_at = now
        self._seconds = dict.fromkeys(BUSY_PHASES, 0.0)
        self._first_failures.clear()
        self._failing.clear()
