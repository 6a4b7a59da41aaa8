"""How a member follows its founder's orders: it votes for them, and enrolls with its renewals.

The contract knows only votes and invitations. That gives the founders no new power, since those who can sign an order
could admit a majority of their own accounts.
"""

import logging
from collections.abc import Awaitable, Callable
from typing import TypeAlias

import trio

from swarmp2p.control.chain.enrollment import enroll_as_swarm_member, trim_multiaddrs_to_contract_limit
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.roster_facts import CONTINUE, ROLLBACK, STOP, VoteOrder
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.messages import Vote
from swarmp2p.core.types import NO_ADDRESS, Address, Phase, Status, VoteKind
from swarmp2p.peer.context import Context
from swarmp2p.peer.hosting.granted_invitations import complete_invitation
from swarmp2p.peer.hosting.renewals import Renewals

_log = logging.getLogger(__name__)

RETRY_DELAY = 30.0
BALLOT_RENEWAL_INTERVAL = 86_400.0
"""Seconds after which a vote that has not passed is signed again, well before its ballot expires."""
_VOTE_KINDS = {STOP: VoteKind.STOP, ROLLBACK: VoteKind.ROLLBACK, CONTINUE: VoteKind.REOPEN}

Decision: TypeAlias = tuple[VoteKind, Address, int]
"""The kind, target and argument of a vote."""
SignBallot: TypeAlias = Callable[[VoteKind, Address, int], Awaitable[object]]


def find_order_to_continue(ctx: Context) -> VoteOrder | None:
    """Return the open order to continue the swarm from its present stop, if there is one."""
    order = ctx.site.roster.current.open_order(ctx.manifest.contract)
    is_current = order is not None and ctx.view.phase is Phase.STOPPED and order.round == ctx.view.round
    return order if order is not None and is_current and order.action == CONTINUE else None


def is_ordered(ctx: Context, vote: Vote) -> bool:
    """Return whether the founder has ordered a vote, so that the peer decides on it by itself."""
    if vote.kind is VoteKind.EXPEL:
        return vote.target in ctx.site.revoked
    order = ctx.site.roster.current.open_order(ctx.manifest.contract)
    return order is not None and (_VOTE_KINDS.get(order.action), order.arg) == (vote.kind, vote.arg)


class OrderService:
    """A background task that votes and enrolls as the roster says.

    Args:
        ctx: The state of a peer that follows orders.
    """

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._vote: SignBallot | None = None
        self._renewal: Invitation | None = None
        self._barred: set[Address] = set()
        self._checked_ballot: tuple[int, Address] | None = None
        self._voted_at: dict[tuple[int, Decision], float] = {}

    def vote_with(self, sign_ballot: SignBallot) -> None:
        """Start to vote as ordered. Until then, a revoked member is only kept from connecting."""
        self._vote = sign_ballot
        self._ctx.notify_change()

    def renew_with(self, invitation: Invitation) -> None:
        self._renewal = invitation
        self._ctx.notify_change()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled."""
        ctx = self._ctx
        Renewals(ctx, self.renew_with)
        task_status.started()
        while True:
            changed = ctx.next_change_event()
            try:
                await self._renew()
                await self._sign_next_vote()
            except (SwarmError, OSError) as error:
                _log.warning("Could not do what the swarm's founder has asked for: %s (retrying)", error)
                await trio.sleep(RETRY_DELAY)
            else:
                with trio.move_on_after(BALLOT_RENEWAL_INTERVAL):
                    await changed.wait()

    async def _renew(self) -> None:
        ctx = self._ctx
        if (me := ctx.view.member(ctx.store.me)) is None or not me.status.enrolled:
            return
        roster = ctx.site.roster.current
        max_weight = roster.max_weight(me.address, me)
        if (
            max_weight != me.max_weight and me.address == ctx.site.roster.founder
        ):  # Nobody sends the host its own invitation.
            self._renewal = complete_invitation(roster, ctx.manifest, ctx.domain, ctx.site.key, me, max_weight)
        if self._renewal is None:
            return
        invite = self._renewal.invite
        if invite.term == me.term and invite.max_weight != max_weight:  # It may have overtaken the roster's new limit.
            return
        is_news = invite.expires > me.expires or max_weight != me.max_weight
        if invite.term == me.term and not invite.stake and is_news and invite.expires > ctx.clock():
            addresses = trim_multiaddrs_to_contract_limit(ctx.host.multiaddrs())
            await enroll_as_swarm_member(ctx.contract, ctx.manifest, ctx.config, self._renewal, addresses, ctx.clock())
            _log.info("Renewed this peer's membership with an invitation from the founder")
        self._renewal = None

    async def _sign_next_vote(self) -> None:
        """Sign one decision at a time, because each one that passes voids the signatures on the others."""
        ctx, view = self._ctx, self._ctx.view
        me = view.member(ctx.store.me)
        if self._vote is None or me is None or not view.voters >> me.index & 1:
            return
        decision = self._find_member_to_expel() or self._find_ordered_vote() or await self._find_key_to_bar()
        if decision is not None and ctx.view.ballot == view.ballot:
            signed_at = self._voted_at.get((view.ballot, decision))
            if signed_at is None or trio.current_time() >= signed_at + BALLOT_RENEWAL_INTERVAL:
                await self._vote(*decision)
                self._voted_at = {(view.ballot, decision): trio.current_time()}

    def _find_member_to_expel(self) -> Decision | None:
        revoked = self._ctx.site.revoked
        owners = [item.owner for item in self._ctx.view.members if item.owner in revoked and item.status.enrolled]
        return (VoteKind.EXPEL, min(owners), 0) if owners else None

    def _find_ordered_vote(self) -> Decision | None:
        ctx = self._ctx
        order = ctx.site.roster.current.open_order(ctx.manifest.contract)
        if order is None or order.ballot != ctx.view.ballot or order.action not in _VOTE_KINDS:
            return None
        if order.action == CONTINUE:
            is_due = find_order_to_continue(ctx) is not None and ctx.experiment.approves_rounds(order.arg)
        else:
            is_due = ctx.view.phase is not Phase.STOPPED
        return (_VOTE_KINDS[order.action], NO_ADDRESS, order.arg) if is_due else None

    async def _find_key_to_bar(self) -> Decision | None:
        """Return the expulsion of a revoked key that has not enrolled, but may hold an invitation."""
        ctx = self._ctx
        for key in ctx.site.roster.current.unexpelled:
            ballot = ctx.view.ballot, key
            if key in self._barred:
                continue
            if ballot != self._checked_ballot and (await ctx.contract.member(key)).status is Status.BARRED:
                self._barred.add(key)
                continue
            self._checked_ballot = ballot
            return VoteKind.EXPEL, key, 0
        return None
