"""How a restored founder continues from the newest model that its members can prove, in another part of the experiment."""

import logging
import shutil
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import trio

from swarmp2p import timeouts
from swarmp2p.common.file_names import INITIAL_MODEL_FILE
from swarmp2p.common.files import link_or_copy, open_atomic_write
from swarmp2p.control.audit.record import Record, record_path
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import StopReason
from swarmp2p.dataplane.content.unixfs import cid_text
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.saved_models import Merge, write_exported_model
from swarmp2p.peer.hosting.cofounder import find_expelled_in
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.grown_model import grow_start_model
from swarmp2p.peer.hosting.handover import History, plan_handover
from swarmp2p.peer.hosting.member_histories import MemberHistories, ReportedSwarm
from swarmp2p.peer.hosting.model_conversion import convert_like
from swarmp2p.peer.hosting.more_rounds import remaining_rounds
from swarmp2p.peer.hosting.orders import RETRY_DELAY
from swarmp2p.peer.hosting.outdated_founder import (
    FINAL_MODEL_FILE,
    OUTDATED_FILE,
    has_finding,
    mark_finished,
    read_missing_merge,
)
from swarmp2p.peer.hosting.own_history import lacks_merge
from swarmp2p.peer.hosting.roster_exchange import CHECK_INTERVAL
from swarmp2p.peer.hosting.succession import hand_over, store_best_model, waiting_for
from swarmp2p.peer.status.status_text import list_first_names

_log = logging.getLogger(__name__)

REPORT_TIMEOUT = 60.0
"""Seconds after the last upload for which a recovery waits for the members that have not reported."""
MAX_COLLECTION_TIME = 3600.0
"""Seconds after which it no longer waits for uploads, so that a member cannot delay it forever."""


class Recovery:
    """A background task that waits until a recovery is both needed and ordered, and then raises `Restart`.

    Args:
        ctx: The founder's peer.
        records: Its records.
        histories: The members' reports.
        report: Receives progress messages.
        rounds: The number of merges that this program asks of the experiment, if it states one.
    """

    def __init__(
        self,
        ctx: Context,
        records: FounderRecords,
        histories: MemberHistories,
        report: Callable[[str], object],
        *,
        rounds: int | None,
    ) -> None:
        self._ctx = ctx
        self._records = records
        self._histories = histories
        self._report = report
        self._rounds = rounds

    async def run(self) -> None:
        while True:
            try:
                await self._drop_obsolete_finding()
                return await self._recover(*await self._wait_for_reports())
            except (SwarmError, OSError) as error:
                _log.warning("Could not recover the swarm: %s (retrying)", error)
                await trio.sleep(RETRY_DELAY)

    async def _drop_obsolete_finding(self) -> None:
        ctx = self._ctx
        merge = read_missing_merge(ctx.site.home.path, ctx.manifest.contract)
        if not has_finding(ctx.site.home.path):  # The file holds at most an order.
            return
        if merge is None or (merge.round and not await lacks_merge(ctx.contract, merge)):
            (ctx.site.home.path / OUTDATED_FILE).unlink(missing_ok=True)

    async def _wait_for_reports(self) -> tuple[ReportedSwarm, Merge]:
        histories = self._histories
        first_at = None
        while True:
            await trio.sleep(CHECK_INTERVAL)
            await histories.withdraw_lapsed_finding()
            if (swarm := histories.newest) is None:
                continue
            held = (merge for merge in histories.accepted_models(swarm) if histories.model_path(merge).exists())
            if (merge := next(held, None)) is None:
                continue
            first_at = first_at or trio.current_time()
            deadline = min(histories.last_upload_at + timeouts.adapt(REPORT_TIMEOUT), first_at + MAX_COLLECTION_TIME)
            is_complete = not self._name_silent_members(swarm) or trio.current_time() >= deadline
            if is_complete and histories.is_recovery_ordered:
                return swarm, merge

    def _name_silent_members(self, swarm: ReportedSwarm) -> list[str]:
        """The first member to report may hide the others' admissions, but not those who signed the merges in its record."""
        ctx = self._ctx
        keys = {*ctx.site.roster.current.admissions}
        if swarm.record is not None:
            keys |= {member.address for member in swarm.record.history.view.members if member.status.enrolled}
            keys -= {*find_expelled_in(swarm.record)}
        return sorted(map(ctx.name_of, keys - self._histories.heard - ctx.site.revoked - {ctx.site.key.address}))

    async def _recover(self, swarm: ReportedSwarm, merge: Merge) -> None:
        ctx = self._ctx
        roster = ctx.site.roster.current
        source = swarm.terms.contract
        history = None
        if swarm.record is not None:
            self._records.revoke_expelled(find_expelled_in(swarm.record))
            await self._adopt_record(swarm, swarm.record)
            history = await trio.to_thread.run_sync(History.of_record, swarm.terms, swarm.record, merge.round)
        plan = plan_handover(swarm.terms, roster, history, merge, has_strict_votes=ctx.was_founded_strict)
        model = self._histories.model_path(merge)
        origin = ctx.experiment.origin
        if (
            source == origin.source and origin.start_from
        ):  # The founder has started an experiment from an outdated model.
            terms = ctx.manifest
            plan = plan.for_experiment(origin.start_from)
            # The members that know a later merge must follow too.
            plan = replace(plan, origin=replace(plan.origin, merges=self._histories.accepted_models(swarm)[0].merges))
            template = ctx.site.home.path / INITIAL_MODEL_FILE
            if (growth := roster.growth_of(terms.contract)) is not None:
                trained = rule_from_id(swarm.terms.rule).weights_schema(read_schema(model))
                source_file, model = model, model.with_suffix(".converted")
                await grow_start_model(ctx.site.home.path, source_file, trained, template, model)
                plan = replace(plan.with_best(None), growth=growth)
            elif terms.schema != swarm.terms.schema:
                model = await trio.to_thread.run_sync(convert_like, model, model.with_suffix(".converted"), template)
                plan = await trio.to_thread.run_sync(store_best_model, plan, None, model, ctx.rule, ctx.content)
        else:
            terms = replace(swarm.terms, max_rounds=remaining_rounds(self._find_limit(swarm, merge), merge.merges))
        self._warn_of_unproven_rounds(swarm, merge, history)
        if terms.max_rounds < 1:
            await trio.to_thread.run_sync(self._keep_final_model, swarm, merge)
            return
        self._report(
            f"The experiment {swarm.name!r} recovers from the model of round {plan.initial.number}, "
            f"{cid_text(merge.digest, swarm.terms.size)}."
        )
        if terms.chain_id != ctx.manifest.chain_id:
            _log.warning(
                "It had moved to another blockchain since the backup, and now continues on the backup's. To move it "
                "again, pass a new --experiment with `--start-from %s`, and --validators or --rpc",
                swarm.name,
            )
        view = ctx.view if swarm.record is None else swarm.record.history.view
        observers = {member.address for member in view.members if member.is_observer}
        trainers = len(self._histories.heard - ctx.site.revoked - observers) + ctx.site.trains
        await hand_over(ctx, self._records, swarm.name, waiting_for(terms, trainers), model, plan, self._report)

    def _warn_of_unproven_rounds(self, swarm: ReportedSwarm, merge: Merge, history: History | None) -> None:
        earlier = self._ctx.site.roster.current.earlier_training(swarm.terms.contract, swarm.terms.genesis).merges
        if silent := self._name_silent_members(swarm):
            _log.warning("These members have not reported, and may have a newer model: %s", list_first_names(silent))
        if merge != (newest := self._histories.accepted_models(swarm)[0]):
            _log.warning("No member has sent the newest model, of round %d", earlier + newest.merges)
        recorded = 0 if history is None else history.view.merged_rounds
        if merge.merges > recorded:
            _log.warning(
                "The members agree on the model of round %d, but their records end after round %d. The contributions "
                "leave out the later rounds, and of their models, only the last can become the best one",
                earlier + merge.merges,
                earlier + recorded,
            )

    def _find_limit(self, swarm: ReportedSwarm, merge: Merge) -> int:
        """Return the number of merges at which a swarm would have stopped."""
        roster = self._ctx.site.roster.current
        contract = swarm.terms.contract
        view = None if swarm.record is None else swarm.record.history.view
        limit = swarm.terms.max_rounds if view is None else view.max_rounds
        raised = roster.round_limits.get(contract) if view is None else roster.raised_limit(contract, view)
        stated = (self._rounds or 0) - roster.origin_of(contract).earlier_merges
        if (higher := max(stated, raised.rounds if raised else 0)) > limit:
            return higher
        has_stopped = view is not None and view.stop_reason is not StopReason.NONE and view.head == merge.digest
        if has_stopped and limit == UNLIMITED_ROUNDS:
            _log.warning("The swarm had stopped, and now trains again. To end it, run `swarmp2p fleet --stop`")
            return limit
        return merge.merges if has_stopped else limit

    async def _adopt_record(self, swarm: ReportedSwarm, record: Record) -> None:
        """Keep the lost history for `swarmp2p audit --offline`."""
        ctx = self._ctx
        if swarm.terms.contract == ctx.manifest.contract:
            await ctx.hooks.close_record()

        def copy() -> None:
            path = record_path(ctx.site.home.path, swarm.terms)
            path.parent.mkdir(exist_ok=True)
            with record.path.open("rb") as source, open_atomic_write(path) as file:
                shutil.copyfileobj(source, file)

        await trio.to_thread.run_sync(copy)

    def _keep_final_model(self, swarm: ReportedSwarm, merge: Merge) -> None:
        model = self._histories.model_path(merge)
        path = self._ctx.site.home.path / FINAL_MODEL_FILE
        write_exported_model(model, path, rule_from_id(swarm.terms.rule), partial(link_or_copy, model, path))
        _log.warning("%s", mark_finished(self._ctx.site.home.path))
