"""How a founder continues a stopped swarm from its latest model.

The contract reopens only from its best model. If that is the latest one, the members vote to reopen it. Otherwise, the
experiment gets another *part*: a swarm with the same terms whose initial model is the latest one.
"""

import logging
from collections.abc import Callable
from dataclasses import replace

import trio

from swarmp2p.common.experiment_names import current_experiment
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.terms.roster_facts import Origin, RoundLimit
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.types import Phase
from swarmp2p.ml.auto_method.momentum import AdaptiveMomentumRule
from swarmp2p.peer.context import Context
from swarmp2p.peer.hosting.experiments import next_part_name
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.orders import find_order_to_continue

_log = logging.getLogger(__name__)


def find_due_limit(ctx: Context) -> RoundLimit | None:
    """Return the higher limit for which a stopped swarm waits, if there is one."""
    is_stopped = ctx.view.phase is Phase.STOPPED
    return ctx.site.roster.current.raised_limit(ctx.manifest.contract, ctx.view) if is_stopped else None


def remaining_rounds(limit: int, merges: int) -> int:
    return limit if limit == UNLIMITED_ROUNDS else limit - merges


class MoreRounds:
    """A founder's duty to act on a raised limit. `can_restart` says whether its caller handles `Restart`."""

    def __init__(
        self, ctx: Context, records: FounderRecords, report: Callable[[str], object], *, can_restart: bool
    ) -> None:
        self._ctx = ctx
        self._records = records
        self._report = report
        self._can_restart = can_restart
        self._stop_at_start = ctx.view.round if ctx.view.phase is Phase.STOPPED else None

    async def continue_if_due(self) -> None:
        """Order the vote, or found the next part and raise `Restart`, once the last reports can change nothing."""
        ctx = self._ctx
        view = ctx.view
        limit = find_due_limit(ctx)
        order = find_order_to_continue(ctx)
        if limit is None or (order is not None and order.id > limit.id):
            return
        is_over = view.round == self._stop_at_start or ctx.has_served_final_model
        keeps_head = view.best == view.head
        if not (is_over or (keeps_head and view.judged_round == view.head_round)):
            return
        head_round = ctx.experiment.origin.earlier_rounds + view.head_round
        news = f"The swarm continues from its latest model, that of round {head_round}."
        if keeps_head or not self._can_have_parts():
            await trio.to_thread.run_sync(self._records.reopen, ctx.manifest.contract, view, limit.rounds)
            if keeps_head:
                self._report(news)
        elif self._can_restart and await ctx.models.has_model(view.head):
            name = current_experiment(ctx.site.home.path)
            _log.warning(
                "%s The best model is chosen again among the further rounds. The present one, of round %d, stays available "
                "as that of the experiment %r",
                news,
                ctx.experiment.origin.earlier_rounds + view.best_round,
                next_part_name(ctx.site.home.path, name),
            )
            await self._found_next_part(name, limit.rounds)

    def _can_have_parts(self) -> bool:
        """A treasury is bound to its contract, and a member without a ticket could not follow."""
        ctx = self._ctx
        followers = {ctx.site.key.address, *ctx.site.roster.current.names}
        can_all_follow = all(member.address in followers for member in ctx.view.members if member.status.enrolled)
        can_deploy = isinstance(ctx.contract, SwarmContract) and not ctx.is_nested
        return can_deploy and can_all_follow and ctx.manifest.rewards is None

    async def _found_next_part(self, name: str, limit: int) -> None:
        from swarmp2p.peer.hosting import succession  # Small devices do without it.

        ctx = self._ctx
        view = ctx.view
        ancestors = await ctx.models.ancestors(
            view.head_round, AdaptiveMomentumRule.heads, ctx.experiment.models_before_genesis
        )
        origin = Origin(
            contract=b"",
            source=ctx.manifest.contract,
            merges=view.merged_rounds,
            earlier_merges=ctx.experiment.total_merges(view.merged_rounds),
            earlier_rounds=ctx.experiment.origin.earlier_rounds + view.head_round,
            ancestors=" ".join(digest.hex() for digest in ancestors),
        )
        terms = replace(ctx.manifest, max_rounds=remaining_rounds(limit, view.merged_rounds))
        model = await trio.to_thread.run_sync(ctx.content.path, view.head)
        terms = succession.waiting_for(terms, succession.count_last_trainers(view, ctx.site.revoked))
        await succession.hand_over(ctx, self._records, name, terms, model, origin)
