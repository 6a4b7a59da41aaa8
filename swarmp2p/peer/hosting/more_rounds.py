"""How a founder continues a swarm from its latest model, a release, a last good model or an earlier contract's best one.

The contract returns only to its own best model. If that is the wanted one, the members vote for it. Otherwise, the
experiment is handed over to another *part*: a swarm with the same terms whose initial model is the wanted one.
"""

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

import trio

from swarmp2p.common.experiment_names import current_experiment
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.terms.pending_decisions import describe_restoration
from swarmp2p.control.terms.roster_facts import RETURN, Completion, Restoration, RoundLimit, VoteOrder
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.training_summary import ModelSummary
from swarmp2p.core.types import Phase
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.saved_models import Merge, ModelKind
from swarmp2p.peer.hosting.ending import pause_training
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.orders import find_order_to_continue
from swarmp2p.peer.hosting.roster_exchange import RosterExchange

if TYPE_CHECKING:
    from swarmp2p.peer.hosting.handover import HandoverPlan, History

_log = logging.getLogger(__name__)


def find_due_limit(ctx: Context) -> RoundLimit | None:
    """Return the higher limit for which a stopped swarm waits, if there is one."""
    is_stopped = ctx.view.phase is Phase.STOPPED
    return ctx.site.roster.current.raised_limit(ctx.manifest.contract, ctx.view) if is_stopped else None


def find_order_to_return(ctx: Context) -> VoteOrder | None:
    """Return the open order to continue from a model to which the contract cannot return, if there is one."""
    order = ctx.site.roster.current.open_order(ctx.manifest.contract)
    return order if order is not None and order.action == RETURN else None


def remaining_rounds(limit: int, merges: int) -> int:
    return limit if limit == UNLIMITED_ROUNDS else limit - merges


class MoreRounds:
    """A founder's duty to act on a raised limit. `can_restart` says whether its caller handles `Restart`."""

    def __init__(
        self,
        ctx: Context,
        records: FounderRecords,
        exchange: RosterExchange,
        report: Callable[[str], object],
        *,
        can_restart: bool,
    ) -> None:
        self._ctx = ctx
        self._records = records
        self._exchange = exchange
        self._report = report
        self._can_restart = can_restart
        self._stop_at_start = ctx.view.round if ctx.view.phase is Phase.STOPPED else None

    async def continue_if_due(self) -> None:
        """Order the vote, or found the next part and raise `Restart`, once the last reports can change nothing."""
        ctx = self._ctx
        view = ctx.view
        if (order := find_order_to_return(ctx)) is not None:
            await (self._restore(order) if isinstance(order, Restoration) else self._return_to_best(order))
            return
        limit = find_due_limit(ctx)
        order = find_order_to_continue(ctx)
        if limit is None or (order is not None and order.id > limit.id):
            return
        proposed = ctx.site.roster.current.proposed(VoteOrder)  # The co-founders' peers sign that vote by themselves.
        if any(
            (each.contract, each.arg, each.ballot) == (limit.contract, limit.rounds, view.ballot) for each in proposed
        ):
            return
        is_over = view.round == self._stop_at_start or ctx.has_served_final_model
        keeps_head = view.best == view.head == ctx.contract_view.best
        if not (is_over or (keeps_head and view.judged_round == view.head_round)):
            return
        if keeps_head or not self._can_have_parts():
            await trio.to_thread.run_sync(self._records.reopen, ctx.manifest.contract, ctx.contract_view, limit.rounds)
            if keeps_head:
                self._report(f"The swarm continues from its latest model{_describe_round(ctx.summarize().latest)}.")
        elif self._can_restart and await ctx.stored_models.has(view.head):
            await self._found_next_part(await self._read_history(), "latest", limit.rounds)

    async def _return_to_best(self, order: VoteOrder) -> None:
        ctx = self._ctx
        if not (self._can_restart and await ctx.stored_models.has(ctx.view.best)):
            return
        history = await self._read_history()
        summary = history.summarize(ctx.site.roster.current)
        is_within_contract = summary.best.contract_round or summary.best.digest == ctx.config.genesis
        if not is_within_contract and self._can_have_parts():
            if history.view.phase is not Phase.STOPPED:
                await pause_training(ctx, self._records, self._exchange)
                history = await self._read_history()
            raised = ctx.site.roster.current.raised_limit(ctx.manifest.contract, history.view)
            await self._found_next_part(history, "best", max(order.arg, raised.rounds if raised else 0))
        if not is_within_contract:
            _log.warning(
                "This swarm cannot return to the best model%s, because it has rewards or members without tickets. It "
                'returns to its initial model instead. To use the best one, start an experiment with start_from="%s:best"',
                _describe_round(summary.best),
                current_experiment(ctx.site.home.path),
            )
        await trio.to_thread.run_sync(
            self._records.order_return_by_vote, ctx.manifest.contract, summary.view, order.arg
        )

    async def _restore(self, order: Restoration) -> None:
        from swarmp2p.peer.hosting.handover import plan_return  # Small devices do without it.

        ctx = self._ctx
        digest = bytes.fromhex(order.digest)
        ctx.files.good_models[b""] = digest  # The member that has reported it may recover in the meantime.
        if not self._can_have_parts():
            _log.warning(
                "This swarm cannot return to an earlier model, because it has rewards or members without tickets"
            )
            await trio.to_thread.run_sync(self._records.sign, Completion(str(order.id), took_effect=False))
            return
        if not (self._can_restart and await ctx.stored_models.try_to_fetch(digest)):
            return
        if ctx.view.phase is not Phase.STOPPED:
            await pause_training(ctx, self._records, self._exchange)
        if find_order_to_return(ctx) != order:  # Another order has replaced it just before the pause.
            await trio.to_thread.run_sync(self._records.pause, ctx.manifest.contract, 0)
            return
        history = await self._read_history(order.contract_round)
        roster = ctx.site.roster.current
        plan = await trio.to_thread.run_sync(plan_return, ctx.site.home.path, ctx.manifest, roster, history, order)
        plan = replace(plan, earlier=replace(plan.earlier, has_strict_votes=ctx.was_founded_strict))
        raised = roster.raised_limit(ctx.manifest.contract, history.view)
        self._report(f"The swarm follows the order to {describe_restoration(order, roster)}.")
        await self._hand_over(history.view, plan, max(order.arg, raised.rounds if raised else 0))

    async def _read_history(self, start_round: int = 0) -> "History":
        from swarmp2p.peer.hosting.handover import History  # Small devices do without it.

        ctx = self._ctx
        return await History.read(ctx.site.home.path, ctx.manifest, ctx.contract, start_round)

    def _can_have_parts(self) -> bool:
        """A treasury is bound to its contract, and a member without a ticket could not follow."""
        ctx = self._ctx
        followers = {ctx.site.key.address, *ctx.site.roster.current.names}
        can_all_follow = all(member.address in followers for member in ctx.view.members if member.status.enrolled)
        can_deploy = isinstance(ctx.contract, SwarmContract) and not ctx.extensions.owns_weights
        return can_deploy and can_all_follow and ctx.manifest.rewards is None

    async def _found_next_part(self, history: "History", kind: ModelKind, limit: int) -> None:
        from swarmp2p.peer.hosting import handover  # Small devices do without it.

        ctx = self._ctx
        view = history.view
        roster = ctx.site.roster.current
        summary = history.summarize(roster)
        model = summary.best if kind == "best" else summary.latest
        start = Merge(model.contract_round, view.merged_rounds, model.digest)
        plan = handover.plan_handover(ctx.manifest, roster, history, start, has_strict_votes=ctx.was_founded_strict)
        self._report(f"The swarm continues from its {kind} model{_describe_round(model)}.")
        await self._hand_over(view, plan, limit)

    async def _hand_over(self, view: View, plan: "HandoverPlan", limit: int) -> None:
        from swarmp2p.peer.hosting import succession  # Small devices do without it.

        ctx = self._ctx
        terms = replace(ctx.manifest, max_rounds=max(1, remaining_rounds(limit, view.merged_rounds)))
        terms = succession.waiting_for(terms, succession.count_last_trainers(view, ctx.site.revoked))
        file = await trio.to_thread.run_sync(ctx.content.path, plan.initial.digest)
        await succession.hand_over(
            ctx, self._records, current_experiment(ctx.site.home.path), terms, file, plan, self._report
        )


def _describe_round(model: ModelSummary) -> str:
    return "" if model.round is None else f", that of round {model.round}"
