"""The measurement and announcement of this member's capacity, and the record of the others' (`core.merge_plan`).

A member announces with its update and at the seal, and in a new swarm whenever its connections change.
It stays silent while no member has anything to report, as on a single machine.
"""

import math
from collections import Counter, deque
from dataclasses import replace

import trio

from swarmp2p.core.capacity import (
    ROUNDS_ANNOUNCED_AHEAD,
    Capacity,
    CapacityAnnouncement,
    classify_rate,
    has_more_relayed_paths,
    may_replace,
)
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.pacing import ready_members
from swarmp2p.core.types import Address, Phase
from swarmp2p.dataplane.network.messages import decode_capacity_announcement, encode_capacity_announcement
from swarmp2p.peer.context import Context
from swarmp2p.peer.message_delivery import MessageDelivery

CAPACITY_TOPIC = "capacity"
ROUNDS_PER_PEAK_RATE = 4
"""The number of recent measurements whose highest counts. Other traffic on a link only ever lowers a measurement."""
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
        self._peak_rates: deque[float] = deque(maxlen=ROUNDS_PER_PEAK_RATE)
        unmeasured = Capacity(merges=context.settings.merge)
        self._latest = CapacityAnnouncement(0, unmeasured, unmeasured)
        self._first_round = context.view.round
        self._sent: tuple[CapacityAnnouncement, Phase] | None = None

    async def receive(self) -> None:
        """Record the other members' announcements until cancelled."""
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

    async def announce(self) -> None:
        """Announce this member's capacity in each round for which it has an update, until cancelled."""
        ctx = self._ctx
        while True:
            changed = ctx.next_change_event()
            me = ctx.view.member(ctx.store.me)
            is_ready = me is not None and ready_members(ctx.view, ctx.store) >> me.index & 1
            is_running = me is not None and ctx.view.phase is not Phase.STOPPED
            if is_running and (is_ready or self._is_settling()) and not ctx.is_mask_setup_round:
                self._update_announcement()
                # It is repeated at the seal, for the members that have joined or connected in the meantime.
                if self._sent != (self._latest, ctx.view.phase) and self._should_speak():
                    self._sent = self._latest, ctx.view.phase
                    ctx.store.capacities[ctx.store.me] = self._latest
                    ctx.notify_change()
                    self._delivery.send_transient(CAPACITY_TOPIC, encode_capacity_announcement(self._latest))
            with trio.move_on_after(
                CONNECTION_CHECK_INTERVAL if is_running and self._is_settling() and ctx.tls else math.inf
            ):
                await changed.wait()

    def _is_settling(self) -> bool:
        """Return whether measurements apply at once, because the swarm has too few of them to keep a plan steady."""
        return self._ctx.view.merged_rounds < SETTLING_MERGES

    def _update_announcement(self) -> None:
        round_ = self._ctx.view.round
        if self._latest.round != round_:
            self._latest = CapacityAnnouncement(round_, self._latest.next, self._measure())
        if self._is_settling():
            capacity = self._with_relayed_paths(self._latest.next)
            if self._ctx.view.phase is Phase.COLLECTING or has_more_relayed_paths(self._latest.current, capacity):
                self._latest = CapacityAnnouncement(round_, capacity, capacity)

    def _should_speak(self) -> bool:
        """Return whether any member has something to report. The others then show that they follow the plan too."""
        ctx = self._ctx
        if ctx.is_large_swarm:  # A message from each member to every other would cost more than a plan saves.
            return not ctx.settings.merge
        if ctx.store.capacities and ctx.view.round <= self._first_round + ROUNDS_ANNOUNCED_AHEAD:
            return True  # The others may still hold what this member announced before a restart.
        rounds = ctx.view.round, ctx.view.round + 1
        announcements = self._latest, *ctx.store.capacities.values()
        return any(item.capacity_in(round_) not in (None, Capacity()) for item in announcements for round_ in rounds)

    def _measure(self) -> Capacity:
        ctx, capacity = self._ctx, self._latest.next
        if ctx.tls is None:
            return capacity
        if (rate := ctx.tls.server.upload_meter.take_peak()) is not None:
            self._peak_rates.append(rate)
            capacity = replace(capacity, rate_class=classify_rate(max(self._peak_rates), capacity.rate_class))
        return self._with_relayed_paths(capacity)

    def _with_relayed_paths(self, capacity: Capacity) -> Capacity:
        ctx = self._ctx
        if ctx.tls is None:
            return capacity
        # A relay without an update in the round cannot merge, so no plan would relieve it.
        trainers = {member.address: member.index for member in ctx.view.members if not member.is_observer}
        dialer = ctx.tls.dialer
        others = trainers.keys() - {ctx.store.me}
        relays = Counter(dialer.relay_to(address) for address in others & ctx.host.connected())
        paths, relay = max(((relays[address], index) for address, index in trainers.items()), default=(0, 0))
        direct = {trainers[address] for address in others if dialer.path_to(address) == "direct"}
        if self._is_settling() and paths >= MIN_PATHS_TO_EXTRAPOLATE and direct <= {relay}:
            paths = len(others) - 1
        return replace(capacity, relayed_paths=paths, relay=relay if paths else 0)
