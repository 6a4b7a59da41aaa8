"""The distinction between a slow member, for which a round waits, and a lost one, for which it hardly does.

The contract has one grace period for both, which starts when enough updates are submitted. That period is therefore short,
and members delay their submissions while another one is working. This module exchanges the messages from which
`core.decisions.holds` decides that (docs/reference/protocol.md, section 4).
"""

import math

import trio

from swarmp2p import timeouts
from swarmp2p.core.actions import SendUpdate
from swarmp2p.core.config import large_swarm_extra_peer_delay_factor
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.local_state import PendingSubmission
from swarmp2p.core.messages import Hint
from swarmp2p.core.pacing import record_progress, working_members
from swarmp2p.core.progress import (
    BUSY_PHASES,
    NOTICE_INTERVAL,
    NOTICE_LIFETIME_IN_INTERVALS,
    Progress,
    WorkPhase,
    notice_interval,
)
from swarmp2p.core.types import Address, Phase
from swarmp2p.dataplane.network.messages import (
    decode_change_notification,
    decode_progress,
    encode_change_notification,
    encode_progress,
)
from swarmp2p.peer.context import Context
from swarmp2p.peer.notices.message_delivery import MessageDelivery
from swarmp2p.peer.status.work_timer import WorkTimer

UPDATE_READY_TOPIC = "ready"
PROGRESS_TOPIC = "progress"
CHECK_INTERVAL = 1.0
"""Seconds between two checks of the connections while this member waits for another."""
NOTABLE_WORK_SECONDS = 2
"""The work on a round from which each change of phase is announced. Shorter rounds are spared those messages."""


class StragglerTracker:
    """The service that learns which members are working or ready, and tells them about this one."""

    def __init__(self, context: Context, delivery: MessageDelivery, timer: WorkTimer) -> None:
        self._ctx = context
        self._delivery = delivery
        self._timer = timer
        self._missing: frozenset[Address] = frozenset()
        self._hinted: PendingSubmission | None = None
        self._next_hint_at = math.inf
        self._hint_interval = 0.0
        self._sent: Progress | None = None
        self._sent_at = -math.inf
        self._working = 0

    async def run(self) -> None:
        """Receive the other members' messages until cancelled."""
        async with trio.open_nursery() as nursery:
            if self._ctx.store.max_submission_delay:
                nursery.start_soon(self._delivery.subscribe, UPDATE_READY_TOPIC, self._is_valid_hint, self._on_ready)
            if self._ctx.store.wait.limit:
                await self._delivery.subscribe(PROGRESS_TOPIC, self._is_valid_notice, self._on_notice, wakes=False)

    def _is_valid_hint(self, author: Address, data: bytes) -> bool:
        try:
            rounds_ahead = decode_change_notification(data).round - self._ctx.view.round
        except MessageRefused:
            return False
        return 0 <= rounds_ahead <= 1 and self._ctx.view.member(author) is not None

    def _on_ready(self, author: Address, data: bytes) -> None:
        ready = self._ctx.store.ready_rounds
        ready[author] = max(ready.get(author, 0), decode_change_notification(data).round)
        self._ctx.notify_change()

    def _is_valid_notice(self, author: Address, data: bytes) -> bool:
        try:
            rounds_ahead = decode_progress(data).round - self._ctx.view.round
        except MessageRefused:
            return False
        return abs(rounds_ahead) <= 1 and self._ctx.view.member(author) is not None

    def _on_notice(self, author: Address, data: bytes) -> None:
        ctx = self._ctx
        if author != ctx.store.me:
            record_progress(ctx.store, author, decode_progress(data), ctx.monotonic_time())
            self._notify_if_working_members_changed()

    def _notify_if_working_members_changed(self) -> None:
        ctx = self._ctx
        working = working_members(ctx.view, ctx.store, ctx.monotonic_time())
        if working != self._working:
            self._working = working
            ctx.notify_change()

    def refresh(self) -> float:
        """Send the notices that are due. It is cheap enough to call before each decision.

        Returns:
            The seconds until the next call is needed, unless the peer's state changes first.
        """
        ctx = self._ctx
        wait = ctx.store.wait
        was_busy = wait.own_phase in BUSY_PHASES
        self._timer.update()
        is_busy = wait.own_phase in BUSY_PHASES
        if wait.limit and was_busy != is_busy:
            ctx.notify_change()
        if ctx.store.max_submission_delay:
            self._notify_if_working_members_changed()
            self._announce_readiness()
        delay = self._announce_progress() if wait.limit else math.inf
        # A notice expires and a connection ends without any event, so a peer that waits for members has to look.
        is_resting = wait.own_phase is WorkPhase.UNAVAILABLE and ctx.activity.is_idle
        is_held = ctx.store.submission is not None and ctx.store.submission.hold is not None
        is_waiting = is_held or (self._working and not is_busy and not is_resting)
        return min(delay, timeouts.adapt(CHECK_INTERVAL)) if is_waiting else delay

    def _announce_readiness(self) -> None:
        """Say that this member's update is ready, and repeat that ever more rarely while it is held back."""
        ctx = self._ctx
        pending = ctx.store.submission
        if pending is None or not isinstance(pending.action, SendUpdate) or ctx.view.closed:
            return
        if pending.action.round != ctx.view.round:  # The next decision will discard it.
            return
        now = ctx.monotonic_time()
        if pending is not self._hinted:
            self._hinted = pending
            self._hint_interval = timeouts.adapt(NOTICE_INTERVAL if ctx.is_large_swarm else CHECK_INTERVAL)
        elif pending.hold is not None and now >= self._next_hint_at:
            self._hint_interval *= 2
        else:
            return
        self._next_hint_at = now + self._hint_interval
        self._delivery.send(UPDATE_READY_TOPIC, encode_change_notification(Hint(ctx.view.round)))

    def _announce_progress(self) -> float:
        """Send a notice if one is due, and return the seconds until the next one may be."""
        ctx = self._ctx
        me = ctx.view.member(ctx.store.me)
        if me is None or me.is_observer:
            return math.inf
        missing = frozenset(ctx.store.missing_since)
        if self._missing - missing and not ctx.is_large_swarm:
            self._sent = None  # A member that has just connected knows nothing about this one.
        self._missing = missing
        now = ctx.monotonic_time()
        shortest = timeouts.adapt(NOTICE_INTERVAL) * large_swarm_extra_peer_delay_factor(len(ctx.view.members) - 1)
        interval = notice_interval(now - self._timer.stage_started_at, shortest)
        lifetime = math.ceil(NOTICE_LIFETIME_IN_INTERVALS * interval)
        notice = Progress(ctx.view.round, ctx.store.wait.own_phase, lifetime, self._timer.seconds)
        if self._sent is None or now >= self._next_notice_at(self._sent) or self._is_news(notice, self._sent):
            self._sent = notice
            self._sent_at = now
            self._delivery.send_transient(PROGRESS_TOPIC, encode_progress(notice))
        is_change_pending = (
            notice.phase is not self._sent.phase and notice.phase in BUSY_PHASES and not ctx.is_large_swarm
        )
        return min(self._next_notice_at(self._sent) - now, NOTABLE_WORK_SECONDS if is_change_pending else math.inf)

    def _next_notice_at(self, sent: Progress) -> float:
        return self._sent_at + sent.lifetime / NOTICE_LIFETIME_IN_INTERVALS

    def _is_news(self, notice: Progress, sent: Progress) -> bool:
        """Return whether the others need `notice` before the next regular one."""
        ctx = self._ctx
        if notice.phase is sent.phase:
            return notice.phase is WorkPhase.UNAVAILABLE and notice.round != sent.round and not ctx.is_large_swarm
        if notice.phase is WorkPhase.DONE or WorkPhase.UNAVAILABLE in (notice.phase, sent.phase):
            return True
        is_notable = sum(notice.seconds.values()) >= NOTABLE_WORK_SECONDS or ctx.view.phase is Phase.STOPPED
        return is_notable and not ctx.is_large_swarm
