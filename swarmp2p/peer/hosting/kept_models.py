"""The tasks that fetch and keep the models which outlast the rounds: the releases, and the members' last good models.

`StoredModels` does the fetching, and `swarmp2p.peer.round.retention` leaves these models alone.
"""

import logging
from collections.abc import Callable
from contextlib import suppress

import trio

from swarmp2p.control.terms.roster_facts import GoodModel, Release, Restoration
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Address, Digest
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.release_files import is_intact, release_path, store_release_file, write_release_index
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.member_notices import MemberNotices, ReportedModel
from swarmp2p.peer.hosting.membership_report import describe_collapse
from swarmp2p.peer.hosting.orders import RETRY_DELAY
from swarmp2p.peer.record.merged_models import CHECK_INTERVAL

_log = logging.getLogger(__name__)

FETCH_RETRY_DELAY = 5.0
"""Seconds before the founder asks again for a last good model. An operator may be waiting for it."""


async def keep_releases(ctx: Context) -> None:
    """Keep each release in the home and in the content store, from which the others fetch it, until cancelled."""
    started: set[str] = set()
    indexed = None
    async with trio.open_nursery() as nursery:
        while True:
            changed = ctx.next_change_event()
            roster = ctx.site.roster.current
            if roster is not indexed:
                try:
                    await trio.to_thread.run_sync(write_release_index, ctx.site.home.path, roster.releases.values())
                except (SwarmError, OSError) as error:
                    _log.warning("Could not store the list of releases: %s (retrying)", error)
                    await trio.sleep(RETRY_DELAY)
                    continue
                indexed = roster
                for release in ctx.experiment.list_releases():
                    if release.digest not in started:
                        started.add(release.digest)
                        nursery.start_soon(_keep_release, ctx, release)
            await changed.wait()


async def _keep_release(ctx: Context, release: Release) -> None:
    """Each of the two copies repairs the other. Only if both are lost or damaged are the members asked."""
    digest = bytes.fromhex(release.digest)
    home = ctx.site.home.path
    path = release_path(home, release.digest)

    def is_wanted() -> bool:
        return digest in ctx.site.roster.current.released_models

    def restore_from_home() -> None:
        if is_intact(path, digest):
            ctx.content.put(path)

    def store() -> None:
        ctx.scored_personal_weights.keep(digest)
        store_release_file(home, digest, ctx.content.path(digest))
        with suppress(SwarmError):  # The store flushes a merged model only after the last round.
            ctx.content.flush(digest)

    while is_wanted():
        try:
            with ctx.stored_models.receiving(digest):
                if not await ctx.stored_models.has(digest):
                    await trio.to_thread.run_sync(restore_from_home)
                founder = ctx.site.roster.founder
                prefer = [] if founder == ctx.store.me else [founder]
                if await ctx.stored_models.wait_for(
                    digest, is_wanted, is_over=lambda: False, size=release.size, prefer=prefer
                ):
                    await trio.to_thread.run_sync(store)
                    ctx.notify_change()
        except (SwarmError, OSError) as error:
            _log.warning("Could not store the release %s: %s (retrying)", release.name, error)
            await trio.sleep(RETRY_DELAY)
        else:
            await trio.sleep(CHECK_INTERVAL)


class GoodModelCollector:
    """A founder's task that verifies and fetches the last good model of each member, and then records it in the roster.

    So an order can name only a model that the swarm has merged, and that the founder holds.
    """

    def __init__(
        self, ctx: Context, records: FounderRecords, notices: MemberNotices, on_signed: Callable[[], None]
    ) -> None:
        self._ctx = ctx
        self._records = records
        self._notices = notices
        self._on_signed = on_signed
        self._handled: dict[Address, ReportedModel | None] = {}
        self._pin_recorded_models()

    def _pin_recorded_models(self) -> None:
        ctx = self._ctx
        roster = ctx.site.roster.current
        own = {key: digest for key, digest in ctx.files.good_models.items() if key == ctx.store.me}
        kept = {each.key: bytes.fromhex(each.digest) for each in roster.good_models(ctx.manifest.contract)}
        if isinstance(order := roster.open_order(ctx.manifest.contract), Restoration):
            kept[b""] = bytes.fromhex(order.digest)
        ctx.files.good_models = kept | own

    async def run(self) -> None:
        ctx = self._ctx
        while True:
            changed = ctx.next_change_event()
            own = ctx.experiment.good_model
            reports = {**self._notices.good_models, ctx.store.me: own and (own.digest, own.contract_round)}
            is_complete = True
            for key, reported in reports.items():
                if key in self._handled and self._handled[key] == reported:
                    continue
                try:
                    await self._record(key, reported)
                    self._handled[key] = reported
                except (SwarmError, OSError) as error:
                    _log.info("Could not get the last good model of %s: %s", ctx.name_of(key), error)
                    is_complete = False
            if is_complete:
                await changed.wait()
            else:
                await trio.sleep(FETCH_RETRY_DELAY)

    async def _record(self, key: Address, reported: ReportedModel | None) -> None:
        ctx = self._ctx
        contract = ctx.manifest.contract
        digest, contract_round = reported or (b"", 0)
        recorded = next((each.digest for each in ctx.site.roster.current.good_models(contract) if each.key == key), "")
        if recorded == digest.hex() or key in ctx.site.revoked:
            return
        training_round = 0
        if digest:
            if (number := await self._find_training_round(digest, contract_round)) is None:
                _log.warning("%s has reported a last good model that the swarm has not merged", ctx.name_of(key))
                return
            training_round = number
            ctx.files.good_models[key] = digest
            await ctx.stored_models.fetch(digest, prefer=[] if key == ctx.store.me else [key])

        def sign() -> None:
            records = self._records
            records.sign(GoodModel(records.next_id(), contract, key, digest.hex(), contract_round, training_round))

        await trio.to_thread.run_sync(sign)
        self._pin_recorded_models()
        self._on_signed()
        if digest:
            _log.warning("%s", describe_collapse(ctx.site.roster.current, ctx.manifest))

    async def _find_training_round(self, digest: Digest, contract_round: int) -> int | None:
        """Return a model's round as people count it, 0 if that is unknown, or None if the swarm has no such model."""
        ctx = self._ctx
        if contract_round:
            is_merged = (
                contract_round <= ctx.view.round and (await ctx.contract.result(contract_round)).merged == digest
            )
            return ctx.summarize().round_of_model(contract_round) or 0 if is_merged else None
        inherited = ctx.site.roster.current.earlier_training(ctx.manifest.contract, ctx.config.genesis)
        return next(
            (each.number for each in (inherited.best, inherited.initial) if each and each.digest == digest), None
        )
