"""The retention policy, which decides which files stay on disk and for how long (docs/reference/protocol.md, section 6)."""

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio

from swarmp2p.core import peer_action_outcomes
from swarmp2p.core.actions import Action, Apply, Keep, Train
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Digest, Phase
from swarmp2p.ml.auto_method.momentum import AdaptiveMomentumRule
from swarmp2p.ml.merge.apply_rules import parse_model_adoption_rule
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.good_model import save_good_model
from swarmp2p.peer.state.model_files import should_keep_incomplete_model_file
from swarmp2p.peer.status.score_warnings import ScoreMonitor

_log = logging.getLogger(__name__)

SIGNATURE_RETENTION_ROUNDS = 100
"""The number of rounds before the head for which this member's signatures stay in the journal.

A chain without finality can bring a round back, and signing something different then would cost the stake. Each round
takes at least two blocks, and no chain reorganizes 200 blocks.
"""
LARGE_MODEL_BYTES = 16 << 20
"""The size from which the local record advances with each new model, and the model that it had pinned is deleted at once."""


async def keep_good_model(ctx: Context, monitor: ScoreMonitor) -> None:
    """Keep the model to which this member would want to return, in a swarm whose founder can order that."""
    if not ctx.experiment.follows_orders:
        return
    if monitor.peak is None:
        ctx.files.good_models.pop(ctx.store.me, None)
    else:
        ctx.files.good_models[ctx.store.me] = monitor.peak.digest
    good = monitor.peak if monitor.has_collapsed else None
    if good == ctx.experiment.good_model:
        return
    ctx.experiment.good_model = good
    ctx.documents.wake()
    try:
        await trio.to_thread.run_sync(save_good_model, ctx.site.home.path, ctx.manifest.contract, good)
    except (SwarmError, OSError) as error:
        _log.info("Could not record this member's last good model: %s", error)


class ContentGarbageCollector:
    """A collector that deletes unneeded files from the content store, and calls `on_collected` after each run."""

    def __init__(self, context: Context, on_collected: Callable[[], None]) -> None:
        self._ctx = context
        self._history_length = max(context.rule.heads, parse_model_adoption_rule(context.manifest.apply).heads)
        """The number of earlier models that the next round reads."""
        self._knows_method = False
        self._on_collected = on_collected
        self._needed: frozenset[Digest] | None = None
        """The files that the latest `Keep` action asked to keep."""
        self._wanted: set[Digest] = set()
        """The files that were wanted at the last collection, whether or not they were stored."""
        self._unwanted: set[Digest] = set()
        """The files that were stored but not wanted at the last collection."""
        self._kept_for_record: frozenset[Digest] = frozenset()
        self._last_wanted_at: dict[Digest, tuple[int, int]] = {}
        """The last round and block in which each file was wanted, tracked for audits and reorgs."""

    async def collect_garbage(self, action: Keep) -> None:
        """Delete the files that are no longer needed.

        A file that was never needed is deleted only in the second collection that sees it, because it may have just
        arrived.
        """
        ctx = self._ctx
        head = ctx.view.head if ctx.view.head in ctx.store.held else None
        previously_needed = self._needed
        has_only_grown = previously_needed is not None and action.digests >= previously_needed
        if has_only_grown and head in (None, ctx.files.last_gc_head) and not self.has_overdue_files():
            self._needed = action.digests
            self._wanted |= action.digests  # The set of files to keep only grew, so there is nothing to delete.
            return
        await self._collect(action)

    def has_overdue_files(self) -> bool:
        """Return whether a deleted experiment's files wait, or a large model that was kept only for the local record."""
        ctx = self._ctx
        is_large = ctx.config.size >= LARGE_MODEL_BYTES
        return bool(ctx.files.doomed or (is_large and self._kept_for_record - ctx.record.heads))

    def actions_awaiting_space(self) -> tuple[type[Action], ...]:
        """Return the types of actions that lead to a new large file, and so wait until superseded files are deleted.

        Training writes an update. Loading the final model starts the final evaluation, which copies the local model.
        """
        if self._ctx.config.size < LARGE_MODEL_BYTES:
            return ()
        return (Apply,) if self._ctx.view.phase is Phase.STOPPED else (Train,)

    async def collect_unpinned_models(self) -> None:
        """Delete the models that the last collection kept only because the local record had not advanced yet."""
        if self._needed is not None and self._kept_for_record - self._ctx.record.heads:
            await self._collect(Keep(self._needed))

    async def _collect(self, action: Keep) -> None:
        ctx = self._ctx
        head = ctx.view.head if ctx.view.head in ctx.store.held else None
        ancestors = await self._needed_ancestors()

        def collect() -> tuple[set[Digest], set[Digest]]:
            journal, wanted = ctx.site.home.journal, {*action.digests, *ancestors, *self._extra_digests()}
            self._kept_for_record = ctx.record.heads - wanted
            wanted |= self._kept_for_record
            journal.set_retained_files(wanted - self._others_updates())
            wanted |= self._kept_beyond_swarm()
            wanted |= journal.files_retained_for_other_swarms()
            unwanted = ctx.content.digests() - wanted
            new_arrivals = unwanted - self._unwanted - self._wanted
            retained = self._retained_files(action.digests, unwanted)
            needed_assemblies = {
                name
                for name in ctx.content.assemblies()
                if should_keep_incomplete_model_file(name, ctx.view, ctx.store)
            }
            ctx.content.collect(wanted | ((new_arrivals | retained) - doomed), needed_assemblies)
            journal.forget_before(ctx.view.head_round - SIGNATURE_RETENTION_ROUNDS)
            return wanted, unwanted

        async with ctx.files.own_update_lock:
            doomed = ctx.files.doomed
            self._wanted, self._unwanted = await ctx.run_in_thread(collect)
        ctx.files.doomed -= doomed
        if head is not None:
            ctx.files.last_gc_head = head
        ctx.record_outcome(peer_action_outcomes.record_garbage_collected, ctx.store, action.digests | {ctx.view.head})
        self._needed = action.digests
        self._on_collected()

    async def flush(self) -> None:
        """Wait until the latest and the best merged model are written to disk, which is skipped between consecutive
        rounds.

        Raises:
            QuotaExceeded: If the disk is full. The model is loaded again once there is space.
        """
        ctx = self._ctx
        for digest in {ctx.view.head, ctx.view.best} & ctx.store.held:
            try:
                await ctx.run_in_thread(partial(ctx.content.flush, digest))
            except SwarmError:
                ctx.record_outcome(peer_action_outcomes.record_global_model_write_failed, ctx.store, digest)
                raise

    def _extra_digests(self) -> set[Digest]:
        """Return the digests of the files that this peer must keep in addition to those that the protocol logic
        (`decide_peer_actions`) asks for.
        """
        ctx = self._ctx
        digests = {ctx.config.purpose}  # The swarm's terms, if they are a document that this home has.
        digests |= ctx.files.pinned_digests.union(*ctx.files.extension_pins.values())
        # A vote on an inherited initial model may make it the best one, even after `Keep` was decided.
        earlier = ctx.experiment.earlier
        digests.add(ctx.config.genesis if earlier.needs_vote else ctx.view.best)
        # The contract may name a model that nobody has chosen, and only its events tell.
        if earlier.best is not None and (earlier.needs_vote or not earlier.first_judged_round):
            digests.add(earlier.best.digest)
        if ctx.files.publishes_models:
            digests |= {ctx.view.head, ctx.view.best, ctx.config.genesis}
        if ctx.view.phase is not Phase.STOPPED or ctx.view.head not in ctx.store.held:
            # Updates that were announced but not yet submitted.
            digests |= {hint.digest for hint in ctx.plan.announcements.values() if hint.round == ctx.view.round}
        # While a round is merging, the learner may already have the model that will result from it.
        expected = ctx.store.loaded if ctx.view.phase is Phase.MERGING else ctx.view.head
        if ctx.store.update and ctx.store.update.base in (ctx.view.head, expected):
            digests.add(ctx.store.update.digest)
        if ctx.store.round is not None and ctx.store.round.round > ctx.view.head_round:
            digests |= set(ctx.store.round.roots.values())
        return digests

    def _kept_beyond_swarm(self) -> set[Digest]:
        """Return the models that the journal must not retain for this swarm, because they may have to go before it does."""
        ctx = self._ctx
        return {
            *ctx.site.roster.current.released_models,
            *ctx.files.handed_out.values(),
            *ctx.files.good_models.values(),
        }

    def _others_updates(self) -> set[Digest]:
        """Return the digests of the other members' updates, which their authors keep."""
        ctx, own_update = self._ctx, self._ctx.store.update
        members = [*ctx.view.members, *(ctx.store.round.members if ctx.store.round is not None else ())]
        return {member.digest for member in members} - ({own_update.digest} if own_update else set())

    async def _needed_ancestors(self) -> list[Digest]:
        """Return the earlier models that may still be read.

        These are the predecessors of the latest merged model, including one extra so that it can be merged again if it
        is lost, and the predecessors of the best model, because a vote can roll back to it.
        """
        if self._ctx.site.trains and self._ctx.view.head in self._ctx.store.held:
            with suppress(SwarmError, OSError):  # Loading the model reports the error.
                self._history_length = max(self._history_length, (await self._ctx.apply_rule()).heads)
                self._knows_method = True
        view, count = self._ctx.view, self._history_length
        if self._ctx.site.trains and not self._knows_method:  # After a restart, only the missing head can tell.
            count = max(count, AdaptiveMomentumRule.heads)
        if not count:
            return []
        before_head = await self._ctx.models.ancestors(
            view.head_round, count, self._ctx.experiment.models_before_genesis
        )
        return [*before_head, *await self._ctx.models.ancestors(view.best_round, count - 1)]

    def _retained_files(self, wanted: frozenset[Digest], unwanted: set[Digest]) -> set[Digest]:
        """Return the files that were wanted in the last `keep_rounds` rounds or the last `confirmations` blocks.

        The former are kept for audits, and the latter because a reorg would make them wanted again. It is unknown when
        an earlier run last wanted its files, so they count from now.
        """
        settings, now = self._ctx.settings, (self._ctx.view.round, self._ctx.view.block_number)
        if not settings.keep_rounds and not settings.confirmations:
            return set()
        oldest_round = now[0] - settings.keep_rounds if settings.keep_rounds else now[0] + 1
        oldest_block = now[1] - settings.confirmations
        last_wanted_at = dict.fromkeys(unwanted, now) | self._last_wanted_at | dict.fromkeys(wanted, now)
        self._last_wanted_at = {
            digest: (round_, block)
            for digest, (round_, block) in last_wanted_at.items()
            if round_ >= oldest_round or block >= oldest_block
        }
        return set(self._last_wanted_at)
