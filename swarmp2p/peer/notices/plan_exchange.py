"""The coordinator's choice of a merge plan, which spares a swarm the announcements from every member to every other.

Each member reports its capacity to the coordinator, and that one sends its advice to all, both about once in a round
(docs/reference/protocol.md, section 5).
"""

from dataclasses import replace

import trio

from swarmp2p import timeouts
from swarmp2p.core.capacity import Capacity, CapacityAnnouncement, PlanAdvice
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.merge_plan import advise, coordinators
from swarmp2p.core.pacing import ready_members
from swarmp2p.core.types import Address, Phase, bitmap_of
from swarmp2p.dataplane.network.messages import decode_plan_advice, encode_plan_advice
from swarmp2p.peer.context import Context
from swarmp2p.peer.notices.message_delivery import MessageDelivery
from swarmp2p.peer.storage_limit import bytes_for_rounds

PLAN_TOPIC = "plan"
MIN_ADVICE_INTERVAL = 0.5
"""Seconds between two pieces of advice, during which further reports gather."""
MAX_CHANGES_AFTER_SEAL = 2
"""Changes may have been under way at the seal, but each can cancel merges. One that adds a hub is always worth that."""


def all_paths(ctx: Context) -> int:
    """Return the `relayed_paths` of a member that reaches only its relay directly, also those to members yet to join."""
    return max(len(ctx.view.members), ctx.manifest.initial_members) - 2


class PlanExchange:
    """The service that stores the coordinator's advice, and gives it if this member is the coordinator."""

    def __init__(self, context: Context, delivery: MessageDelivery) -> None:
        self._ctx = context
        self._delivery = delivery
        self.reports: dict[Address, CapacityAnnouncement] = {}
        """The latest capacities that members have reported to this one."""
        self._late_changes: dict[int, int] = {}
        self._merges_at_start = context.view.merged_rounds
        self._advisor: Address | None = None

    def coordinator(self) -> Address | None:
        ctx = self._ctx
        return next(reversed(coordinators(ctx.view, ctx.store, ctx.config)), None)

    async def run(self) -> None:
        """Receive and give advice until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_advising)
            await self._delivery.subscribe(PLAN_TOPIC, self._is_valid, self._on_advice, wakes=False)

    def repeat_advice(self, member: Address) -> None:
        """Send this member's own advice to one that has missed it, because its session began after the gossip."""
        advice = self._ctx.store.advice
        if advice is not None and self._advisor == self._ctx.store.me:
            self._delivery.send_direct(PLAN_TOPIC, encode_plan_advice(advice), [member])

    def _is_valid(self, author: Address, data: bytes) -> bool:
        try:
            advice = decode_plan_advice(data)
        except MessageRefused:
            return False
        member = self._ctx.view.member(author)
        is_current = abs(advice.round - self._ctx.view.round) <= 1
        return member is not None and is_current and advice.hub in (None, member.index)

    def _on_advice(self, author: Address, data: bytes) -> None:
        ctx = self._ctx
        advice = decode_plan_advice(data)
        known = ctx.store.advice
        if author not in coordinators(ctx.view, ctx.store, ctx.config):
            return
        if known and author == self._advisor and (advice.round, advice.serial) <= (known.round, known.serial):
            return
        adds_hub = advice.hub is not None and (known is None or known.hub is None)
        if ctx.view.phase is Phase.MERGING and advice != known and not adds_hub:
            self._late_changes = {ctx.view.round: self._late_changes.get(ctx.view.round, 0) + 1}
            if self._late_changes[ctx.view.round] > MAX_CHANGES_AFTER_SEAL:
                return
        self._adopt(author, advice)

    def _adopt(self, author: Address, advice: PlanAdvice) -> None:
        self._advisor = author
        self._ctx.store.advice = advice
        self._ctx.notify_change()

    async def _keep_advising(self) -> None:
        ctx = self._ctx
        sent = None
        while True:
            advice = self._choose_advice()
            # It is repeated at the seal, for the members that have joined or restarted in the meantime.
            is_pause = ctx.store.pace and ctx.view.phase is Phase.COLLECTING and not ready_members(ctx.view, ctx.store)
            if advice is None or sent == (advice, ctx.view.phase) or is_pause:
                await ctx.wait_for_change()
                continue
            sent = advice, ctx.view.phase
            advice = replace(advice, serial=int(ctx.monotonic_time() * 1000))
            self._adopt(ctx.store.me, advice)
            self._delivery.send_transient(PLAN_TOPIC, encode_plan_advice(advice))
            await trio.sleep(timeouts.scale_for_load(MIN_ADVICE_INTERVAL))

    def _choose_advice(self) -> PlanAdvice | None:
        """Return the advice for the current round, or None if this member has none to give."""
        ctx = self._ctx
        view = ctx.view
        me = view.member(ctx.store.me)
        if me is None or view.phase is Phase.STOPPED or not self.reports or self.coordinator() != me.address:
            return None
        capacities = {
            member.index: item.next
            for member in view.members
            if (item := self.reports.get(member.address) or ctx.store.capacities.get(member.address))
            and item.capacity_in(view.round)
        }
        known = ctx.store.advice if self._advisor == me.address else None
        followers = bitmap_of(m.index for m in view.members if m.address in self.reports and m.index in capacities)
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
