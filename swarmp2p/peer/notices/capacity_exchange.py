"""The parts of a member's status from which the merge plan follows (`core.merge_plan`).

In a small swarm, a member announces its capacity to all: with its update, and at first whenever its connections change.
Nobody announces while no member has anything to report, as on a single machine.

A sparse swarm is spared those messages from every member to every other. Each member reports its capacity to the
coordinator, and that one gives its advice to all, both about once in a round.
"""

import math
from collections import Counter
from dataclasses import replace
from statistics import median_low

from swarmp2p import timeouts
from swarmp2p.core.capacity import (
    ROUNDS_ANNOUNCED_AHEAD,
    Capacity,
    CapacityAnnouncement,
    PlanAdvice,
    classify_rate,
    has_more_relayed_paths,
)
from swarmp2p.core.chain_view import Member
from swarmp2p.core.member_status import CapacityReport
from swarmp2p.core.merge_plan import MIN_RATE_GAP, advise, coordinators, current_advice
from swarmp2p.core.pacing import ready_members
from swarmp2p.core.types import Address, Phase, bitmap_of
from swarmp2p.peer.context import Context
from swarmp2p.peer.storage_limit import bytes_for_rounds

URGENT_CLASS_DROP = 2
"""The drop of the rate class that applies to the current round, because waiting would cost more than a disputed plan."""
SETTLING_MERGES = 2
"""The number of a swarm's first merges for which measurements are not announced ahead."""
CONNECTION_CHECK_INTERVAL = 1.0
"""Seconds between counts of the relayed connections until then."""
MIN_PATHS_TO_EXTRAPOLATE = 2
"""The relayed connections after which a member without a direct one expects its missing ones to be relayed too."""


MIN_ADVICE_INTERVAL = 0.5
"""Seconds between two pieces of advice, during which further reports gather."""


def all_paths(ctx: Context) -> int:
    """Return the `relayed_paths` of a member that reaches only its relay directly, also those to members yet to join."""
    return max(len(ctx.view.members), ctx.manifest.initial_members) - 2


def _find_coordinator(ctx: Context) -> Address | None:
    return next(reversed(coordinators(ctx.view, ctx.store, ctx.config)), None)


def _uses_reports(ctx: Context) -> bool:
    me = ctx.view.member(ctx.store.me)
    return ctx.is_sparse_swarm or (me is not None and me.is_observer)


class CapacityMeter:
    """The measurement of this member's link, and the source of `MemberStatus.capacity` and `MemberStatus.report`."""

    def __init__(self, context: Context) -> None:
        self._ctx = context
        self.announced: CapacityAnnouncement | None = None
        self.report: CapacityReport | None = None
        self._attempt = 0
        self._has_dipped = False
        self._started_at = context.monotonic_time()
        unmeasured = Capacity(merges=context.settings.merge)
        self._latest = CapacityAnnouncement(0, unmeasured, unmeasured)
        self._first_round = context.view.round

    def refresh(self) -> float:
        """Bring `announced` and `report` up to date, and return the seconds after which they may change by themselves."""
        ctx = self._ctx
        me = ctx.view.member(ctx.store.me)
        if self.announced is not None and self.announced.capacity_in(ctx.view.round) is None:
            self.announced = None
        if me is None or ctx.view.phase is Phase.STOPPED or ctx.is_mask_setup_round:
            return math.inf
        self._update_announcement()
        if ctx.tls is not None:
            ctx.tls.server.set_uplink_speed(fast=self._outpaces_others())
        self._update_report(me)
        if self.announced != self._latest and not me.is_observer:
            is_due = self._is_settling() or ready_members(ctx.view, ctx.store) >> me.index & 1
            if is_due and self._should_announce():
                self.announced = self._latest
        return CONNECTION_CHECK_INTERVAL if self._is_settling() and ctx.tls else math.inf

    def _update_report(self, me: Member) -> None:
        """Report each change, and repeat the report ever more rarely until this member is a follower."""
        ctx = self._ctx
        address = _find_coordinator(ctx) if _uses_reports(ctx) else None
        coordinator = None if address is None else ctx.view.member(address)
        if coordinator is None or (me.is_observer and coordinator != me):
            self.report = None
            return
        advice = current_advice(ctx.view, ctx.store)
        is_received = advice is not None and advice.followers >> me.index & 1
        if is_received:
            self._attempt = -1  # A coordinator that has restarted then gets the report again at once.
        attempt = int(ctx.monotonic_time() - self._started_at).bit_length()
        last = self.report
        is_new = last is None or (last.coordinator, last.announcement) != (coordinator.index, self._latest)
        if is_new or not (is_received or attempt == self._attempt or ctx.activity.is_idle):
            self.report = CapacityReport(coordinator.index, self._latest, 0 if last is None else last.attempt + 1)
            self._attempt = attempt

    def _outpaces_others(self) -> bool:
        """Return whether this member's uplink is much faster than the usual one."""
        announcements = self._ctx.store.capacities | (self._ctx.store.reports if _uses_reports(self._ctx) else {})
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
        return direct[0].index if [member.address for member in direct] == [_find_coordinator(ctx)] else None


class Coordinator:
    """The source of `MemberStatus.advice`, which is None unless this member is the coordinator."""

    def __init__(self, context: Context) -> None:
        self._ctx = context
        self.advice: PlanAdvice | None = None
        self._next_advice_at = -math.inf
        self._merges_at_start = context.view.merged_rounds

    def refresh(self) -> float:
        """Bring `advice` up to date, and return the seconds after which it may change by itself."""
        ctx = self._ctx
        now = ctx.monotonic_time()
        if now < self._next_advice_at:
            return self._next_advice_at - now
        advice = self._choose_advice()
        is_pause = ctx.store.pace and ctx.view.phase is Phase.COLLECTING and not ready_members(ctx.view, ctx.store)
        if advice is None:
            self.advice = None
        elif advice != self.advice and not is_pause:
            self.advice = advice
            self._next_advice_at = now + timeouts.scale_for_load(MIN_ADVICE_INTERVAL)
        return math.inf

    def _choose_advice(self) -> PlanAdvice | None:
        """Return the advice for the current round, or None if this member has none to give."""
        ctx = self._ctx
        view = ctx.view
        me = view.member(ctx.store.me)
        reports = ctx.store.reports
        if me is None or view.phase is Phase.STOPPED or not reports:
            return None
        if not _uses_reports(ctx) or _find_coordinator(ctx) != me.address:
            return None
        capacities = {
            member.index: item.next
            for member in view.members
            if (item := reports.get(member.address) or ctx.store.capacities.get(member.address))
            and item.capacity_in(view.round)
        }
        known = self.advice
        followers = bitmap_of(m.index for m in view.members if m.address in reports and m.index in capacities)
        if ctx.is_sparse_swarm and view.merged_rounds == self._merges_at_start:
            capacities = self._with_assumed_paths(capacities, me.index)
        if known is None and {*capacities.values()} <= {Capacity()} and not self._is_sparse_across_hosts():
            return None
        poor, hub = advise(
            capacities, ctx.plan.expected_roster(), ctx.config.q, me.index if self._may_be_hub() else None
        )
        advice = PlanAdvice(view.round, followers, poor, hub)
        if view.phase is Phase.MERGING and known and known.round == view.round:
            return advice if known.hub is None and hub is not None else known
        return advice

    def _with_assumed_paths(self, reported: dict[int, Capacity], own_index: int) -> dict[int, Capacity]:
        """Return the capacities for the first merge after a start, which cannot wait until all paths are known.

        A missing hub costs far more than a needless one. On a single machine, the members' own assumption does not count.
        """
        if not self._is_sparse_across_hosts():
            return {index: replace(item, relayed_paths=0, relay=0) for index, item in reported.items()}
        relayed = Capacity(relayed_paths=all_paths(self._ctx), relay=own_index)
        return {member.index: relayed for member in self._ctx.view.members} | reported

    def _is_sparse_across_hosts(self) -> bool:
        ctx = self._ctx
        return ctx.is_sparse_swarm and ctx.tls is not None and ctx.tls.server.has_remote_client

    def _may_be_hub(self) -> bool:
        ctx = self._ctx
        sees_updates = ctx.site.trains or ctx.site.roster.current.has_helping_founder(ctx.manifest.contract)
        has_room = ctx.site.max_storage_mb is None or bytes_for_rounds(ctx) <= ctx.site.max_storage_mb * 1_000_000
        return sees_updates and has_room and ctx.settings.merge and ctx.tls is not None
