"""The service that runs a peer's per-site evaluation. A peer that discloses nothing only stores others' statements."""

from typing import TYPE_CHECKING

import trio

from swarmp2p import timeouts
from swarmp2p.core.pacing import working_members
from swarmp2p.core.types import Digest, Phase
from swarmp2p.peer.context import Context
from swarmp2p.peer.evaluation.statement_sync import EVALUATION_SYNC_POLL_INTERVAL, EvaluationResultsExchange
from swarmp2p.peer.extension import Swarm

if TYPE_CHECKING:
    from swarmp2p.peer.evaluation.evaluator import Evaluator

EVALUATION_IDLE_TIMEOUT = 60.0
"""Seconds without progress for which the others' final evaluations are awaited, unless `linger` is longer."""
MAX_TOTAL_WAIT_IN_IDLE_TIMEOUTS = 10
"""The limit on the total wait, as a multiple of the idle timeout.

It keeps a member from holding up the others forever by continually sending new statements.
"""


class EvaluationService:
    """A background task that exchanges signed evaluation results and prediction requests (statements) with other
    members, and starts evaluating models on this peer's data when needed.
    """

    def __init__(self, context: Context) -> None:
        self._ctx = context
        self.statement_sync = EvaluationResultsExchange(Swarm(context), discloses=bool(context.site.disclosure.level))
        self._evaluator: Evaluator | None = None
        self._evaluator_needed = trio.Event()
        self._waiting_since = trio.current_time()
        """The time at which the latest model was loaded, or at which the peer was about to exit."""
        self._finished_round: int | None = None
        """The final round, once `finish` has returned."""
        if context.site.disclosure.level:
            self._ensure_evaluator()

    def _ensure_evaluator(self) -> "Evaluator":
        from swarmp2p.peer.evaluation.evaluator import Evaluator

        if self._evaluator is None:
            self._evaluator = Evaluator(self._ctx, self.statement_sync, self._may_keep_waiting)
            self._evaluator_needed.set()
            self.statement_sync.probes_members = True
        return self._evaluator

    async def run(self) -> None:
        """Evaluate models once that is needed, until cancelled."""
        await self._evaluator_needed.wait()
        await self._ensure_evaluator().run()

    def on_head_applied(self, round_: int, merged: Digest) -> None:
        """Take note of the latest merged model (the head) for evaluation, after this member has loaded and validated it."""
        ctx, self._waiting_since = self._ctx, trio.current_time()
        # The cases are kept even if nothing is disclosed, because the member may be asked for them.
        if self._evaluator is not None or (ctx.site.learner.cases is not None and not ctx.extensions.owns_weights):
            self._ensure_evaluator().on_head_applied(round_, merged)

    def _may_keep_waiting(self) -> bool:
        ctx, now = self._ctx, trio.current_time()
        wait = ctx.store.wait
        if working_members(ctx.view, ctx.store, ctx.monotonic_time()):
            return True
        # A member that was slow to validate the last model needs about as long again for the best one and for its own.
        allowance = min(3 * wait.stage_seconds, wait.limit)
        waited = min(now - self._waiting_since, ctx.monotonic_time() - (ctx.store.stop_seen_at or 0.0) - allowance)
        quiet = min(waited, now - self.statement_sync.last_change_at, ctx.live.idle_time())
        timeout = max(ctx.settings.linger, timeouts.scale_for_latency(EVALUATION_IDLE_TIMEOUT))
        return quiet < timeout and waited < MAX_TOTAL_WAIT_IN_IDLE_TIMEOUTS * timeout

    async def finish(self) -> None:
        """Complete the evaluation of the final models after the swarm has stopped training.

        Return once this member has evaluated all models, and the connected members either have each other's results or
        have been silent for a long time. The user's model (the learner) is not called afterward.
        """
        self._waiting_since = trio.current_time()
        await self.statement_sync.refresh()
        self._ctx.documents.retry_now(self.statement_sync)  # A member that was starting may be ready by now.
        while self.is_busy():
            await trio.sleep(EVALUATION_SYNC_POLL_INTERVAL)
        self._finished_round = self._ctx.view.round
        if self._evaluator is not None:
            self._evaluator.close()

    def is_busy(self) -> bool:
        """Return whether models are still being evaluated or results exchanged, so that `finish` would have to wait."""
        if self._ctx.view.phase is not Phase.STOPPED or self._finished_round == self._ctx.view.round:
            return False
        if self._evaluator is not None and not self._evaluator.is_done():
            return True
        ctx, statements = self._ctx, self.statement_sync.statements
        head, disclosing = ctx.cid(ctx.view.head), self.statement_sync.disclosing_members()
        others_evaluating = any(
            statement.member in disclosing and getattr(statement.says, "final", head) != head
            for statement in statements
        )
        return (
            others_evaluating
            or not ctx.documents.is_synced(self.statement_sync)
            or not self.statement_sync.has_all_tables()
        ) and self._may_keep_waiting()
