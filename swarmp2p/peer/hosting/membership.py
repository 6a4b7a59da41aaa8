"""The services around the roster that run beside the peer of a sole founder, or of a holder of its tickets."""

import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TypeAlias

import trio

from swarmp2p import timeouts
from swarmp2p.common.retries import Backoff, retry
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.roster import Standing
from swarmp2p.core.errors import ConfigError, NotAMember, PeerUnreachable, SwarmError
from swarmp2p.core.types import Phase
from swarmp2p.peer.context import Context
from swarmp2p.peer.hosting.approval import Approve, read_approved_rounds, review_further_rounds
from swarmp2p.peer.hosting.founder_contact import FIRST_INQUIRY_DELAY, FounderRunsOtherExperiment, watch_standing
from swarmp2p.peer.hosting.founder_duties import FounderDuties
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.member_notices import MemberNotices, keep_founder_informed
from swarmp2p.peer.hosting.membership_report import list_orders
from swarmp2p.peer.hosting.orders import OrderService, find_order_to_continue
from swarmp2p.peer.hosting.roster_exchange import RosterExchange, verify_roster
from swarmp2p.peer.hosting.spending_records import keep_spending_recorded

_log = logging.getLogger(__name__)

STOPPED_SWARM_NEWS_TIMEOUT = 3.0
"""Seconds for which a member that starts in a stopped swarm waits to learn whether the founder has continued it."""
_MAX_RENEWAL_RETRY_DELAY = 60.0

AskFounder: TypeAlias = Callable[[], Awaitable[tuple[Standing, Invitation | None]]]
"""`ask_for_standing` for one home and swarm."""


class Membership:
    """The running services.

    Attributes:
        records: The founder's records, or None at any other member.
    """

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self.exchange = RosterExchange(ctx)
        self.orders = OrderService(ctx, self.exchange)
        self.records: FounderRecords | None = None
        self._duties: FounderDuties | None = None
        self._reported_experiment = ""
        ctx.expects_reopening = self._expects_reopening
        ctx.pending_orders = self._describe_pending_orders

    async def start_as_founder(
        self, nursery: trio.Nursery, report: Callable[[str], object], rounds: int | None = None
    ) -> FounderRecords:
        """Start the services. `rounds` is the number of merged rounds that the founder's program asks for."""
        ctx = self._ctx
        self.records = FounderRecords(ctx.home.path, ctx.key, ctx.roster, ctx.clock.read_in_any_thread)
        self._duties = FounderDuties(ctx, self.records, self.exchange, report, rounds)
        for service in (self.exchange, self._duties, self.orders):
            await nursery.start(service.run)
        await nursery.start(keep_spending_recorded, ctx, MemberNotices(ctx))
        return self.records

    async def start_as_member(self, nursery: trio.Nursery, ask_founder: AskFounder, approve: Approve | None) -> None:
        ctx = self._ctx
        ctx.approved_rounds = read_approved_rounds(ctx.home.path, ctx.manifest, approve)
        for service in (self.exchange, self.orders):
            await nursery.start(service.run)
        nursery.start_soon(watch_standing, self._is_cut_off, partial(self._inquire, ask_founder))
        nursery.start_soon(keep_founder_informed, ctx)
        if ctx.approved_rounds is not None:
            nursery.start_soon(review_further_rounds, ctx, approve)
        if ctx.view.phase is Phase.STOPPED:
            nursery.start_soon(self._ask_for_news, ask_founder)
            with trio.move_on_after(timeouts.adapt(STOPPED_SWARM_NEWS_TIMEOUT)):
                await self.exchange.compared.wait()

    def _describe_pending_orders(self) -> list[str]:
        ctx = self._ctx
        orders = list_orders(ctx.roster.current, ctx.manifest, ctx.view, ctx.host.connected() | {ctx.store.me})
        return [str(order) for order in orders if order.waits_for]

    def _expects_reopening(self) -> bool:
        if self._duties is not None and self._duties.will_continue:
            return True
        order = find_order_to_continue(self._ctx)
        return order is not None and order.arg != self._ctx.refused_rounds

    def _is_cut_off(self) -> bool:
        ctx = self._ctx
        me = ctx.view.member(ctx.store.me)
        has_expired = me is not None and me.expires < ctx.clock()
        hears_founder = ctx.manifest.founders[0] in ctx.host.connected()
        return has_expired or (ctx.view.phase is not Phase.STOPPED and not hears_founder)

    async def _inquire(self, ask_founder: AskFounder) -> None:
        try:
            _, invitation = await ask_founder()
        except FounderRunsOtherExperiment as answer:
            founder = self._ctx.roster.founder
            await self.exchange.add(await trio.to_thread.run_sync(verify_roster, answer.revocations, founder))
            if answer.name != self._reported_experiment:
                self._reported_experiment = answer.name
                _log.warning("%s", answer)
            raise
        if invitation is not None:
            self.orders.renew_with(invitation)

    async def _ask_for_news(self, ask_founder: AskFounder) -> None:
        """Find out whether the founder of a stopped swarm has gone on to another experiment."""
        with suppress(SwarmError, OSError):
            await self._inquire(ask_founder)


@asynccontextmanager
async def refuse_hopeless_start(
    ask_founder: AskFounder, invitation: Invitation | None, has_started: trio.Event
) -> AsyncIterator[None]:
    """End a slow start with `NotAMember` if the founder says that no member will provide the chain to this one."""

    async def inquire() -> None:
        standing, _ = await ask_founder()
        if standing is Standing.EXPIRED and (invitation is None or invitation.invite.expires < time.time()):
            raise NotAMember(
                "This membership has expired, and the founder has not renewed it.",
                "Ask the founder to call extend_memberships() or run `swarmp2p fleet --extend DAYS`, and start again.",
            )

    async def watch_until_started() -> None:
        async with trio.open_nursery() as watching:
            watching.start_soon(watch_standing, lambda: True, inquire)
            await has_started.wait()
            watching.cancel_scope.cancel()

    with unwrapped():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch_until_started)
            yield
            nursery.cancel_scope.cancel()


async def fetch_renewal(ask_founder: AskFounder, *, waits: bool) -> Invitation | None:
    """Return the invitation that the founder has granted in this member's absence, if any."""
    try:
        if waits:
            backoff = Backoff(FIRST_INQUIRY_DELAY, _MAX_RENEWAL_RETRY_DELAY)
            return (await retry(ask_founder, PeerUnreachable, backoff, _log))[1]
        return (await ask_founder())[1]
    except (ConfigError, PeerUnreachable) as error:
        _log.info("Could not get a renewal from the founder: %s", error)
        return None
