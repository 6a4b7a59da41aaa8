"""What a founder's running peer adds to the roster by itself."""

import logging
from collections.abc import Callable, Iterator
from dataclasses import replace

import trio

from swarmp2p.control.terms.roster_facts import (
    CONTINUE,
    RETURN,
    ROLLBACK,
    STOP,
    UNBOUND,
    Completion,
    Fact,
    Renewal,
    VoteOrder,
)
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.facts import WithdrawnPlaces
from swarmp2p.core.presence import has_left
from swarmp2p.core.types import Address, Phase, Status
from swarmp2p.peer.context import Context
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.membership_report import list_orders
from swarmp2p.peer.hosting.migration import adopt_late_members
from swarmp2p.peer.hosting.more_rounds import MoreRounds
from swarmp2p.peer.hosting.orders import RETRY_DELAY
from swarmp2p.peer.hosting.roster_exchange import CHECK_INTERVAL, RosterExchange
from swarmp2p.peer.hosting.ticket_store import unused_ticket_names
from swarmp2p.peer.state.peer_state import record_fact
from swarmp2p.peer.status.status_text import LogReminderSchedule

_log = logging.getLogger(__name__)


async def keep_members_recorded(ctx: Context, records: FounderRecords, exchange: RosterExchange) -> None:
    """Call `FounderRecords.record_members` whenever the contract's members change, until cancelled."""
    recorded = None
    while True:
        view = ctx.view
        if (members := [(member.owner, member.term) for member in view.members]) != recorded:
            try:
                await trio.to_thread.run_sync(records.record_members, view, ctx.hooks.member_names())
            except (SwarmError, OSError) as error:
                _log.warning("Could not update the swarm's roster: %s (retrying)", error)
                await trio.sleep(RETRY_DELAY)
                continue
            recorded = members
            exchange.apply()
        await trio.sleep(CHECK_INTERVAL)


class FounderDuties:
    """A background task that renews memberships, and follows each order until the contract shows its effect.

    Args:
        ctx: The founder's peer.
        records: Its records.
        exchange: Its exchange of the roster.
        report: Receives progress messages.
        more_rounds: Its duty to act on a raised limit.
    """

    def __init__(
        self,
        ctx: Context,
        records: FounderRecords,
        exchange: RosterExchange,
        report: Callable[[str], object],
        more_rounds: MoreRounds,
    ) -> None:
        self._ctx = ctx
        self._records = records
        self._exchange = exchange
        self._report = report
        self._more_rounds = more_rounds
        self._enrolled: set[Address] | None = None
        self._checked_at_ballot: dict[Address, int] = {}
        self._reminders = LogReminderSchedule()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled."""
        delay = await self._try_to_reconcile()
        task_status.started()
        while True:
            await trio.sleep(delay)
            delay = await self._try_to_reconcile()
            self._remind_of_open_orders()

    async def _try_to_reconcile(self) -> float:
        """Return the seconds until the next attempt."""
        try:
            await self._note_new_members()
            await self._note_withdrawn_places()
            await self._more_rounds.continue_if_due()
            if facts := [*self._find_renewals(), *await self._follow_expulsions(), *await self._follow_order()]:
                await trio.to_thread.run_sync(self._records.sign, *facts)
        except (SwarmError, OSError) as error:
            _log.warning("Could not update the swarm's roster: %s (retrying)", error)
            return RETRY_DELAY
        finally:
            self._exchange.apply()
        return CHECK_INTERVAL

    async def _note_new_members(self) -> None:
        enrolled = {member.owner for member in self._ctx.view.members if member.status.enrolled}
        if enrolled != self._enrolled:
            await trio.to_thread.run_sync(adopt_late_members, self._records, enrolled)
            roster = self._ctx.site.roster.current
            for key in (enrolled - (self._enrolled or enrolled) - roster.revoked) & roster.names.keys():
                self._report(f"{roster.names[key]} has joined the swarm.")
            self._enrolled = enrolled

    async def _note_withdrawn_places(self) -> None:
        """Let the first round start without the members whose tickets are revoked, unless others can take their places.

        Only the founder knows the unused tickets. One member is enough to move the round on.
        """
        ctx = self._ctx
        view = ctx.view
        revoked_names = ctx.site.roster.current.names_without_successor
        if view.round != 1 or not revoked_names:
            return
        awaited = await trio.to_thread.run_sync(unused_ticket_names, ctx.site.home.path, view, ctx.site.roster)
        now = ctx.monotonic_time()
        present = sum(not (member.is_observer or has_left(ctx.store, member, now)) for member in view.members)
        withdrawn = max(0, min(len(revoked_names), ctx.config.initial_members - present - len(awaited)))
        record_fact(ctx, WithdrawnPlaces(withdrawn))

    def _find_renewals(self) -> Iterator[Fact]:
        ctx, roster = self._ctx, self._ctx.site.roster.current
        now = int(ctx.clock())
        on_chain = {member.owner: member.expires for member in ctx.view.members if member.status.enrolled}
        for admission in roster.current_admissions:
            expires = max(roster.expiries[admission.key], on_chain.get(admission.key, 0))
            is_automatic = admission.is_renewable and ctx.manifest.contract in roster.renewing_contracts
            if is_automatic and expires - now < admission.duration / 2:
                expires = now + admission.duration
            if expires > roster.expiries[admission.key]:
                yield Renewal(admission.key, expires)

    async def _follow_expulsions(self) -> list[Fact]:
        ctx = self._ctx
        facts: list[Fact] = []
        for key in ctx.site.roster.current.unexpelled:
            ballot = ctx.view.ballot
            if self._checked_at_ballot.get(key) == ballot:
                continue
            if (await ctx.contract.member(key)).status is Status.BARRED:
                facts.append(Completion(key.hex(), took_effect=True))
            else:
                self._checked_at_ballot[key] = ballot
        return facts

    async def _follow_order(self) -> list[Fact]:
        view = self._ctx.view
        order = self._ctx.site.roster.current.open_order(self._ctx.manifest.contract)
        if order is None or order.action == RETURN or view.ballot < order.ballot:
            return []
        if order.action == STOP:
            took_effect = view.phase is Phase.STOPPED
        elif order.action == CONTINUE:
            took_effect = view.round > order.round
        else:
            took_effect = view.ballot > order.ballot and await self._was_discarded(order, view.head_round)
        # Members keep only the best model, so they could never vote for one that a newer model has replaced.
        is_overtaken = order.action == ROLLBACK and view.best_round > order.arg
        if is_overtaken and not took_effect:
            _log.warning("The swarm was not rolled back, because a newer model has become the best one")
        if took_effect or is_overtaken or (order.action != CONTINUE and view.phase is Phase.STOPPED):
            return [Completion(str(order.id), took_effect)]
        # Another vote has used the ballot. After a restore, the members may know that the order has ended long ago.
        if order.ballot != view.ballot and (order.ballot == UNBOUND or self._exchange.has_caught_up):
            return [replace(order, ballot=view.ballot)]
        return []

    async def _was_discarded(self, order: VoteOrder, ancestor: int) -> bool:
        while ancestor > order.round:
            ancestor = (await self._ctx.contract.result(ancestor)).parent_round
        return ancestor != order.round

    def _remind_of_open_orders(self) -> None:
        ctx = self._ctx
        roster = ctx.site.roster.current
        open_ = roster.open_order(ctx.manifest.contract), roster.unexpelled
        if self._reminders.check(open_ if any(open_) else None, trio.current_time()) is not None:
            for order in list_orders(
                roster, ctx.manifest, ctx.summarize(), ctx.reachable_members() | {ctx.site.key.address}
            ):
                if order.waits_for and order.action != "renew":
                    _log.warning("%s", order)
