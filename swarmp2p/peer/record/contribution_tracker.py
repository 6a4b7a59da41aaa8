"""A peer's count of the members' contributions, and its warnings about sites whose data is missing from the model."""

import logging
from collections.abc import Sequence

import trio

from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.core.chain_view import View
from swarmp2p.core.contributions import Contribution, Invitee, describe_shortfall
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.role_file import KnownRoles
from swarmp2p.peer.record.merge_counter import MergeCounter

_log = logging.getLogger(__name__)

MAX_ATTEMPTS_TO_COUNT_VOTES = 3
"""The models whose loading may wait for the chain's history. Afterward, the record supplies it."""


class ContributionTracker:
    """A counter that follows the local record, so that it sends the chain no requests during the rounds."""

    def __init__(self, context: Context) -> None:
        self._ctx = context
        self._counter = MergeCounter(context.site.home.path, context.manifest, context.contract, saves=True)
        self._lock = trio.Lock()
        self._attempts_to_count_votes = 0
        self._counted_round = 0
        self._completed_round = 0
        self._head_round_at_start = context.view.head_round
        self._has_checked_invitees = False
        self._logged: set[tuple[str, str]] = set()

    def list_contributions(self) -> tuple[Contribution, ...]:
        """Return the contributions to the head, or none if they are unknown. Any thread may call this."""
        return self._list(self._ctx.hooks.invitees())

    def _list(self, invitees: Sequence[Invitee], view: View | None = None) -> tuple[Contribution, ...]:
        ctx = self._ctx
        summary = ctx.experiment.summarize(view or ctx.contract_view)
        tally = summary.count_contributions(summary.latest)
        roles = KnownRoles(ctx.store.roles)
        return roles.list_contributions(summary, tally, ctx.manifest, ctx.hooks.member_names(), invitees)

    def refresh(self) -> None:
        if self._find_uncounted_view() is not None:
            self._ctx.jobs.request(self._count_new_merge)

    def _find_uncounted_view(self) -> View | None:
        ctx = self._ctx
        view = ctx.record.view if isinstance(ctx.contract, SwarmContract) else ctx.view
        return None if view is None or view.head_round == self._counted_round else view

    async def _count_new_merge(self) -> None:
        if (view := self._find_uncounted_view()) is not None:
            self._counted_round = view.head_round
            await self._count(view, asks_chain=False)

    async def complete(self) -> None:
        """Count up to the head, even if the record lacks the last rounds."""
        view = self._ctx.view
        if view.round != self._completed_round:  # A chain that does not answer delays the exit only once.
            await self._count(view, asks_chain=True)
            self._completed_round = view.round

    async def settle_best_model(self) -> None:
        """Read the latest events, if they decide whether a model of an earlier contract is the best one."""
        ctx = self._ctx
        is_uncertain = ctx.experiment.earlier.depends_on_events(ctx.contract_view)
        if is_uncertain and self._attempts_to_count_votes < MAX_ATTEMPTS_TO_COUNT_VOTES:
            self._attempts_to_count_votes += 1
            await self._count(ctx.view, asks_chain=True)

    async def _count(self, view: View, *, asks_chain: bool) -> None:
        ctx = self._ctx
        async with self._lock:
            if view.round <= self._completed_round:  # The record lags behind the complete count.
                return
            earlier = ctx.experiment.earlier
            ctx.experiment.record_tally(await self._counter.count(view, asks_chain=asks_chain))
            if ctx.experiment.earlier is not earlier:  # The best model may be another one.
                ctx.set_view(ctx.contract_view)
            self._log_shortfalls(view)

    def _log_shortfalls(self, view: View) -> None:
        ctx = self._ctx
        me = ctx.view.member(ctx.store.me)
        self._log_absent_sites(view)
        for each in self._list((), view):
            if each.role == "absent":
                continue
            if not each.describe_role() or (each.address, each.role) in self._logged:
                continue
            if each.role == "finished" and view.head_round <= self._head_round_at_start:
                continue  # The swarm may have been reopened, so that the member trains again.
            if each.role == "limited" and not describe_shortfall(each):
                continue  # A single limited update is for its sender to log.
            self._logged.add((each.address, each.role))
            is_own = me is not None and each.address == f"0x{me.owner.hex()}"
            if each.role == "unchanged" and is_own:
                ctx.unchanged_training.warn(each.since_round or 1)
            elif warning := describe_shortfall(each):
                shares = each.is_mostly_missing and each.describe_shares()
                _log.warning("%s%s Check that member's log.", warning, f" It has {shares}." if shares else "")
            else:
                _log.info("%s", each)

    def _log_absent_sites(self, view: View) -> None:
        """Warn of the sites that never joined. No later merge can add one, so the tickets are read only once."""
        ctx = self._ctx
        tally = ctx.experiment.tally
        if self._has_checked_invitees or tally is None or not tally.merges:
            return
        self._has_checked_invitees = True
        for each in self._list(ctx.hooks.invitees(), view):
            if each.role == "absent" and (warning := describe_shortfall(each)):
                _log.warning("%s", warning)
