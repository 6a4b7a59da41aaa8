"""The main loop of a peer, which runs the actions that `decide_peer_actions` requests.

Each action has a handler. An action that is no longer requested is canceled.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any

import trio

from swarmp2p import timeouts
from swarmp2p.common.retries import add_jitter
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core import actions as act
from swarmp2p.core.actions import Action
from swarmp2p.core.decisions.timers import MIN_TIMER_INTERVAL
from swarmp2p.core.errors import (
    ChainUnreachable,
    ContentUnavailable,
    LearnerFailed,
    NotAMember,
    SchemaMismatch,
    SwarmError,
    WrongChain,
)
from swarmp2p.core.facts import SiteConditions
from swarmp2p.core.finishing import own_status
from swarmp2p.core.member_status import MemberStatus
from swarmp2p.core.messages import Hint
from swarmp2p.core.types import Digest, Phase
from swarmp2p.peer.chain.chain_watcher import (
    ChainWatcher,
    HistoryScanner,
    depends_on_founder,
    update_network_allowlist,
)
from swarmp2p.peer.chain.idling import idle_between_rounds
from swarmp2p.peer.context import Context
from swarmp2p.peer.notices.capacity_exchange import CapacityMeter, Coordinator
from swarmp2p.peer.notices.message_delivery import MessageDelivery
from swarmp2p.peer.notices.model_announcements import ModelAnnouncer
from swarmp2p.peer.notices.presence import PresenceMonitor
from swarmp2p.peer.notices.protocol_numbers import explain_postponed_update, record_protocols
from swarmp2p.peer.notices.roles import RoleKeeper
from swarmp2p.peer.notices.score_exchange import ScoreExchange
from swarmp2p.peer.notices.size_exchange import SizeExchange
from swarmp2p.peer.notices.status_exchange import StatusExchange
from swarmp2p.peer.record.contribution_tracker import ContributionTracker
from swarmp2p.peer.record.history_recorder import HistoryRecorder
from swarmp2p.peer.round.apply import DuringMergeTrainer, GlobalModelLoadedCallback, ModelLoader
from swarmp2p.peer.round.assemble import ModelAssembler
from swarmp2p.peer.round.attestations import RoundMessenger
from swarmp2p.peer.round.bandwidth_receipts import TransferReceiptExchange
from swarmp2p.peer.round.fetch_updates import ModelUpdateFetcher
from swarmp2p.peer.round.line import ModelLine
from swarmp2p.peer.round.load_timers import lengthen_round_timers
from swarmp2p.peer.round.masking import SecureAggregationMasker
from swarmp2p.peer.round.merge import ModelSliceMerger
from swarmp2p.peer.round.retention import ContentGarbageCollector
from swarmp2p.peer.round.train import LocalUpdateTrainer
from swarmp2p.peer.round.transactions import TransactionSender
from swarmp2p.peer.state.clock import CLOCK_JUMP_THRESHOLD_SECONDS
from swarmp2p.peer.state.model_files import MergedChunkSourceTracker
from swarmp2p.peer.state.peer_state import record_fact
from swarmp2p.peer.status.pace import PaceMonitor
from swarmp2p.peer.status.round_log import RoundLog
from swarmp2p.peer.status.work_timer import WorkTimer
from swarmp2p.peer.task_reconciler import ActionTaskReconciler, update_state_and_decide_actions
from swarmp2p.peer.transfer.prefetch import ModelSliceStreamer, ModelUpdatePrefetcher
from swarmp2p.peer.votes.completion import TrainingCompletionTracker
from swarmp2p.peer.votes.proposals import ProposalService


class TrioActionTaskManager(ActionTaskReconciler):
    """An `ActionTaskReconciler` that keeps one trio task running for each action that the peer should currently
    perform, such as training or merging.

    An action that raises `SwarmError` is retried, unless the error is fatal, which stops the peer.

    Args:
        nursery: The nursery in which the tasks run.
        execute: The function that executes an action.
        on_settled: A callback for when an action has ended and the peer must choose its next actions.
        fatal: The error types that are raised instead of retried.
        now: A monotonic clock, in seconds.
        is_expected: Returns whether an error deserves a warning only once the action has failed many times.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        execute: Callable[[Action], Awaitable[None]],
        on_settled: Callable[[], None],
        fatal: tuple[type[SwarmError], ...] = (),
        now: Callable[[], float] = trio.current_time,
        is_expected: Callable[[SwarmError], bool] = lambda error: False,
    ) -> None:
        super().__init__(now)
        self._is_expected = is_expected
        self._nursery = nursery
        self._execute = execute
        self._on_settled = on_settled
        self._fatal = fatal

    def is_expected(self, error: SwarmError) -> bool:
        return self._is_expected(error)

    def adapt_delay(self, seconds: float) -> float:
        return add_jitter(timeouts.scale_for_load(seconds))

    def start_action(self, action: Action) -> Callable[[], None]:
        scope = trio.CancelScope()
        self._nursery.start_soon(self._run, action, scope, name=type(action).__name__)
        return scope.cancel

    async def _run(self, action: Action, scope: trio.CancelScope) -> None:
        failure: SwarmError | None = None
        with scope:
            try:
                await self._execute(action)
            except self._fatal:
                raise
            except SwarmError as error:
                failure = error
        if self.on_action_ended(action, failure, cancelled=scope.cancelled_caught):
            self._on_settled()


FATAL_ERRORS: tuple[type[SwarmError], ...] = (NotAMember, SchemaMismatch, LearnerFailed)
"""The errors that stop the peer. All other errors are retried with exponential backoff."""

OBSERVATION_INTERVAL = 2.0
"""The longest time in seconds between two looks at the facts that change without an event, such as the connections."""


class PeerMainLoop:
    """The main loop of a peer, which runs the actions of each training round and the background tasks.

    Args:
        context: The peer's shared state.
        applied: A callback for each new merged model that has been loaded into the user's model (the learner).
        on_observed: A callback for whenever the local state is up to date, which is at least every few seconds.
    """

    def __init__(self, context: Context, applied: GlobalModelLoadedCallback, on_observed: Callable[[], None]) -> None:
        self._ctx = ctx = context
        self._on_observed = on_observed
        self._delivery = MessageDelivery(ctx)
        self._prefetcher = ModelUpdatePrefetcher(ctx, self._delivery)
        self._slice_streamer = ModelSliceStreamer(ctx)
        self._messages = messages = RoundMessenger(ctx, self._delivery, self._prefetcher.on_update_announced)
        assemblies = MergedChunkSourceTracker(ctx.content, ctx.config, ctx.view.salt)

        self.line = line = ModelLine(ctx)
        self._overlap_trainer = DuringMergeTrainer(ctx)
        self._masking = masking = SecureAggregationMasker(ctx, self._prefetcher.announce)
        self._sizes = SizeExchange(ctx, trains=ctx.site.trains)
        self._training = LocalUpdateTrainer(
            ctx, line, self._overlap_trainer, masking, self._sizes, self._prefetcher.announce
        )
        self._transactions = transactions = TransactionSender(
            ctx, self._announce_submission, messages.notify_chain_changed
        )
        updates = ModelUpdateFetcher(ctx)
        assembler = ModelAssembler(ctx, assemblies, self._slice_streamer.wait_until_idle)
        self._retention = ContentGarbageCollector(ctx, assembler.forget_dropped)
        self.recorder = HistoryRecorder(ctx, self._retention.collect_unpinned_models)
        self.proposals = ProposalService(ctx)
        self._roles = RoleKeeper(
            ctx, ctx.site, ctx.manifest.contract, ctx.unchanged_training, lambda: line.state.guard.is_mostly_limited
        )
        self.contributions = ContributionTracker(ctx)
        self.completion = TrainingCompletionTracker(ctx, self.proposals)
        self._presence = PresenceMonitor(ctx)
        if ctx.tls is not None and ctx.tls.relay.rpc_proxy is not None:
            ctx.tls.relay.rpc_proxy.explain_postponement = partial(explain_postponed_update, ctx)
        self._work_timer = WorkTimer(ctx, ctx.site.learner, ctx.fetcher)
        self.pace = PaceMonitor(ctx, self._work_timer, ctx.name_of, trains=ctx.site.trains)
        self._capacity = CapacityMeter(ctx)
        self._coordinator = Coordinator(ctx)
        self._status = StatusExchange(
            ctx, self._delivery, ctx.activity, self._describe_status, self._presence.check_work
        )
        self._announcer = ModelAnnouncer(ctx, self._delivery, ctx.jobs, ctx.contract.look, ctx.emit)
        self._receipts = TransferReceiptExchange(ctx, self._delivery)
        self._history = HistoryScanner(ctx)
        self._round_log = RoundLog(ctx, ctx.host, self._work_timer, ctx.name_of, ctx.summarize)
        self._scores = ScoreExchange(
            ctx,
            self._delivery,
            ctx.manifest,
            is_strict=ctx.was_founded_strict or not ctx.rule.OF_THE_MEAN,
            keeps_gain=self._keeps_gain,
        )
        loader = ModelLoader(
            ctx,
            line,
            self._overlap_trainer,
            self._scores,
            applied,
            self._training.step_ahead_residual,
            self.contributions.settle_best_model,
        )
        self._handlers: dict[type[Action], Callable[[Any], Awaitable[None]]] = {
            act.Train: self._training.train,
            act.TrainOn: self._overlap_trainer.train,
            act.MaskDraft: masking.mask,
            act.SendReady: transactions.ready,
            act.SendUpdate: self._submit,
            act.FetchLeafList: updates.fetch_leaf_list,
            act.Verify: updates.verify,
            act.Merge: ModelSliceMerger(ctx, assemblies, updates).merge,
            act.Sign: messages.sign,
            act.Announce: messages.announce,
            act.Sync: messages.sync,
            act.FetchSlice: assembler.fetch_slice,
            act.BuildRoot: assembler.build_root,
            act.FetchFile: assembler.fetch_file,
            act.SendFinalize: transactions.finalize,
            act.SendAdvance: transactions.advance,
            act.SendStop: transactions.stop,
            act.Apply: loader.apply,
            act.SendReport: self._report,
            act.Keep: self._retention.collect_garbage,
            act.Finish: self._finish,
        }
        """The handler for each action type, in the order of a round. A handler returns when its action is complete."""
        self._load_phase = (-1, ctx.view.phase)
        self._load_factor = 1.0
        """The load at the start of a round's phase. Timers stay fixed within a phase, so that no duty is revoked."""
        self.reconciler: TrioActionTaskManager | None = None

    @property
    def delivery(self) -> MessageDelivery:
        """The message delivery service, for services that run alongside the rounds and have their own topics."""
        return self._delivery

    def _announce_submission(self, round_: int, digest: Digest) -> None:
        if self._ctx.is_mask_setup_round:
            return
        self._prefetcher.announce(Hint(round_, digest, self._ctx.content.leaf_list(digest) or b""))

    async def run(self) -> None:
        """Run the peer until it is cancelled or hits an error that requires human intervention."""
        ctx = self._ctx
        await self.recorder.open()
        self._record_site_conditions()
        async with ctx.jobs.open() as nursery:
            nursery.start_soon(ChainWatcher(ctx).run)
            nursery.start_soon(idle_between_rounds, ctx, ctx.activity, ctx.clock, ctx.contract.look)
            nursery.start_soon(self.recorder.run)
            nursery.start_soon(self.proposals.run)
            nursery.start_soon(self._messages.run)
            nursery.start_soon(self._status.run)
            nursery.start_soon(self._scores.run)
            nursery.start_soon(self._announcer.run)
            nursery.start_soon(self._receipts.run)
            self.reconciler = TrioActionTaskManager(
                nursery,
                self._execute,
                ctx.notify_change,
                FATAL_ERRORS,
                ctx.monotonic_time,
                self._may_be_restart,
            )
            try:
                while True:
                    await self._reconcile_once(self.reconciler)
            finally:
                self._overlap_trainer.close()
                self._masking.discard_draft()
                self._roles.close()

    def _keeps_gain(self) -> bool:
        site = self._ctx.site
        has_budget = site.learner.capabilities.privacy_budget is not None
        return site.disclosure.only_votes or has_budget or self._ctx.extensions.owns_weights

    def _may_be_restart(self, error: SwarmError) -> bool:
        """Return whether an error is normal while another member restarts. If that lasts, another warning names it."""
        ctx = self._ctx
        view = ctx.view
        if isinstance(error, ChainUnreachable | WrongChain) or ctx.chain.error:  # A restored chain rejects calls.
            return depends_on_founder(ctx)
        authors = {member.address for member in view.members if view.submitted >> member.index & 1} - {ctx.store.me}
        is_author_away = view.phase is Phase.MERGING and not authors <= ctx.reachable_members()
        return is_author_away and type(error) is ContentUnavailable

    def running_actions(self) -> list[Action]:
        return [] if self.reconciler is None else list(self.reconciler.running)

    def current_error(self) -> SwarmError | None:
        return None if self.reconciler is None else self.reconciler.last_error

    async def _reconcile_once(self, tasks: TrioActionTaskManager) -> None:
        """Decide on the next actions, start and cancel tasks to match, and wait for a change."""
        ctx = self._ctx
        observe_after = self._observe(has_changed=True)
        self.pace.update()
        changed = ctx.next_change_event()
        self._record_site_conditions()
        if self._load_phase != (ctx.view.round, ctx.view.phase):
            self._load_phase = (ctx.view.round, ctx.view.phase)
            self._load_factor = timeouts.load_factor()
        settings = lengthen_round_timers(
            ctx.settings, self._load_factor, len(ctx.view.members), ctx.config.merge_timeout
        )
        wanted = update_state_and_decide_actions(ctx, self._messages.inbox, settings=settings)
        self._follow_decision()
        if self._retention.has_overdue_files():
            tasks.allow_repeat(act.Keep)
        next_decision_at = tasks.reconcile(wanted, after_keep=self._retention.actions_awaiting_space())
        with trio.move_on_after(max(0.0, next_decision_at - ctx.monotonic_time())):
            while True:
                self._on_observed()
                with trio.move_on_after(max(observe_after, MIN_TIMER_INTERVAL)):
                    return await changed.wait()
                observe_after = self._observe(has_changed=False)

    def _observe(self, *, has_changed: bool) -> float:
        """Record the facts that change without an event, send a due status, and return the seconds until the next call."""
        ctx = self._ctx
        if abs(ctx.clock.unix_offset - ctx.store.unix_offset) >= CLOCK_JUMP_THRESHOLD_SECONDS:
            # The machine has slept, or its clock was set, so timers have missed their deadlines.
            update_network_allowlist(ctx)
            ctx.activity.wake()
            ctx.notify_change()
        ctx.stored_models.notice_losses()
        self._round_log.check(self.current_error(), ctx.clock(), may_train=ctx.may_train)
        self._scores.refresh()
        record_protocols(ctx, ctx.releases(), ctx.name_of)
        delays = [timeouts.scale_for_load(OBSERVATION_INTERVAL), self._presence.check_connections(ctx.site.revoked)]
        self._work_timer.update(may_train=ctx.may_train)
        self._presence.check_work()
        delays.append(self._presence.seconds_until_work_check(is_idle=ctx.activity.is_idle))
        if has_changed or not ctx.activity.is_idle:
            delays += [self._capacity.refresh(), self._coordinator.refresh()]
        delays += [self._status.refresh(), self.completion.refresh()]  # The status reads what all of the above record.
        if self._roles.has_unsaved:
            ctx.jobs.request(self._roles.save)
        return min(delays)

    def _describe_status(self) -> MemberStatus:
        ctx = self._ctx
        return replace(
            own_status(ctx.view, ctx.store, ctx.config),
            work=self._work_timer.describe(),
            role=self._roles.describe(),
            size=self._sizes.describe(),
            capacity=self._capacity.announced,
            report=self._capacity.report,
            advice=self._coordinator.advice,
        )

    def _record_site_conditions(self) -> None:
        ctx = self._ctx
        last_served_at = ctx.monotonic_time() - ctx.live.idle_time()
        record_fact(
            ctx, SiteConditions(ctx.clock.unix_offset, last_served_at, ctx.may_train, ctx.experiment.paused_until)
        )

    def _follow_decision(self) -> None:
        """Start the work that no action stands for, now that the local state matches the view."""
        self._prefetcher.refresh()
        self._slice_streamer.refresh()
        self._announcer.refresh(self._ctx.chain.leaders_by_round)
        self._receipts.refresh()
        self._history.refresh()
        self.contributions.refresh()

    async def _execute(self, action: act.Action) -> None:
        handler = partial(self._handlers[type(action)], action)
        try:
            with unwrapped():
                await self._ctx.extensions.run_guarded(action, handler)
        except SwarmError as error:
            self._ctx.emit("trouble", self._ctx.view.round, action=type(action).__name__, error=str(error))
            self._work_timer.record_result(action, has_failed=True)
            raise
        self._work_timer.record_result(action, has_failed=False)

    async def _submit(self, action: act.SendUpdate) -> None:
        await self._transactions.submit(replace(action, flags=self._scores.vote(action.flags)))

    async def _report(self, action: act.SendReport) -> None:
        await self._transactions.report(replace(action, flags=self._scores.vote(action.flags)))

    async def _finish(self, action: act.Finish) -> None:
        await self._retention.flush()
        await self._ctx.run_in_thread(self.line.state.keep_spare_copies)
        if self._ctx.tls is not None:  # A hub may still hold the message that lets the others finish too.
            await self._ctx.tls.host.flush_gossip()
        self._ctx.has_served_final_model = True
        self._ctx.notify_change()
        await trio.sleep_forever()
