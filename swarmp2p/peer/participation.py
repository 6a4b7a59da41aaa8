"""A peer's part in one contract: its main loop and services, from their start to the swarm's result."""

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

import trio

from swarmp2p.core.decisions.ending import members_without_final_model
from swarmp2p.core.finishing import members_that_end_training, nobody_trained_error
from swarmp2p.core.types import Address, Digest, Phase
from swarmp2p.dataplane.content.unixfs import cid
from swarmp2p.peer.chain.chain_watcher import publish_own_multiaddr_changes
from swarmp2p.peer.chain.metric_reports import ValidationMetricCollector
from swarmp2p.peer.context import Context
from swarmp2p.peer.evaluation.service import EvaluationService
from swarmp2p.peer.events import Result, Round, Status
from swarmp2p.peer.hosting.hosted_member import HostedMember
from swarmp2p.peer.hosting.membership import Membership
from swarmp2p.peer.hosting.membership_report import name_members
from swarmp2p.peer.main_loop import PeerMainLoop
from swarmp2p.peer.record.device_reports import DeviceReports
from swarmp2p.peer.record.merged_models import MergedModels, load_final_model
from swarmp2p.peer.runtime.round_stream import CompletedRoundStream
from swarmp2p.peer.status.judgment_warning import JudgmentMonitor
from swarmp2p.peer.status.round_times import RoundTimer
from swarmp2p.peer.status.snapshot import build_status, maintain_status_file
from swarmp2p.peer.status.status_text import list_first_names
from swarmp2p.peer.status.wait_log import WaitLog

_log = logging.getLogger(__name__)


class Participation:
    """Everything that runs for one contract. A `SwarmPeer` that follows its founder has several in turn.

    Args:
        context: The peer's state in this contract.
        rounds: The stream to which completed rounds are added.
        models: The merged models, as the application gets them.
        last_round: The last round of this contract that `rounds` already has.
    """

    def __init__(
        self, context: Context, rounds: CompletedRoundStream, models: MergedModels, last_round: int = 0
    ) -> None:
        self.context = context
        self.models = models
        self.last_round = last_round
        self.main_loop = PeerMainLoop(context, self._on_applied, self._on_observed)
        self._wait_log: WaitLog = WaitLog(context, self._unused_tickets, self.main_loop.pace.is_wait_usual)
        self.hosted: HostedMember | None = None
        self.last_multiaddrs: tuple[str, ...] | None = None
        """The addresses that tickets name between two swarms. It is None until the network has closed."""
        self._rounds = rounds
        self._reports = ValidationMetricCollector(
            context, context.contract, context.jobs, only_votes=context.manifest.only_votes
        )
        self._judgments = JudgmentMonitor(
            context.summarize,
            has_stop_rule=bool(context.config.patience) or context.manifest.metric.target is not None,
            selects_elsewhere=lambda: (
                context.extensions.owns_weights or context.site.learner.capabilities.manages_rounds
            ),
        )
        self._evaluation = EvaluationService(context)
        self._timer = RoundTimer(context)
        self._applied_at = trio.current_time()
        self._trained_before = 0.0
        self._has_saved_results = False

    @property
    def membership(self) -> Membership | None:
        return None if self.hosted is None else self.hosted.membership

    @asynccontextmanager
    async def run(self, member: HostedMember | None) -> AsyncIterator[None]:
        """Take part for the duration of the block. `member` is None for a peer whose layers the caller has opened."""
        ctx = self.context
        self.hosted = member
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_services)
            nursery.start_soon(publish_own_multiaddr_changes, ctx.contract, ctx.host, self._member_addresses)
            nursery.start_soon(maintain_status_file, ctx, self.status)
            multiaddrs = tuple(ctx.host.multiaddrs())
            try:
                yield
            finally:
                nursery.cancel_scope.cancel()
                self.last_multiaddrs = multiaddrs

    async def _run_services(self) -> None:
        ctx = self.context
        async with trio.open_nursery() as nursery:
            services = (
                self.main_loop,
                self._evaluation,
                self._timer,
                DeviceReports(ctx),
            )
            for service in services:
                nursery.start_soon(service.run)
            while True:  # The members can reopen a stopped swarm any number of times.
                while not self._has_finished():
                    await ctx.wait_for_change()
                await self._save_results()
                if self.membership is not None:  # The last round can be over before the first news has arrived.
                    await self.membership.wait_for_roster()
                if not self._has_finished():  # The swarm was reopened in the meantime.
                    continue
                self._require_trained_model()
                self._warn_of_members_without_final_model()
                self._judgments.check_final_model()
                self._rounds.end()
                self._has_saved_results = True
                ctx.notify_change()
                while self._has_finished():
                    self._rounds.end()  # `rounds` may have resumed it for an order that has been cancelled since.
                    await ctx.wait_for_change()
                self._has_saved_results = False
                self._rounds.resume()

    def _on_observed(self) -> None:
        self._wait_log.check()
        self._reports.refresh()
        self._judgments.check(self.context.view)

    def _require_trained_model(self) -> None:
        """Fail if the members have stopped without a model because they could not train, rather than by someone's order."""
        is_trained = self.models.is_trained(self.models.current("latest"))
        if self.main_loop.completion.has_finished_member and not is_trained:
            raise nobody_trained_error(self.context.store.sit_out_reason)

    async def _save_results(self) -> None:
        await self._reports.read_final_reports()
        await self._evaluation.finish()
        await self.models.save_best()
        await self.save_progress()
        await self.main_loop.contributions.complete()
        if not self.context.extensions.owns_weights:
            await load_final_model(self.context, self.models, self.main_loop.line)

    async def save_progress(self) -> None:
        """Save the newest models, and bring the local record up to date."""
        await self.models.save()
        await self.main_loop.recorder.complete()

    async def prepare_to_close(self) -> None:
        """Save the newest models. If the swarm has stopped, record its end, and give the others time to do so."""
        if self.last_multiaddrs is not None:  # The peer is between two swarms.
            return
        await self.save_progress()
        if self.context.view.phase is Phase.STOPPED:
            await self.main_loop.contributions.complete()
        if self.hosted is not None:
            await self.hosted.linger()

    def expects_reopening(self) -> bool:
        """Return whether the swarm has stopped, but the founder has ordered it to continue."""
        return self.membership is not None and self.membership.expects_reopening()

    def _has_finished(self) -> bool:
        """Return whether the swarm has stopped, this peer has served the final model, and nobody has asked for more."""
        ctx = self.context
        return ctx.has_served_final_model and ctx.view.phase is Phase.STOPPED and not self.expects_reopening()

    def is_over(self) -> bool:
        """Return whether the swarm has stopped, the learner has its final model, and no member needs this peer any more."""
        return self._has_saved_results and self._has_finished() and not self._evaluation.is_busy()

    def _member_addresses(self) -> list[Address]:
        return [member.address for member in self.context.view.members]

    def _unused_tickets(self) -> list[str]:
        """Return the names on this member's unused tickets, while the first round waits for members to join."""
        tickets = None if self.hosted is None else self.hosted.tickets
        return [] if tickets is None else tickets.awaited_names()

    def _name_members_without_final_model(self) -> tuple[str, ...]:
        ctx = self.context
        members = members_without_final_model(ctx.view, ctx.store, ctx.view.block_timestamp - ctx.store.unix_offset)
        names = ctx.hooks.member_names() if members and self.hosted else {}
        others = (member for member in members if member.address != ctx.store.me)
        return tuple(sorted(names.get(member.owner, f"0x{member.address.hex()}") for member in others))

    def _warn_of_members_without_final_model(self) -> None:
        is_needed = self.hosted is not None and (self.hosted.description.hosts_chain or self.hosted.tickets)
        if is_needed and (names := self._name_members_without_final_model()):
            _log.warning(
                "The swarm has stopped, but these members have not confirmed that they have the final model: %s. They "
                "can fetch it while this peer runs, so start it again when they are back.",
                list_first_names(names),
            )

    def _on_applied(self, number: int, merged: Digest, metric: float | None) -> None:
        ctx = self.context
        self._evaluation.on_head_applied(number, merged)
        if number <= self.last_round:
            return
        self.last_round = number
        ctx.has_served_final_model = False  # If it had, the members have reopened the swarm.
        self._timer.finish_round(number)
        if self._has_later_merges(number):  # A `Round` would have the numbers and the updates of another merge.
            ctx.notify_change()
            return
        now = trio.current_time()
        learner = ctx.site.learner
        round_ = Round(
            number=ctx.experiment.origin.earlier_rounds + number,
            phase=ctx.view.phase,
            leaders=tuple(f"0x{address.hex()}" for address in ctx.chain.leaders_by_round.get(number, ())),
            merged=cid(merged, ctx.config.size),
            included=ctx.view.included.bit_count(),
            metric=metric,
            metrics=learner.metrics,
            reports=self._reports.for_model(merged),
            seconds=now - self._applied_at,
            training=learner.training_seconds - self._trained_before,
            merged_rounds=ctx.experiment.total_merges(ctx.view.merged_rounds),
            max_rounds=ctx.experiment.total_merges(ctx.view.max_rounds),
            total_rounds=ctx.summarize().rounds,
        )
        self._applied_at = now
        self._trained_before = learner.training_seconds
        self._rounds.add(round_)
        ctx.notify_change()

    def _has_later_merges(self, number: int) -> bool:
        """Return whether the swarm has merged again after one of the contract's rounds, even if a vote has discarded that."""
        summary = self.context.summarize()
        model_round = summary.round_of_model(number)
        if model_round is None:  # The history is still missing. A model to which a vote has returned counts as judged.
            return self.context.view.judged_round >= number
        return model_round < summary.rounds

    def status(self) -> Status:
        """Return the status with the contract's own round numbers, which commands compare with the chain."""
        ctx = self.context
        status = build_status(
            ctx,
            running=self.main_loop.running_actions(),
            last_error=self.main_loop.current_error(),
            isolation_reasons=self._wait_log.isolation.reasons,
            last_round=self._timer.last_round,
            pace_setter=self.main_loop.pace.pace_setter,
            unused_tickets=self._unused_tickets(),
            pending_orders=[] if self.membership is None else self.membership.describe_pending_orders(),
        )
        names = {} if self.membership is None else name_members(ctx.site.roster.current, ctx.manifest)
        named = (member for member in ctx.view.members if member.owner in names)
        return replace(status, names={f"0x{member.address.hex()}": names[member.owner] for member in named})

    def result(self) -> Result:
        """Return the result of the stopped swarm."""
        ctx = self.context
        summary = ctx.summarize()
        return Result(
            reason=ctx.view.stop_reason.name.lower(),
            head=self.models.cid(self.models.current("latest")),
            best=self.models.cid(self.models.current("best")),
            rounds=ctx.experiment.total_merges(ctx.view.merged_rounds),
            without_final_model=self._name_members_without_final_model(),
            contributions=self.main_loop.contributions.list_contributions(),
            is_best_judged=summary.is_best_judged,
            model_warning=self.models.explain_worse_model(),
            total_rounds=summary.rounds,
            head_round=summary.latest.round,
            best_round=summary.best.round,
            ended_by=tuple(sorted(map(ctx.name_of, members_that_end_training(ctx.view, ctx.store)))),
        )
