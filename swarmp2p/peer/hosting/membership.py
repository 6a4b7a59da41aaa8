"""The services around the roster that run beside the peer of a founder, or of a holder of its tickets."""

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
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.roster import Standing
from swarmp2p.control.terms.roster_facts import RoundLimit
from swarmp2p.core.errors import ConfigError, NotAMember, PeerUnreachable, SwarmError
from swarmp2p.core.types import Phase
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.good_model import read_good_model
from swarmp2p.peer.hosting.approval import Approve, read_approved_rounds, review_further_rounds
from swarmp2p.peer.hosting.deletion import execute_deletions, record_deletions
from swarmp2p.peer.hosting.following import FOUNDER_START_TIMEOUT, Follower
from swarmp2p.peer.hosting.founder_contact import (
    FIRST_INQUIRY_DELAY,
    FounderOutdated,
    FounderRunsOtherExperiment,
    ask_for_release,
    watch_standing,
)
from swarmp2p.peer.hosting.founder_duties import FounderDuties, keep_members_recorded
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.kept_models import GoodModelCollector, keep_releases
from swarmp2p.peer.hosting.member_notices import MemberNotices
from swarmp2p.peer.hosting.membership_report import list_orders
from swarmp2p.peer.hosting.more_rounds import MoreRounds, find_due_limit, find_order_to_return
from swarmp2p.peer.hosting.orders import OrderService, find_order_to_continue
from swarmp2p.peer.hosting.own_history import is_on_embedded_chain
from swarmp2p.peer.hosting.relay_changes import follow_relays, retire_relays
from swarmp2p.peer.hosting.roster_exchange import RosterExchange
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
        records: The records of a founder whose members follow orders, and otherwise None.
        follows_orders: False in a project, whose sites vote for themselves. The roster then serves only handovers.
    """

    def __init__(self, ctx: Context, *, follows_orders: bool = True) -> None:
        self._ctx = ctx
        self.follows_orders = follows_orders
        self.exchange = RosterExchange(ctx)
        self.orders = OrderService(ctx)
        self.records: FounderRecords | None = None
        self._follower: Follower | None = None
        self._has_waited_for_roster = False
        ctx.experiment.follows_orders = follows_orders
        ctx.experiment.look_up_release = self._look_up_release
        ctx.experiment.has_current_roster = lambda: self.exchange.has_caught_up
        if follows_orders and (good := read_good_model(ctx.site.home.path, ctx.manifest.contract)) is not None:
            ctx.experiment.good_model = good
            ctx.files.good_models[ctx.store.me] = good.digest

    async def start_as_founder(
        self, nursery: trio.Nursery, report: Callable[[str], object], rounds: int | None, *, can_restart: bool
    ) -> FounderRecords:
        """Start the services. `rounds` is the number of merged rounds that the founder's program asks for."""
        ctx = self._ctx
        notices = MemberNotices(ctx)
        if not self.follows_orders:
            records = self._open_records()
            nursery.start_soon(keep_members_recorded, ctx, records, self.exchange)
            await nursery.start(keep_spending_recorded, ctx, notices)
            return records
        self.records = self._open_records()
        if rounds is not None:
            own_rounds = rounds - ctx.experiment.origin.earlier_merges
            await trio.to_thread.run_sync(self.records.ask_for_rounds, ctx.manifest.contract, ctx.view, own_rounds)
        more_rounds = MoreRounds(ctx, self.records, self.exchange, report, can_restart=can_restart)
        duties = FounderDuties(ctx, self.records, self.exchange, report, more_rounds)
        for service in (duties, self.orders):
            await nursery.start(service.run)
        await nursery.start(keep_spending_recorded, ctx, notices)
        nursery.start_soon(follow_relays, ctx)
        nursery.start_soon(retire_relays, ctx, notices.relays, report)
        nursery.start_soon(keep_releases, ctx)
        nursery.start_soon(GoodModelCollector(ctx, self.records, notices, self.exchange.apply).run)
        nursery.start_soon(partial(execute_deletions, ctx, notices, can_restart=False))
        nursery.start_soon(record_deletions, ctx, self.records, notices, self.exchange.apply)
        return self.records

    def _open_records(self) -> FounderRecords:
        site = self._ctx.site
        return FounderRecords(site.home.path, site.key, site.roster, self._ctx.clock.read_in_any_thread)

    def _start_as_cofounder(self, nursery: trio.Nursery) -> None:
        from swarmp2p.peer.hosting.cofounder import keep_signing  # Small devices do without it.

        ctx = self._ctx
        if self.follows_orders:
            self.records = self._open_records()
        signing = partial(keep_signing, ctx.site.roster, ctx.site.key, ctx.manifest, ctx.domain)
        now = ctx.clock.read_in_any_thread
        nursery.start_soon(partial(signing, lambda: ctx.view, now, follows_orders=self.follows_orders))

    async def start_as_member(
        self, nursery: trio.Nursery, follower: Follower, ask_founder: AskFounder, approve: Approve | None
    ) -> None:
        ctx = self._ctx
        self._follower = follower
        follower.context = ctx
        if ctx.store.me in ctx.manifest.founders:
            self._start_as_cofounder(nursery)
        nursery.start_soon(watch_standing, self._find_doubt, partial(self._inquire, ask_founder), self._expects_move)
        if not self.follows_orders:
            return
        ctx.experiment.approved_rounds = read_approved_rounds(ctx.site.home.path, ctx.manifest, approve)
        notices = MemberNotices(ctx)
        await nursery.start(self.orders.run)
        nursery.start_soon(keep_releases, ctx)
        nursery.start_soon(partial(execute_deletions, ctx, notices, can_restart=follower.can_restart))
        nursery.start_soon(follow_relays, ctx)
        if ctx.experiment.approved_rounds is not None:
            nursery.start_soon(review_further_rounds, ctx, approve)
        if ctx.view.phase is Phase.STOPPED:
            await self._wait_for_news(follower)

    async def _wait_for_news(self, follower: Follower) -> None:
        """Find out whether the founder of a stopped swarm has continued it, or has gone on to another experiment."""
        ctx = self._ctx
        hosts_chain = (
            isinstance(ctx.contract, SwarmContract)
            and is_on_embedded_chain(ctx.manifest)
            and not ctx.contract.rpc.own_nodes
        )
        with suppress(SwarmError, OSError):
            await follower.ask_until_answered(
                timeouts.adapt(FOUNDER_START_TIMEOUT if hosts_chain else STOPPED_SWARM_NEWS_TIMEOUT)
            )
        await self.wait_for_roster()

    async def wait_for_roster(self) -> None:
        """Give a member that has just started a moment to learn of the founder's orders, such as one for more rounds."""
        if self.follows_orders and self._follower is not None and not self._has_waited_for_roster:
            self._has_waited_for_roster = True
            with trio.move_on_after(timeouts.adapt(STOPPED_SWARM_NEWS_TIMEOUT)):
                await self.exchange.compared.wait()

    async def _look_up_release(self, name: str) -> bool:
        """Implement `Experiment.look_up_release`."""
        ctx, roster = self._ctx, self._ctx.site.roster
        if len(ctx.manifest.founders) > 1:  # Any of them may have signed last.
            return False
        if self._follower is None:
            await self.exchange.refresh()
            return True
        try:
            entries = await ask_for_release(ctx.site.home, ctx.manifest, roster.current, name)
            await self.exchange.merge(await trio.to_thread.run_sync(roster.verify, entries))
        except FounderRunsOtherExperiment:  # This member may be about to follow.
            return False
        except (SwarmError, OSError) as error:
            _log.debug("Could not ask the founder for a release: %s", error)
            return self.exchange.compared.is_set()
        return True

    def describe_pending_orders(self) -> list[str]:
        """Return a sentence for each of the founder's orders that has not taken effect."""
        ctx = self._ctx
        orders = list_orders(
            ctx.site.roster.current, ctx.manifest, ctx.summarize(), ctx.reachable_members() | {ctx.store.me}
        )
        return [str(order) for order in orders if order.waits_for]

    def expects_reopening(self) -> bool:
        """Return whether the swarm has stopped, but the founder has ordered it to continue."""
        ctx = self._ctx
        if not self.follows_orders or (self._follower is not None and self._follower.is_left_behind):
            return False
        proposed = ctx.site.roster.current.proposed(RoundLimit)
        is_asked = any(
            each.contract == ctx.manifest.contract and each.rounds > ctx.view.max_rounds for each in proposed
        )
        if (
            is_asked and self.records is not None and ctx.view.phase is Phase.STOPPED
        ):  # Only running founders can sign it.
            return True
        if (order := find_order_to_continue(ctx)) is not None:
            return order.arg != ctx.experiment.refused_rounds
        is_stopped = ctx.view.phase is Phase.STOPPED
        return find_due_limit(ctx) is not None or (is_stopped and find_order_to_return(ctx) is not None)

    def _expects_move(self) -> bool:
        ctx = self._ctx
        follower = self._follower
        if follower is None or follower.is_left_behind:
            return False
        if ctx.clock() < ctx.experiment.paused_until or find_order_to_return(ctx) is not None:
            return True
        return find_due_limit(ctx) is not None and find_order_to_continue(ctx) is None

    def _find_doubt(self) -> object:
        """Return what makes this member ask the founder, or None. A new error of the chain can mean that it is back."""
        ctx = self._ctx
        me = ctx.view.member(ctx.store.me)
        moves = ctx.site.roster.current.moves
        last_move = max(moves.values(), key=lambda move: move.id, default=None)
        reasons = (
            me is not None and me.expires < ctx.clock(),
            ctx.manifest.founders[0] not in ctx.host.connected(),
            ctx.chain.error,
            ctx.experiment.left_behind,  # The founder may return to this experiment.
            last_move is not None and last_move.contract != ctx.manifest.contract and last_move.id,
            self._expects_move(),
            self._follower is not None and self._follower.can_take_seat,
        )
        return reasons if any(reasons) else None

    async def _inquire(self, ask_founder: AskFounder) -> None:
        try:
            _, invitation = await ask_founder()
        finally:
            self.exchange.apply()
            self._ctx.notify_change()
        if invitation is not None:
            self.orders.renew_with(invitation)


@asynccontextmanager
async def watch_slow_start(
    ask_founder: AskFounder,
    invitation: Invitation | None,
    has_started: trio.Event,
    *,
    has_seat: bool,
    on_silence: Callable[[], None],
) -> AsyncIterator[None]:
    """Ask the founder during a slow start, and end it with `NotAMember` if no member will provide the chain to this one.

    `on_silence` is called the first time that the founder does not answer.
    """
    has_been_silent = False

    async def inquire() -> None:
        nonlocal has_been_silent
        try:
            await check_standing()
        except PeerUnreachable as error:
            if not (has_been_silent or isinstance(error, FounderOutdated)):
                has_been_silent = True
                on_silence()
            raise

    async def check_standing() -> None:
        if has_seat:  # The chain may still need a revoked seat.
            with suppress(NotAMember):
                await ask_founder()
            return
        standing, _ = await ask_founder()
        if standing is Standing.EXPIRED and (invitation is None or invitation.invite.expires < time.time()):
            raise NotAMember(
                "This membership has expired, and the founder has not renewed it.",
                "Ask the founder to call extend_memberships() or run `swarmp2p fleet --extend DAYS`, and start again.",
            )

    async def watch_until_started() -> None:
        async with trio.open_nursery() as watching:
            watching.start_soon(watch_standing, lambda: True, inquire, lambda: True)
            await has_started.wait()
            watching.cancel_scope.cancel()

    with unwrapped():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch_until_started)
            yield
            nursery.cancel_scope.cancel()


async def fetch_renewal(ask_founder: AskFounder) -> Invitation | None:
    """Return the invitation that the founder has granted in this member's absence, if any."""
    backoff = Backoff(FIRST_INQUIRY_DELAY, _MAX_RENEWAL_RETRY_DELAY)
    try:
        return (await retry(ask_founder, PeerUnreachable, backoff, _log))[1]
    except ConfigError as error:
        _log.info("Could not get a renewal from the founder: %s", error)
        return None
