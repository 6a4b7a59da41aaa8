"""The measurement and announcement of this member's capacity, and the record of the others' (`core.merge_plan`).

In a small swarm, a member announces to all: with its update, at the seal, and at first whenever its connections change.
In a sparse one, it reports only to the coordinator (`peer.notices.plan_exchange`). Nobody announces while no member has
anything to report, as on a single machine.
"""

import math
from collections import Counter
from dataclasses import replace
from functools import partial
from statistics import median_low

import trio

from swarmp2p import timeouts
from swarmp2p.core.capacity import (
    ROUNDS_ANNOUNCED_AHEAD,
    Capacity,
    CapacityAnnouncement,
    classify_rate,
    has_more_relayed_paths,
    may_replace,
)
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.merge_plan import MIN_RATE_GAP, current_advice
from swarmp2p.core.pacing import ready_members
from swarmp2p.core.round_rules import count_awaited_members
from swarmp2p.core.types import Address, Phase
from swarmp2p.dataplane.network.messages import decode_capacity_announcement, encode_capacity_announcement
from swarmp2p.peer.context import Context
from swarmp2p.peer.notices.message_delivery import MessageDelivery
from swarmp2p.peer.notices.plan_exchange import PlanExchange, all_paths

CAPACITY_TOPIC = "capacity"
REPORT_TOPIC = "report"
URGENT_CLASS_DROP = 2
"""The drop of the rate class that applies to the current round, because waiting would cost more than a disputed plan."""
MAX_REPORT_CHANGES_PER_ROUND = 6
"""Each change can alter the plan, which restarts all members' downloads."""
SETTLING_MERGES = 2
"""The number of a swarm's first merges for which measurements are not announced ahead."""
CONNECTION_CHECK_INTERVAL = 1.0
"""Seconds between counts of the relayed connections until then."""
MIN_PATHS_TO_EXTRAPOLATE = 2
"""The relayed connections after which a member without a direct one expects its missing ones to be relayed too."""


class CapacityExchange:
    """The service that announces this member's capacity, and stores the announcements in the local state."""

    def __init__(self, context: Context, delivery: MessageDelivery) -> None:
        self._ctx = context
        self._delivery = delivery
        self._plans = PlanExchange(context, delivery)
        self._reported: tuple[CapacityAnnouncement, Address] | None = None
        self._attempt = 0
        self._has_dipped = False
        self._report_changes: dict[int, Counter[Address]] = {}
        self._started_at = context.monotonic_time()
        unmeasured = Capacity(merges=context.settings.merge)
        self._latest = CapacityAnnouncement(0, unmeasured, unmeasured)
        self._first_round = context.view.round
        self._sent: tuple[CapacityAnnouncement, Phase] | None = None

    async def receive(self) -> None:
        """Record the other members' announcements until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._plans.run)
            nursery.start_soon(
                partial(self._delivery.subscribe, REPORT_TOPIC, self._is_valid, self._on_report, wakes=False)
            )
            await self._delivery.subscribe(CAPACITY_TOPIC, self._is_valid, self._on_announcement, wakes=False)

    def _is_valid(self, author: Address, data: bytes) -> bool:
        try:
            announcement = decode_capacity_announcement(data)
        except MessageRefused:
            return False
        return abs(announcement.round - self._ctx.view.round) <= 1 and self._ctx.view.member(author) is not None

    def _on_announcement(self, author: Address, data: bytes) -> None:
        ctx, announcement = self._ctx, decode_capacity_announcement(data)
        known = ctx.store.capacities.get(author)
        if author != ctx.store.me and may_replace(
            known, announcement, ctx.view.round, is_sealed=ctx.view.phase is Phase.MERGING
        ):
            ctx.store.capacities[author] = announcement
            if known is None or known.capacity_in(ctx.view.round) != announcement.capacity_in(ctx.view.round):
                ctx.notify_change()

    def _on_report(self, author: Address, data: bytes) -> None:
        known = self._plans.reports.get(author)
        report = decode_capacity_announcement(data)
        changes = self._report_changes.setdefault(self._ctx.view.round, Counter())
        self._report_changes = {self._ctx.view.round: changes}
        # While members join, each one changes the others' numbers of paths.
        changes[author] += report != known and not count_awaited_members(self._ctx.view, self._ctx.config)
        if changes[author] > MAX_REPORT_CHANGES_PER_ROUND:
            return
        self._plans.reports[author] = report
        if report == known and author != self._ctx.store.me:
            self._plans.repeat_advice(author)
        if known is None or known.capacity_in(self._ctx.view.round + 1) != report.next:
            self._ctx.notify_change()

    async def announce(self) -> None:
        """Announce this member's capacity in each round for which it has an update, until cancelled."""
        ctx = self._ctx
        while True:
            changed = ctx.next_change_event()
            me = ctx.view.member(ctx.store.me)
            is_ready = me is not None and ready_members(ctx.view, ctx.store) >> me.index & 1
            is_running = me is not None and ctx.view.phase is not Phase.STOPPED
            if me is not None and is_running and not ctx.is_mask_setup_round:
                self._update_announcement()
                if ctx.tls is not None:
                    ctx.tls.server.set_uplink_speed(fast=self._outpaces_others())
                self._report(me.index, is_observer=me.is_observer)
                is_due = (is_ready or self._is_settling()) and not me.is_observer
                # It is repeated at the seal, for the members that have joined or connected in the meantime.
                if is_due and self._sent != (self._latest, ctx.view.phase) and self._should_announce():
                    self._sent = self._latest, ctx.view.phase
                    ctx.store.capacities[ctx.store.me] = self._latest
                    ctx.notify_change()
                    self._delivery.send_transient(CAPACITY_TOPIC, encode_capacity_announcement(self._latest))
            with trio.move_on_after(
                CONNECTION_CHECK_INTERVAL if is_running and self._is_settling() and ctx.tls else math.inf
            ):
                await changed.wait()

    def _report(self, index: int, *, is_observer: bool) -> None:
        """Tell the coordinator this member's capacity, and repeat that ever more rarely until it is a follower."""
        ctx = self._ctx
        if not (ctx.is_sparse_swarm or is_observer):
            self._plans.reports.clear()
            return
        coordinator = self._plans.coordinator()
        advice = current_advice(ctx.view, ctx.store)
        is_received = advice is not None and advice.followers >> index & 1
        if is_received:
            self._attempt = -1  # A coordinator that has restarted then gets the report again at once.
        attempt = int(ctx.monotonic_time() - self._started_at).bit_length()
        is_new = self._reported != (self._latest, coordinator)
        if coordinator is None or not (is_new or (not is_received and attempt != self._attempt)):
            return
        message = encode_capacity_announcement(self._latest)
        if coordinator == ctx.store.me:
            self._on_report(coordinator, message)
        elif is_observer:
            return
        else:
            self._delivery.send_direct(REPORT_TOPIC, message, [coordinator])
        self._reported = self._latest, coordinator
        self._attempt = attempt

    def _outpaces_others(self) -> bool:
        """Return whether this member's uplink is much faster than the usual one."""
        announcements = self._ctx.store.capacities | self._plans.reports
        classes = [item.next.rate_class for item in announcements.values() if item.next.rate_class is not None]
        return bool(classes) and 1 << (self._latest.next.rate_class or 0) >= MIN_RATE_GAP << median_low(classes)

    def _is_settling(self) -> bool:
        """Return whether measurements apply at once, because the swarm has too few of them to keep a plan steady."""
        return self._ctx.view.merged_rounds < SETTLING_MERGES

    def _update_announcement(self) -> None:
        round_ = self._ctx.view.round
        if self._latest.round != round_:
            promised = self._latest.next
            measured = self._measure()
            has_dropped = (promised.rate_class or 0) - (measured.rate_class or 0) >= URGENT_CLASS_DROP
            is_urgent = has_dropped and self._ctx.view.phase is Phase.COLLECTING
            self._latest = CapacityAnnouncement(round_, measured if is_urgent else promised, measured)
        if self._is_settling():
            capacity = self._with_relayed_paths(self._latest.next)
            if self._ctx.view.phase is Phase.COLLECTING or has_more_relayed_paths(self._latest.current, capacity):
                self._latest = CapacityAnnouncement(round_, capacity, capacity)

    def _should_announce(self) -> bool:
        """Return whether any member has something to report. The others then show that they follow the plan too."""
        ctx = self._ctx
        if ctx.is_sparse_swarm:
            return not ctx.settings.merge or (not ctx.is_large_swarm and self._has_member_without_advice())
        if ctx.store.capacities and ctx.view.round <= self._first_round + ROUNDS_ANNOUNCED_AHEAD:
            return True  # The others may still hold what this member announced before a restart.
        rounds = ctx.view.round, ctx.view.round + 1
        announcements = self._latest, *ctx.store.capacities.values()
        return any(item.capacity_in(round_) not in (None, Capacity()) for item in announcements for round_ in rounds)

    def _has_member_without_advice(self) -> bool:
        """Return whether a member announces but does not follow the coordinator, which a minimal client need not."""
        ctx = self._ctx
        advice = current_advice(ctx.view, ctx.store)
        followers = 0 if advice is None else advice.followers
        return any(
            item.capacity_in(ctx.view.round) is not None and item.next.merges
            for member in ctx.view.members
            if not (followers >> member.index & 1 or member.is_observer or member.address == ctx.store.me)
            and (item := ctx.store.capacities.get(member.address))
        )

    def _measure(self) -> Capacity:
        ctx, capacity = self._ctx, self._latest.next
        if ctx.tls is None:
            return capacity
        outpaces_others = self._outpaces_others()
        if (rate := ctx.tls.server.upload_meter.take_rate(has_slow_receivers=outpaces_others)) is not None:
            rate_class = classify_rate(rate, capacity.rate_class, timeouts.load_factor())
            # One lost acknowledgment can halve the rate, so such a drop must repeat before a hub steps down.
            self._has_dipped = outpaces_others and not self._has_dipped and rate_class + 1 == capacity.rate_class
            # An observer serves stored files only to latecomers, whose downlinks say little about its uplink.
            if self._has_dipped or not ctx.site.trains:
                rate_class = max(rate_class, capacity.rate_class or 0)
            capacity = replace(capacity, rate_class=rate_class)
        return self._with_relayed_paths(capacity)

    def _with_relayed_paths(self, capacity: Capacity) -> Capacity:
        ctx = self._ctx
        if ctx.tls is None:
            return capacity
        dialer = ctx.tls.dialer
        others = {member.address for member in ctx.view.members if not member.is_observer} - {ctx.store.me}
        known = {address for address in others & ctx.reachable_members() if dialer.path_to(address)}
        relays = Counter(map(dialer.relay_to, known))
        relay = max(ctx.view.members, key=lambda member: (relays[member.address], member.index))
        paths = relays[relay.address]
        known.discard(relay.address)
        others.discard(relay.address)
        has_direct = any(dialer.path_to(address) == "direct" for address in known)
        if ctx.is_sparse_swarm and paths:  # Its few connections are a sample.
            paths = paths * len(others) // max(len(known), paths) if has_direct else all_paths(ctx)
        elif ctx.is_sparse_swarm and (assumed := self._assumed_relay()) is not None:
            return replace(capacity, relayed_paths=all_paths(ctx), relay=assumed)
        elif self._is_settling() and paths >= MIN_PATHS_TO_EXTRAPOLATE and not has_direct:
            paths = len(others)
        return replace(capacity, relayed_paths=paths, relay=relay.index if paths else 0)

    def _assumed_relay(self) -> int | None:
        """Return the coordinator's index if this member of a new swarm reaches only that one directly so far.

        A needless hub slows the first merge a little, whereas a missing one opens a tunnel for every pair of members.
        """
        ctx = self._ctx
        if ctx.tls is None or ctx.view.merged_rounds:
            return None
        direct = [member for member in ctx.view.members if ctx.tls.dialer.path_to(member.address) == "direct"]
        return direct[0].index if [member.address for member in direct] == [self._plans.coordinator()] else None
