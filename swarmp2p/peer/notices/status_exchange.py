"""The sender and the receiver of the members' statuses. `core.member_status` has the rules."""

import math
import secrets
from collections.abc import Callable
from dataclasses import replace

from swarmp2p import timeouts
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.facts import StatusFrom
from swarmp2p.core.member_status import (
    MAX_MESSAGE_DELAY,
    MAX_ROUNDS_APART,
    NOTABLE_WORK_SECONDS,
    CapacityReport,
    MemberStatus,
    awaits_reaction,
    concerns_newcomer,
    is_news,
)
from swarmp2p.core.progress import BUSY_PHASES, NOTICE_INTERVAL, NOTICE_LIFETIME_IN_INTERVALS
from swarmp2p.core.swarm_size import is_large, is_sparse
from swarmp2p.core.types import Address, Phase
from swarmp2p.dataplane.network.activity import Activity
from swarmp2p.dataplane.network.messages import decode_status, encode_status
from swarmp2p.peer.notices.message_delivery import MessageDelivery
from swarmp2p.peer.state.peer_state import PeerState, record_fact

STATUS_TOPIC = "status"

REPEAT_INTERVAL = 1.0
"""Seconds before the first repeat of a status that awaits a reaction. A large swarm takes `NOTICE_INTERVAL`."""


class StatusExchange:
    """The service that sends the status which `describe` returns, and takes in those of the other members.

    `on_work` is called for each report of work, which by itself calls for no new decision.
    """

    def __init__(
        self,
        peer: PeerState,
        delivery: MessageDelivery,
        activity: Activity,
        describe: Callable[[], MemberStatus],
        on_work: Callable[[], None],
    ) -> None:
        self._peer = peer
        self._delivery = delivery
        self._activity = activity
        self._describe = describe
        self._on_work = on_work
        self._run = secrets.randbits(32)
        self._latest = MemberStatus(0)
        """The last status that was sent to anybody."""
        self._sent = MemberStatus(0)
        """The last status that was sent to all."""
        self._sent_at = -math.inf
        self._sealed_round = 0
        """The latest round in which a status was sent to all after the seal."""
        self._report: CapacityReport | None = None
        self._reported_at = -math.inf
        self._repeats_at = math.inf
        self._reachable: set[Address] = set()
        self._has_newcomer = False

    async def run(self) -> None:
        """Receive statuses until cancelled."""
        await self._delivery.subscribe(STATUS_TOPIC, self._is_valid, self._on_status, wakes=False)

    def _is_valid(self, author: Address, data: bytes) -> bool:
        try:
            status = decode_status(data)
        except MessageRefused:
            return False
        view = self._peer.view
        return abs(status.round - view.round) <= MAX_ROUNDS_APART and view.member(author) is not None

    def _on_status(self, author: Address, data: bytes) -> None:
        store = self._peer.store
        if author == store.me:
            return
        status = decode_status(data)
        earlier = store.statuses[author].latest if author in store.statuses else None
        known_report = store.reports.get(author)
        record_fact(self._peer, StatusFrom(author, status))
        if author not in store.statuses or store.statuses[author].latest is not status:
            return
        if status.work is not None:
            self._on_work()
        if status.is_ready and not (earlier is not None and earlier.is_ready and earlier.round == status.round):
            self._activity.wake()
        if earlier is None:
            return
        if earlier.run != status.run:  # The restart may have been too quick to show in the connections.
            self._has_newcomer = True
            self._peer.notify_change()
        is_new_attempt = (status.run, status.report) != (earlier.run, earlier.report)
        if self._latest.advice and status.report and status.report.announcement == known_report and is_new_attempt:
            # The member has missed the advice, because its session began after the gossip.
            self._delivery.send_direct(STATUS_TOPIC, encode_status(self._number(self._latest)), [author])

    def refresh(self) -> float:
        """Send this member's status if it is due, and return the seconds after which it may be, unless the state changes."""
        view = self._peer.view
        store = self._peer.store
        now = self._peer.monotonic_time()
        if view.member(store.me) is None:
            return math.inf
        status = self._describe()
        has_new_report = status.report is not None and status.report != self._report
        self._report = status.report
        if has_new_report:
            self._reported_at = now
        elif status.report is not None and now >= self._reported_at + MAX_MESSAGE_DELAY:
            status = replace(status, report=None)  # No later status can overtake the report any more.
        is_held = store.submission is not None and store.submission.hold is not None
        reachable = set(store.seen - store.missing_since.keys())
        has_newcomer = self._has_newcomer or not reachable <= self._reachable
        self._has_newcomer = has_newcomer and concerns_newcomer(status, view, is_held=is_held)
        self._reachable = reachable

        if now >= self._due_at() or is_news(status, self._sent, view, was_sealed=self._sealed_round == view.round):
            self._send_to_all(status, now)
        elif status.report is not None and has_new_report:
            self._send_report(status, status.report.coordinator)

        due_at = self._due_at()
        if awaits_reaction(status, is_held=is_held) and not self._activity.is_idle:
            if now >= self._repeats_at:
                self._repeats_at = now + (now - self._sent_at) + self._repeat_interval()
                self._delivery.send(STATUS_TOPIC, encode_status(self._sent))
            due_at = min(due_at, self._repeats_at)
        work, sent_work = status.work, self._sent.work
        if (
            work
            and sent_work
            and work.phase is not sent_work.phase
            and work.phase in BUSY_PHASES
            and not is_large(view)
        ):
            due_at = min(due_at, now + NOTABLE_WORK_SECONDS)
        return due_at - now

    def _due_at(self) -> float:
        """Return the time at which a new status is due without any news."""
        work = self._sent.work
        delay = math.inf if work is None else work.lifetime / NOTICE_LIFETIME_IN_INTERVALS
        if self._has_newcomer:  # In a sparse swarm, one message serves all that connect at about the same time.
            delay = min(delay, self._repeat_interval() if is_sparse(self._peer.view, self._peer.config) else 0)
        return math.inf if delay == math.inf else self._sent_at + delay

    def _repeat_interval(self) -> float:
        return timeouts.adapt(NOTICE_INTERVAL if is_large(self._peer.view) else REPEAT_INTERVAL)

    def _send_to_all(self, status: MemberStatus, now: float) -> None:
        self._sent = self._number(status)
        self._sent_at = now
        self._repeats_at = now + self._repeat_interval()
        self._has_newcomer = False
        if self._peer.view.phase is Phase.MERGING:
            self._sealed_round = status.round
        self._delivery.send(STATUS_TOPIC, encode_status(self._sent))

    def _send_report(self, status: MemberStatus, index: int) -> None:
        status = self._number(status)
        coordinator = self._peer.view.member_at(index)
        if coordinator is not None and coordinator.address != self._peer.store.me:
            self._delivery.send_direct(STATUS_TOPIC, encode_status(status), [coordinator.address])

    def _number(self, status: MemberStatus) -> MemberStatus:
        """Make `status` this member's latest. It counts here as it does at the others."""
        self._latest = replace(status, run=self._run, serial=self._latest.serial + 1)
        record_fact(self._peer, StatusFrom(self._peer.store.me, self._latest))
        return self._latest
